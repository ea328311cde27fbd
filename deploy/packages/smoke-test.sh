#!/bin/sh
# Install a .deb, start the service, write, and roll back to a snapshot. The service stays installed.
# Usage, as root on a disposable machine with systemd: `sh smoke-test.sh PACKAGE.deb`.
set -eu

fail() { echo "$*" >&2 && exit 1; }

# expect_rows STATEMENTS ROWS: run the statements, and compare the table's content afterwards.
expect_rows() {
    output=$(dqlite-py sql smoke --create --mode csv --command "$1; SELECT group_concat(name, '+') FROM steps")
    rows=$(echo "$output" | tail -n 1 | tr -d '\r')
    [ "$rows" = "$2" ] || fail "the table has the rows '$rows' instead of '$2'"
}

[ $# = 1 ] || fail "usage: sh smoke-test.sh PACKAGE.deb"
for path in /etc/dqlite-py* /var/lib/dqlite-py*; do
    [ ! -e "$path" ] || fail "$path exists, and this test would change that installation; use a disposable machine"
done
scratch=$(mktemp -d)
trap '[ $? = 0 ] || journalctl --no-pager --lines=100 --unit=dqlite-py >&2; rm -rf "$scratch"' EXIT
trap 'exit 1' HUP INT TERM

dpkg --install "$1"
dqlite-py service install --cluster-init
expect_rows "CREATE TABLE steps (name); INSERT INTO steps VALUES ('saved')" saved
dqlite-py snapshot save "$scratch/snapshot.zip"
expect_rows "INSERT INTO steps VALUES ('undone')" saved+undone
dqlite-py service restore "$scratch/snapshot.zip"
expect_rows "INSERT INTO steps VALUES ('restored')" saved+restored
dqlite-py status --cluster
echo "$1 works on $(uname -m)"
