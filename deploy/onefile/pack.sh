#!/bin/sh
# Write FOLDER/dqlite-py-MACHINE, the single file with the TREE that program.sh completed.
# Usage: `sh deploy/onefile/pack.sh TREE FOLDER`.
set -eu
root=$1 folder=$2
here=$(dirname "$0")
machine=$(cat "$root/lib/machine")
version=$(basename "$root"/lib/python3/dist-packages/dqlite_py-*.dist-info .dist-info | cut -d - -f 2)

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
trap 'exit 1' HUP INT TERM

echo "3/4: creating the archive, which can take several minutes" >&2
tar --create --file "$scratch/packed.tar" --owner=0 --group=0 --numeric-owner -C "$root" bin debian lib
gzip "$scratch/packed.tar"

echo "4/4: writing $folder/dqlite-py-$machine" >&2
mkdir -p "$folder"
name=$version-$(sha256sum "$scratch/packed.tar.gz" | cut -c 1-12)
lines=$(wc -l <"$here/start.sh")
sed -e "s/=VERSION/=$name/" -e "s/=LINES/=$lines/" -e "s/MACHINE/$machine/" "$here/start.sh" |
    cat - "$scratch/packed.tar.gz" >"$scratch/file"
chmod 755 "$scratch/file"
mv "$scratch/file" "$folder/dqlite-py-$machine"
ls -lh "$folder/dqlite-py-$machine"
