#!/bin/sh
# Install WHEEL into a TREE that runtime.sh created with the same PYTHON.
# Usage: `sh deploy/onefile/program.sh PYTHON WHEEL TREE`.
set -eu
umask 022 # every user must be able to run the program
python=$1 wheel=$2 root=$3
packages=$root/lib/python3/dist-packages

"$python" -m pip --quiet --disable-pip-version-check install --no-index --no-deps --no-compile \
    --target "$packages" "$wheel"
# The command has its own script in TREE/bin, and direct_url.json names a path of this machine.
rm -r "${packages:?}/bin" "$packages"/dqlite_py-*.dist-info/direct_url.json
"$python" -m compileall -q --invalidation-mode unchecked-hash -s "$root" "$packages/dqlite_py"
