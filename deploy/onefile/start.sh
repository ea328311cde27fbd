#!/bin/sh
# dqlite-py with a Python of its own, in one file for MACHINE. The archive after this script is
# unpacked once into a cache directory, not into /tmp, where periodic cleaning would delete files.
# Every version of install.sh recognizes this file by the wording of the first sentence.
set -eu

fail() {
    printf 'dqlite-py: %s\n' "$*" >&2
    exit 1
}

# Unpack the program into the directory $1.
unpack_to() {
    # As root, tar would otherwise restore the owners from the build machine.
    tail -n +"$((lines + 1))" "$0" | tar -xzof - -C "$1" ||
        fail "cannot unpack into $1: less than 190 MB is free there, or $0 is damaged"
    "$1/bin/python" -I -c '' ||
        fail "cannot run the program in $1: it needs the architecture MACHINE and a file system without noexec"
    sync # otherwise a power loss could leave empty files under the final name
}

# Unpack under a temporary name, so that a concurrent start never sees an incomplete directory.
unpack() {
    scratch=$cache/new.$$
    trap 'rm -rf "$scratch"' EXIT
    trap 'exit 1' HUP INT TERM
    rm -rf "$scratch"
    if [ -t 2 ]; then echo "Unpacking into $cache (first start only)" >&2; fi
    mkdir -p "$scratch/$version" || fail "cannot write to $cache; set DQLITE_PY_CACHE to a writable directory"
    unpack_to "$scratch/$version"
    # This fails if another start was quicker.
    mv "$scratch/$version" "$cache/" 2>/dev/null || [ -d "$place" ] || fail "cannot write to $cache"
    rm -rf "$scratch"
    trap - EXIT HUP INT TERM
    forget_others
}

# Remove earlier versions that are not running, and directories that a power loss left incomplete.
forget_others() {
    if [ ! -e /proc/self/exe ]; then return; fi
    for other in "$cache"/*; do
        case $other in
            "$place") ;;
            */new.*) if [ ! -d "/proc/${other##*.}" ]; then rm -rf "$other"; fi ;;
            *)
                # shellcheck disable=SC2010 # these names are numbers
                if ! ls -l /proc/[0-9]*/exe 2>/dev/null | grep -q -F "$other/"; then
                    rm -rf "$other"
                fi
                ;;
        esac
    done
}

version=VERSION lines=LINES
if [ -n "${DQLITE_PY_UNPACK-}" ]; then unpack_to "$DQLITE_PY_UNPACK" && exit; fi # for install.sh
cache=${XDG_CACHE_HOME:-${HOME:+$HOME/.cache}}
# This directory must hold only unpacked versions, because old ones are deleted from it.
cache=${DQLITE_PY_CACHE:-${cache:-/var/cache}}/dqlite-py-unpacked
place=$cache/$version
if [ ! -d "$place" ]; then unpack; fi
case $0 in /*) file=$0 ;; *) file=$PWD/$0 ;; esac
export INSTALL_DQLITE_PY_SOURCE="${INSTALL_DQLITE_PY_SOURCE:-$file}" # for `service install`
exec "$place/bin/dqlite-py" "$@"
