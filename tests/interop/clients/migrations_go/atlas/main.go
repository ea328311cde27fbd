// Usage: atlas URL DESIRED_URL [STATEMENT]
//
// This program uses Atlas's library to give a database the schema of another, in one transaction,
// like `atlas schema apply`. The optional statement runs first.
package main

import (
	"context"
	"database/sql"
	"log"
	"os"

	"ariga.io/atlas/sql/schema"
	"ariga.io/atlas/sql/sqlclient"
	_ "ariga.io/atlas/sql/sqlite"
	_ "github.com/tursodatabase/libsql-client-go/libsql"
	"modernc.org/sqlite"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func inspect(ctx context.Context, client *sqlclient.Client) *schema.Schema {
	return must(client.InspectSchema(ctx, "", nil))
}

func main() {
	sql.Register("sqlite3", &sqlite.Driver{})
	ctx := context.Background()
	target, desired := must(sqlclient.Open(ctx, os.Args[1])), must(sqlclient.Open(ctx, os.Args[2]))
	for _, statement := range os.Args[3:] {
		must(target.ExecContext(ctx, statement))
	}
	changes := must(target.SchemaDiff(inspect(ctx, target), inspect(ctx, desired)))
	tx := must(target.Tx(ctx, nil))
	if err := tx.ApplyChanges(ctx, changes); err != nil {
		log.Fatal(err, tx.Rollback())
	}
	must(0, tx.Commit())
}
