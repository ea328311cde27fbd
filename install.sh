#!/bin/sh
# Install a dqlite-py server on this machine. This script finds a Python and fetches the source. The
# source's own code then installs the program in /opt/dqlite-py, and runs `dqlite-py service install`
# with this script's arguments. See `sh install.sh --help`.
set -eu
umask 022 # the service's user must be able to read what root creates here
export INSTALL_DQLITE_PY_AS="${INSTALL_DQLITE_PY_AS:-sh install.sh}"
here=$(cd "$(dirname "$0")" && pwd)
source=${INSTALL_DQLITE_PY_SOURCE-} installed=${INSTALL_DQLITE_PY_PROGRAM-}
only_prints='' wants_help='' package='' work='' reporter=''

fail() {
    if [ -n "$wants_help" ]; then # the complete help comes from the source
        echo "Usage: sh install.sh [--source CHECKOUT|WHEEL|URL|FILE] [FLAGS of 'dqlite-py service install']"
        echo "The list of flags is not available: $*"
        exit 0
    fi
    printf 'install.sh: %s\n' "$*" >&2
    exit 1
}

# Find the options that matter here. The installer parses all arguments again.
scan() {
    previous=''
    for word in "$@"; do
        case $previous in --source | -source) source=$word ;; esac
        case $word in
            --source=* | -source=*) source=${word#*=} ;;
            --dry* | -dry*) only_prints=yes ;;
            -h | --help) only_prints=yes wants_help=yes ;;
        esac
        previous=$word
    done
}

# Python is always run with -I, so that it imports no modules from the current directory.
find_python() {
    candidates=${INSTALL_DQLITE_PY_PYTHON:-python3 python3.14 python3.13 python3.12 python3.11 python3.15}
    if [ -n "${INSTALL_DQLITE_PY_PYTHON-}" ]; then set -- "$candidates"; else
        # shellcheck disable=SC2086 # these are words
        set -- $candidates
    fi
    # Some dependencies have no wheels for Python 3.15, which therefore comes last.
    for limit in '(3, 15)' '(4, 0)'; do
        check="import ensurepip, sys, venv; sys.exit(not (3, 11) <= sys.version_info < $limit)"
        for python in "$@"; do
            if "$python" -I -c "$check" 2>/dev/null; then return; fi
        done
    done
    fail "cannot find Python 3.11 or newer with the venv module (tried $candidates). Install it" \
        "(on Debian: apt install python3-venv), or set INSTALL_DQLITE_PY_PYTHON to its path"
}

# Report a long step on a terminal, until `end_progress`. The installer reports its own steps.
show_progress() {
    [ -t 2 ] || return 0
    (seconds=0 && while sleep 8 2>&-; do echo "  Still working after $((seconds += 8)) s: $1" >&2; done) >/dev/null &
    reporter=$!
}

end_progress() {
    if [ -n "$reporter" ]; then kill "$reporter" 2>/dev/null || true; fi
    reporter=''
}

# The next three functions set `files` to a directory that contains the source's package dqlite_py.

unpack_single_file() {
    # The directory is renamed later, so it must be on the file system of /opt.
    if [ -n "$only_prints" ]; then work=$(mktemp -d); else work=/opt/dqlite-py.new; fi
    { rm -rf "$work" && mkdir -p "$work"; } || fail "cannot create $work; run the installation as root"
    DQLITE_PY_UNPACK=$work sh "$source"
    python=$work/bin/python files=$work/lib/python3/dist-packages
}

unpack_archive() {
    work=${work:-$(mktemp -d)} files=$work/files
    if "$python" -I -m zipfile -e "$1" "$files" 2>/dev/null; then return; fi
    "$python" -I -m tarfile -e "$1" "$files" 2>/dev/null || fail "--source: $source is neither a checkout nor a wheel"
    for files in "$files"/*; do :; done # a source distribution has one directory
}

download() {
    if [ -n "$only_prints" ] && [ -d "$here/dqlite_py" ]; then files=$here && return; fi
    work=$(mktemp -d) files=$work/source
    case $1 in
        git+*)
            url=${1#git+} url=${url%%#*} reference=''
            # An @ before the path ends a user name, not the repository.
            case ${url#*://*/} in *@*) reference=${url##*@} url=${url%@*} ;; esac
            GIT_TERMINAL_PROMPT=0 git clone --quiet --filter=blob:none "$url" "$files" &&
                git -C "$files" checkout --quiet "${reference:-HEAD}"
            ;;
        *) "$python" -I -c 'import sys, urllib.request as web; web.urlretrieve(*sys.argv[1:])' "$1" "$files" ;;
    esac </dev/null >/dev/null 2>&1 || fail "cannot download $source; check the URL and your access to it"
    if [ -f "$files" ]; then unpack_archive "$files"; fi
}

# Set `files`, `python`, and `package`, which is the requirement that pip installs.
find_source() {
    if [ -z "$source" ] && [ -d "$here/dqlite_py" ]; then source=$here; fi
    if [ -f "$source" ] && head -c 200 "$source" | grep -q -a 'with a Python of its own'; then
        unpack_single_file
        return
    fi
    find_python
    # pip treats a file URL without a host as a path, so add one.
    source=$(printf '%s' "$source" | sed 's,file:///,file://localhost/,')
    case $source in
        '') fail "this script is not in a checkout; pass --source with a checkout, a wheel or a git URL" ;;
        git+* | *://*.whl) package="dqlite_py[speed] @ $source" && download "$source" ;;
        *://*) package="dqlite_py[speed] @ git+$source" && download "git+$source" ;;
        *)
            [ -f "$source" ] || [ -f "$source/pyproject.toml" ] || fail "--source: $source is neither a checkout nor a wheel"
            files=$(cd "$(dirname "$source")" && pwd)/$(basename "$source")
            package="${files}[speed]"
            if [ -f "$files" ]; then unpack_archive "$files"; fi
            ;;
    esac
}

trap 'end_progress; if [ -n "$work" ]; then rm -rf "$work"; fi' EXIT
trap 'exit 1' HUP INT TERM
if [ -n "${INSTALL_DQLITE_PY_EXEC-}" ]; then # it is split as by a shell
    words=$(printf '%s' "$INSTALL_DQLITE_PY_EXEC" | xargs -n 1 printf '%s\n' 2>/dev/null) ||
        fail "INSTALL_DQLITE_PY_EXEC contains an unclosed quote"
    set -f && IFS='
'
    # shellcheck disable=SC2086 # one word per line
    scan $words
    set +f && unset IFS
fi
scan "$@"

if [ -z "$installed" ]; then
    show_progress 'fetch and unpack the program'
    find_source
    end_progress
elif [ -n "$only_prints" ] && [ ! -x "$installed/bin/python" ]; then
    find_python && files=$here
else
    python=$installed/bin/python
    files=$("$python" -I -c 'import dqlite_py, os; print(os.path.dirname(dqlite_py.__path__[0]))') ||
        fail "INSTALL_DQLITE_PY_PROGRAM: dqlite_py is not installed in $installed"
fi

[ -d "$files/dqlite_py/cli/installer" ] ||
    fail "${installed:-$source} has no installer; it is not dqlite_py, or it needs the install.sh of its own release"
start='import runpy, sys; sys.path.insert(0, sys.argv.pop(1))
runpy.run_module("dqlite_py.cli.installer.bootstrap", run_name="__main__")'
"$python" -I -B -c "$start" "$files" "$package" "$@"
