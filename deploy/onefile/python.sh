#!/bin/sh
# Run the bundled Python with the bundled C library.
lib=${0%/*}/../lib
exec "$lib/dqlite-py" --inhibit-cache --library-path "$lib" --argv0 "$0" "$lib/interpreter" "$@"
