// rqlite's client for Go, gorqlite: it finds the leader, writes and reads as tests/server/api/sql_http expects.
package main

import (
	"encoding/json"
	"fmt"
	"os"

	"github.com/rqlite/gorqlite"
)

func must(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func main() {
	connection, err := gorqlite.Open("http://" + os.Args[1])
	must(err)
	defer connection.Close()
	peers, err := connection.Peers()
	must(err)
	_, err = connection.WriteOne("CREATE TABLE go (id INTEGER PRIMARY KEY, name TEXT UNIQUE, stock INTEGER, at DATETIME)")
	must(err)
	insert := "INSERT INTO go (name, stock, at) VALUES (?, ?, '2026-02-28 01:02:03')"
	var written []gorqlite.ParameterizedStatement
	for _, one := range [][]interface{}{{"lamp", 3}, {"Stühle", 4}} {
		written = append(written, gorqlite.ParameterizedStatement{Query: insert, Arguments: one})
	}
	results, err := connection.WriteParameterized(written)
	must(err)
	_, refused := connection.WriteOneParameterized(written[0])
	found, err := connection.Query([]string{
		"SELECT id, name, stock, at FROM go ORDER BY id",
		"SELECT count(*) FROM go",
	})
	must(err)
	rows := [][]interface{}{}
	for found[0].Next() {
		row, err := found[0].Slice()
		must(err)
		rows = append(rows, row[:3])
	}
	refusal := ""
	if refused != nil {
		refusal = refused.Error()
	}
	must(json.NewEncoder(os.Stdout).Encode(map[string]interface{}{
		"servers": len(peers),
		"ids":     []int64{results[0].LastInsertID, results[1].LastInsertID},
		"rows":    rows,
		"refused": refusal,
	}))
}
