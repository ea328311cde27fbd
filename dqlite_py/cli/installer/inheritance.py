"""Chooses the backup and tuning settings that a joining machine takes from a member. This module is pure."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from dqlite_py.cli.installer.facts import Facts, Inheritance
from dqlite_py.cli.installer.flags import Flags, either_form, name_of
from dqlite_py.cli.installer.k3s_choices import migration_of
from dqlite_py.cli.installer.settings import revised
from dqlite_py.config.inheritance import (
    BACKUP_FLAGS,
    DESTINATION_FLAGS,
    INHERITED_FLAGS,
    PUBLIC_VARIABLES,
    TIMING_FLAGS,
    Offer,
)

# The flags that a failed preparation gives up, in turn. No backup leaves the machine without its recipients.
_FALLBACKS: Final = ("snapshot-mirror", "snapshot-dir", "snapshot-recipients", INHERITED_FLAGS)
_CREDENTIALS: Final = "AWS_(SECRET_ACCESS_KEY|PROFILE|SHARED_CREDENTIALS_FILE|WEB_IDENTITY_TOKEN_FILE)"


def inherit(facts: Facts, find_fault: Callable[[Facts], str]) -> Facts:
    """Return the facts with the offered settings that fit. ``find_fault`` returns why facts are refused, or ""."""
    if not (offer := facts.cluster.offer):
        return facts
    wanted = _wanted(facts, offer)
    omitted = {word: reason for word in wanted if (reason := _obstacle(facts, offer, word))}
    usable = [word for word in wanted if word not in omitted]
    if not find_fault(whole := _with(facts, usable, omitted)):
        return whole
    taken: list[str] = []
    for word in [*usable, *usable]:  # a flag may be valid only together with a later one
        if word not in taken:
            omitted[word] = find_fault(_with(facts, [*taken, word], {}))
            taken += [] if omitted[word] else [word]
    for word in wanted.only("snapshot-recipients"):
        if word not in taken:
            omitted |= dict.fromkeys(Flags(tuple(taken)).only(DESTINATION_FLAGS), omitted[word])
    omitted = {word: reason for word, reason in omitted.items() if reason}
    return _with(facts, [word for word in taken if word not in omitted], omitted)


def inherit_less(facts: Facts, reason: str) -> Facts | None:
    """Return the facts without the inherited flags that most likely caused a failure; None if there are none."""
    flags = facts.inheritance.flags
    named = tuple(word for word in flags.only(DESTINATION_FLAGS) if f"{word.partition('=')[2]};" in reason)
    for dropped in filter(None, (named, *(flags.only(names).words for names in _FALLBACKS))):
        omitted = {**facts.inheritance.omitted, **dict.fromkeys(dropped, reason)}
        return _with(facts, [word for word in flags if word not in dropped], omitted)
    return None


def _with(facts: Facts, words: list[str], omitted: Mapping[str, str]) -> Facts:
    own = Flags(tuple(word for word in facts.settings.saved if word not in facts.inheritance.flags))
    has_bucket = any(map(_is_bucket, words)) and not _has_own_bucket(own)
    variables = _public_variables(facts) if has_bucket else {}
    settings = revised(facts.settings, own.plus(words), facts.settings.address)
    return replace(facts, settings=settings, inheritance=Inheritance(Flags(tuple(words)), variables, omitted))


def _wanted(facts: Facts, offer: Offer) -> Flags:
    """Return the offered flags about which the operator has not decided on this machine."""
    settings, own = facts.settings, facts.settings.configured
    offered = Flags(tuple(f"--{name}={value}" for name, value in offer.flags.items() if value.isprintable()))
    is_voting_server = not (settings.is_witness or own.is_on("replica"))
    # The installer's own default is no decision of the operator.
    given = [word for word in own if word in settings.saved or word not in settings.flags]
    wanted = offered.only(INHERITED_FLAGS if is_voting_server else TIMING_FLAGS)
    wanted = wanted.without(either_form(name_of(word).removeprefix("experimental-") for word in given))
    if migration_of(facts) or (own.only("snapshot-schedule") and not own.value("snapshot-schedule")):
        wanted = wanted.without(BACKUP_FLAGS)  # embedded etcd's settings are translated, or backups are off
    if own.only("snapshot-changes|snapshot-history") or own.value("snapshot-dir") not in (
        "",
        offered.value("snapshot-dir"),
    ):
        wanted = wanted.without("snapshot-changes|snapshot-history")
    if own.value("auto-compaction-mode") not in ("", offered.value("auto-compaction-mode") or "periodic"):
        wanted = wanted.without("auto-compaction-retention")  # the mode is its unit
    if own.only("auto-compaction-retention"):
        wanted = wanted.without("auto-compaction-mode")
    return Flags(tuple(word for word in wanted if word not in own))


def _obstacle(facts: Facts, offer: Offer, word: str) -> str:
    if not _is_bucket(word):
        is_missing = name_of(word) in facts.cluster.unmounted_destinations
        return f"{offer.mount_points[name_of(word)]} is not mounted on this machine" if is_missing else ""
    own = _own_variables(facts)
    if _has_own_bucket(facts.settings.configured):
        return "this machine's variables for S3 belong to another bucket"
    missing = [name for name in offer.secret_names if name not in own]
    if any(re.fullmatch(_CREDENTIALS, name) for name in own):  # they may be of another kind than the member's
        missing = [name for name in missing if re.match("AWS_(CA_BUNDLE|ENDPOINT_URL)", name)]
    return f"this machine lacks {', '.join(missing)}, which members do not hand out" if missing else ""


def _is_bucket(word: str) -> bool:
    return bool(re.match(f"--{DESTINATION_FLAGS}=s3://", word, re.IGNORECASE))


def _has_own_bucket(flags: Flags) -> bool:
    return any(map(_is_bucket, flags))


def _own_variables(facts: Facts) -> set[str]:
    return {name for name, value in {**facts.settings.variables, **facts.host.environment}.items() if value}


def _public_variables(facts: Facts) -> dict[str, str]:
    offered = (facts.cluster.offer or Offer()).variables
    return {name: value for name, value in offered.items() if re.fullmatch(PUBLIC_VARIABLES, name)}


def omission_warnings(facts: Facts) -> Iterator[str]:
    """Yield a warning for each offered flag that the machine could not take, with the command that adds it."""
    for word, reason in facts.inheritance.omitted.items():
        words = [f"dqlite-py service set{facts.settings.layout.option}", shlex.quote(word)]
        if _is_bucket(word) and facts.cluster.offer:
            variables = dict.fromkeys(facts.cluster.offer.secret_names, "...") | _public_variables(facts)
            words[:0] = [f"{name}={shlex.quote(value)}" for name, value in variables.items()]
        yield f"the cluster's --{name_of(word)} is not inherited: {reason}. When that is fixed, run `{' '.join(words)}`"


def inherited_names(facts: Facts) -> list[str]:
    """Return the names of the saved flags that are inherited, and that a repetition of the join therefore keeps."""
    return sorted({*facts.service.inherited_names, *map(name_of, facts.inheritance.flags)})
