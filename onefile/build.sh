#!/bin/sh
# Build FOLDER/dqlite-py-MACHINE: one file with the program, its packages and a Python, for machines
# without Python. Usage, from the root of a checkout: `sh onefile/build.sh PYTHON MACHINE FOLDER`.
# No target binary runs during the build, so any architecture can build for any other.
set -eu
python=$1 machine=$2 folder=$3
here=$(dirname "$0")

say() { echo "$*" >&2; }
fail() { say "$*" && exit 1; }

groups='runtime regexp s3 encryption' debian="python3 libstdc++6" missing=
case $machine in
    x86_64 | amd64) machine=x86_64 architecture=amd64 loader=ld-linux-x86-64.so.2 ;;
    aarch64 | arm64) machine=aarch64 architecture=arm64 loader=ld-linux-aarch64.so.1 ;;
    armv7*)
        machine=armv7l architecture=armhf loader=ld-linux-armhf.so.3 groups='runtime s3'
        # PyPI has no wheels of these for this architecture. Debian has the first five,
        # google-crc32c is built as pure Python, and the last two are optional.
        missing='cffi|lz4|msgpack|pycparser|pyyaml|google-crc32c|deflate|uvloop'
        debian="$debian python3-cffi-backend python3-lz4 python3-msgpack python3-yaml"
        ;;
    *) fail "cannot build for $machine: only x86_64, aarch64 and armv7l are supported. Use install.sh on that machine" ;;
esac
# The bundled Python has the same version as the one here, which compiles the bytecode.
version=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
case $version in
    3.11) release=bookworm ;;
    3.13) release=trixie ;;
    *) fail "the build needs Python 3.11 or 3.13, the versions that Debian ships; $python is $version" ;;
esac
for program in apt-get dpkg-deb; do
    command -v "$program" >/dev/null || fail "cannot find $program; run the build on Debian or Ubuntu"
done
keys=/usr/share/keyrings/debian-archive-keyring.gpg
[ -r "$keys" ] || fail "cannot read $keys; install it with: apt-get install debian-archive-keyring"

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
trap 'exit 1' HUP INT TERM
root=$scratch/root apt=$scratch/apt

# Run apt-get for the target architecture, as on a system with no packages installed.
apt() {
    apt-get -qq -o APT::Architecture="$architecture" -o APT::Architectures::="$architecture" \
        -o Dir::State="$apt" -o Dir::State::status="$apt/status" -o Dir::Cache="$apt" \
        -o Dir::Etc::sourcelist="$apt/sources" -o Dir::Etc::sourceparts=- \
        -o APT::Sandbox::User="$(id -un)" "$@" >&2
}

say "1/4: downloading Python for $machine"
mkdir -p "$apt/lists/partial" "$apt/archives/partial" "$root/bin" "$root/lib"
: >"$apt/status"
echo "deb [signed-by=$keys] ${DEBIAN_MIRROR:-http://deb.debian.org/debian} $release main" >"$apt/sources"
apt update
# shellcheck disable=SC2086 # these are words
apt install --yes --download-only --no-install-recommends $debian
for package in "$apt"/archives/*.deb; do dpkg-deb --extract "$package" "$scratch/system"; done
# The bundled C library lets Python run on any Linux. The loader has the program's name, because
# that is what `ps` shows. bin/ has the layout of a virtual environment.
find "$scratch/system" -regex '.*/lib/[^/]*-linux-gnu[^/]*/[^/]*[.]so[^/]*' -exec cp -P {} "$root/lib" \;
cp "$root/lib/$loader" "$root/lib/dqlite-py"
cp "$scratch/system/usr/bin/python$version" "$root/lib/interpreter"
cp "$here/python.sh" "$root/bin/python"
cp "$here/dqlite-py.sh" "$root/bin/dqlite-py"
chmod 755 "$root/bin/"*
cp -r "$scratch/system/usr/lib/python$version" "$scratch/system/usr/lib/python3" "$root/lib"

say "2/4: installing dqlite-py and its dependencies"
packages=$root/lib/python3/dist-packages
pip() { "$python" -m pip --quiet --disable-pip-version-check "$@"; }
# Print the pinned requirements, one per line, each with its hashes.
pins() {
    for group in $groups; do cat "dqlite_py/requirements/$group.txt"; done |
        sed -e ':join' -e '/\\$/ { N; s/\\\n *//; b join' -e '}'
}
sh deploy/wheel.sh "$python" "$scratch"
if [ -n "$missing" ]; then
    pins | grep '^google-crc32c==' >"$scratch/source"
    CRC32C_PURE_PYTHON=1 sh deploy/wheel.sh "$python" "$scratch" --no-binary google-crc32c \
        --require-hashes --requirement "$scratch/source"
fi
pins | grep -v -E "^($missing)==" >"$scratch/pins"
set -- --platform "linux_$machine" --platform "manylinux2014_$machine"
for glibc in 5 12 17 24 26 27 28 31 34; do set -- "$@" --platform "manylinux_2_${glibc}_$machine"; done
set -- --target "$packages" --no-deps --only-binary :all: --python-version "$version" \
    --implementation cp "$@"
pip install "$@" --require-hashes --requirement "$scratch/pins"
rm -rf "${packages:?}/bin"
pip install "$@" "$scratch"/*.whl

say "3/4: creating the archive, which can take several minutes"
# Remove what no command uses: AWS services other than S3, GUI modules, compilers and Python's
# tests.
find "$packages/botocore/data" -mindepth 1 -maxdepth 1 -type d ! -name s3 -exec rm -r {} +
rm -rf "${packages:?}/bin" "$packages/boto3/data" "$packages/apsw/tests" "$packages/apsw/sqlite_extra_binaries"
for name in test idlelib tkinter turtledemo lib2to3 ensurepip; do rm -rf "$root/lib/python$version/$name"; done
"$python" -m compileall -q --invalidation-mode unchecked-hash "$root/lib" || true # templates do not compile
tar --create --file "$scratch/packed.tar" --owner=0 --group=0 --numeric-owner -C "$root" bin lib
gzip "$scratch/packed.tar"

say "4/4: writing $folder/dqlite-py-$machine"
mkdir -p "$folder"
name=$(basename "$scratch"/dqlite_py-*.whl | cut -d - -f 2)-$(sha256sum "$scratch/packed.tar.gz" | cut -c 1-12)
lines=$(wc -l <"$here/start.sh")
sed -e "s/=VERSION/=$name/" -e "s/=LINES/=$lines/" -e "s/MACHINE/$machine/" "$here/start.sh" |
    cat - "$scratch/packed.tar.gz" >"$scratch/file"
chmod 755 "$scratch/file"
mv "$scratch/file" "$folder/dqlite-py-$machine"
ls -lh "$folder/dqlite-py-$machine"
