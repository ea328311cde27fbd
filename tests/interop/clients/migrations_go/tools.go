// Building this package compiles the dependencies of the GORM program that tests/interop/migrations generates.
package app

import (
	_ "github.com/tursodatabase/libsql-client-go/libsql"
	_ "gorm.io/driver/sqlite"
	_ "gorm.io/gorm"
	_ "modernc.org/sqlite"
)
