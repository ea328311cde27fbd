"""``python -m tests.cli.flags_page [--check]``: write docs/flags.md from the tables of settings."""

from __future__ import annotations

import argparse
import re
import sys
from pathlib import Path

from dqlite_py.lib.config import SETTINGS, UNSUPPORTED_FLAGS, Setting, Topic, UnsupportedFlag, flag_aliases
from dqlite_py.lib.config.etcd_flags import IGNORED_GATES, KNOWN_GATES

PAGE = Path(__file__).resolve().parents[2] / "docs" / "flags.md"

OWN = (
    *("cluster-init", "cluster-reset", "server", "token", "token-file"),
    *("cluster-reset-restore-path", "cluster-reset-ignore", "cluster-reset-replace"),
    *("restore-until", "restore-revision", "restore-timeline", "restore-identity"),
    *("restore", "bump-revision", "mark-compacted"),
    *("sql-statement-timeout", "sql-query-timeout", "sql-idle-timeout", "sql-memory-limit"),
    *("snapshot-schedule", "snapshot-retention", "snapshot-dir", "snapshot-changes"),
    *("snapshot-max-age", "snapshot-mirror", "snapshot-recipients", "snapshot-history"),
    *("page-check-rate", "sql-min-cpu-percent", "witness", "witness-log-mib"),
    "leader-priority",
)

# etcd's default for each supported flag whose default differs here.
OTHER_DEFAULTS = {
    "data-dir": "NAME.etcd",
    "listen-metrics-urls": "empty",
    "advertise-client-urls": "http://localhost:2379",
    "initial-advertise-peer-urls": "http://localhost:2380",
    "initial-cluster": "default=http://localhost:2380",
    "snapshot-count": "100000 in 3.5, and 10000 in 3.6",
    "snapshot-catchup-entries": "5000",
    "max-concurrent-streams": "4294967295",
    "log-format": "json",
}

PAGE_HEADER = """# Server flags

This page lists every flag of `dqlite-py server`, grouped as in `--help`. [Configuration](configuration.md) explains
environment variables, `--config-file` and `--check-config`. `python -m tests.cli.flags_page` generates this page.

- A dagger (\u2020) marks a flag that etcd does not have.
- Separate the items of a list with commas. Write durations as `500ms`, `30s` or `1h30m`.
- etcd 3.5's names with the prefix `experimental-` are aliases. If both names are given, the one without the prefix
  takes precedence.
- An invalid value stops the server with exit code 2, even if the flag has no effect.
"""

TOPIC_SECTION = """
## {heading}

| Flag | Default | Description |
|---|---|---|
"""

UNSUPPORTED_SECTION = """
## Unsupported etcd flags

The server accepts these flags silently if they have etcd's default value. Any other value is ignored with a warning,
or, for the flags marked **Rejected**, stops the server.

| Flag | etcd's default | Reason |
|---|---|---|
"""

PAGE_FOOTER = """
## Feature gates

`--feature-gates` supports {gates}. The last is equivalent to `--initial-corrupt-check`.
The following gates are accepted but have no effect, and a value other than etcd's default causes a warning:

{ineffective}

## Other differences from etcd

- All servers in `--initial-cluster` must be running for the first start, and must authenticate each other with a
  shared `--token` or with certificates. etcd needs only a majority, and no authentication.
- `--log-outputs` does not accept `systemd/journal`. systemd sends a service's standard error to the journal.
- With `--listen-client-http-urls`, `/cacerts` remains on the client URLs, where joining servers request it.
- There is no equivalent of `etcd gateway` or `etcd grpc-proxy`.
"""


def render_page() -> str:
    """Return the whole page."""
    lines = [PAGE_HEADER]
    for topic in Topic:
        lines.append(TOPIC_SECTION.format(heading=topic.value))
        lines += [_supported_row(setting) for setting in SETTINGS if setting.topic is topic]
    lines.append(UNSUPPORTED_SECTION)
    lines += [_unsupported_row(flag) for flag in sorted(UNSUPPORTED_FLAGS, key=lambda flag: flag.name)]
    lines.append(
        PAGE_FOOTER.format(
            gates=", ".join(f"`{name}`" for name in sorted(KNOWN_GATES - IGNORED_GATES.keys())),
            ineffective="\n".join(
                f"- `{name}`: {_markdown(reason)}." for name, (_, reason) in sorted(IGNORED_GATES.items())
            ),
        )
    )
    return "".join(lines)


def _markdown(text: str) -> str:
    """Convert help text to Markdown: flags and cron schedules become code, and asterisks are escaped."""
    code = re.sub(r"'(0 \*[^']*)'|(?<!\S)(--[a-z-]+(?![^`]*`))", lambda match: f"`{match[1] or match[2]}`", text)
    return code.replace(". * ", ". `*` ")


def _value(value: object) -> str:
    if value in ("", None):
        return ""
    return f"`{str(value).lower() if isinstance(value, bool) else value}`"


def _supported_row(setting: Setting) -> str:
    flag = f"`--{setting.name}` {setting.placeholder.replace('|', ' or ')}".rstrip()
    if setting.name in OWN:
        flag += " \u2020"
    text = _markdown(setting.help_text)
    if setting.name in OTHER_DEFAULTS:
        text += f" etcd's default is {OTHER_DEFAULTS[setting.name]}."
    return f"| {flag} | {_markdown(setting.default_text) or _value(setting.default)} | {text}{_alias(setting.name)} |\n"


def _unsupported_row(flag: UnsupportedFlag) -> str:
    reason = flag.reason if flag.reason.startswith(("etcd", "pprof")) else flag.reason[0].upper() + flag.reason[1:]
    text = f"{'**Rejected.** ' if flag.is_refused else ''}{_markdown(reason)}.{_alias(flag.name)}"
    return f"| `--{flag.name}` | {_value(flag.default)} | {text} |\n"


def _alias(name: str) -> str:
    return "".join(f" Alias: `--{alias}`." for alias in flag_aliases(name)[1:])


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
