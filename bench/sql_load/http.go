package main

// rqlite's API and Hrana, which are both JSON over HTTP/1.1.

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strconv"
)

type object = map[string]any

func (c connection) post(path string, request any) []byte {
	body, err := json.Marshal(request)
	check(err)
	const head = "POST %s HTTP/1.1\r\nhost: bench\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%s"
	c.send(fmt.Appendf(nil, head, path, len(body), body))
	response, err := http.ReadResponse(c.reader, nil)
	check(err)
	body, err = io.ReadAll(response.Body)
	check(err)
	require(response.StatusCode == http.StatusOK && !bytes.Contains(body, []byte(`"error"`)), body)
	return body
}

type rqliteClient struct {
	connection
	local bool
}

func rqliteBody(statements ...statement) (body [][]any) {
	for _, s := range statements {
		body = append(body, append([]any{s.sql}, s.parameters...))
	}
	return body
}

func (c *rqliteClient) execute(changes int, statements ...statement) {
	response := c.post("/db/execute?transaction", rqliteBody(statements...))
	count := bytes.Count(response, fmt.Appendf(nil, `"rows_affected":%d}`, changes))
	require(changes == 0 || count == len(statements), response)
}

func (c *rqliteClient) query(read statement, expected string) {
	path := "/db/query?level=linearizable"
	if c.local {
		path = "/db/query?level=none"
	}
	response := c.post(path, rqliteBody(read))
	require(bytes.Contains(response, []byte(expected)), response)
}

// A hranaClient sends the requests of @libsql/client.
type hranaClient struct{ connection }

func hranaStatement(s statement, wantsRows bool) object {
	arguments := []object{}
	for _, parameter := range s.parameters {
		switch value := parameter.(type) {
		case int:
			arguments = append(arguments, object{"type": "integer", "value": strconv.Itoa(value)})
		case string:
			arguments = append(arguments, object{"type": "text", "value": value})
		}
	}
	return object{"sql": s.sql, "args": arguments, "named_args": []object{}, "want_rows": wantsRows}
}

func (c *hranaClient) execute(changes int, statements ...statement) {
	request := object{"type": "execute", "stmt": hranaStatement(statements[0], true)}
	if len(statements) > 1 {
		steps := []object{{"stmt": hranaStatement(statement{sql: "BEGIN IMMEDIATE"}, false)}}
		previousSucceeded := func() object { return object{"type": "ok", "step": len(steps) - 1} }
		for _, s := range statements {
			steps = append(steps, object{"condition": previousSucceeded(), "stmt": hranaStatement(s, true)})
		}
		steps = append(steps, object{"condition": previousSucceeded(), "stmt": hranaStatement(statement{sql: "COMMIT"}, false)})
		failed := object{"type": "not", "cond": previousSucceeded()}
		steps = append(steps, object{"condition": failed, "stmt": hranaStatement(statement{sql: "ROLLBACK"}, false)})
		request = object{"type": "batch", "batch": object{"steps": steps}}
	}
	response := c.pipeline(request)
	count := bytes.Count(response, fmt.Appendf(nil, `"affected_row_count":%d,`, changes))
	require(count >= len(statements) && !bytes.Contains(response, []byte(`"message"`)), response)
}

func (c *hranaClient) query(read statement, expected string) {
	response := c.pipeline(object{"type": "execute", "stmt": hranaStatement(read, true)})
	require(bytes.Contains(response, []byte(expected)), response)
}

func (c *hranaClient) pipeline(request object) []byte {
	return c.post("/v2/pipeline", object{"requests": []object{request, {"type": "close"}}})
}
