"""Recognition of unknown names that were meant to configure backups or security.

Such a name is an error only if the server would otherwise run without the backups, encryption or
authentication that the operator evidently asked for. Every other unknown name gets a warning.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config.declaration import ENV_PREFIX, ETCD_ENV_PREFIX, Topic, env_variable_name
from dqlite_py.lib.config.etcd_flags import UNSUPPORTED_FLAGS, flag_aliases
from dqlite_py.lib.config.settings import SETTINGS

# Thresholds for difflib's ratio.
MIN_SIMILARITY: Final = 0.75  # allows one wrong letter in a name of four
SHORT_TYPO_SIMILARITY: Final = 0.8  # allows one wrong letter in a name of five
MIN_WORD_SIMILARITY: Final = 0.82  # allows one wrong letter in a word of six
TYPO_SIMILARITY: Final = 0.9  # allows one wrong letter in a name of ten

BACKUP_SETTINGS: Final = frozenset(one.name for one in SETTINGS if one.topic is Topic.BACKUPS)
PROTECTED_SETTINGS: Final = frozenset(
    one.name
    for one in SETTINGS
    if one.topic in {Topic.BACKUPS, Topic.TLS, Topic.AUTH}
    or one.name.startswith(("token", "restore", "auto-restore", "cors", "host-whitelist"))
)
_FLAG_NAMES: Final = [one.name for one in SETTINGS] + [one.name for one in UNSUPPORTED_FLAGS]
_ALL_NAMES: Final = tuple(alias for name in _FLAG_NAMES for alias in flag_aliases(name))

# These words identify the subject of a name that resembles no setting, such as k3s's etcd-s3-bucket.
_SHORT_WORDS: Final = frozenset(
    {"auth", "ca", "cacert", "cert", "certs", "cors", "crl", "jwt", "mtls", "s3", "ssl", "tls", "token"}
)
_LONG_WORDS: Final = (
    *("snapshot", "backup", "recipient", "encrypt", "encryption", "archive"),
    *("authentication", "certificate", "cipher", "bcrypt", "security"),
)
_WORD: Final = re.compile(r"[A-Z]?[a-z][a-z0-9]*|[A-Z0-9]+(?![a-z])")

# The setting that each subject needs. Of several subjects in a name, the first one here applies.
_SUBJECTS: Final = {
    **dict.fromkeys(("encrypt", "encryption", "recipient"), "snapshot-recipients"),
    **dict.fromkeys(("s3", "bucket"), "snapshot-dir"),
    **dict.fromkeys(("backup", "snapshot", "archive"), "snapshot-schedule"),
    **dict.fromkeys(("mtls", "ca", "cacert"), "trusted-ca-file"),
    **dict.fromkeys(("auth", "authentication"), "root-password-file"),
    **dict.fromkeys(("tls", "ssl", "cert", "certificate"), "cert-file"),
    "token": "token",
}
# A name with any other word, such as backup-owner, may be meant for another program.
_VOCABULARY: Final = frozenset(
    {*_SUBJECTS, *(word for name in PROTECTED_SETTINGS for word in name.split("-"))}
    | {"etcd", "dqlite", "py", "server", "cluster", "options", "settings", "config", "security", "transport"}
    | {"enable", "use", "require", "cron", "interval", "directory", "path", "minimum"}
)
_ORDINARY_WORDS: Final = frozenset({"cores", "user"})  # they are no typos of "cors" and "use"
# Other settings that give the same protection.
_ALTERNATIVES: Final = {
    "token": ("token-file",),
    "token-file": ("token",),
    "root-password-file": ("client-cert-auth",),
    **{
        port + name: (f"{port}cert-file", f"{port}auto-tls")
        for port in ("", "peer-")
        for name in ("cert-file", "key-file", "client-cert-file", "client-key-file", "auto-tls")
    },
}
_BACKUP_SWITCHES: Final = frozenset({"snapshot-schedule", "snapshot-changes"})  # the other backup settings need one
_NO_PROTECTION: Final = frozenset({"tls-max-version", "self-signed-cert-validity"})

# The variables that the client commands read, without their prefix.
_CLIENT_VARIABLES: Final = ("cacert", "cert", "key", "snapshot-identity")
# Kubernetes sets such variables for every service, such as one named dqlite-py-backup.
_SERVICE_LINK: Final = re.compile(r"_(SERVICE_HOST$|SERVICE_PORT|PORT$|PORT_\d+_)")


class Misspelling(NamedTuple):
    """An unknown key or variable that resembles a backup or security setting."""

    meant: str | None  # the setting that it evidently stands for
    value: Any
    error: InvalidSetting  # to raise if a protection is lost

    def loses_protection(self, given: Mapping[str, Any]) -> bool:
        """Return whether a server with the ``given`` parsed settings lacks a protection that this name asks for."""
        if self.meant is None or self.meant in _NO_PROTECTION or self.asks_for_nothing():
            return False
        if self.meant in BACKUP_SETTINGS - _BACKUP_SWITCHES and not any(map(given.get, _BACKUP_SWITCHES)):
            return False
        return not any(map(given.get, (self.meant, *_ALTERNATIVES.get(self.meant, ()))))

    def asks_for_nothing(self) -> bool:
        """Return whether the value is empty, means "off", or is the default. ``meant`` must be set."""
        if not self.value or str(self.value).lower() in {"false", "no", "off", "0", "none", "disabled"}:
            return True
        setting = next(one for one in SETTINGS if one.name == self.meant)
        with suppress(InvalidSetting):  # such a value differs from the default too
            return bool(setting.parse(setting.name, self.value) == setting.parse(setting.name, setting.default))
        return False


def normalize_name(name: str) -> str:
    """Return a name in lower case, without dashes and underscores."""
    return name.lower().replace("-", "").replace("_", "")


def nearest(name: str, known: Iterable[str], min_similarity: float = MIN_SIMILARITY) -> str | None:
    """Return the item of ``known`` that is most similar to ``name``, or None if none is close."""
    from difflib import get_close_matches  # imported lazily, because typos are rare

    by_squeezed = {normalize_name(one): one for one in known}
    matches = get_close_matches(normalize_name(name), by_squeezed, n=1, cutoff=min_similarity)
    return by_squeezed[matches[0]] if matches else None


def resembles_protected_setting(name: str) -> bool:
    """Return whether the unknown ``name`` appears to configure backups or security."""
    if meant := nearest(name, _ALL_NAMES, TYPO_SIMILARITY):
        return meant in PROTECTED_SETTINGS  # snapshot-count, for example, is about Raft
    words = [word.lower() for word in _WORD.findall(name)]
    return (
        nearest(name, _ALL_NAMES) in PROTECTED_SETTINGS
        or nearest(f"snapshot-{name}", BACKUP_SETTINGS, 1.0) is not None  # such as a bare schedule
        or any(word in _SHORT_WORDS or nearest(word, _LONG_WORDS, MIN_WORD_SIMILARITY) for word in words)
        or any(word in normalize_name(name) for word in _LONG_WORDS)
    )


def _corrected(word: str, known: Iterable[str]) -> str | None:
    """Return the item of ``known`` from which ``word`` differs by about one letter, if any."""
    word = normalize_name(word)
    if word in _ORDINARY_WORDS:
        return None
    return nearest(
        word, (one for one in known if abs(len(normalize_name(one)) - len(word)) <= 1), SHORT_TYPO_SIMILARITY
    )


def is_in_vocabulary(name: str) -> bool:
    """Return whether ``name`` has only words that describe this server's backups or security."""
    return all(_corrected(word, _VOCABULARY) for word in _WORD.findall(name))


def intended_setting(name: str) -> str | None:
    """Return the backup or security setting that the unknown ``name`` evidently stands for, if any."""
    if typo := nearest(name, PROTECTED_SETTINGS, TYPO_SIMILARITY):
        return typo
    if not is_in_vocabulary(name):
        return _corrected(name, PROTECTED_SETTINGS)
    detail = re.sub("^(etcd)?(backups?|snapshots?)?", "", normalize_name(name)).replace("directory", "dir")
    if found := nearest(detail, (one.removeprefix("snapshot-") for one in BACKUP_SETTINGS)):
        return f"snapshot-{found}"
    subjects = {_corrected(word, _SUBJECTS) for word in _WORD.findall(name)}
    by_subject = next((setting for subject, setting in _SUBJECTS.items() if subject in subjects), None)
    return nearest(name, PROTECTED_SETTINGS - BACKUP_SETTINGS) or by_subject


def misspelled_variables(environ: Mapping[str, str]) -> Iterator[Misspelling]:
    """Yield the unknown variables that appear to configure backups or security."""
    for prefix, names in ((ENV_PREFIX, (*_ALL_NAMES, *_CLIENT_VARIABLES)), (ETCD_ENV_PREFIX, _ALL_NAMES)):
        known = {env_variable_name(name, prefix) for name in names}
        for variable in sorted(environ.keys() - known):
            if not (environ[variable] and variable.upper().startswith(prefix)) or _SERVICE_LINK.search(variable):
                continue
            name = variable[len(prefix) :]
            if resembles_protected_setting(name) if prefix == ENV_PREFIX else _is_close_to_protected(name):
                for_clients = nearest(name, _CLIENT_VARIABLES, TYPO_SIMILARITY)
                meant = for_clients or intended_setting(name)
                remedy = f"did you mean {env_variable_name(meant, prefix)}?" if meant else "see docs/flags.md"
                reason = f"unknown variable that resembles a backup or security setting; {remedy}"
                error = InvalidSetting(setting=variable, reason=reason)
                yield Misspelling(None if for_clients else meant, environ[variable], error)


def _is_close_to_protected(name: str) -> bool:
    """Match only typos in a variable ``ETCD_*``, because etcd's clients, images and backup scripts define many."""
    return nearest(name, _ALL_NAMES, TYPO_SIMILARITY) in PROTECTED_SETTINGS
