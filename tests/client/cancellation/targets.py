"""The servers on which programs are interrupted, and the drivers that reach them."""

from __future__ import annotations

import asyncio
import gc
import sqlite3
from collections import defaultdict
from itertools import count
from random import Random

import dqlite_py
from dqlite_py.sql.session import admin
from dqlite_py.sql.session.transport import run_blocking
from tests.client.cancellation.checker import InterruptedRun, check_history
from tests.client.cancellation.injection import SignalAnywhere, SignalAtBlockingCalls, TaskCanceller
from tests.client.cancellation.steps import SETUP
from tests.kit.clients.sql_drivers import BlockingAdapter

_NUMBERS = count()


class SoftTimeLimitError(Exception):
    """What a task queue raises from its signal handler."""


SIGNAL_ERRORS = (KeyboardInterrupt, TimeoutError, SoftTimeLimitError)


class ClusterTarget:
    """A target of real servers. Its leader can change only if there are several."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._addresses = ",".join(cluster.endpoints)

    def url(self, database):
        return f"dqlite://{self._addresses}/{database}"

    def connect(self, database, **settings):
        return dqlite_py.connect(self.url(database), **settings)

    def aconnect(self, database, **settings):
        return dqlite_py.aconnect(self.url(database), **settings)

    def change_leader(self, random):
        for member in self._cluster.members:  # a module's cluster prints no logs when a test fails
            assert member.running, f"{member.name} exited with {member.process.poll()}: {member.log_tail()}"
        if len(self._cluster.members) > 1:
            leader = self._cluster.wait_leader()
            others = [member for member in self._cluster.members if member is not leader]
            self._cluster.move_leader_to(random.choice(others))

    def settle(self):
        """Prepare for the next run."""


class FakeTarget(ClusterTarget):
    """A fake service that requires a login, and loses transactions on demand."""

    def __init__(self, fake):
        self._fake = fake
        self._addresses = f"ann:{fake.users['ann']}@{fake.address}"

    def change_leader(self, random):
        if not self._fake.faults:
            method = random.choice(("Transact.execute", "Transact.commit"))
            self._fake.fail_next(method, done=random.random() < 0.5)

    def settle(self):
        self._fake.faults.clear()


class EmbeddedTarget:
    """A target that is an embedded member in this process."""

    def __init__(self, node):
        self.connect, self.aconnect = node.connect, node.aconnect

    def change_leader(self, random):
        """Do nothing, because the cluster has only one member."""

    def settle(self):
        """Do nothing: runs share no state."""


class InterruptionChecker:
    """Interrupts programs on one target. ``kind`` is asyncio, blocking or anywhere."""

    def __init__(self, target, kind):
        self._target, self._kind = target, kind
        self._name = f"cancelled{next(_NUMBERS)}"
        self._loop = asyncio.new_event_loop()
        self._observer = self._open_observer()

    def _open_observer(self):
        return self._target.connect(self._name, create=True, autocommit=True)

    def close(self):
        run_blocking(admin.drop_database(self._observer.session.servers, self._name))
        self._observer.close()
        self._loop.run_until_complete(asyncio.sleep(0))  # closed transports release their sockets
        self._loop.close()
        gc.collect()

    def run(self, steps, level, point, seed, setup=SETUP):
        """Check one run that is interrupted at ``point``; return its injector."""
        random = Random(f"{seed}/{point}")
        self._target.settle()
        self._reset(setup)
        injector = self._injector(point, random)
        run = InterruptedRun(
            injector, self._observer, lambda: self._target.change_leader(random), retries=random.random() < 0.5
        )
        try:
            run.play(lambda: self._connect(injector, level), steps)
            check_history(run.history, lambda: _model(level, setup))
        except Exception as error:
            error.add_note(f"seed {seed}, {self._kind}, {level}, {injector.error_type}, point {point}")
            error.add_note(f"last point: {injector.passed[-1:]}")
            raise
        return injector

    def run_every_point(self, steps, level, seed):
        """Interrupt at each point in turn, up to the first run that passes all of them."""
        for point in count():
            if not self.run(steps, level, point, seed).fired:
                assert point > 0, "the program has no point to interrupt"
                return point
        raise AssertionError("the points are finite")

    def run_some_points(self, steps, level, seed, runs, setup=SETUP):
        """Interrupt at random points, each at another place in the code."""
        random, points_by_place = Random(seed), defaultdict(list)
        for point, place in enumerate(self.run(steps, level, -1, seed, setup).passed):
            points_by_place[place].append(point)
        for points in random.sample([*points_by_place.values()], min(runs, len(points_by_place))):
            self.run(steps, level, random.choice(points), seed, setup)

    def _reset(self, setup):
        if setup:
            self._observer.executescript(f"{setup}; PRAGMA user_version = 0")
        else:
            run_blocking(admin.drop_database(self._observer.session.servers, self._name))
            self._observer.close()
            self._observer = self._open_observer()

    def _injector(self, point, random):
        if self._kind == "asyncio":
            return TaskCanceller(point, self._loop)
        if self._kind == "blocking":
            return SignalAtBlockingCalls(point, random.choice(SIGNAL_ERRORS))
        return SignalAnywhere(point, random.choice((KeyboardInterrupt, SoftTimeLimitError)))

    def _connect(self, injector, level):
        settings = {"isolation_level": level, "foreign_keys": True}
        if self._kind != "asyncio":
            return self._target.connect(self._name, **settings)
        connection = injector.run(self._target.aconnect(self._name, **settings))
        return BlockingAdapter(connection, injector.run)


def _model(level, setup):
    model = sqlite3.connect(":memory:", isolation_level=level, cached_statements=0)
    model.executescript(f"{setup}; PRAGMA foreign_keys = ON")
    return model
