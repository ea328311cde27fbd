package main

// The service dqlite.v1.SQL (proto/dqlite_py/pb/sql.proto). The requests are those of the Python
// driver: writes have idempotency keys, and BEGIN is sent together with the first statement.

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"io"
	"log"
)

// The frame types and flags of HTTP/2.
const (
	frameData, frameHeaders, frameReset, frameSettings = 0, 1, 3, 4
	framePing, frameGoAway, frameWindowUpdate          = 6, 7, 8
	flagEndStream, flagAck, flagEndHeaders             = 1, 1, 4
	windowRefillBytes                                  = 16 << 10
	maxFrameBytes                                      = 16 << 10
)

// A message is an encoded protobuf message.
type message []byte

func (m message) number(field int, value uint64) message {
	return binary.AppendUvarint(binary.AppendUvarint(m, uint64(field<<3)), value)
}

func (m message) bytes(field int, value []byte) message {
	m = binary.AppendUvarint(binary.AppendUvarint(m, uint64(field<<3|2)), uint64(len(value)))
	return append(m, value...)
}

// each calls visit with the value of each occurrence of a field, which is a number or has a length.
func (m message) each(field int, visit func(number uint64, content message)) {
	for len(m) > 0 {
		tag, tagBytes := binary.Uvarint(m)
		value, valueBytes := binary.Uvarint(m[tagBytes:])
		m = m[tagBytes+valueBytes:]
		var content message
		if tag&7 == 2 {
			content, m = m[:value], m[value:]
		}
		if int(tag>>3) == field {
			visit(value, content)
		}
	}
}

func (m message) getNumber(field int) (last uint64) {
	m.each(field, func(number uint64, _ message) { last = number })
	return last
}

func encodeStatement(s statement) message {
	return message{}.bytes(1, []byte(s.sql)).bytes(2, encodeParameters(s.parameters))
}

func encodeParameters(values []any) (parameters message) {
	for _, parameter := range values {
		switch value := parameter.(type) {
		case int:
			parameters = parameters.bytes(1, message{}.number(1, uint64(value)<<1))
		case string:
			parameters = parameters.bytes(1, message{}.bytes(3, []byte(value)))
		}
	}
	return parameters
}

var connectionState = message{}.number(40, 5000) // busy_timeout_ms

type grpcClient struct {
	connection
	local, pipelined bool
	randomKeys       bool
	output           []byte
	stream           uint32
	receivedBytes    uint32 // since the last WINDOW_UPDATE
	id               [16]byte
	version, writes  uint64 // for sequenced idempotency keys
	latest           uint64 // the version after the last write, for random keys
}

func newGrpcClient(socket connection, local bool, pipelined bool, randomKeys bool) *grpcClient {
	c := &grpcClient{connection: socket, local: local, pipelined: pipelined, randomKeys: randomKeys}
	c.output = []byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
	c.queueFrame(frameSettings, 0, 0, nil)
	_, err := rand.Read(c.id[:])
	check(err)
	c.version = c.read(statement{sql: "SELECT 1"}).getNumber(4)
	c.latest = c.version
	return c
}

func (c *grpcClient) queueFrame(kind byte, flags byte, stream uint32, payload []byte) {
	c.output = binary.BigEndian.AppendUint32(c.output, uint32(len(payload))<<8|uint32(kind))
	c.output = binary.BigEndian.AppendUint32(append(c.output, flags), stream)
	c.output = append(c.output, payload...)
}

func (c *grpcClient) flush() {
	if len(c.output) > 0 {
		c.send(c.output)
		c.output = c.output[:0]
	}
}

func (c *grpcClient) startCall(method string) {
	c.stream = (c.stream + 1) | 1
	var block []byte
	for _, header := range [][2]string{
		{":method", "POST"}, {":scheme", "http"}, {":path", "/dqlite.v1.SQL/" + method}, {":authority", "bench"},
		{"content-type", "application/grpc"}, {"te", "trailers"},
	} {
		block = append(append(block, 0, byte(len(header[0]))), header[0]...) // an HPACK literal
		block = append(append(block, byte(len(header[1]))), header[1]...)
	}
	c.queueFrame(frameHeaders, flagEndHeaders, c.stream, block)
}

// queueMessage ignores flow control, because every request is smaller than the windows of the server.
func (c *grpcClient) queueMessage(request message, flags byte) {
	prefix := binary.BigEndian.AppendUint32([]byte{0}, uint32(len(request)))
	data := append(prefix, request...)
	for ; len(data) > maxFrameBytes; data = data[maxFrameBytes:] {
		c.queueFrame(frameData, 0, c.stream, data[:maxFrameBytes])
	}
	c.queueFrame(frameData, flags, c.stream, data)
}

// receive sends the queued frames, and returns the next message of the current call.
func (c *grpcClient) receive() message {
	for {
		c.flush()
		var head [9]byte
		_, err := io.ReadFull(c.reader, head[:])
		check(err)
		payload := make([]byte, binary.BigEndian.Uint32(head[:])>>8)
		_, err = io.ReadFull(c.reader, payload)
		check(err)
		kind, flags, isCurrent := head[3], head[4], binary.BigEndian.Uint32(head[5:]) == c.stream
		switch {
		case kind == frameData && isCurrent:
			if c.receivedBytes += uint32(len(payload)); c.receivedBytes >= windowRefillBytes {
				c.queueFrame(frameWindowUpdate, 0, 0, binary.BigEndian.AppendUint32(nil, c.receivedBytes))
				c.receivedBytes = 0
			}
			require(len(payload) >= 5 && int(binary.BigEndian.Uint32(payload[1:])) == len(payload)-5, payload)
			return payload[5:]
		case kind == frameSettings && flags&flagAck == 0:
			c.queueFrame(frameSettings, flagAck, 0, nil)
		case kind == framePing && flags&flagAck == 0:
			c.queueFrame(framePing, flagAck, 0, payload)
		case kind == frameGoAway, isCurrent && (kind == frameReset || kind == frameHeaders && flags&flagEndStream != 0):
			log.Fatalf("the call ended without a response: frame %d, %q", kind, payload)
		}
	}
}

func (c *grpcClient) nextKey() []byte {
	if c.randomKeys {
		_, err := rand.Read(c.id[:])
		check(err)
		return []byte(fmt.Sprintf("%d:%x", c.latest, c.id))
	}
	c.writes++
	return []byte(fmt.Sprintf("%d:seq:%x:%016x", c.version, c.id, c.writes))
}

func (c *grpcClient) read(read statement) message {
	request := message{}.bytes(1, []byte(database)).bytes(2, encodeStatement(read)).number(8, 1) // packs_rows
	if c.local {
		request = request.number(3, 2)
	}
	c.startCall("Read")
	c.queueMessage(request, flagEndStream)
	return c.receive()
}

func (c *grpcClient) query(read statement, expected string) {
	response := c.read(read)
	if response.getNumber(6) == 1 { // unfinished: the query was slow, for example on a busy machine
		c.startCall("Query")
		c.queueMessage(message{}.bytes(1, []byte(database)).bytes(2, encodeStatement(read)), flagEndStream)
		response = c.receive()
	}
	require(bytes.Contains(response, []byte(expected)), response)
}

// requireChanges checks the results in an ExecuteResponse or a TransactResponse.
func requireChanges(response message, results int, changes int) {
	response.each(1, func(_ uint64, result message) {
		require(int(result.getNumber(3)) == changes, response)
		results--
	})
	require(results == 0, response)
}

func (c *grpcClient) execute(changes int, statements ...statement) {
	var request message
	for _, s := range statements {
		request = request.bytes(2, encodeStatement(s))
	}
	requireChanges(c.write(request), len(statements), changes)
}

// executeMany runs one statement with the given number of parameter sets, like the driver's executemany.
func (c *grpcClient) executeMany(s statement, count int) {
	sets := bytes.Repeat(message{}.bytes(2, encodeParameters(s.parameters)), count)
	requireChanges(c.write(message{}.bytes(2, message(sets).bytes(1, []byte(s.sql)))), 1, count)
}

// write completes an ExecuteRequest that has only its statements, and returns the response.
func (c *grpcClient) write(request message) message {
	c.startCall("Execute")
	c.queueMessage(request.bytes(1, []byte(database)).bytes(3, c.nextKey()).bytes(6, connectionState), flagEndStream)
	response := c.receive()
	c.latest = response.getNumber(3)
	return response
}

func (c *grpcClient) transact(read statement, expected string, writes ...statement) {
	begin := message{}.bytes(1, []byte(database)).bytes(3, c.nextKey()).bytes(4, connectionState).number(7, 1)
	if c.pipelined {
		begin = begin.number(40, 1)
	}
	c.startCall("Transact")
	c.queueMessage(message{}.bytes(1, begin), 0)
	c.queueMessage(message{}.bytes(2, encodeStatement(read)), 0)
	response := c.receive()
	require(response.getNumber(4) == 1, response) // open
	response = c.receive()
	require(bytes.Contains(response, []byte(expected)), response)
	for _, write := range writes {
		c.queueMessage(message{}.bytes(2, encodeStatement(write)), 0)
		requireChanges(c.receive(), 1, 1)
	}
	c.queueMessage(message{}.bytes(3, nil), flagEndStream)
	response = c.receive()
	require(response.getNumber(3) != 0, response) // the version
}
