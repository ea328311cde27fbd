#!/bin/sh
# Build FOLDER/dqlite-py-MACHINE: one file with the program, its packages and a Python, for machines
# without Python. Usage, from the root of a checkout: `sh deploy/onefile/build.sh PYTHON MACHINE FOLDER`.
set -eu
python=$1 machine=$2 folder=$3

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
trap 'exit 1' HUP INT TERM

sh deploy/onefile/runtime.sh "$python" "$machine" "$scratch/tree"
sh deploy/wheel.sh "$python" "$scratch"
sh deploy/onefile/program.sh "$python" "$scratch"/*.whl "$scratch/tree"
sh deploy/onefile/pack.sh "$scratch/tree" "$folder"
