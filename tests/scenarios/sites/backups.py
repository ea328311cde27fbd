"""The backups that a site's servers save by themselves: their arrival, their retention, and their restore."""

from __future__ import annotations

import math
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from harness.bucket import BUCKET
from harness.processes import eventually
from harness.systemd.k3s import CONFIG, invocation_id
from tests.scenarios.sites import retention, settings
from tests.scenarios.sites.operators import K3S_FILE, OFFLINE_K3S, flag_words
from tests.scenarios.sites.site import Site, read_key
from tests.scenarios.sites.stores import Directory, Prefix, Store, read_all

OUTAGE_S = 20
ARRIVAL_TIMEOUT_S = 240  # the schedule, the upload, an outage, and a retry
_RETENTION_TIMEOUT_S = 50
_STABLE_POLLS = 3  # a new snapshot precedes the deletions that follow from it
_POLL_S = 2
_TRANSFER_BYTES = 300_000
_FOREIGN_FILES = ("notes.txt", "before-change.zip")
AGE_HEADER = b"age-encryption.org/"


def becomes_empty(problems: Callable[[], list[str]], timeout_s: float, in_a_row: int = 1) -> list[str]:
    """Poll until there are no problems ``in_a_row`` times, and return nothing; or else return the last problems."""
    deadline_s, good = time.monotonic() + timeout_s, 0
    while True:
        found = problems()
        good = 0 if found else good + 1
        if good >= in_a_row or (found and time.monotonic() > deadline_s):
            return found
        time.sleep(_POLL_S)


@contextmanager
def outage_during_transfer(site: Site, carried_bytes: Callable[[], int]) -> Iterator[None]:
    """If the site has outages, cut its uplink once in the middle of the block's first large transfer."""
    has_ended = threading.Event()

    def cut() -> None:
        limit_bytes = carried_bytes() + _TRANSFER_BYTES
        while not has_ended.wait(1):
            if carried_bytes() > limit_bytes:
                site.note(f"the uplink fails for {OUTAGE_S} s")
                with site.uplink.outage():
                    has_ended.wait(OUTAGE_S)
                return

    thread = threading.Thread(target=cut if site.row["uplink"] == "outages" else None)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


class Observer:
    """Records the files of all destinations that a site has had, from now on. Its methods return problems."""

    def __init__(self, site: Site) -> None:
        self._site, self._flags, self.stores = site, site.flags(), site.current_stores()
        places = {settings.DEFAULT_DIRECTORY, *settings.destinations(site.plan.first, site.prefix)}
        self._unused = [store for place in sorted(places) for store in site.stores(place) if store not in self.stores]
        self._initial = {store: store.names() for store in (*self.stores, *self._unused)}
        self._seen = {store: set(names) for store, names in self._initial.items()}
        self._began_s = math.floor(time.time())

    def _new(self, names: set[str], store: Store) -> set[str]:
        """Return the files of the current settings. A proxy can deliver an earlier snapshot after its server's stop."""
        earlier = {one.name for one in retention.snapshots(names) if one.unix_s < self._began_s}
        return names - self._initial[store] - earlier

    def _list(self, store: Store) -> set[str]:
        names = store.names()
        self._seen[store] |= names
        if names and store in self.stores:  # only the product may create the directory
            for name in {*_FOREIGN_FILES} - self._seen[store]:
                store.write(name, b"This file is the operator's.")
                self._seen[store].add(name)
                names.add(name)
        return names

    def await_snapshots(self, after_s: float) -> list[str]:
        """Wait until each destination has a scheduled snapshot from after this time."""

        def problems() -> list[str]:
            newest = {store: retention.snapshots(self._list(store))[:1] for store in self.stores}
            late = [store for store, found in newest.items() if not found or found[0].unix_s < math.ceil(after_s)]
            return [f"no snapshot has reached {store.label} within {ARRIVAL_TIMEOUT_S} s" for store in late]

        with outage_during_transfer(self._site, self._site.uplink.sent_bytes):
            return becomes_empty(problems, ARRIVAL_TIMEOUT_S)

    def await_changes(self, after_s: float) -> list[str]:
        """Wait until each destination's archive covers this time."""

        def problems() -> list[str]:
            archives = {store: retention.changes(self._list(store)) for store in self.stores}
            late = [store for store, files in archives.items() if all(one.covers_until_s < after_s for one in files)]
            return [f"no changes have reached {store.label} within {ARRIVAL_TIMEOUT_S} s" for store in late]

        return becomes_empty(problems, ARRIVAL_TIMEOUT_S)

    def wrong_retention(self) -> list[str]:
        """Compare each destination with the model. Call this after ``await_snapshots``."""
        count, max_age_s = settings.retention_limits(self._site.row)

        def problems() -> list[str]:
            found = []
            for store in self.stores:
                present = self._list(store)
                has_history = self._site.row["archive"] == "default" and any(
                    one.is_history for one in retention.changes(self._seen[store])
                )
                texts = retention.violations(self._seen[store], present, count, max_age_s, time.time(), has_history)
                texts += [f"the operator's {name} was deleted" for name in _FOREIGN_FILES if name not in present]
                found += [f"retention in {store.label}: {text}" for text in texts]
            return found

        return becomes_empty(problems, _RETENTION_TIMEOUT_S, _STABLE_POLLS)

    def wrong_files(self) -> Iterator[str]:
        """Yield the new files that no current setting accounts for."""
        for store in self._unused:
            if new := sorted(self._new(self._list(store), store)):
                yield f"{store.label} is no destination, but has received {new[0]}"
        for store in self.stores:
            new_names = self._list(store) - self._initial[store]
            for file in retention.changes(new_names):
                is_off = self._flags.get("snapshot-history") == "0"
                if is_off if file.is_history else "snapshot-changes" not in self._flags:
                    yield f"{store.label} has received {file.name}, although that archive is off"

    def wrong_encryption(self, files: Mapping[str, bytes], store: Store) -> Iterator[str]:
        """Yield the new ones among a store's ``files`` that are encrypted without the setting, or the reverse."""
        new_names = self._new({*files}, store)
        for file in (*retention.snapshots(new_names), *retention.changes(new_names)):
            is_encrypted = files[file.name].startswith(AGE_HEADER)
            if is_encrypted != (self._site.row["encryption"] == "yes"):
                yield f"{file.name} in {store.label} is {'' if is_encrypted else 'not '}encrypted"


def copy_of(store: Store) -> dict[str, bytes]:
    """Return the files that a destination would keep if the site were lost now."""
    return eventually(lambda: read_all(store), f"a copy of {store.label}")


def wrong_restore(site: Site, store: Store, files: Mapping[str, bytes], keys: Mapping[str, bytes]) -> list[str]:
    """Rebuild the cluster on the blank spare machine from a store's ``files`` and what "What to save" lists."""
    spare, first = site.spare, site.servers[0]
    spare.lose_disk()
    try:
        site.prepare(spare)
        variables = {}
        if isinstance(store, Prefix):
            source = f"s3://{BUCKET}/{site.name}/copy{time.monotonic_ns()}"
            copy: Store = Prefix(source, store.client)
            variables = site.uplink.environment()
        else:
            source = "/mnt/backup"
            copy = Directory(source, spare.path / source[1:])
        for name, content in files.items():
            copy.write(name, content)
        words = [site.release.install_script, f"--cluster-init --restore {source} {_saved_items(site, files)}"]
        words.append(f"--token {first.check_output('dqlite-py service token').strip()}")
        with outage_during_transfer(site, site.uplink.received_bytes):
            done = site.run(spare, " ".join(words), variables | {"INSTALL_K3S_SKIP_DOWNLOAD": "true"})
        if done.returncode:
            return [f"the backup in {store.label} is not restored: {done.stdout.strip()[-600:]}"]
        problems = [f"lacks the value of {key}" for key, value in keys.items() if read_key(spare, key) != value]
        problems += ["has no running k3s"] * (site.has_k3s and not invocation_id(spare))
        return [f"the cluster that was restored from {store.label} {text}" for text in problems]
    finally:
        site.note(f"the logs of the spare machine:\n{spare.logs()}")
        spare.power_off()


def _saved_items(site: Site, files: Mapping[str, bytes]) -> str:
    """Copy the operator's settings and key to the spare machine, and return the installer's arguments for them."""
    spare, first = site.spare, site.servers[0]
    # A rehearsal must not write to the site's destinations.
    flags = site.flags() | {"snapshot-dir": settings.DIRECTORY, "snapshot-mirror": ""}
    if any(name.endswith(".age") for name in files):
        flags["restore-identity"] = site.provide_identity(spare)
        flags.setdefault("snapshot-recipients", "none")
    if not site.has_k3s:
        return flag_words(flags)
    for name in (CONFIG[1:], K3S_FILE):
        if (first.path / name).exists():
            (spare.path / name).parent.mkdir(exist_ok=True)
            shutil.copy(first.path / name, spare.path / name)
    return f"{flag_words(flags)} {OFFLINE_K3S}"
