//go:build tools

// Package tools pins golang-migrate, which is built with its driver for rqlite.
package tools

import _ "github.com/golang-migrate/migrate/v4/cmd/migrate"
