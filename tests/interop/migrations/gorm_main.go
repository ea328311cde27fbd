// Runs one of the generated migrations on DATABASE_URL, which is a URL as in the guide, or a path.
package main

import (
	"database/sql"
	"log"
	"os"
	"strings"

	"github.com/tursodatabase/libsql-client-go/libsql"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	"gorm.io/gorm/schema"
	_ "modernc.org/sqlite"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func open(url string) *sql.DB {
	if strings.HasPrefix(url, "http") {
		connector, err := libsql.NewConnector(url)
		check(err)
		return sql.OpenDB(connector)
	}
	pool, err := sql.Open("sqlite", url)
	check(err)
	return pool
}

func main() {
	dialect := sqlite.New(sqlite.Config{Conn: open(os.Getenv("DATABASE_URL"))})
	db, err := gorm.Open(dialect, &gorm.Config{NamingStrategy: schema.NamingStrategy{SingularTable: true}})
	check(err)
	migrations[os.Args[1]](db)
}
