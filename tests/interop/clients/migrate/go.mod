module dqlite-py/migrate

go 1.27.0

require github.com/golang-migrate/migrate/v4 v4.20.1
