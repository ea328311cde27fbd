// Building this package compiles the dependencies that the tests in tests/interop/libsql_clients share.
package app

import (
	_ "github.com/tursodatabase/libsql-client-go/libsql"
	_ "gorm.io/driver/sqlite"
	_ "gorm.io/gorm"
)
