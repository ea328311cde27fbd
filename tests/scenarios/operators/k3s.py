"""``service install --k3s`` and k3s's own scripts, between the other actions of a sequence (rules 5 and 6)."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from random import Random

from dqlite_py.admin.installer import messages
from dqlite_py.admin.installer.facts import Cluster
from dqlite_py.admin.installer.k3s.release import SERVER_LABEL, release_of_servers
from dqlite_py.admin.installer.k3s.shared_settings import K3sState
from dqlite_py.errors import StartRefused
from dqlite_py.etcd import kubernetes
from dqlite_py.etcd.kubernetes.keys import bootstrap_key
from dqlite_py.pb import kubernetes_pb2
from tests.admin.installer.situations import Situation, k3s_with, member
from tests.scenarios.operators.site import Machine, Site

K3S_ACTIONS = ("install_k3s", "run_k3s_script", "uninstall_k3s", "rotate_k3s_token")


def node(release: str, label: str = SERVER_LABEL) -> bytes:
    body = kubernetes_pb2.Node(metadata={"labels": {label: "true"}}, status={"node_info": {"kubelet_version": release}})
    return kubernetes.encode_object("v1", "Node", body)


@dataclass
class _Files:
    """The files that k3s-uninstall.sh deletes."""

    release: str
    token: str
    variable: str


class K3sOperator:
    """Each action returns whether it took effect."""

    def __init__(self, site: Site, random: Random) -> None:
        self._site, self._random = site, random
        self._files: dict[Machine, _Files] = {}

    def act(self) -> list[str]:
        """Perform a few actions on machines that have a leader, and return those that took effect."""
        done, served = [], [one for one in self._site.machines if one.leader]
        for name in self._random.choices(K3S_ACTIONS, (4, 1, 2, 1), k=2) if served else ():
            own = self._random.choice(served)
            self._site.history.append(f"{own.name}: {name}")
            done += [name] * bool(getattr(self, name)(own))
        return done

    def _stable_release(self) -> str:
        return f"v1.{next(self._site.ids)}.0+k3s1"

    def _start(self, own: Machine, files: _Files) -> bool:
        self._files[own], log = files, own.data.log
        own.data.used_k3s_tokens |= {files.token}
        self._site.commit(own.leader, log.then(k3s_token=files.token, nodes=log.nodes | {own.name: files.release}))
        return True

    def _is_running(self, own: Machine) -> bool:
        files = self._files.get(own)
        return bool(files) and files.token == own.data.log.k3s_token and files.token in own.data.used_k3s_tokens

    def _situation(self, own: Machine, given: str) -> Situation:
        log, files = own.data.log, self._files.get(own)
        state = K3sState(frozenset([bootstrap_key(log.k3s_token)] if log.k3s_token else []))
        return Situation(
            self._random.choice(["--k3s", "--k3s --cluster-init"]),
            service=member("--cluster-init", has_k3s=True, k3s_secrets=own.data.kept_k3s_tokens),
            k3s=k3s_with({}, files.variable, stored_token=files.token) if files else replace(k3s_with(), program=""),
            cluster=Cluster(k3s=state, k3s_release=release_of_servers(map(node, log.nodes.values()))),
            environment={"K3S_TOKEN": given},
        )

    def install_k3s(self, own: Machine) -> bool:
        data, log, files = own.data, own.data.log, self._files.get(own)
        given = self._random.choice(["", log.k3s_token, f"token-{next(self._site.ids)}"])
        situation = self._situation(own, given)
        try:
            decision = situation.decide()
        except StartRefused:
            assert log.k3s_token not in {given, *data.used_k3s_tokens}, "rule 5: a machine has lost k3s's token"
            return False
        secret, steps = decision.k3s.secret, "\n".join(decision.steps)
        assert log.k3s_token in ("", secret), "rule 3: k3s got a token with which it cannot start"
        is_told = any("start over" in text for text in messages.new_k3s_warnings(situation.facts()))
        assert is_told == bool(log.k3s_token and not files), "rule 6: the warning about existing data is wrong"
        chosen = re.search(r"INSTALL_K3S_VERSION=(\S+)", steps)
        release = files.release if files else chosen[1] if chosen else self._stable_release()
        assert files or not log.nodes or release in log.nodes.values(), "rule 6: a new k3s has another release"
        data.kept_k3s_tokens += (secret,) * ("add k3s's token" in steps)
        return self._start(own, _Files(release, secret, secret if "update K3S_TOKEN" in steps else ""))

    def run_k3s_script(self, own: Machine) -> bool:
        return self._is_running(own) and self._start(own, _Files(self._stable_release(), self._files[own].token, ""))

    def uninstall_k3s(self, own: Machine) -> bool:
        return bool(self._files.pop(own, None))

    def rotate_k3s_token(self, own: Machine) -> bool:
        if not self._is_running(own):
            return False
        token = f"token-{next(self._site.ids)}"
        own.data.kept_k3s_tokens += (token,)  # k3s's unit does this at its next stop
        return self._start(own, replace(self._files[own], token=token))
