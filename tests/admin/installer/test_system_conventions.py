"""The installer obeys Debian's policy-rc.d, and copes with read-only directories."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.admin.installer import plan, steps
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.steps import execute
from harness.systemd.machine import INSTALL, SystemdMachine
from tests.admin.installer.services import refusal


@pytest.mark.parametrize(
    ("package", "policy", "allowed"),
    [
        ("dqlite-py", "exit 101", ["enable"]),
        ("dqlite-py", '[ "$*" != "a.service restart" ] || exit 101', ["enable", "start", "stop"]),
        ("dqlite-py", "exit 104", ["enable", "start", "try-restart", "stop"]),
        ("", "exit 101", ["enable", "start", "try-restart", "stop"]),
    ],
)
def test_the_policy_applies_to_changes_of_state_under_dpkg(
    package: str,
    policy: str,
    allowed: list[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    for name, text in (("policy-rc.d", policy), ("systemctl", "#!/bin/sh\necho $1 >&2")):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    monkeypatch.setattr(steps, "POLICY_PROGRAM", str(tmp_path / "policy-rc.d"))
    monkeypatch.setenv("DPKG_MAINTSCRIPT_PACKAGE", package)
    for verb in ("enable", "start", "try-restart", "stop"):
        execute(["systemctl", verb, "a.service"], environment={"PATH": str(tmp_path)})
        said, ran = capfd.readouterr()
        assert ran.split() == [verb] * (verb in allowed)
        assert (f"systemctl {verb} a.service" in said) == (verb not in allowed)


def test_a_forbidden_restart_warns_of_the_replaced_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    policy = tmp_path / "policy-rc.d"
    policy.write_text("exit 101")
    policy.chmod(0o755)
    monkeypatch.setattr(steps, "POLICY_PROGRAM", str(policy))
    monkeypatch.setenv("DPKG_MAINTSCRIPT_PACKAGE", "dqlite-py")
    monkeypatch.setattr(plan, "execute", lambda *_, **__: pytest.fail("the unit was restarted"))
    plan._restart(Layout(), "try-restart", None)
    said, warned = capfd.readouterr()
    assert "systemctl try-restart dqlite-py.service" in said
    assert "SQL over HTTP" in warned


@pytest.mark.process
def test_the_commands_go_to_opt_if_usr_local_is_read_only(machine: SystemdMachine) -> None:
    machine.link_program()
    machine.check_output(
        "mkdir /opt/share && for d in /usr/local/bin /opt/share; do mount -t tmpfs -o ro none $d; done"
    )
    for variable in ("INSTALL_DQLITE_PY_BIN_DIR", "INSTALL_DQLITE_PY_SYSTEMD_DIR"):
        assert variable in refusal(machine, f"export {variable}=/usr/local/bin && {INSTALL} --cluster-init")
        assert not (machine.path / "etc/dqlite-py").exists()

    printed = machine.check_output(f"{INSTALL} --cluster-init 2>&1")
    assert "/opt/bin/dqlite-py" in printed
    assert "/opt/share/man" in printed
    machine.check_output("/opt/bin/dqlite-py status && /opt/bin/dqlite-py-uninstall.sh")
    assert machine.check_output("ls /opt/bin") == ""
