package main

// The wire protocol of Canonical's dqlite, which consists of little-endian words of 8 bytes.

import (
	"bytes"
	"encoding/binary"
	"io"
	"strings"
	"sync"
	"time"
)

const (
	requestLeader, requestOpen, requestExecute, requestQuery = 0, 3, 8, 9
	requestAdd, requestAssign                                = 12, 13
	responseFailure                                          = 0
	typeInteger, typeText                                    = 1, 3
	roleVoter                                                = 0
)

// dqlite 1.11 does not queue writers: it fails them with SQLITE_BUSY. The clients take turns instead
// of retrying, which is the best case for both its rate and its CPU time.
var dqliteWriteLock sync.Mutex

type words []byte

func (w words) number(value int) words {
	return binary.LittleEndian.AppendUint64(w, uint64(value))
}

func (w words) padded() words {
	return append(w, make([]byte, -len(w)&7)...)
}

func (w words) text(value string) words {
	return append(append(w, value...), 0).padded()
}

type dqliteClient struct{ connection }

// newDqliteClient opens the database. It first adds the nodes in "join" to the cluster as voters.
func newDqliteClient(socket connection, join string) *dqliteClient {
	c := &dqliteClient{socket}
	c.send(words{}.number(1)) // the protocol's version
	if join != "" {
		for binary.LittleEndian.Uint64(c.call(requestLeader, words{}.number(0))) == 0 {
			time.Sleep(20 * time.Millisecond) // the connection's deadline ends the wait
		}
		for i, address := range strings.Split(join, ",") {
			c.call(requestAdd, words{}.number(i+2).text(address))
			c.call(requestAssign, words{}.number(i+2).number(roleVoter))
		}
	}
	c.call(requestOpen, words{}.text(database).number(0).text(""))
	return c
}

func (c *dqliteClient) call(kind int, body words) []byte {
	c.send(append(words{}.number(len(body)/8|kind<<32), body...))
	var head [8]byte
	_, err := io.ReadFull(c.reader, head[:])
	check(err)
	response := make([]byte, 8*binary.LittleEndian.Uint32(head[:]))
	_, err = io.ReadFull(c.reader, response)
	check(err)
	require(head[4] != responseFailure, response)
	return response
}

func (c *dqliteClient) run(kind int, s statement) []byte {
	types, values := words{byte(len(s.parameters))}, words{}
	for _, parameter := range s.parameters {
		switch value := parameter.(type) {
		case int:
			types, values = append(types, typeInteger), values.number(value)
		case string:
			types, values = append(types, typeText), values.text(value)
		}
	}
	body := words{}.number(0).text(s.sql)
	if len(values) > 0 {
		body = append(append(body, types.padded()...), values...)
	}
	return c.call(kind, body)
}

func (c *dqliteClient) write(changes int, statements []statement) {
	for _, s := range statements {
		response := c.run(requestExecute, s)
		require(int(binary.LittleEndian.Uint64(response[8:])) == changes, response)
	}
}

func (c *dqliteClient) execute(changes int, statements ...statement) {
	dqliteWriteLock.Lock()
	defer dqliteWriteLock.Unlock()
	if len(statements) > 1 {
		c.run(requestExecute, statement{sql: "BEGIN IMMEDIATE"})
		defer c.run(requestExecute, statement{sql: "COMMIT"})
	}
	c.write(changes, statements)
}

func (c *dqliteClient) query(read statement, expected string) {
	response := c.run(requestQuery, read)
	require(bytes.Contains(response, []byte(expected)), response)
}

func (c *dqliteClient) transact(read statement, expected string, writes ...statement) {
	dqliteWriteLock.Lock()
	defer dqliteWriteLock.Unlock()
	c.run(requestExecute, statement{sql: "BEGIN IMMEDIATE"})
	c.query(read, expected)
	c.write(1, writes)
	c.run(requestExecute, statement{sql: "COMMIT"})
}
