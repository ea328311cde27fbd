#!/bin/sh
# Create the directory TREE with a Python and the program's dependencies for MACHINE. program.sh adds
# the program. Usage, from the root of a checkout: `sh deploy/onefile/runtime.sh PYTHON MACHINE TREE`.
# No target binary runs during the build, so any architecture can build for any other.
set -eu
umask 022 # every user must be able to run the program
python=$1 machine=$2 root=$3
here=$(dirname "$0")

say() { echo "$*" >&2; }
fail() { say "$*" && exit 1; }

groups=$(sed -n 's/^--requirement \(.*\)[.]txt$/\1/p' dqlite_py/requirements/all.txt)
debian="base-files python3 libstdc++6" missing=
case $machine in
    x86_64 | amd64) machine=x86_64 architecture=amd64 loader=ld-linux-x86-64.so.2 ;;
    aarch64 | arm64) machine=aarch64 architecture=arm64 loader=ld-linux-aarch64.so.1 ;;
    armv7*)
        machine=armv7l architecture=armhf loader=ld-linux-armhf.so.3
        # These features have no wheels for this architecture, and no substitute.
        groups=$(echo "$groups" | grep -v -x -E 'encryption|postgresql|regexp')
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
apt=$scratch/apt

# Run apt-get for the target architecture, as on a system with no packages installed. This machine's
# preferences must not hold back a security update.
apt() {
    apt-get -qq -o APT::Architecture="$architecture" -o APT::Architectures::="$architecture" \
        -o Dir::State="$apt" -o Dir::State::status="$apt/status" -o Dir::Cache="$apt" \
        -o Dir::Etc::sourcelist="$apt/sources" -o Dir::Etc::sourceparts=- \
        -o Dir::Etc::preferences=/dev/null -o Dir::Etc::preferencesparts=/dev/null -o APT::Default-Release= \
        -o APT::Sandbox::User="$(id -un)" "$@" >&2
}

say "1/4: downloading Python for $machine"
mkdir -p "$apt/lists/partial" "$apt/archives/partial" "$root/bin" "$root/lib"
: >"$apt/status"
mirror=${DEBIAN_MIRROR:-http://deb.debian.org/debian}
cat >"$apt/sources" <<EOF
deb [signed-by=$keys] $mirror $release main
deb [signed-by=$keys] $mirror $release-updates main
deb [signed-by=$keys] ${DEBIAN_SECURITY_MIRROR:-http://deb.debian.org/debian-security} $release-security main
EOF
# By default, apt only warns of an unreachable source, and the build would lack its fixes.
apt update --error-on=any ||
    fail "cannot read Debian's archive and its security updates; check DEBIAN_MIRROR and DEBIAN_SECURITY_MIRROR"
# shellcheck disable=SC2086 # these are words
apt install --yes --download-only --no-install-recommends $debian
for package in "$apt"/archives/*.deb; do dpkg-deb --extract "$package" "$scratch/system"; done
# The bundled C library lets Python run on any Linux. The loader has the program's name, because
# that is what `ps` shows. bin/ has the layout of a virtual environment.
libraries='.*/lib/[^/]*-linux-gnu[^/]*/[^/]*[.]so[^/]*'
find "$scratch/system" -regex "$libraries" -exec cp -P {} "$root/lib" \;
cp "$root/lib/$loader" "$root/lib/dqlite-py"
cp "$scratch/system/usr/bin/python$version" "$root/lib/interpreter"
cp "$here/python.sh" "$root/bin/python"
cp "$here/dqlite-py.sh" "$root/bin/dqlite-py"
chmod 755 "$root/bin/"*
cp -R "$scratch/system/usr/lib/python$version" "$scratch/system/usr/lib/python3" "$root/lib"
rm "$root/lib/python$version/sitecustomize.py" # a link into the /etc of whichever machine runs it
echo "$machine" >"$root/lib/machine"

# Keep the versions and licences of the bundled Debian packages, in the layout that scanners read.
mkdir -p "$root/debian/etc" "$root/debian/var/lib/dpkg/status.d" "$root/debian/usr/share"
cp "$scratch/system/usr/lib/os-release" "$root/debian/etc"
cp -R "$scratch/system/usr/share/common-licenses" "$root/debian/usr/share"
for package in "$apt"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar --list >"$scratch/files"
    grep -q -x -e "$libraries" -e '[.]/usr/lib/python3.*' -e "[.]/usr/bin/python$version" "$scratch/files" || continue
    name=$(dpkg-deb --field "$package" Package)
    dpkg-deb --field "$package" >"$root/debian/var/lib/dpkg/status.d/$name"
    install -D -m 644 "$scratch/system/usr/share/doc/$name/copyright" "$root/debian/usr/share/doc/$name/copyright"
done

say "2/4: installing the dependencies"
packages=$root/lib/python3/dist-packages
pip() { "$python" -m pip --quiet --disable-pip-version-check "$@"; }
# Print the pinned requirements, one per line, each with its hashes.
pins() {
    for group in $groups; do cat "dqlite_py/requirements/$group.txt"; done |
        sed -e ':join' -e '/\\$/ { N; s/\\\n *//; b join' -e '}'
}
if [ -n "$missing" ]; then
    pins | grep '^google-crc32c==' >"$scratch/source"
    CRC32C_PURE_PYTHON=1 sh deploy/wheel.sh "$python" "$scratch" --no-binary google-crc32c \
        --require-hashes --requirement "$scratch/source"
fi
pins | grep -v -E "^($missing)==" >"$scratch/pins"
set -- --platform "linux_$machine" --platform "manylinux2014_$machine"
for glibc in 5 12 17 24 26 27 28 31 34; do set -- "$@" --platform "manylinux_2_${glibc}_$machine"; done
set -- --target "$packages" --no-deps --no-compile --only-binary :all: --python-version "$version" \
    --implementation cp "$@"
pip install "$@" --require-hashes --requirement "$scratch/pins"
if [ -n "$missing" ]; then
    pip install "$@" "$scratch"/*.whl
    rm "$packages"/*.dist-info/direct_url.json # it names a path of this machine
fi

# Remove what no command uses: GUI modules, compilers, Python's tests, and AWS services other than S3
# and those that provide credentials.
find "$packages/botocore/data" -mindepth 1 -maxdepth 1 -type d \
    ! -name s3 ! -name sts ! -name sso ! -name sso-oidc ! -name signin -exec rm -r {} +
rm -rf "${packages:?}/bin" "$packages/boto3/data" "$packages/apsw/tests" "$packages/apsw/sqlite_extra_binaries"
for name in test idlelib tkinter turtledemo lib2to3 ensurepip; do rm -rf "$root/lib/python$version/$name"; done
# Package managers change timestamps, so Python must not compare them: it would rewrite the bytecode.
"$python" -m compileall -q --invalidation-mode unchecked-hash -s "$root" "$root/lib/python$version" "$root/lib/python3"
