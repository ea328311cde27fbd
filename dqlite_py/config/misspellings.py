"""Recognition of unknown names that were meant to configure backups or security.

Such a name is an error. If the server ignored it, as it does other unknown names, it would run
without the backups, encryption or authentication that the operator asked for.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from dqlite_py.config.declaration import ENV_PREFIX, ETCD_ENV_PREFIX, Topic, env_variable_name
from dqlite_py.config.etcd_flags import UNSUPPORTED_FLAGS, flag_aliases
from dqlite_py.config.settings import SETTINGS
from dqlite_py.errors import InvalidSetting

# Thresholds for difflib's ratio.
MIN_SIMILARITY: Final = 0.75  # allows one wrong letter in a name of four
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

# The variables that the client commands read, without their prefix.
_CLIENT_VARIABLES: Final = ("cacert", "cert", "key", "snapshot-identity")
# Kubernetes sets such variables for every service, such as one named dqlite-py-backup.
_SERVICE_LINK: Final = re.compile(r"_(SERVICE_HOST$|SERVICE_PORT|PORT$|PORT_\d+_)")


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


def suggest_protected_setting(name: str) -> str | None:
    """Return the backup or security setting that ``name`` most likely stands for, if any."""
    subject = re.sub("^(etcd)?(backups?|snapshots?)?", "", normalize_name(name))
    backup_subjects = {one.removeprefix("snapshot-"): one for one in BACKUP_SETTINGS}
    return backup_subjects.get(nearest(subject, backup_subjects) or "") or nearest(name, PROTECTED_SETTINGS)


def refuse_misspelled_variables(environ: Mapping[str, str]) -> None:
    """Raise InvalidSetting for an unknown variable that appears to configure backups or security."""
    for prefix, names in ((ENV_PREFIX, (*_ALL_NAMES, *_CLIENT_VARIABLES)), (ETCD_ENV_PREFIX, _ALL_NAMES)):
        known = {env_variable_name(name, prefix) for name in names}
        for variable in sorted(environ.keys() - known):
            if not (environ[variable] and variable.upper().startswith(prefix)) or _SERVICE_LINK.search(variable):
                continue
            name = variable[len(prefix) :]
            if resembles_protected_setting(name) if prefix == ENV_PREFIX else _is_close_to_protected(name):
                meant = nearest(name, _CLIENT_VARIABLES, TYPO_SIMILARITY) or suggest_protected_setting(name)
                remedy = f"did you mean {env_variable_name(meant, prefix)}?" if meant else "see docs/flags.md"
                reason = f"unknown variable that resembles a backup or security setting; {remedy}"
                raise InvalidSetting(setting=variable, reason=reason)


def _is_close_to_protected(name: str) -> bool:
    """Match only typos in a variable ``ETCD_*``, because etcd's clients, images and backup scripts define many."""
    return nearest(name, _ALL_NAMES, TYPO_SIMILARITY) in PROTECTED_SETTINGS
