"""The generator of operators' actions."""

from __future__ import annotations

from collections import Counter
from copy import copy
from random import Random

from tests.scenarios.operators import rules
from tests.scenarios.operators.commands import advance, run
from tests.scenarios.operators.k3s import K3sOperator
from tests.scenarios.operators.site import NO_LINK, Machine, Site

ACTIONS = ("join", "clone", "unplug", "move", "uninstall", "reset", "rollback", "rebuild", "rejoin", "power", "backup")


def run_seed(seed: int, actions: tuple[str, ...] = ACTIONS, *, with_k3s: bool = False) -> Counter[str]:
    """Run one sequence, and count the actions that took effect. An AssertionError has the history as a note."""
    random = Random(seed)
    site, done = Site(random.randint(3, 6)), Counter()
    operator, k3s = _Operator(site, random), K3sOperator(site, random)
    # Each run omits some actions, so that the others combine more often.
    chosen = ["power", "unplug", *random.sample(actions, random.randint(2, len(actions)))]
    try:
        operator.install()
        for name in random.choices(chosen, k=random.randint(3, 25)):
            own = _choose_machine(site, name, random)
            if own.is_on or name in ("power", "move", "clone"):
                done[name] += bool(getattr(operator, name)(own))
            _let_time_pass(site, random)
            done.update(k3s.act() if with_k3s else ())
        rules.check_advice_heals(site, random)
    except AssertionError as error:
        error.add_note("\n".join([f"seed {seed}", *site.history]))
        raise
    return done


def _choose_machine(site: Site, action: str, random: Random) -> Machine:
    """Operators mostly work where an action seems to make sense."""
    if action in ("reset", "rejoin"):
        likely = [one for one in site.machines if one.is_on and one.data and not one.leader]
    else:
        likely = [one for one in site.machines if bool(one.data) != (action in ("join", "rebuild"))]
    return random.choice(likely if likely and random.random() < 0.7 else site.machines)


def _let_time_pass(site: Site, random: Random) -> None:
    active = [one for one in site.machines if one.data and not one.data.dismissal]
    advance(site, 1)
    if random.random() < 0.7:
        site.history.append("two minutes pass")
        rules.settle(site)
        rules.check_second_clusters_are_noticed(site)
    rules.check_stranded_writes_are_reported(site, [one for one in active if one.data.dismissal])
    for leader in site.leaders():
        if random.random() < 0.7:
            site.write(leader)


class _Operator:
    """Each action returns whether it took effect."""

    def __init__(self, site: Site, random: Random) -> None:
        self._site, self._random = site, random

    def install(self) -> None:
        first, *others = self._site.machines
        run(self._site, first, "service install --cluster-init")
        for one in others[: self._random.choice([0, 1, 2, 2, 2, 4])]:
            run(self._site, one, f"service install --server {first.client_url}")
        rules.settle(self._site)
        self.backup(first)

    def _type(self, own: Machine, line: str) -> bool:
        effects = self._random.randrange(9) if self._random.random() < 0.15 else -1
        return not run(self._site, own, line, effects=effects)

    def _note(self, text: str) -> bool:
        self._site.history.append(text)
        return True

    def _any_server(self) -> str:
        return self._random.choice(self._site.running() or self._site.machines).client_url

    def _confirmation(self, own: Machine) -> str:
        if own.data.dismissal and own.data.dismissal.successor_id and self._random.random() < 0.5:
            return f" --replace {own.data.dismissal.successor_id:x}"
        names = ",".join(one.name for one in own.data.log.others(own.data.member_id))
        return f" --ignore {names}" if names and own.switch == NO_LINK and self._random.random() < 0.5 else ""

    def join(self, own: Machine) -> bool:
        return not own.is_held and self._type(own, f"service install --server {self._any_server()}")

    def clone(self, own: Machine) -> bool:
        spares = [one for one in self._site.machines if not (one.data or one.progress)]
        if not (own.data and spares):
            return False
        spare = self._random.choice(spares)
        spare.data, spare.is_on = copy(own.data), self._random.random() < 0.7
        if own.process and len(own.data.log.members) == 1:
            spare.data.left_behind |= {own.lookup_url}
        if self._random.random() < 0.5:  # unlike a virtual machine, an SD card is copied while its machine is off
            own.stop()
        return self._note(f"{own.name} is cloned to {spare.name}, which is {'on' if spare.is_on else 'off'}")

    def unplug(self, own: Machine) -> bool:
        own.switch = self._random.choice([NO_LINK, "bench"]) if own.switch == "main" else "main"
        return self._note(f"{own.name} is plugged into {own.switch or 'nothing'}")

    def move(self, own: Machine) -> bool:
        used = {one.address for one in self._site.machines}
        own.address = self._random.choice([ip for last in range(1, 12) if (ip := f"10.0.0.{last}") not in used])
        return self._note(f"{own.name} moves to {own.address}")

    def power(self, own: Machine) -> bool:
        own.stop()
        own.is_on, own.is_stopped = not own.is_on, False
        return self._note(f"{own.name} is switched {'on' if own.is_on else 'off'}")

    def uninstall(self, own: Machine) -> bool:
        return own.data and self._type(own, "service uninstall --data")

    def reset(self, own: Machine) -> bool:
        return own.data and self._type(own, f"service reset{self._confirmation(own)}")

    def backup(self, own: Machine) -> bool:
        self._site.backups += [copy(own.data)] if own.leader else []
        return bool(own.leader)

    def rollback(self, own: Machine) -> bool:
        for one in self._site.peers(own).values() if own.process and self._random.random() < 0.7 else ():
            one.stop()
            one.is_stopped = self._note(f"{one.name}# systemctl stop dqlite-py")
        number = self._random.randrange(len(self._site.backups))
        return own.data and self._type(own, f"service restore --backup {number}{self._confirmation(own)}")

    def rebuild(self, own: Machine) -> bool:
        line = f"service install --restore {self._random.randrange(len(self._site.backups))}"
        return not (own.data or own.progress) and self._type(own, line)

    def rejoin(self, own: Machine) -> bool:
        return (own.data or own.progress) and self._type(own, f"service rejoin --server {self._any_server()}")
