#!/bin/sh
# Write the packages of a TREE that deploy/onefile/program.sh completed into FOLDER. Each FORMAT is deb or
# rpm. Usage, from the root of a checkout: `sh deploy/packages/build.sh PYTHON TREE FOLDER FORMAT...`.
# PYTHON must have the program's dependencies, because it generates the man pages.
set -eu
umask 022
python=$1 root=$2 folder=$3
shift 3
here=$(dirname "$0")

command -v go >/dev/null || { echo "cannot find go, which builds the packaging tool nfpm" >&2 && exit 1; }
nfpm=$(go -C "$here/nfpm" tool -n nfpm)

case $(cat "$root/lib/machine") in
    x86_64) architecture=amd64 ;;
    aarch64) architecture=arm64 ;;
    armv7l) architecture=arm7 ;;
esac
# For dpkg and rpm, only a tilde sorts 1.0.0.dev0 before 1.0.0.
version=$(basename "$root"/lib/python3/dist-packages/dqlite_py-*.dist-info .dist-info |
    sed -e 's/^dqlite_py-//' -e 's/[.]dev/~dev/')

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
trap 'exit 1' HUP INT TERM

cp -R -P "$root" "$scratch/tree"
cp LICENSE "$here/nfpm.yaml" "$here"/*.sh "$scratch"
mkdir "$scratch/man" "$scratch/doc" "$scratch/built"
# Messages cite these paths, and an operator needs them during an outage.
cp -R --parents --no-preserve=mode README.md CHANGELOG.md docs/*.md docs/decisions docs/pictures \
    deploy/prometheus-alerts.yaml deploy/grafana-dashboard.json "$scratch/doc"
"$python" -m dqlite_py manual "$scratch/man"
gzip --no-name "$scratch"/man/*
for shell in bash fish zsh; do "$python" -m dqlite_py completion $shell >"$scratch/completion.$shell"; done

for format in "$@"; do
    (cd "$scratch" && ARCHITECTURE=$architecture VERSION=$version "$nfpm" package --packager "$format" --target built >&2)
done
mkdir -p "$folder"
mv "$scratch"/built/* "$folder"
