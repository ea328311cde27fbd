"""Translates k3s's settings for embedded etcd into those of the service."""

from __future__ import annotations

import base64
import os
import re
import shlex
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dqlite_py.admin.installer.flags import Flags, is_bucket, name_of
from dqlite_py.admin.installer.k3s.configuration import K3s, is_true
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.errors import InvalidSetting, StartRefused
from dqlite_py.lib.config.parsing import parse_cron
from dqlite_py.lib.text_files import read_text

_CRON: Final = "etcd-snapshot-schedule-cron"
_K3S_DIRECTORIES: Final = (Path("/etc/rancher/k3s"), Path("/var/lib/kubelet"))  # besides its data directory
_PORTABLE_ARGUMENTS: Final = r"(quota-backend-bytes|max-request-bytes|max-txn-ops|listen-metrics-urls|metrics)=.+"
# Schedules by their interval in minutes. A cron step starts again each hour or day, so it must divide that period.
_INTERVALS: Final = {minutes: f"*/{minutes} * * * *" for minutes in range(1, 60) if 60 % minutes == 0}
_INTERVALS.update({60 * hours: f"0 */{hours} * * *" for hours in range(1, 25) if 24 % hours == 0})
_INTERVALS[7 * 24 * 60] = "@weekly"
_VARIABLES: Final = {
    "etcd-s3-access-key": "AWS_ACCESS_KEY_ID",
    "etcd-s3-secret-key": "AWS_SECRET_ACCESS_KEY",
    "etcd-s3-session-token": "AWS_SESSION_TOKEN",
    "etcd-s3-region": "AWS_DEFAULT_REGION",
}
_BUCKET_NAMES: Final = ("etcd-s3", "etcd-s3-bucket", "etcd-s3-folder", "etcd-s3-config-secret")
# The datastore names, compresses, lists and uploads its snapshots without these.
_NEEDLESS: Final = "etcd-snapshot-(name|compress|reconcile-interval)|etcd-s3-(timeout|insecure|proxy)"
# For a backup setting without a translation: the flags that replace it, and an example. The first match applies.
_REPLACEMENTS: Final = {
    "etcd-(snapshot|s3)-retention": ("snapshot-retention snapshot-max-age", "--snapshot-retention COUNT"),
    "etcd-snapshot-dir": (
        "snapshot-dir",
        "--snapshot-dir DIR, outside k3s's directories and open to the user dqlite-py",
    ),
    "etcd-s3.*": ("snapshot-mirror", "--snapshot-mirror s3://BUCKET/FOLDER, or --snapshot-mirror= to end the uploads"),
    "etcd-.*snapshot.*": ("snapshot-schedule", "--snapshot-schedule 'CRON', or --snapshot-schedule= for no backups"),
}


@dataclass(frozen=True, slots=True)
class EtcdFiles:
    """The facts about the paths in k3s's settings for embedded etcd."""

    s3_ca: str = ""  # in PEM
    is_snapshot_directory_usable: bool = False  # every user can enter it, and k3s-uninstall.sh does not delete it


@dataclass(frozen=True, slots=True)
class Translation:
    """The service's additional settings, and the messages that account for every setting of embedded etcd."""

    flags: tuple[str, ...] = ()
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)
    s3_ca: str = ""  # the content for ``s3_ca_file``
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


def s3_ca_file(layout: Layout) -> Path:
    """Return the path of the service's copy of ``etcd-s3-endpoint-ca``."""
    return layout.settings_directory / "s3-ca.pem"


def read_etcd_files(k3s: K3s) -> EtcdFiles:
    """Read the facts. k3s accepts the CA as a path or in base64."""
    ca, directory = k3s.value("etcd-s3-endpoint-ca"), Path("/", k3s.value("etcd-snapshot-dir")).resolve()
    if os.path.isfile(ca):
        ca = read_text(Path(ca))
    else:
        with suppress(ValueError):
            ca = base64.b64decode(ca).decode()
    existing = filter(os.path.exists, (directory, *directory.parents))
    is_open = all(path.stat().st_mode & stat.S_IXOTH for path in existing)
    is_of_k3s = any(directory.is_relative_to(top.resolve()) for top in (k3s.server_directory.parent, *_K3S_DIRECTORIES))
    return EtcdFiles(ca if "BEGIN CERTIFICATE" in ca else "", is_open and not is_of_k3s)


def etcd_setting_names(k3s: K3s) -> list[str]:
    """Return the names of the settings for embedded etcd that are in effect."""
    names = {one.name for one in k3s.settings if one.name.startswith("etcd-") and not one.origin.startswith("AWS_")}
    return sorted(name for name in names if k3s.value(name).lower() not in ("", "false"))


def translate(k3s: K3s, files: EtcdFiles, settings: Settings) -> Translation:
    """Return the translation. The operator's own ``settings`` take precedence. This function is pure.

    Raises StartRefused if a backup setting has no translation, and the operator has not replaced it.
    """
    given, layout = settings.configured, settings.layout
    wanted = dict(_flags(k3s, files, settings))
    if settings.values.buckets:
        wanted[_BUCKET_NAMES] = settings.values.buckets[0]
    flags = given.with_defaults(*dict.fromkeys(wanted.values()))
    results = {names: shlex.quote(flags.only(name_of(word))[-1]) for names, word in wanted.items()}
    variables: dict[str, str] = {}
    if _bucket_flag(flags).partition("//")[2].partition("/")[0] == (k3s.value("etcd-s3-bucket") or None):
        for names, key, value in _variables(k3s, files, layout):
            variables[key], results[names] = value, f"{key} in {layout.environment_file}"
    arguments = [f"etcd-arg {word.lstrip('-').partition('=')[0]}" for word in k3s.values("etcd-arg")]
    in_effect = [name for name in (*etcd_setting_names(k3s), *arguments) if name != "etcd-arg"]
    notes = [
        f"{result} replaces k3s's {', '.join(used)}."
        for names, result in results.items()
        if (used := [name for name in names if name in in_effect])
    ]
    lost = [name for name in in_effect if not any(name in names for names in results)]
    needless = [name for name in lost if _is_needless(k3s, name)]
    notes += [f"The datastore does not need k3s's {', '.join(needless)}."] if needless else []
    lost = [name for name in lost if name not in needless]
    _require_replacements([name for name in lost if not (settings.values.buckets and "-s3" in name)], settings.saved)
    warnings = [f"these settings of k3s stop working; see docs/flags.md: {', '.join(lost)}"] if lost else []
    s3_ca = files.s3_ca if "AWS_CA_BUNDLE" in variables else ""
    return Translation(flags[len(given) :], variables, s3_ca, tuple(notes), tuple(warnings))


def _is_needless(k3s: K3s, name: str) -> bool:
    is_idle = name.startswith("etcd-s3") and not is_true(k3s.value("etcd-s3"))
    is_default = name == "etcd-s3-bucket-lookup-type" and k3s.value(name).lower() != "dns"
    return is_idle or is_default or bool(re.fullmatch(_NEEDLESS, name))


def _require_replacements(lost: Sequence[str], own: Flags) -> None:
    missing: dict[str, list[str]] = {}
    for name in lost:
        flags, example = next((one for names, one in _REPLACEMENTS.items() if re.fullmatch(names, name)), ("", ""))
        if flags and not own.only(*flags.split()):
            missing.setdefault(example, []).append(name)
    if advice := [f"For {', '.join(names)}, add {example}" for example, names in missing.items()]:
        raise StartRefused(
            reason=f"the migration cannot carry over all backup settings of k3s. {'. '.join(advice)}. Then repeat the "
            "command; see docs/migration.md"
        )


def _bucket_flag(flags: Flags) -> str:
    return next(filter(is_bucket, flags), "")


def _flags(k3s: K3s, files: EtcdFiles, settings: Settings) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield each flag after the names of the settings that it replaces."""
    if schedule := _schedule(k3s.value(_CRON)):
        yield (_CRON,), f"--snapshot-schedule={schedule}"
    names = [
        name
        for name in ("etcd-snapshot-retention", "etcd-s3-retention")
        if re.fullmatch("[1-9][0-9]*", k3s.value(name))
    ]
    if names:
        yield tuple(names), f"--snapshot-retention={max(int(k3s.value(name)) for name in names)}"
    if k3s.value("etcd-snapshot-dir") and files.is_snapshot_directory_usable:  # the directory itself belongs to root
        yield ("etcd-snapshot-dir",), f"--snapshot-dir={Path('/', k3s.value('etcd-snapshot-dir'), 'dqlite-py')}"
    if is_true(k3s.value("etcd-s3")) and (bucket := k3s.value("etcd-s3-bucket")):  # k3s keeps a local copy too
        place = f"{bucket}/{k3s.value('etcd-s3-folder').strip('/')}".rstrip("/")
        yield _BUCKET_NAMES, f"--snapshot-mirror=s3://{place}"
    for word in k3s.values("etcd-arg"):
        if match := re.fullmatch(_PORTABLE_ARGUMENTS, word.lstrip("-")):
            yield (f"etcd-arg {match[1]}",), f"--{match[0]}"
    if is_true(k3s.value("etcd-expose-metrics")):  # as with k3s, no other interface gets the port
        urls = [word for word in k3s.values("etcd-arg") if word.lstrip("-").startswith("listen-metrics-urls=")]
        word = f"listen-metrics-urls=http://localhost:{settings.port + 2},{settings.url('http', settings.port + 2)}"
        yield ("etcd-expose-metrics",), f"--{[word, *urls][-1].lstrip('-')}"


def _schedule(text: str) -> str:
    """Return k3s's schedule in a form that the server accepts, or ""."""
    if match := re.fullmatch(r"@every +(?:(\d+)h)?(?:(\d+)m)?(?:0s)?", text):
        text = _INTERVALS.get(60 * int(match[1] or 0) + int(match[2] or 0), "")
    try:
        return parse_cron("snapshot-schedule", text.replace("?", "*"))
    except InvalidSetting:
        return ""


def _variables(k3s: K3s, files: EtcdFiles, layout: Layout) -> Iterator[tuple[tuple[str, ...], str, str]]:
    """Yield each variable for S3 after the names of the settings that it replaces."""
    yield from (((name,), key, k3s.value(name)) for name, key in _VARIABLES.items() if k3s.value(name))
    scheme = "http" if is_true(k3s.value("etcd-s3-insecure")) else "https"
    if endpoint := k3s.value("etcd-s3-endpoint"):
        if endpoint == "s3.amazonaws.com" and k3s.value("etcd-s3-region"):  # boto3 does not adapt a given endpoint
            endpoint = f"s3.{k3s.value('etcd-s3-region')}.amazonaws.com"
        yield ("etcd-s3-endpoint", "etcd-s3-insecure"), "AWS_ENDPOINT_URL_S3", f"{scheme}://{endpoint}"
    if files.s3_ca:
        yield ("etcd-s3-endpoint-ca",), "AWS_CA_BUNDLE", str(s3_ca_file(layout))
    if k3s.value("etcd-s3-proxy") not in ("", "none"):
        yield ("etcd-s3-proxy",), f"{scheme.upper()}_PROXY", k3s.value("etcd-s3-proxy")
