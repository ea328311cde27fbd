"""``python -m tests.cli.flags_page [--check]``: write docs/flags.md from the tables of settings."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from dqlite_py.config import SETTINGS, UNSUPPORTED_FLAGS, Setting, UnsupportedFlag, flag_aliases
from dqlite_py.config.etcd_flags import FORMERLY_EXPERIMENTAL_FLAGS, IGNORED_GATES, KNOWN_GATES
from dqlite_py.config.settings_file import SECTIONS

PAGE = Path(__file__).resolve().parents[2] / "docs" / "flags.md"

OWN = (
    *("cluster-init", "cluster-reset", "server", "token", "token-file"),
    *("cluster-reset-restore-path", "cluster-reset-ignore"),
    *("restore-until", "restore-revision", "restore-timeline", "restore-identity"),
    *("restore", "bump-revision", "mark-compacted"),
    *("sql-statement-timeout", "sql-query-timeout", "sql-idle-timeout", "sql-memory-limit"),
    *("snapshot-schedule", "snapshot-retention", "snapshot-dir", "snapshot-changes"),
    "downgrade-window",
)

# The supported flags whose default differs from etcd's, each with the reason.
OTHER_DEFAULTS = {
    "data-dir": "etcd's is NAME.etcd; this is no etcd's data",
    "listen-metrics-urls": "etcd's is none; here metrics have a port of their own from the start",
    "advertise-client-urls": "etcd's is http://localhost:2379 and must be given with others",
    "initial-advertise-peer-urls": "etcd's is http://localhost:2380",
    "initial-cluster": "etcd's is default=http://localhost:2380",
    "snapshot-count": "etcd 3.5's is 100000, 3.6's 10000",
    "snapshot-catchup-entries": "etcd's is 5000",
    "max-concurrent-streams": "etcd's is 4294967295; a connection's calls cost memory",
    "log-format": "etcd's is json",
}

PAGE_HEADER = """# Flags, variables and the settings file

[configuration.md](configuration.md) explains by topic the flags that are worth a thought, with a sample file.
This is the whole list, written by `python -m tests.cli.flags_page`.

Every flag of etcd 3.5, 3.6 and 3.7 is accepted by `dqlite-py server`, written in any way that Go
allows: `-name x`, `--name=x`, switches as `--pre-vote` or `--pre-vote=false`. The names of 3.5 with
`experimental-` in front mean the same; if both are given the shorter wins. A wrong value of any
flag is refused (exit code 2), also of one without effect.

Where a value comes from:

1. `--config-file` (or `DQLITE_PY_CONFIG_FILE`, `ETCD_CONFIG_FILE`): if there is one with a
   setting, it stands alone, as etcd's does. A warning names each flag and variable that it
   overrules. The flags of a reset or a restore are the exception: they take effect beside it.
2. A flag.
3. `DQLITE_PY_NAME`, and then `ETCD_NAME`: the flag's name in capitals, `_` for `-`. An empty one is
   as good as none, but for `LISTEN_METRICS_URLS`, where it turns that port off. A variable that a
   flag overrules is warned of (etcd 3.5 refuses to start then), and so is an `ETCD_` variable of no
   flag, such as those that Kubernetes sets for a service called etcd.

## The settings file

The file is YAML, of which JSON is a part, or TOML if it is named `*.toml`, in UTF-8 or UTF-16. Its
keys are the names of the flags; {sections} hold
some of them under etcd's shorter keys. Case does not count, nor do `-` and `_`.

| value | written as |
|---|---|
| list | a list, or text with commas |
| number | a number or text; `8.5e+09`, as Helm writes it, is one |
| duration | text (`5m`) or, as etcd has it, a whole number of nanoseconds, of 1000000 at least |
| none | nothing, `null` or `~`: the default |

A file without any setting leaves all to flags and variables. It is refused unless these say where
the data is (`--data-dir`), since it may have been cut short and would found a new cluster. So are a
key that is given twice, and a typo that would leave the data directory, the token or certificate
authentication unset. Any other unknown key is ignored with a warning. The
message names the file, the line, the key and what may be meant:

```
dqlite-py: --config-file: etcd.yml, line 3: there is no setting 'data-dri'; did you mean data-dir?
```

## Addresses and directories

- A name such as `localhost` is listened at on every address that it has on this machine.
  `http://0.0.0.0:2379` and `http://[::]:2379` both mean all addresses of IPv4 and IPv6, unless URLs
  of the other family are given for the same port.
- URLs to advertise default to those listened at. A server that listens to clients at every address
  tells them the host of its peer URL. `0.0.0.0` and `[::]` must be asked for there, and are warned
  of: other members and clients can not reach them.
- With several servers in `--initial-cluster`, the peer URLs of this one need not be given again.
- `--data-dir` may be relative, lead through links and have any characters, up to 480 bytes. A link
  to what is not there is refused, since a disk may be missing.
"""

SUPPORTED_SECTION = """
## Honoured

| flag | default | what it does |
|---|---|---|
"""

UNSUPPORTED_SECTION = """
## Without effect, or refused

With etcd's own default these are accepted in silence, because they ask for nothing. With another
value one line says why they have no effect; those marked *refused* end the start.

| flag | etcd's default | |
|---|---|---|
"""

PAGE_FOOTER = """
## Feature gates

`--feature-gates` knows {gates}.
With another value than etcd's default, those without effect are warned of:

{ineffective}

## Not as etcd has it

- **Starting a cluster.** With several servers in `--initial-cluster` all of them must be there, and
  know each other by the same `--token` or by certificates; etcd needs a majority and no proof.
  Otherwise start one with `--cluster-init` and the others with `--server URL --token TOKEN`, where
  any member will do and several may be named. On a directory that belongs to a cluster none of
  these founds or joins another, as with etcd's own.
- **`--log-outputs`** takes no `systemd/journal`: a service's stderr goes there by itself.
- **`--listen-client-http-urls`** leaves `/cacerts` on the client URLs, because joining servers know
  no others.
- **`etcd gateway`, `etcd grpc-proxy`** do not exist.
"""


def render_page() -> str:
    """Return the whole page."""
    served = {setting.name for setting in SETTINGS}
    *first, last = (f"`{name}`" for name in SECTIONS)
    sections = f"{', '.join(first)} and {last}"
    lines = [PAGE_HEADER.format(sections=sections), SUPPORTED_SECTION]
    lines += [_honoured(one) for one in sorted(SETTINGS, key=lambda one: one.name)]
    lines.append(UNSUPPORTED_SECTION)
    others = [one for one in UNSUPPORTED_FLAGS if one.name not in served]
    lines += [_unhonoured(one) for one in sorted(others, key=lambda one: one.name)]
    lines.append(
        PAGE_FOOTER.format(
            gates=", ".join(f"`{name}`" for name in sorted(KNOWN_GATES)),
            ineffective="\n".join(f"- `{name}`: {reason}" for name, (_, reason) in sorted(IGNORED_GATES.items())),
        )
    )
    return "".join(lines)


def _name(name: str) -> str:
    older = f"<br>`--{flag_aliases(name)[1]}`" if name in FORMERLY_EXPERIMENTAL_FLAGS else ""
    return f"`--{name}`{older}"


def _value(value: object) -> str:
    if value in ("", None):
        return ""
    return f"`{str(value).lower() if isinstance(value, bool) else value}`"


def _honoured(setting: Setting) -> str:
    text = setting.help_text.replace("|", "\\|")
    if setting.name in OTHER_DEFAULTS:
        text += f" ({OTHER_DEFAULTS[setting.name]})"
    if setting.name in OWN:
        text += " (not etcd's)"
    return f"| {_name(setting.name)} | {_value(setting.default)} | {text} |\n"


def _unhonoured(flag: UnsupportedFlag) -> str:
    text = f"*refused*: {flag.reason}" if flag.is_refused else flag.reason
    return f"| {_name(flag.name)} | {_value(flag.default)} | {text} |\n"


def main() -> int:
    """Write the page or, with --check, verify that it is current."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true")
    if parser.parse_args().check:
        return 0 if PAGE.read_text() == render_page() else 1
    PAGE.write_text(render_page())
    return 0


if __name__ == "__main__":
    sys.exit(main())
