#!/bin/sh
# Install a dqlite-py server on this machine: the program, a user, certificates and a systemd
# service. Running it again upgrades them. See `sh install.sh --help`.
set -eu
umask 022 # the service's user must be able to read what root creates here

# `dqlite-py service install` passes the virtual environment that it runs in.
installed=${INSTALL_DQLITE_PY_PROGRAM-}
usual=/opt/dqlite-py # where this script puts the program
program=${installed:-$usual}
me=${INSTALL_DQLITE_PY_AS:-sh install.sh}
settings=/etc/dqlite-py   # the token, the certificates, the flags
state=/var/lib/dqlite-py  # the data, in data/
user=dqlite-py
service=dqlite-py.service
systemd=${INSTALL_DQLITE_PY_SYSTEMD_DIR:-/etc/systemd/system}
commands=${INSTALL_DQLITE_PY_BIN_DIR:-/usr/local/bin}
share=$(dirname "$commands")/share # man pages and shell completions
# Python is always run with -I, so that it imports no modules from the current directory.
python=${INSTALL_DQLITE_PY_PYTHON:-python3}
environment=$settings/environment # variables for the server; systemd reads the file as root

usage() {
    cat <<END
Install or upgrade a dqlite-py server as a systemd service. Run as root.

Usage:
  Create a cluster:  $me --cluster-init
  Join a cluster:    $me --server https://HOST:2379 --token TOKEN
  Upgrade:           $me

TOKEN is the content of /etc/dqlite-py/token on a server of the cluster. Without flags, the
flags of the previous run are kept. With flags, they are all replaced.

Options:
  --dry-run           Print every step without changing anything.
  --source SOURCE     Install from a checkout, a wheel, the URL of a git repository, or the
                      single-file build. [default: the checkout that contains this script]
  --address HOST      Advertise this address to members and clients. [default: detected]
  --tls-san NAME      Add a host name or address to the certificates. Can be repeated.
  --restore PATH      With --cluster-init, start from a snapshot, the latest state in a backup
                      directory or bucket, an etcd snapshot, or k3s's state.db.
  --config-file FILE  Read all server settings from this file instead of from flags.

Other flags are passed to the server; see 'dqlite-py server --help'.

Environment variables:
  DQLITE_PY_SERVER, DQLITE_PY_TOKEN, DQLITE_PY_TOKEN_FILE, INSTALL_DQLITE_PY_SOURCE
                                      Defaults for --server, --token, --token-file and --source.
  INSTALL_DQLITE_PY_EXEC              Additional flags.
  INSTALL_DQLITE_PY_PYTHON            The Python interpreter to use.
  INSTALL_DQLITE_PY_BIN_DIR           Directory for commands. [default: /usr/local/bin]
  INSTALL_DQLITE_PY_SYSTEMD_DIR       Directory for the unit. [default: /etc/systemd/system]
  INSTALL_DQLITE_PY_SKIP_ENABLE=true  Do not enable or start the service.
  INSTALL_DQLITE_PY_SKIP_START=true   Do not start the service.
  INSTALL_DQLITE_PY_UNPINNED=true     Let pip choose dependencies, without checking hashes.
  AWS_*                               Stored for the service if the settings name an S3 bucket.
END
}

say() { printf '%s\n' "$*"; }

fail() {
    printf 'install.sh: %s\n' "$*" >&2
    exit 1
}

warn() { printf 'install.sh: warning: %s\n' "$*" >&2; }

# Run a command, or only print it in a dry run.
run() {
    if [ -n "$dry_run" ]; then say "+ $*"; else "$@"; fi
}

# Atomically write standard input to FILE with MODE, or only print it in a dry run.
write() {
    if [ -n "$dry_run" ]; then
        say "+ write $1"
        sed 's/^/    /'
    else
        (umask 077 && cat >"$1.new")
        chmod "$2" "$1.new"
        mv "$1.new" "$1"
    fi
}

# --- arguments --------------------------------------------------------------------------------

# Parse the arguments. Server flags go into `flags`, one --name=value per line, and this script's
# own options into variables.
read_words() {
    if [ "${1-}" = server ]; then shift; fi # accepted as in k3s
    while [ $# -gt 0 ]; do
        word=$1
        shift
        case $word in
            -h | --help) usage && exit ;;
            --dry-run | -dry-run) dry_run=yes && continue ;;
            --dry* | -dry*) fail "unknown flag $word; did you mean --dry-run? Nothing was changed" ;;
            --*) ;;
            -?*) word=-$word ;;
            *) fail "unexpected argument '$word'; see --help" ;;
        esac
        case $word in
            *=*) ;;
            *)
                # The next word is its value, unless that is a flag too.
                if [ $# -gt 0 ]; then
                    case $1 in
                        -*) ;;
                        *) word="$word=$1" && shift ;;
                    esac
                fi
                ;;
        esac
        case $word in
            *=/* | *= | *=*://*) ;;
            --*-file=* | --snapshot-dir=* | --snapshot-mirror=* | --restore=* | --restore-identity=*)
                word=${word%%=*}=$PWD/${word#*=} # the service runs in another directory
                ;;
        esac
        case $word in
            --cluster-reset*)
                fail "${word%%=*} is a one-time operation and cannot be a flag of the service; run" \
                    "'dqlite-py service reset' or 'dqlite-py service restore PATH'"
                ;;
            --source=*) source=${word#*=} ;;
            --token=*) token=${word#*=} ;;
            --token-file=*) token_file=${word#*=} ;;
            --data-dir=*)
                fail "--data-dir is not supported: the service keeps its data in $state/data." \
                    "To use another disk, mount it there or make that path a symbolic link"
                ;;
            *) flags="$flags$word$newline" ;;
        esac
    done
}

# Succeed if the flag $1 was given, with a value that begins with $2.
given() {
    case "$newline$flags" in
        *"$newline--$1=${2-}"*) true ;;
        *"$newline--$1$newline"*) [ -z "${2-}" ] ;;
        *) false ;;
    esac
}

is_witness() { given witness && ! given witness false; }

# Print the values of a flag, one per line.
values() { printf '%s' "$flags" | sed -n "s/^--$1=//p"; }

# Print the server's settings as flags, including those that the environment file sets.
all_settings() {
    printf '%s' "$flags"
    if [ ! -r "$environment" ]; then return; fi
    awk -F = '/^[ \t]*(DQLITE_PY|ETCD)_[A-Z_]+=/ {
        name = tolower($1); value = substr($0, length($1) + 2)
        sub(/^[ \t]*(dqlite_py|etcd)_/, "", name); gsub(/_/, "-", name)
        gsub(/^[ \t]*["\047]?|["\047]?[ \t\r]*$/, "", value)
        if (value != "") print "--" name "=" value
    }' "$environment"
}

# Print the values of the settings whose names match the extended regular expression $1.
configured() { all_settings | sed -n -E "/^--($1)=./s/^[^=]*=//p"; }

# Add a default flag, unless the user gave that flag.
default() { if ! given "${1%%=*}"; then flags="$flags--$1$newline"; fi; }

check_role() {
    if given cluster-init || given server || given initial-cluster; then return; fi
    fail "pass --cluster-init to create a cluster, or --server https://HOST:2379 --token TOKEN to join one"
}

# Reject malformed URLs, because this machine's address and TLS mode are derived from these flags.
check_urls() {
    url='https?://([^][/,:@[:space:]]+|\[[^],]+\]):[0-9]+/?'
    listed="$url|unixs?://[^,]+"
    wrong=$(printf '%s' "$flags" | grep -E -e '^--(server|[a-z-]+-urls)(=|$)' |
        grep -E -i -v -e "^--server=( *$url *(,|\$))+\$" -e "^--[a-z-]+-urls=( *($listed) *(,|\$))*\$" |
        head -n 1)
    if [ -n "$wrong" ]; then
        fail "$wrong: each URL needs http:// or https:// and a port, as in" \
            "${wrong%%=*} https://10.0.0.1:$(case $wrong in *peer*) echo 2380 ;; *) echo 2379 ;; esac)"
    fi
}

# --- this machine -----------------------------------------------------------------------------

# Succeed if the source is the single-file build, which includes its own Python.
has_python() { [ -f "$source" ] && head -c 200 "$source" | grep -q -a 'with a Python of its own'; }

is_suitable() {
    "$1" -I -c 'import ensurepip, sys, venv; sys.exit(sys.version_info < (3, 11))' 2>/dev/null
}

check_python() {
    if has_python; then return; fi
    if [ -n "$installed" ]; then
        python=$(readlink -f "$program/bin/python") || python=$program/bin/python
        return
    fi
    candidates=${INSTALL_DQLITE_PY_PYTHON:-python3 python3.14 python3.13 python3.12 python3.11}
    if [ -z "${INSTALL_DQLITE_PY_PYTHON-}" ]; then
        for python in $candidates; do
            if is_suitable "$python"; then break; fi
        done
    fi
    is_suitable "$python" ||
        fail "cannot find Python 3.11 or newer with the venv module (tried $candidates). Install it" \
            "(on Debian: apt install python3-venv), or set INSTALL_DQLITE_PY_PYTHON to its path"
    # Resolve links: run through one, or from another virtual environment, Python would not find its
    # library.
    python=$("$python" -I -c 'import os, sys; print(os.path.realpath(sys.executable))')
}

# Print this machine's source address for the first of the URLs in $1. No packet is sent.
address_towards() {
    "$python" -I - "$1" 2>/dev/null <<'END' || hostname -I 2>/dev/null | cut -d ' ' -f 1
import socket, sys
from urllib.parse import urlsplit
host = urlsplit(sys.argv[1].split(",")[0]).hostname
family, kind, _, _, place = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)[0]
with socket.socket(family, kind) as way:
    way.connect(place)
    print(way.getsockname()[0])
END
}

find_address() {
    address=$(values address | head -n 1)
    if [ -z "$address" ]; then
        # Without another server, use the default route. 192.0.2.1 is reserved for documentation.
        other=$(values server | head -n 1)
        address=$(address_towards "${other:-http://192.0.2.1}")
    fi
    case $address in
        '') fail "cannot detect this machine's address; pass it with --address" ;;
        *:*) host="[$address]" ;;
        *) host=$address ;;
    esac
}

# Set `package` to the requirement that pip installs, and `remote` to its URL if it is not local.
find_source() {
    if [ -n "$installed" ]; then return; fi
    here=$(cd "$(dirname "$0")" && pwd)
    if [ -z "$source" ] && [ -d "$here/dqlite_py" ]; then source=$here; fi
    # pip treats a file URL without a host as a path, so add one.
    source=$(printf '%s' "$source" | sed 's,file:///,file://localhost/,')
    case $source in
        '') fail "this script is not in a checkout; pass --source with a checkout, a wheel or a git URL" ;;
        git+* | *://*.whl) remote=$source ;;
        *://*) remote=git+$source ;;
    esac
    if [ -n "$remote" ]; then package="dqlite_py[speed] @ $remote" && return; fi
    if has_python; then return; fi
    if [ ! -f "$source" ] && [ ! -f "$source/pyproject.toml" ]; then
        fail "--source: $source is neither a checkout nor a wheel"
    fi
    package="$(cd "$(dirname "$source")" && pwd)/$(basename "$source")[speed]"
}

# Download a remote source into the directory $1 for validation. If that fails, `check_flags`
# validates the flags after the installation.
fetch() {
    case $remote in
        git+*)
            url=${remote#git+} url=${url%%#*} reference=''
            # An @ before the path ends a user name, not the repository.
            case ${url#*://*/} in *@*) reference=${url##*@} url=${url%@*} ;; esac
            GIT_TERMINAL_PROMPT=0 git clone --quiet --filter=blob:none "$url" "$1/checkout" &&
                git -C "$1/checkout" checkout --quiet "${reference:-HEAD}"
            ;;
        *)
            "$python" -I -c 'import sys, urllib.request as web; web.urlretrieve(*sys.argv[1:])' \
                "$remote" "$1/checkout"
            ;;
    esac </dev/null >/dev/null 2>&1 || true
}

unpack() {
    run rm -rf "$program.new"
    run mkdir -p "$program.new"
    run env DQLITE_PY_UNPACK="$program.new" sh "$source"
}

# Validate the flags with the source's own code before anything is installed; that needs no
# dependencies. A dry run neither downloads nor unpacks the source.
check_words() {
    asked_by=$python modules=$source scratch=''
    if [ -n "$installed" ]; then
        asked_by=$program/bin/python
    elif has_python; then
        if [ -n "$dry_run" ]; then return; fi
        unpack
        asked_by=$program.new/bin/python
    elif [ -n "$remote" ] && [ -z "$dry_run" ]; then
        scratch=$(mktemp -d)
        fetch "$scratch"
        modules=$scratch/checkout
    fi
    answer=0
    if command -v "$asked_by" >/dev/null; then ask_about_words || answer=1; fi
    if [ -n "$scratch" ]; then rm -rf "$scratch"; fi
    if [ "$answer" = 0 ]; then return; fi
    if [ "$asked_by" = "$program.new/bin/python" ]; then rm -rf "$program.new"; fi
    exit 1
}

ask_about_words() {
    (
        complete_flags
        set -f
        IFS=$newline
        # shellcheck disable=SC2046 # one flag per line
        "$asked_by" -I -B - "$modules" $(printf '%s' "$flags" | grep -v '^--token-file=') <<'END'
import os, sys
sys.path[:0] = filter(os.path.exists, [sys.argv[1]])
try:
    from dqlite_py.cli.go_flags import WrongFlag, as_options, commands_flags, values
    from dqlite_py.config import load, nearest
    from dqlite_py.errors import InvalidSetting
except ImportError:  # the source is remote, or an early version
    sys.exit()

known = commands_flags()
try:
    given = values(as_options(sys.argv[2:], known)) or {}
    if "config_file" not in given:
        load({name.replace("_", "-"): value for name, value in given.items()}, os.environ, {})
except ImportError:  # validating some values needs other packages
    pass
except WrongFlag as wrong:
    own = ["--address", "--dry-run", "--source", "--tls-san"]
    meant = wrong.unknown and nearest(wrong.unknown, [*own, *(f"--{name}" for name in known)])
    sys.exit(f"install.sh: {wrong}" + (f" Did you mean {meant}?" if meant else ""))
except InvalidSetting as error:
    sys.exit(f"install.sh: --{error.setting}: {error.reason}")
END
    )
}

# Replace `flags` by the contents of the settings file, because the server reads nothing else.
read_settings_file() {
    reader=$program/bin/python modules=''
    if [ -n "$dry_run" ] && [ ! -x "$reader" ]; then reader=$python modules=$source; fi
    status=0
    in_file=$("$reader" -I -B - "$config_file" "$modules" <<'END'
import os, sys
sys.path[:0] = filter(os.path.exists, [sys.argv[2]])
try:
    from dqlite_py.config.settings_file import read_config_file
    from dqlite_py.errors import InvalidSetting
except ImportError:
    sys.exit(3)
try:
    settings = read_config_file(sys.argv[1])
except InvalidSetting as error:
    sys.exit(f"install.sh: --{error.setting}: {error.reason}")
for name, value in settings.items():
    if name != "token" and value not in (None, False, ""):
        text = ",".join(map(str, value)) if isinstance(value, list) else str(value)
        separator = "," if name == "snapshot-recipients" else " "  # it takes one item per line too
        print(f"--{name}={separator.join(text.splitlines())}")
END
    ) || status=$?
    if [ "$status" = 1 ]; then exit 1; fi
    if [ "$status" != 0 ]; then
        if [ -z "$dry_run" ]; then fail "$reader cannot read $config_file: dqlite_py is missing or too old"; fi
        say "The remaining steps depend on $config_file, which only the installed program can read."
        exit
    fi
    flags=$in_file$newline
    check_flags_beside_file
    flags=$flags$(printf '%s' "$asked" | grep -e '^--address=' -e '^--tls-san=' || true)$newline
}

# The server ignores flags beside a settings file. Refuse those whose purpose the file misses.
check_flags_beside_file() {
    for name in $(printf '%s' "$asked" | sed 's/^--//; s/=.*//'); do
        case $name in address | config-file | tls-san) continue ;; esac
        if given "$name" || [ -n "$is_upgrade" ] || { [ "$name" = cluster-init ] && ! given server; }; then
            warn "--$name has no effect: the server takes all of its settings from $config_file"
        else
            fail "--$name has no effect together with --config-file; add it to $config_file"
        fi
    done
    if [ -n "$token$token_file" ] && ! given token-file "$settings/token"; then
        fail "the token has no effect together with --config-file; add 'token-file: $settings/token' to $config_file"
    fi
}

has_systemd() { command -v systemctl >/dev/null 2>&1; }

# --- installation steps -----------------------------------------------------------------------

install_program() {
    if [ -n "$installed" ]; then find_pins && return; fi
    say "Installing $source in $program"
    if has_python; then
        if [ -n "$dry_run" ]; then unpack; fi # otherwise `check_words` has unpacked it
        run rm -rf "$program"
        run mv "$program.new" "$program"
        return
    fi
    if ! "$program/bin/python" -I -c 'import dqlite_py, pip' 2>/dev/null; then
        run "$python" -I -m venv --clear "$program"
    fi
    find_pins
    if [ -n "$pins" ]; then
        # The dependencies come first, so that a refused download leaves the program as it was.
        install_pinned runtime || fail "pip cannot install the pinned dependencies; $unpinned"
        if [ -d "$source" ] || [ "${remote#git+}" != "$remote" ]; then
            install_pinned build --target "$work/tools" ||
                fail "pip cannot install the pinned build tools; $unpinned"
        fi
        run env PYTHONPATH="$work/tools" "$program/bin/python" -I -m pip install --quiet \
            --disable-pip-version-check --force-reinstall --no-deps --no-build-isolation "$package"
    else
        pip_install --force-reinstall --no-deps "$package"
        if [ -n "$dry_run" ] || ! "$program/bin/python" -I -m pip check >/dev/null 2>&1; then
            pip_install "$package"
        fi
    fi
}

pip_install() { run "$program/bin/python" -I -m pip install --quiet --disable-pip-version-check "$@"; }

# Install the group $1 of dqlite_py/requirements. Further arguments go to pip.
install_pinned() {
    group=$1 && shift
    pip_install "$@" --require-hashes --requirement "$pins/$group.txt"
}

# Set `pins` to the directory with the versions and hashes of the dependencies, or to nothing.
find_pins() {
    unpinned='if these versions are not available for this machine, set INSTALL_DQLITE_PY_UNPINNED=true'
    if [ "${INSTALL_DQLITE_PY_UNPINNED-}" = true ]; then return; fi
    files=$source
    if [ -n "$dry_run" ] && [ ! -d "$source" ]; then
        pins=SOURCE/dqlite_py/requirements && return
    elif [ -n "$installed" ]; then
        files=$("$program/bin/python" -I -c 'import dqlite_py as p; print(p.__path__[0] + "/..")')
    elif [ -z "$dry_run" ]; then
        work=$(mktemp -d)
        trap 'rm -rf "$work"' EXIT
        if [ -n "$remote" ]; then fetch "$work" && files=$work/checkout; fi
        [ -e "$files" ] || fail "cannot download $source; check the URL and your access to it"
        if [ -f "$files" ]; then
            # If this is not a wheel, pip will either build it or say what is wrong with it.
            "$python" -I -m zipfile -e "$files" "$work/wheel" 2>/dev/null || true
            files=$work/wheel
        fi
    fi
    pins=$files/dqlite_py/requirements
    if [ -d "$pins" ]; then return; fi
    warn "the source has no pinned dependencies; pip chooses them without checking hashes"
    pins=''
}

# Install the extra $1, whose bounds in pyproject.toml are $2. Further arguments go to pip.
pip_install_extra() {
    extra=$1 bounds=$2 && shift 2
    if [ -n "$pins" ]; then install_pinned "$extra" "$@"; else pip_install "$@" "$bounds"; fi
}

# Succeed if the module $1 needs no installation. An upgrade updates pinned extras, but it changes
# no package in a virtual environment that the operator created.
is_current() {
    if [ -n "$pins" ] && [ -z "$installed" ]; then return 1; fi
    "$program/bin/python" -I -c "import $1" 2>/dev/null
}

# SQL's REGEXP needs a library that is not available for Alpine or 32-bit machines.
install_regexp() {
    if is_current re2; then return; fi
    pip_install_extra regexp google-re2 --only-binary google-re2 2>/dev/null ||
        say "Cannot install google-re2 on this machine, so the SQL operator REGEXP is unavailable."
}

uses_bucket() { configured 'snapshot-dir|snapshot-mirror|restore' | grep -q -i '^s3://'; }

# Install the packages of the extras that the settings need.
install_extras() {
    if uses_bucket; then install_extra boto3 'boto3>=1.36' 'backups to S3' s3; fi
    if [ -n "$(configured 'snapshot-recipients|restore-identity')" ]; then
        install_extra pyrage 'pyrage>=1.3' 'encrypted backups' encryption
    fi
}

# Install the extra $4, which has the module $1 and the requirement $2; $3 says what it is for.
install_extra() {
    if [ -n "$dry_run" ] && has_python; then return; fi
    if is_current "$1"; then return; fi
    if [ -e "$program/lib/interpreter" ]; then
        fail "$3 need the package $1, which the single-file build for this machine does not" \
            "include; install from a checkout, or remove the setting"
    fi
    say "Running pip install for $1, which $3 need"
    pip_install_extra "$4" "$2" ||
        fail "$3 need the package $1, and pip cannot install it in $program; the service's" \
            "settings were not changed"
}

# Store this shell's AWS variables for the service. Other lines of the file stay as they are.
write_environment() {
    names=''
    if uses_bucket; then names=$(env | sed -n 's/^\(AWS_[A-Z0-9_]*\)=..*/\1/p'); fi
    if [ -n "$dry_run" ]; then
        for name in $names; do say "+ store $name in $environment"; done
        return
    fi
    lines=''
    if [ -e "$environment" ]; then lines=$(cat "$environment"); fi
    case $names in *AWS_ACCESS_KEY_ID*) obsolete=AWS_SESSION_TOKEN ;; *) obsolete='' ;; esac
    for name in $names $obsolete; do
        lines=$(printf '%s\n' "$lines" | sed "/^[[:space:]]*$name=/d")
    done
    for name in $names; do
        lines="${lines:+$lines$newline}$name=\"$(printenv "$name" | sed 's/[\\"$`]/\\&/g')\""
    done
    if [ -n "$names" ] || [ ! -e "$environment" ]; then
        printf '%s' "${lines:+$lines$newline}" | write "$environment" 600
    fi
    chmod o-rwx "$environment"
    if uses_bucket && ! grep -q '^[[:space:]]*AWS_' "$environment"; then
        warn "$environment has no AWS credentials. Unless this machine has an IAM role, add" \
            "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY there and restart the service"
    fi
}

# Install a wrapper on the PATH. It passes the client certificate by default for users who can read
# its key.
write_command() {
    endpoints=https://localhost:2379
    if is_witness; then endpoints=$(values server | head -n 1); fi # it serves no clients itself
    run mkdir -p "$commands"
    write "$commands/dqlite-py" 755 <<END
#!/bin/sh
if [ -r "$settings/client.key" ] || [ "\${1-}" = certificate ]; then
    export "DQLITE_PY_ENDPOINTS=\${DQLITE_PY_ENDPOINTS-$endpoints}"
    export "DQLITE_PY_CACERT=\${DQLITE_PY_CACERT-$settings/ca.crt}"
    export "DQLITE_PY_CERT=\${DQLITE_PY_CERT-$settings/client.crt}"
    export "DQLITE_PY_KEY=\${DQLITE_PY_KEY-$settings/client.key}"
fi
exec "$program/bin/dqlite-py" "\$@"
END
}

write_help() {
    run mkdir -p "$share/man/man1"
    run "$program/bin/dqlite-py" manual "$share/man/man1"
    for shell in bash zsh fish; do
        if ! command -v $shell >/dev/null 2>&1; then continue; fi
        place=$(completion_for $shell)
        run mkdir -p "$(dirname "$place")"
        if [ -n "$dry_run" ]; then
            say "+ write $place"
        else
            "$program/bin/dqlite-py" completion $shell >"$place"
        fi
    done
}

# Print the path of the completion file for the shell $1.
completion_for() {
    case $1 in
        bash) say "$share/bash-completion/completions/dqlite-py" ;;
        zsh) say "$share/zsh/site-functions/_dqlite-py" ;;
        fish) say "$share/fish/vendor_completions.d/dqlite-py.fish" ;;
    esac
}

fail_to_run() {
    if [ -n "$installed" ]; then
        fail "the user $user cannot run $program/bin/dqlite-py, probably because it or $python is" \
            "in a home directory. Install both in a world-readable directory, such as /opt/dqlite-py"
    fi
    fail "the user $user cannot run $program/bin/dqlite-py, probably because $python is in a home" \
        "directory. Remove $program, and set INSTALL_DQLITE_PY_PYTHON to a system-wide Python"
}

make_user() {
    if ! id -u "$user" >/dev/null 2>&1; then
        if command -v useradd >/dev/null 2>&1; then
            run useradd --system --user-group --home-dir "$state" --shell /usr/sbin/nologin "$user"
        else
            run addgroup -S "$user"
            run adduser -S -D -H -h "$state" -s /sbin/nologin -G "$user" "$user" # busybox
        fi
    fi
    if [ -z "$dry_run" ]; then
        su -s /bin/sh -c "'$program/bin/dqlite-py' --version" "$user" >/dev/null 2>&1 || fail_to_run
    fi
    run mkdir -p "$settings" "$state"
    run chown "$user:$user" "$state"
    run chmod 700 "$state"
}

write_token() {
    if [ -n "$config_file" ] && ! given token-file "$settings/token"; then return; fi
    if [ -n "$token_file" ]; then token=$(cat "$token_file"); fi
    token=${token##*:} # drop the CA hash of k3s's long form; the CA file makes it unnecessary
    if [ -z "$token" ] && [ -s "$settings/token" ]; then return; fi
    if [ -z "$token" ] && { given server || given initial-cluster; } && ! given cluster-init; then
        fail "--token is required to join a cluster; copy it from $settings/token on a running server"
    fi
    if [ -n "$dry_run" ]; then
        say "+ write $settings/token"
    else
        if [ -z "$token" ]; then token=$("$program/bin/dqlite-py" token --generate) is_new_token=yes; fi
        printf '%s\n' "$token" | write "$settings/token" 600
        chown "$user" "$settings/token"
    fi
}

# Create the cluster's CA or fetch it from another server, and write this machine's certificates.
sign_certificates() {
    say "Signing certificates for $address in $settings"
    if [ -n "$dry_run" ]; then return; fi
    if ! "$program/bin/python" -I -c 'import dqlite_py.cluster.enrollment' 2>/dev/null; then
        derive_certificates
        return
    fi
    peer_url=$(configured listen-peer-urls | head -n 1)
    if [ -z "$peer_url" ]; then peer_url=https://$host:2380; fi
    if [ -n "$is_new_token" ]; then peer_url=''; fi # no other cluster can know this machine
    name=$(configured name | head -n 1)
    set -- "--owner=$user" "--name=${name:-$(uname -n)}" "--peer-url=$peer_url"
    if [ -n "$config_file" ]; then data=$(data_directory); else data=$state/data; fi
    for name in server initial-cluster initial-cluster-state; do
        set -- "$@" "--$name=$(configured $name | head -n 1)"
    done
    if is_witness; then set -- "$@" --witness; fi
    if has_systemd; then set -- "$@" --can-resume; fi
    set -f # a name may begin with a star
    # shellcheck disable=SC2046 # names have no blanks
    "$program/bin/python" -I -m dqlite_py.cli.provision "$@" "--data-dir=$data" "$settings" \
        "$address" "$(uname -n)" localhost 127.0.0.1 $(values tls-san | tr , ' ') || exit 1
    set +f
}

is_pending() { [ -e "$settings/certificates.pending" ]; }

# Print the command that replaces placeholder certificates once another server runs.
resume_command() {
    say "$(say "$program/bin/python" | quoted) -I -m dqlite_py.cli.provision --resume $settings"
}

# For an earlier release of the program, in which every machine derives the CA from the token.
derive_certificates() {
    set -f # a name may begin with a star
    # shellcheck disable=SC2046 # names have no blanks
    "$program/bin/python" -I - "$settings" "$address" "$(uname -n)" localhost 127.0.0.1 \
        $(values tls-san | tr , ' ') <<'END' || exit 1
import sys
from dqlite_py.cluster.certificates import write_certificates
from dqlite_py.errors import InvalidSetting, StartRefused
folder, *hosts = sys.argv[1:]
try:
    with open(f"{folder}/token") as token:
        write_certificates(folder, token.read().strip(), hosts)
except InvalidSetting as error:
    sys.exit(f"install.sh: --{error.setting}: {error.reason}")
except StartRefused as error:
    sys.exit(f"install.sh: {error.reason}")
END
    set +f
    chmod 644 "$settings/ca.crt"
    chown "$user" "$settings"/server.* "$settings"/peer.*
}

has_managed_ca() {
    "$program/bin/python" -I - "$settings/ca.crt" 2>/dev/null <<'END'
import sys
from dqlite_py.cluster.ca_names import is_managed
sys.exit(not is_managed(sys.argv[1]))
END
}

# Choose the URL schemes, and whether this script signs the certificates.
choose_tls() {
    client=https peer=https
    if [ -n "$config_file" ]; then
        if ! given listen-client-urls https:; then client=http; fi
        # Certificates that the operator put there are not replaced.
        if given cert-file "$settings/server.crt" && given token-file "$settings/token" &&
            { [ -e "$settings/ca.key" ] || [ ! -e "$settings/server.crt" ] ||
                { is_witness && has_managed_ca; }; }; then
            signs=yes
        fi
    elif given server http: || given listen-client-urls http:; then
        client=http peer=http
    elif ! given cert-file && ! given auto-tls; then
        signs=yes
    fi
    if given peer-cert-file || given peer-auto-tls; then peer=https; fi
}

# Add defaults to `flags` for the settings that were not given.
complete_flags() {
    flags=$(printf '%s' "$flags" | grep -v -e '^--address=' -e '^--tls-san=')$newline
    if [ -n "$config_file" ]; then return; fi
    everywhere=0.0.0.0
    case $address in *:*) everywhere='[::]' ;; esac
    default "name=$(uname -n)"
    if ! is_witness; then
        default "listen-client-urls=$client://$everywhere:2379"
        default "advertise-client-urls=$client://$host:2379"
    fi
    if ! given initial-cluster; then # that flag already has the peer URLs
        default "listen-peer-urls=$peer://$everywhere:2380"
        default "initial-advertise-peer-urls=$peer://$host:2380"
    fi
    default watch-progress-notify-interval=5s # kube-apiserver's watch caches need this
    if [ -n "$signs" ]; then
        for side in '' peer-; do
            pair=${side%-}
            default "${side}cert-file=$settings/${pair:-server}.crt"
            default "${side}key-file=$settings/${pair:-server}.key"
            default "${side}trusted-ca-file=$settings/ca.crt"
            default "${side}client-cert-auth"
        done
    fi
    flags="$flags--data-dir=$state/data$newline--token-file=$settings/token$newline"
}

# Quote words for a systemd unit, one per line.
quoted() { sed -e 's/[\\"]/\\&/g; s/%/%%/g' -e 's/.*[^A-Za-z0-9_.,:=@%+/-].*/"&"/'; }

# Print the flags that the server is started with, one per line.
server_flags() {
    if [ -n "$config_file" ]; then say "--config-file=$config_file"; else printf '%s' "$flags"; fi
}

# Print the server's command line, one flag per line.
command_line() {
    printf '%s server' "$(say "$program/bin/dqlite-py" | quoted)"
    server_flags | quoted | sed 's/\$/$$/g' | while IFS= read -r line; do
        printf ' \\\n    %s' "$line"
    done
}

# The sandbox hides homes and /tmp, and the service's user cannot read root's files. The server
# therefore gets copies of the snapshot and of its key, which are deleted after the first start.
copy_snapshot() {
    if [ -n "$config_file" ]; then return; fi
    run rm -rf "$state/restore.zip" "$state/restore.d" "$state/restore.key" # left by a failed start
    if given restore-identity; then
        run cp "$(values restore-identity)" "$state/restore.key"
        use_copy restore-identity "$state/restore.key"
    fi
    snapshot=$(values restore)
    case $snapshot in '' | s3://*) return ;; esac
    if [ -d "$snapshot" ]; then
        run cp -R "$snapshot/." "$state/restore.d"
        use_copy restore "$state/restore.d"
        return
    fi
    if [ "$(head -c 15 "$snapshot" | tr -d '\000')" = 'SQLite format 3' ]; then
        run "$program/bin/dqlite-py" import kine "$snapshot" "$state/restore.zip"
    elif is_etcd_snapshot "$snapshot"; then
        run "$program/bin/dqlite-py" import etcd "$snapshot" "$state/restore.zip"
    else
        run cp "$snapshot" "$state/restore.zip"
    fi
    use_copy restore "$state/restore.zip"
}

is_etcd_snapshot() {
    "$program/bin/python" -I - "$1" 2>/dev/null <<'END'
import sys
from dqlite_py.transfer.etcd_file import is_snapshot
sys.exit(not is_snapshot(sys.argv[1]))
END
}

# Give the copy $2 to the service's user, and make it the value of the flag $1.
use_copy() {
    run chown -R "$user" "$2"
    flags=$(printf '%s' "$flags" | sed "s,^--$1=.*,--$1=$2,")$newline
}

# Validate the flags with the installed program, before the service is started with them.
check_flags() {
    if [ -n "$dry_run" ]; then return; fi
    (
        set -f
        IFS=$newline
        cd "$state"
        # shellcheck disable=SC2046 # one flag per line
        with_environment "$program/bin/dqlite-py" server --check-config $(server_flags) >/dev/null
    ) || exit 1
}

# Run a command with the variables of the environment file, such as a bucket's credentials.
with_environment() {
    "$program/bin/python" -I - "$environment" "$@" <<'END'
import os, sys
try:
    from dqlite_py.cli.service_unit import parse_environment
except ImportError:  # an earlier release, whose check contacts no bucket
    pass
else:
    with open(sys.argv[1]) as file:
        os.environ.update(parse_environment(file.read()))
os.execv(sys.argv[2], sys.argv[2:])
END
}

# --- the paths that the server uses, and a sandbox that admits them ---------------------------
# Paths are printed one per line. Relative ones start at $state, the service's working directory.

absolute() { sed -e '/^$/d' -e "s,^[^/],$state/&,"; }

# Replace each path by the one that its symbolic links lead to; it need not exist.
resolved() { while IFS= read -r path; do readlink -m -- "$path"; done; }

outside_state() { resolved | grep -v -e "^$(readlink -m "$state")\(/\|\$\)" || true; }

data_directory() {
    name=$(values name)
    { values data-dir && say "${name:-default}.dqlite"; } | absolute | head -n 1
}

backup_directories() {
    configured 'snapshot-dir|snapshot-mirror' | sed '\,://,d' | absolute
    if [ -z "$(configured snapshot-dir)" ] && [ -n "$(configured 'snapshot-schedule|snapshot-changes')" ]; then
        say "$(data_directory | resolved)-snapshots"
    fi
}

# Print the directories of log files and of Unix sockets.
output_directories() {
    {
        configured log-outputs | tr , '\n' | sed -E '/^ *(default|stderr|stdout|\/dev\/.*) *$/d'
        configured 'listen-[a-z-]+-urls' | tr , '\n' | sed -n -E 's,^ *unixs?://,,p'
    } | sed 's/^ *//' | absolute | sed -E 's,(.)/[^/]*$,\1,'
}

# Print the files of SQLite extensions. As in the server, the suffix .so is optional.
extension_files() {
    configured sql-extension | tr , '\n' | sed 's/^ *//; s/ *$//' | absolute | while IFS= read -r path; do
        if [ ! -f "$path" ] && [ -f "$path.so" ]; then say "$path.so"; else say "$path"; fi
    done
}

# Print the files that the server reads.
input_files() {
    {
        say "$config_file"
        configured '[a-z-]+-file'
        extension_files
        configured snapshot-recipients | tr , '\n' | sed -E 's/^ +//; s/ +$//; /^(age1|ssh-[a-z0-9]+ |$)/d'
        configured auth-token | tr , '\n' | sed -n -E 's/^ *(pub|priv)-key=//p'
        if [ ! -e "$(data_directory)/identity.json" ]; then
            configured 'restore|restore-identity' | sed '\,://,d'
        fi
        if [ -r "$environment" ]; then
            sed -n -E "s/^ *AWS_([A-Z_]+_FILE|CA_BUNDLE)=[\"']?([^\"']*).*/\\2/p" "$environment"
        fi
    } | absolute
}

# Succeed if the service's user passes `test $1 $2`.
user_may() {
    # shellcheck disable=SC2016 # the other shell expands them
    su -s /bin/sh -c 'test "$1" "$2"' -- "$user" sh "$1" "$2" 2>/dev/null
}

# Fail unless the service's user may read ($1 is -r) or write ($1 is -w) the path $2.
require_access() {
    if [ -n "$dry_run" ] || user_may "$1" "$2"; then return; fi
    closed='' parent=$(readlink -m -- "$2")
    while [ "$parent" != / ]; do
        parent=$(dirname "$parent")
        if [ -d "$parent" ] && ! user_may -x "$parent"; then closed=$parent; fi
    done
    if [ -n "$closed" ]; then
        fail "the user $user cannot reach $2, because it has no permission to enter $closed; choose a path" \
            "outside $closed, or allow it with: setfacl -m u:$user:x '$closed'"
    elif [ ! -e "$2" ]; then
        fail "$2 does not exist"
    elif [ "$1" = -r ]; then
        fail "the user $user cannot read $2; allow it with: chgrp $user '$2' && chmod g+r '$2'"
    fi
    fail "the user $user cannot write to $2; choose a new directory, which this script creates," \
        "or give that user write access"
}

# Print the mount point above $1 that /etc/fstab lists and that is not mounted, if there is one.
missing_mount() {
    parent=$1
    while [ "$parent" != / ]; do
        if findmnt --fstab --mountpoint "$parent" >/dev/null 2>&1 && ! mountpoint -q "$parent"; then
            say "$parent" && return
        fi
        parent=$(dirname "$parent")
    done
}

# Create a directory for the service, or check the one that is there.
prepare_directory() {
    if [ ! -d "$1" ]; then
        existing=$1
        while [ ! -d "$existing" ]; do existing=$(dirname "$existing"); done
        if [ -z "$dry_run" ] && ! user_may -x "$existing"; then require_access -w "$1"; fi
        run mkdir -p "$1"
        run chown "$user" "$1" || true # FAT and SMB have no owners; the next line decides
    fi
    require_access -w "$1"
}

# Make sure that the service's user can use every path, before the service is changed.
prepare_paths() {
    data=$(data_directory | resolved)
    if [ -n "$(missing_mount "$data")" ]; then
        fail "the disk of the data directory $data is not mounted; mount $(missing_mount "$data")"
    fi
    # A new file system, or a new directory behind a link, belongs to root.
    if [ -d "$data" ] && [ -z "$(find "$data" -mindepth 1 -maxdepth 1 ! -name lost+found 2>&1)" ]; then
        run chown "$user" "$data"
    fi
    { data_directory && output_directories; } | outside_state | each prepare_directory
    if [ -d "$data" ]; then require_access -w "$data"; fi
    backup_directories | outside_state | each prepare_backup_directory
    input_files | each require_access -r
}

# A directory that was made below an empty mount point would take backups to the wrong disk.
prepare_backup_directory() {
    if [ -n "$(missing_mount "$1")" ] || { [ -n "$is_upgrade" ] && [ ! -d "$1" ]; }; then
        warn "$1 is not available. Backups fail until its disk is mounted and the user $user" \
            "can write there"
    else
        prepare_directory "$1"
    fi
}

# Run a command once for each line of standard input, with that line as its last argument.
each() { while IFS= read -r line; do "$@" "$line" </dev/null; done; }

# Succeed if a path on standard input, or the target of its links, is below one of the arguments.
any_below() {
    paths=$(cat)
    for top in "$@"; do
        if { say "$paths" && say "$paths" | absolute | resolved; } |
            grep -q -E "^($top|$(readlink -m "$top"))(/|\$)"; then return; fi
    done
    false
}

written_paths() { say "$state" && data_directory && output_directories && backup_directories; }

all_paths() { written_paths && input_files && say "$program" && readlink -m "$program/bin/python" && say "$python"; }

# Print the directive $1 with the paths on standard input, if there are any.
directive() { quoted | sed "s/^/$1=/"; }

# Print the directive $1 for the service's own directories below $2, which a reboot may empty.
volatile_directories() {
    output_directories | resolved | while IFS= read -r path; do
        case $path in "$2"/*) ;; *) continue ;; esac
        if [ ! -e "$path" ] || [ "$(stat -c %U "$path")" = "$user" ]; then say "${path#"$2"/}"; fi
    done | directive "$1"
}

# Print the part of the sandbox that depends on the paths and ports in use.
sandbox() {
    if [ -L "$state" ]; then # systemd refuses a link as StateDirectory=
        readlink -m "$state" | directive ReadWritePaths
    else
        say "StateDirectory=dqlite-py${newline}StateDirectoryMode=0700"
    fi
    # ReadWritePaths= binds what is mounted at the start. For a backup disk that would block the
    # start while the disk hangs, and keep the old disk in use after it was swapped. File
    # permissions alone therefore protect the directories outside /usr, /boot and /etc.
    if [ -n "$(backup_directories | outside_state)" ]; then
        say ProtectSystem=full
    else
        say ProtectSystem=strict
    fi
    if written_paths | any_below /home /root /run/user; then
        say ProtectHome=no
    elif all_paths | any_below /home /root /run/user; then
        say ProtectHome=read-only
    else
        say ProtectHome=yes
    fi
    if all_paths | any_below /tmp /var/tmp; then
        say "PrivateTmp=no${newline}ReadWritePaths=-/tmp -/var/tmp"
    else
        say PrivateTmp=yes
    fi
    {
        { data_directory && output_directories; } | outside_state
        backup_directories | resolved | grep -E '^/(usr|boot|efi|etc)/' || true
    } | sed 's/^/-/' | directive ReadWritePaths
    volatile_directories RuntimeDirectory /run
    volatile_directories LogsDirectory /var/log
    if configured 'listen-[a-z-]+-urls' | grep -q -E ':([1-9][0-9]{0,2}|10[01][0-9]|102[0-3])/? *(,|$)'; then
        say "CapabilityBoundingSet=CAP_NET_BIND_SERVICE${newline}AmbientCapabilities=CAP_NET_BIND_SERVICE"
    else
        say CapabilityBoundingSet=
    fi
}

write_unit() {
    write "$systemd/$service" 644 <<END
[Unit]
Description=Replicated SQLite that serves the etcd v3 API
Wants=network-online.target
After=network-online.target
$(data_directory | resolved | directive RequiresMountsFor)
StartLimitIntervalSec=0

[Service]
Type=notify$(if is_pending; then say "${newline}ExecStartPre=+$(resume_command)${newline}TimeoutStartSec=infinity"; fi)
ExecStart=$(command_line)
ExecReload=/bin/kill -HUP \$MAINPID
EnvironmentFile=-$environment
WorkingDirectory=$state
Restart=on-failure
RestartSec=2
WatchdogSec=30
LimitNOFILE=65536

User=$user
$(sandbox)
NoNewPrivileges=yes
PrivateDevices=yes
ProtectControlGroups=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK
RestrictRealtime=yes
RestrictSUIDSGID=yes
LockPersonality=yes

[Install]
WantedBy=multi-user.target
END
}

write_uninstaller() {
    # The name is written into a script, so one with special characters is replaced by a placeholder.
    member=$(configured name | head -n 1)
    case $member in '' | *[!A-Za-z0-9_.-]*) member=NAME ;; esac
    write "$commands/dqlite-py-uninstall.sh" 755 <<END
#!/bin/sh
# Remove dqlite-py from this machine. The data, token and certificates are kept unless --data is given.
set -eu
case "\${1-}" in '' | --data) ;; *) echo "usage: \$0 [--data]" >&2 && exit 2 ;; esac
if command -v systemctl >/dev/null 2>&1; then
    systemctl disable --now $service || true
    rm -f "$systemd/$service"
    systemctl daemon-reload
fi
$(if [ "$program" != $usual ]; then printf '# Kept, because install.sh did not create it: '; fi)rm -rf "$program"
rm -f "$commands/dqlite-py" "$share"/man/man1/dqlite-py*.1
rm -f "$(completion_for bash)" "$(completion_for zsh)" "$(completion_for fish)"
if [ "\${1-}" = --data ]; then
    rm -rf "$state" "$settings"
    if command -v userdel >/dev/null 2>&1; then userdel $user; else deluser $user; fi
else
    echo "Kept the data in $state, and the token and certificates in $settings."
fi
echo "If this server is still a member of a cluster, it counts toward the quorum."
echo "To remove it, run 'dqlite-py member remove $member' on another server."
rm -f "\$0"
END
}

start() {
    run systemctl daemon-reload
    if [ "${INSTALL_DQLITE_PY_SKIP_ENABLE-}" = true ]; then return; fi
    run systemctl enable "$service"
    if [ "${INSTALL_DQLITE_PY_SKIP_START-}" = true ]; then return; fi
    say "Starting $service and waiting until it is ready (follow its log with 'journalctl -fu dqlite-py')"
    run systemctl restart "$service" ||
        fail "$service failed to start; see 'journalctl -u dqlite-py' for the cause"
    run rm -rf "$state/restore.zip" "$state/restore.d" "$state/restore.key"
}

tell_what_next() {
    if is_witness; then
        say "This witness serves no clients. Check its health at http://localhost:2381/health."
        return
    fi
    if [ -n "$config_file" ]; then
        say "The server's settings are in $config_file. After changing a path there, run '$me' again."
        return
    fi
    if [ -n "$signs" ]; then
        say "Clients connect to $client://$host:2379 with ca.crt, client.crt and client.key in $settings."
        say "That key has full access. To give an application limited access, see docs/multi-tenancy.md."
    else
        say "Clients connect to $client://$host:2379."
    fi
    if given cluster-init; then
        say "To add a server, run this on its machine, with the TOKEN from $settings/token:"
        say "  $me --server $client://$host:2379 --token TOKEN"
    fi
}

newline='
'
dry_run='' flags='' host='' is_new_token='' is_upgrade='' package='' pins='' remote='' signs='' work=SCRATCH
source=${INSTALL_DQLITE_PY_SOURCE-}
token=${DQLITE_PY_TOKEN-}
token_file=${DQLITE_PY_TOKEN_FILE-}
unset DQLITE_PY_TOKEN DQLITE_PY_TOKEN_FILE # the program would read them beside --token-file

# INSTALL_DQLITE_PY_EXEC is split as by a shell, so words with spaces or stars must be quoted.
words=''
if [ -n "${INSTALL_DQLITE_PY_EXEC-}" ]; then
    words=$(printf '%s' "$INSTALL_DQLITE_PY_EXEC" | xargs -n 1 printf '%s\n' 2>/dev/null) ||
        fail "INSTALL_DQLITE_PY_EXEC contains an unclosed quote"
fi
set -f
IFS=$newline
# shellcheck disable=SC2086 # one word per line
set -- $words "$@"
unset IFS
set +f
read_words "$@"
if [ -n "${DQLITE_PY_SERVER-}" ]; then default "server=$DQLITE_PY_SERVER"; fi
if [ -z "$flags" ] && [ -f "$settings/flags" ]; then
    flags=$(cat "$settings/flags")$newline is_upgrade=yes
    # A restore applies only to the first start. Keep its flags until the member has data.
    if [ -e "$state/data/identity.json" ]; then
        flags=$(printf '%s' "$flags" |
            grep -v -e '^--restore[=-]' -e '^--bump-revision=' -e '^--mark-compacted')$newline
    fi
fi
asked=$flags
config_file=$(configured config-file | head -n 1)
if [ -z "$config_file" ]; then
    check_role
elif [ ! -r "$config_file" ]; then
    fail "--config-file: cannot read $config_file"
fi
check_urls
if [ ! -r "$(values restore)" ]; then
    case $(values restore) in '' | s3://*) ;; *) fail "--restore: cannot read $(values restore)" ;; esac
fi
if ! given cluster-init && [ -z "$config_file$token$token_file" ] && [ ! -s "$settings/token" ]; then
    fail "--token is required to join a cluster; copy it from $settings/token on a running server"
fi
if [ -z "$dry_run" ] && [ "$(id -u)" != 0 ]; then fail "the installation needs root; run it with sudo"; fi
check_python
find_source
if [ -z "$config_file" ]; then
    find_address
    choose_tls
fi

check_words
install_program
if [ -n "$config_file" ]; then
    read_settings_file
    choose_tls
    if [ -n "$signs" ]; then find_address; fi
fi
install_extras
install_regexp
make_user
write_token
if [ -n "$signs" ]; then sign_certificates; fi
complete_flags
copy_snapshot
write_environment
if has_systemd; then prepare_paths; fi
check_flags
printf '%s' "$asked" | write "$settings/flags" 644
write_command
write_uninstaller
if has_systemd; then
    write_unit
    start
else
    if is_pending; then
        say "When another server is running, and before the first start, run this as root:"
        resume_command
    fi
    say "This machine has no systemd. Configure your service manager to run this as the user $user:"
    command_line
    say
fi
write_help
tell_what_next
