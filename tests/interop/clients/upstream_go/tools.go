// Package upstream pins the clients whose own tests test_upstream_suites.py runs, and what those tests import.
package upstream

import (
	_ "github.com/rqlite/gorqlite"
	_ "github.com/tursodatabase/libsql-client-go/libsql"
	_ "golang.org/x/sync/errgroup"
)
