#!/bin/sh
# Build the wheel of this checkout with build tools that are pinned by hash.
# Usage, from the root of a checkout: sh deploy/wheel.sh PYTHON FOLDER [PIP_ARGUMENT...]
# With pip arguments, it builds what they name instead.
set -eu
python=$1 folder=$2
shift 2
if [ $# = 0 ]; then set -- .; fi

tools=$(mktemp -d)
trap 'rm -rf "$tools"' EXIT
trap 'exit 1' HUP INT TERM

pip() { "$python" -m pip --quiet --disable-pip-version-check "$@"; }
pip install --target "$tools" --require-hashes --requirement dqlite_py/requirements/build.txt
export PYTHONPATH="$tools"
pip wheel --no-deps --no-build-isolation --wheel-dir "$folder" "$@"
