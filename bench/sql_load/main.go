// A load generator for SQL that speaks dqlite_py's gRPC, rqlite's HTTP API, Hrana and dqlite's wire
// protocol. Each client has its own connection and one request in flight. The protocols are encoded
// by hand, so that the generator needs little CPU time and no package from a registry.
//
// It prints its result as JSON. Any error or unexpected response ends it with status 1.
package main

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand"
	"net"
	"os"
	"sort"
	"strings"
	"sync"
	"time"
)

const (
	database       = "main"
	rows           = 10000
	bulkRows       = 1000
	initialBalance = 1000000
	timeout        = 60 * time.Second
)

var text = strings.Repeat("v", 100)

// A statement has parameters of the types int and string.
type statement struct {
	sql        string
	parameters []any
}

// A client is one connection to a server.
type client interface {
	// execute runs writes in one transaction. Each of them must change the given number of rows.
	execute(changes int, statements ...statement)
	// query runs a read, whose response must contain the text "expected".
	query(read statement, expected string)
}

// An interactiveClient can keep a transaction open between requests.
type interactiveClient interface {
	// transact runs BEGIN IMMEDIATE, a read, the writes and COMMIT. It waits for the response to
	// each statement before it sends the next one.
	transact(read statement, expected string, writes ...statement)
}

// A connection is a TCP connection with a buffered reader.
type connection struct {
	net.Conn
	reader *bufio.Reader
}

func dial(address string, duration time.Duration) connection {
	socket, err := net.DialTimeout("tcp", address, timeout)
	check(err)
	check(socket.SetDeadline(time.Now().Add(duration + timeout)))
	return connection{socket, bufio.NewReader(socket)}
}

func (c connection) send(data []byte) {
	_, err := c.Write(data)
	check(err)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func require(holds bool, response []byte) {
	if !holds {
		log.Fatalf("unexpected response: %q", response)
	}
}

func transfer(random *rand.Rand) (read statement, debit statement, credit statement) {
	from, to := 1+random.Intn(rows), 1+random.Intn(rows)
	return statement{"SELECT balance, owner FROM account WHERE id = ?", []any{from}},
		statement{"UPDATE account SET balance = balance - 1, debits = debits + 1 WHERE id = ?", []any{from}},
		statement{"UPDATE account SET balance = balance + 1 WHERE id = ?", []any{to}}
}

var workloads = map[string]func(client, *rand.Rand){
	"insert": func(c client, _ *rand.Rand) {
		c.execute(1, statement{"INSERT INTO entry (value) VALUES (?)", []any{text}})
	},
	"many-inserts": func(c client, _ *rand.Rand) {
		c.(*grpcClient).executeMany(statement{"INSERT INTO entry (value) VALUES (?)", []any{text}}, bulkRows)
	},
	"long-insert": func(c client, _ *rand.Rand) {
		values := make([]any, bulkRows)
		for i := range values {
			values[i] = text
		}
		c.execute(bulkRows, statement{"INSERT INTO entry (value) VALUES (?)" + strings.Repeat(",(?)", bulkRows-1), values})
	},
	"read": func(c client, random *rand.Rand) {
		c.query(statement{"SELECT owner FROM account WHERE id = ?", []any{1 + random.Intn(rows)}}, text)
	},
	"batch": func(c client, random *rand.Rand) {
		_, debit, credit := transfer(random)
		c.execute(1, debit, credit)
	},
	"transaction": func(c client, random *rand.Rand) {
		read, debit, credit := transfer(random)
		c.(interactiveClient).transact(read, text, debit, credit)
	},
}

// createTables creates and fills the tables of all workloads.
func createTables(c client) {
	c.execute(0,
		statement{sql: "CREATE TABLE entry (id INTEGER PRIMARY KEY, value TEXT)"},
		statement{sql: "CREATE TABLE account (id INTEGER PRIMARY KEY, balance INTEGER, debits INTEGER, owner TEXT)"})
	c.execute(rows, statement{`WITH RECURSIVE n(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n WHERE id < ?)
		INSERT INTO account SELECT id, ?, 0, ? FROM n`, []any{rows, initialBalance, text}})
}

// verifyTables checks that exactly the acknowledged writes have taken effect.
func verifyTables(c client, inserts int, transfers int) {
	sql := `SELECT printf('<%d %d %d>', (SELECT count(*) FROM entry), sum(debits), sum(balance)) FROM account`
	c.query(statement{sql: sql}, fmt.Sprintf("<%d %d %d>", inserts, transfers, rows*initialBalance))
}

// measure repeats an operation on all clients, and returns the latency of every operation, sorted.
func measure(clients []client, operation func(client, *rand.Rand), duration time.Duration) []time.Duration {
	var latencies []time.Duration
	var running sync.WaitGroup
	var lock sync.Mutex
	end := time.Now().Add(duration)
	for number, c := range clients {
		running.Add(1)
		go func(c client, random *rand.Rand) {
			defer running.Done()
			var own []time.Duration
			for start := time.Now(); len(own) == 0 || start.Before(end); {
				operation(c, random)
				own = append(own, time.Since(start))
				start = time.Now()
			}
			lock.Lock()
			defer lock.Unlock()
			latencies = append(latencies, own...)
		}(c, rand.New(rand.NewSource(int64(number))))
	}
	running.Wait()
	sort.Slice(latencies, func(i, j int) bool { return latencies[i] < latencies[j] })
	return latencies
}

func main() {
	log.SetFlags(0)
	protocol := flag.String("protocol", "grpc", "grpc, grpc-pipelined, http, hrana or dqlite")
	address := flag.String("address", "", "the leader's address")
	workload := flag.String("workload", "", "insert, many-inserts, long-insert, read, batch or transaction; or create or verify")
	count := flag.Int("clients", 1, "the number of connections")
	duration := flag.Duration("duration", time.Second, "how long to start new operations")
	local := flag.Bool("local", false, "read without confirming the leader")
	randomKeys := flag.Bool("random-keys", false, "for grpc: send idempotency keys without a sequence number")
	join := flag.String("join", "", "for create: the addresses of dqlite's other nodes, comma-separated")
	inserts := flag.Int("inserts", 0, "for verify: the number of rows of acknowledged inserts")
	transfers := flag.Int("transfers", 0, "for verify: the number of acknowledged batches and transactions")
	flag.Parse()

	clients := make([]client, *count)
	for i := range clients {
		switch socket := dial(*address, *duration); *protocol {
		case "grpc", "grpc-pipelined":
			clients[i] = newGrpcClient(socket, *local, *protocol == "grpc-pipelined", *randomKeys)
		case "http":
			clients[i] = &rqliteClient{socket, *local}
		case "hrana":
			clients[i] = &hranaClient{socket}
		case "dqlite":
			clients[i] = newDqliteClient(socket, *join)
		default:
			log.Fatalf("unknown protocol %q", *protocol)
		}
	}
	result := map[string]float64{}
	if operation, known := workloads[*workload]; known {
		start := time.Now()
		latencies := measure(clients, operation, *duration)
		result["seconds"] = time.Since(start).Seconds()
		result["operations"] = float64(len(latencies))
		result["p99_ms"] = 1000 * latencies[len(latencies)*99/100].Seconds()
	} else if *workload == "create" {
		createTables(clients[0])
	} else if *workload == "verify" {
		verifyTables(clients[0], *inserts, *transfers)
	} else {
		log.Fatalf("unknown workload %q", *workload)
	}
	check(json.NewEncoder(os.Stdout).Encode(result))
}
