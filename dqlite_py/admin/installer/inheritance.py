"""Chooses the backup and tuning settings that a joining machine takes from a member. This module is pure."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from os.path import normpath
from typing import Final

from dqlite_py.admin.installer.dependencies import S3
from dqlite_py.admin.installer.facts import Facts, Inheritance
from dqlite_py.admin.installer.flags import Flags, either_form, is_bucket, name_of, value_of
from dqlite_py.admin.installer.k3s_choices import migration_of
from dqlite_py.admin.installer.settings import revised
from dqlite_py.lib.config.inheritance import (
    ARCHIVE_FLAGS,
    BACKUP_FLAGS,
    DESTINATION_FLAGS,
    INHERITED_FLAG,
    PUBLIC_VARIABLES,
    RETENTION_FLAGS,
    TIMING_FLAGS,
    Offer,
)

_CREDENTIALS: Final = "AWS_(SECRET_ACCESS_KEY|PROFILE|SHARED_CREDENTIALS_FILE|WEB_IDENTITY_TOKEN_FILE)"


def inherit(facts: Facts, find_fault: Callable[[Facts], str]) -> Facts:
    """Return the facts with the offered settings that fit. ``find_fault`` returns why facts are refused, or ""."""
    if not (offer := facts.cluster.offer):
        return facts
    wanted = _wanted(facts)
    omitted = {word: reason for word in wanted if (reason := _obstacle(facts, offer, word))}
    usable = [word for word in wanted if word not in omitted]
    if not find_fault(whole := _with(facts, usable, omitted)):
        return whole
    taken: list[str] = []
    for word in [*usable, *usable]:  # a flag may be valid only together with a later one
        if word not in taken:
            omitted[word] = find_fault(_with(facts, [*taken, word], {}))
            taken += [] if omitted[word] else [word]
    return _with(facts, taken, {word: reason for word, reason in omitted.items() if reason})


def inherit_less(facts: Facts, reason: str) -> Facts | None:
    """Return the facts without the inherited flags that most likely caused a failure; None if there are none."""
    flags = facts.inheritance.flags
    named = tuple(word for word in flags.only(*DESTINATION_FLAGS) if f"{value_of(word)};" in reason)
    named += tuple(filter(is_bucket, flags)) if S3.module in reason else ()
    # These are given up in turn. No backup leaves the machine without its recipients.
    fallbacks = map(flags.only, ("snapshot-mirror", "snapshot-dir", "snapshot-recipients"))
    for dropped in filter(None, (named, *fallbacks, flags)):
        omitted = {**facts.inheritance.omitted, **dict.fromkeys(dropped, reason)}
        return _with(facts, [word for word in flags if word not in dropped], omitted)
    return None


def _with(facts: Facts, words: list[str], omitted: Mapping[str, str]) -> Facts:
    own = Flags(word for word in facts.settings.saved if word not in facts.inheritance.flags)
    omitted = {**omitted, **_unsafe(facts, Flags(words), omitted)}
    words = [word for word in words if word not in omitted]
    variables = _public_variables(facts) if any(map(is_bucket, words)) else {}
    settings = revised(facts.settings, own.plus(words), facts.settings.address)
    return replace(facts, settings=settings, inheritance=Inheritance(Flags(words), variables, omitted))


def _unsafe(facts: Facts, taken: Flags, omitted: Mapping[str, str]) -> dict[str, str]:
    """Return the flags that would do harm without the omitted or overridden ones, each with the reason.

    A server applies its retention to all backups in a destination, and any given one may be shared under another
    name. The cluster's policy is therefore dropped only for the default directory, whose disk it could fill.
    """
    offered, inherited = _offered(facts), facts.inheritance.flags
    own = Flags(word for word in facts.settings.configured if word not in inherited)
    required = Flags(omitted).only("snapshot-dir", "snapshot-recipients", *RETENTION_FLAGS)
    reason = omitted[required[0]] if required else ""
    for word in own.only(*RETENTION_FLAGS):
        reason = reason or ("" if word in offered else f"this machine has another --{name_of(word)}")
    if not reason:
        return {}
    policy = (*RETENTION_FLAGS, "snapshot-changes") if offered.only("snapshot-dir") else RETENTION_FLAGS
    return dict.fromkeys(taken.only(*DESTINATION_FLAGS, *(() if own.values(*DESTINATION_FLAGS) else policy)), reason)


def _offered(facts: Facts) -> Flags:
    flags = (facts.cluster.offer or Offer()).flags
    return Flags(f"--{name}={value}" for name, value in flags.items() if value.isprintable())


def _wanted(facts: Facts) -> Flags:
    """Return the offered flags about which the operator has not decided on this machine."""
    settings, own = facts.settings, facts.settings.configured
    offered = _offered(facts)
    is_voting_server = not (settings.is_witness or settings.values.is_replica)
    # The installer's own default is no decision of the operator.
    given = [word for word in own if word in settings.saved or word not in settings.flags]
    names = filter(INHERITED_FLAG.fullmatch, map(name_of, offered)) if is_voting_server else TIMING_FLAGS
    wanted = offered.only(*names).without(*either_form(*map(name_of, given)))
    if migration_of(facts) or settings.values.schedule == "":
        wanted = wanted.without(*BACKUP_FLAGS)  # embedded etcd's settings are translated, or backups are off
    is_elsewhere = normpath(own.value("snapshot-dir")) not in (".", normpath(offered.value("snapshot-dir")))
    if is_elsewhere or settings.values.decides_archive:
        wanted = wanted.without(*ARCHIVE_FLAGS)
    if own.value("auto-compaction-mode") not in ("", offered.value("auto-compaction-mode") or "periodic"):
        wanted = wanted.without("auto-compaction-retention")  # the mode is its unit
    if own.only("auto-compaction-retention"):
        wanted = wanted.without("auto-compaction-mode")
    return Flags(word for word in wanted if word not in own)


def _obstacle(facts: Facts, offer: Offer, word: str) -> str:
    if not is_bucket(word):
        is_missing = name_of(word) in facts.cluster.unmounted_destinations
        return f"{offer.mount_points[name_of(word)]} is not mounted on this machine" if is_missing else ""
    own = _own_variables(facts)
    if facts.settings.values.buckets:
        return "this machine's variables for S3 belong to another bucket"
    missing = [name for name in offer.secret_names if name not in own]
    if any(re.fullmatch(_CREDENTIALS, name) for name in own):  # they may be of another kind than the member's
        missing = [name for name in missing if re.match("AWS_(CA_BUNDLE|ENDPOINT_URL)", name)]
    return f"this machine lacks {', '.join(missing)}, which members do not hand out" if missing else ""


def _own_variables(facts: Facts) -> set[str]:
    return {name for name, value in {**facts.settings.variables, **facts.host.environment}.items() if value}


def _public_variables(facts: Facts) -> dict[str, str]:
    offered = (facts.cluster.offer or Offer()).variables
    return {name: value for name, value in offered.items() if re.fullmatch(PUBLIC_VARIABLES, name)}


def omission_warnings(facts: Facts) -> Iterator[str]:
    """Yield warnings for the offered flags that the machine could not take, with the commands that add them."""
    reasons, omitted = facts.inheritance.omitted, Flags(facts.inheritance.omitted)
    singles = (Flags((one,)) for one in omitted.without(*BACKUP_FLAGS))
    for group in filter(None, (omitted.only(*BACKUP_FLAGS), *singles)):
        words = [f"dqlite-py service set{facts.settings.layout.option}", shlex.join(group)]
        if group.only(*DESTINATION_FLAGS):
            policy = _offered(facts).only(*RETENTION_FLAGS)
            words += [shlex.quote(word) for word in policy if word not in group]
            words += [
                f"--unset={name}"
                for name in map(name_of, facts.settings.saved.only(*RETENTION_FLAGS))
                if not policy.only(name)
            ]
        if any(map(is_bucket, group)) and facts.cluster.offer:
            variables = dict.fromkeys(facts.cluster.offer.secret_names, "...") | _public_variables(facts)
            words[:0] = [f"{name}={shlex.quote(value)}" for name, value in variables.items()]
        names = ", ".join(f"--{name_of(word)}" for word in group)
        why = "; ".join(dict.fromkeys(reasons[one] for one in group))
        yield f"this server does not inherit {names}: {why}. To use the cluster's values later, run `{' '.join(words)}`"
