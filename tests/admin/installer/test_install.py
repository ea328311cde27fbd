"""install.sh: its errors, its dry runs, and a service from installation to removal."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import islice
from pathlib import Path
from random import Random

import pytest

from dqlite_py.admin.installer.layout import Layout, Program
from dqlite_py.admin.installer.removal import removal_steps
from dqlite_py.admin.installer.service_unit import parse_exec_start
from dqlite_py.cli.main import main
from harness import REPOSITORY
from harness.ports import free_ports
from harness.processes import ServerProcess
from harness.products import Address
from harness.systemd.machine import SystemdMachine
from tests.admin.installer.k3s_page import members, type_block
from tests.admin.installer.roots import SYSTEMD_MACHINES, build_tools, roots, wheel_of_checkout
from tests.admin.transfer.kine_writer import KineWriter, list_at_revision
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import Requirement, require_program, requires

SCRIPT = REPOSITORY / "install.sh"
FIRST = ("--cluster-init", "--address=10.0.0.1")
HOME = "/home"
DEBIAN_PYTHON = "/usr/bin/python3"  # the single file bundles this version, whichever runs the tests
RECIPIENT = "age17zy5cpm7p8x83qmyc3mj82nrcmm9yqwryugdr7xy588j0jcfmu0srj9qk5"


def install(*words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run the script as a dry run, and return the result."""
    path = f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"
    return subprocess.run(
        ["sh", str(SCRIPT), "--dry-run", *words],
        env={"PATH": path, **variables},
        capture_output=True,
        text=True,
        check=False,
    )


def unit(*words: str, **variables: str) -> str:
    """Return the unit file that the script would write."""
    done = install(*words, **variables)
    assert (done.returncode, done.stderr) == (0, "")
    found = re.search(r"^\+ write \S+\.service\n((?:    .*\n)+)", done.stdout, re.MULTILINE)
    assert found is not None, done.stdout
    return re.sub("^    ", "", found[1], flags=re.MULTILINE)


def command(*words: str, **variables: str) -> list[str]:
    return parse_exec_start(unit(*words, **variables), {})


@pytest.mark.sampled("ci")
@pytest.mark.parametrize(
    "script",
    [
        ".ci/run",
        ".ci/tools",
        "deploy/wheel.sh",
        "install.sh",
        "deploy/onefile/build.sh",
        "deploy/onefile/dqlite-py.sh",
        "deploy/onefile/python.sh",
        "deploy/onefile/start.sh",
    ],
)
def test_shellcheck_finds_no_fault(script: str) -> None:
    shellcheck = require_program("shellcheck", "shellcheck", also_in=[Path(sys.executable).parent])
    words = [shellcheck, str(REPOSITORY / script)]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "")


def why_no_single_file_build() -> str:
    if not Path(DEBIAN_PYTHON).exists():
        return "install the Debian package python3"
    if not Path("/usr/share/keyrings/debian-archive-keyring.gpg").exists():
        return "install the Debian package debian-archive-keyring"
    return ""


def test_the_single_file_build_announces_each_step(tmp_path: Path) -> None:
    require_program("apt-get", "apt")
    require_program("dpkg-deb", "dpkg")
    requires(Requirement("single-file-build", why_no_single_file_build))
    done = subprocess.run(
        ["sh", "deploy/onefile/build.sh", DEBIAN_PYTHON, "x86_64", str(tmp_path)],
        cwd=REPOSITORY,
        env=os.environ | {"DEBIAN_MIRROR": "file:/nowhere"},  # fails at once
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode != 0
    assert re.match(r"1/4: .*x86_64\n", done.stderr)
    assert "2/4" not in done.stderr


@pytest.mark.sampled("ci")
@pytest.mark.parametrize(
    ("words", "text"),
    [
        ((), "--cluster-init"),
        (("--server", "https://10.0.0.1:2379"), "--token"),
        (("first",), "'first'"),
        (("--cluster-init", "--dryrun"), "--dry-run"),
        (("--cluster-init", "--data-dir", "/data"), "/var/lib/dqlite-py/data"),
        (("--cluster-init", "--source", "/nowhere"), "neither a checkout nor a wheel"),
        (("--cluster-init", "--restore", "/nowhere.zip"), "/nowhere.zip"),
        (("--cluster-init", "--cluster-reset"), "'dqlite-py service reset'"),
        (("--config-file", "/nowhere.yaml"), "cannot read /nowhere.yaml"),
        (("--server", "10.0.0.1", "--token=x"), "as in --server https://10.0.0.1:2379"),
        (("--server", "10.0.0.1:2379", "--token=x"), "--server=10.0.0.1:2379: "),
        (("--server", "https://10.0.0.1", "--token=x"), "--server=https://10.0.0.1: "),
        (("--server", "--token=x"), "as in --server https://10.0.0.1:2379"),
        (("--server", "https://:2379", "--token=x"), "--server=https://:2379: "),
        (("--server", "https://10.0.0.1:2379,10.0.0.2", "--token=x"), ",10.0.0.2: "),
        (("--cluster-init", "--listen-client-urls", "10.0.0.1:2379"), "--listen-client-urls=10.0.0.1:2379: "),
        (("--cluster-init", "--listen-peer-urls", "10.0.0.1"), "https://10.0.0.1:2380"),
        ((*FIRST, "--snapshot-shedule", "@daily"), "Did you mean --snapshot-schedule?"),
        ((*FIRST, "--adress=10.0.0.1"), "Did you mean --address?"),
        ((*FIRST, "--election-timeout", "3"), "--election-timeout: 3 must be between"),
        ((*FIRST, "--name=a\nb"), "line break"),
        ((*FIRST, "--instance="), "--instance"),
        ((*FIRST, "--instance=../x"), "'../x'"),
        ((*FIRST, "--migrate"), "--k3s"),
    ],
)
def test_invalid_arguments_are_refused_in_one_line(words: tuple[str, ...], text: str) -> None:
    done = install(*words)
    assert (done.returncode, done.stdout) == (1, "")
    assert re.fullmatch("install.sh: .*\n", done.stderr)
    assert text in done.stderr


@pytest.mark.sampled
@pytest.mark.parametrize(
    "urls",
    [
        "--server=http://10.0.0.1:2379/,https://[fd00::2]:2379",
        "--listen-client-urls=https://0.0.0.0:2379,unix:///run/etcd.sock",
        "--listen-client-urls=HTTPS://0.0.0.0:2379 , https://[::1]:2379,",
        "--listen-metrics-urls=",
    ],
)
def test_every_url_form_of_the_server_is_accepted(urls: str) -> None:
    role = "--token=x" if urls.startswith("--server") else "--cluster-init"
    assert urls in command(role, "--address=10.0.0.1", urls)


@pytest.mark.ci
def test_python_has_to_be_new_enough() -> None:
    done = install(*FIRST, INSTALL_DQLITE_PY_PYTHON="false")
    assert (done.returncode, done.stdout) == (1, "")
    assert "Python 3.11" in done.stderr


@pytest.mark.ci
@pytest.mark.parametrize("has_earlier", [True, False])
def test_a_default_python_without_wheels_is_the_last_choice(tmp_path: Path, has_earlier: bool) -> None:
    newest = tmp_path / "python3"  # it fails the check for a version before 3.15
    newest.write_text('#!/bin/sh\ncase $3 in *"(3, 15)"*) exit 1 ;; esac\necho "took python3"\n')
    newest.chmod(0o755)
    for version in range(11, 16):
        (tmp_path / f"python3.{version}").symlink_to(sys.executable if has_earlier and version == 12 else "/bin/false")
    done = install(*FIRST, PATH=f"{tmp_path}:/usr/bin:/bin")
    assert ("took python3" in done.stdout, "--only-binary=:all:" in done.stdout) == (not has_earlier, has_earlier), done


@pytest.mark.ci
def test_a_newer_python_is_found_beside_an_old_python3(tmp_path: Path) -> None:
    (tmp_path / "python3").symlink_to("/bin/false")
    (tmp_path / "python3.14").symlink_to(sys.executable)
    done = install(*FIRST, PATH=f"{tmp_path}:/usr/bin:/bin")
    assert f"+ run {os.path.realpath(sys.executable)} -I -m venv" in done.stdout, done


def python_that_claims(minor: int, path: Path) -> None:
    """Write an interpreter that has this version in the script's check, and otherwise prints its name."""
    check = f'exec {sys.executable} -I -c "import sys; sys.version_info = (3, {minor}, 0); $3"'
    path.write_text(f'#!/bin/sh\ncase $3 in *ensurepip*) {check} ;; esac\necho "ran as 3.{minor}" >&2\nexit 1\n')
    path.chmod(0o755)


@pytest.mark.ci
@pytest.mark.parametrize(("other", "chosen"), [(14, 14), (10, 15)])
def test_a_python_without_wheels_is_the_last_choice(tmp_path: Path, other: int, chosen: int) -> None:
    python_that_claims(15, tmp_path / "python3")
    for minor in range(11, 15):
        python_that_claims(other, tmp_path / f"python3.{minor}")
    done = install(*FIRST, PATH=f"{tmp_path}:/usr/bin:/bin")
    assert set(re.findall(r"ran as 3\.(\d+)", done.stderr)) == {str(chosen)}, done


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("setting", "extra"),
    [
        ("snapshot-dir: s3://backups/edge", "s3"),
        ("snapshot-mirror: s3://backups/edge", "s3"),
        (f"snapshot-recipients: {RECIPIENT}", "encryption"),
    ],
)
@pytest.mark.parametrize("in_file", [False, True])
def test_the_extras_that_the_settings_need_are_installed(
    setting: str, extra: str, in_file: bool, tmp_path: Path
) -> None:
    (tmp_path / "settings.yaml").write_text(f"snapshot-schedule: '@daily'\n{setting}\n")
    words = [*FIRST, "--snapshot-schedule=@daily", f"--{setting.replace(': ', '=')}"]
    done = install(
        *([f"--config-file={tmp_path}/settings.yaml"] if in_file else words),
        AWS_SECRET_ACCESS_KEY="open-sesame",
    )
    assert re.search(rf"pip install .* --require-hashes .*/{extra}.txt\n", done.stdout), done
    assert ("+ store AWS_SECRET_ACCESS_KEY in" in done.stdout) == (extra == "s3")
    assert "open-sesame" not in done.stdout


@pytest.mark.ci
def test_systemd_finds_no_fault_with_the_unit(tmp_path: Path) -> None:
    analyze = require_program("systemd-analyze", "systemd")
    path = tmp_path / "dqlite-py.service"
    path.write_text(unit(*FIRST).replace("/opt/dqlite-py/bin/dqlite-py", sys.executable))
    done = subprocess.run(
        [analyze, "verify", "--man=no", "--recursive-errors=no", str(path)], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_arguments_reach_the_server_unchanged() -> None:
    odd = 'a b$c%d"e\\f'
    assert f"--name={odd}" in command(*FIRST, "--name", odd)


def test_variables_do_what_k3s_users_expect() -> None:
    found = command(
        "--address=10.0.0.2",
        DQLITE_PY_SERVER="https://10.0.0.1:2379",
        DQLITE_PY_TOKEN="secret",
        INSTALL_DQLITE_PY_EXEC="server --log-level debug --snapshot-schedule '0 */12 * * *'",
    )
    schedule = "--snapshot-schedule=0 */12 * * *"
    assert {"--server=https://10.0.0.1:2379", "--log-level=debug", schedule} <= {*found}
    assert not any("secret" in word for word in found)  # every user can read a command line


@pytest.mark.ci
def test_the_plan_needs_only_the_standard_library(tmp_path: Path) -> None:
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nexec {sys.executable} -S "$@"\n')
    python.chmod(0o755)
    assert "--snapshot-schedule=@daily" in command(
        *FIRST, "--snapshot-schedule=@daily", INSTALL_DQLITE_PY_PYTHON=str(python)
    )
    (tmp_path / "settings.yaml").write_text("name: n1\n")
    done = install(f"--config-file={tmp_path}/settings.yaml", INSTALL_DQLITE_PY_PYTHON=str(python))
    assert (done.returncode, "only the installed program" in done.stdout) == (0, True), done


def test_the_help_names_the_script_and_its_variables() -> None:
    done = install("--help")
    assert (done.returncode, done.stderr) == (0, "")
    assert all(text in done.stdout for text in ("sh install.sh", "--k3s-installer", "INSTALL_DQLITE_PY_EXEC"))
    without_python = install("--help", INSTALL_DQLITE_PY_PYTHON="false")
    assert (without_python.returncode, "--source" in without_python.stdout) == (0, True)


def test_an_instance_has_its_own_names_ports_and_limits() -> None:
    text = unit(*FIRST, "--instance", "sql")
    lines = {"User=dqlite-py-sql", "CPUWeight=idle", "MemoryMax=512M", "MemorySwapMax=0"}
    assert lines <= {*text.splitlines()}
    assert not any(name in text for name in ("WatchdogSec", "Slice", "OOMScoreAdjust", "IOWeight"))
    assert not re.search(r"(/etc|/var/lib)/dqlite-py(?!-sql)|:23[78]\d", text)
    joined = command("--instance=sql", "--server=https://10.0.0.1:2579", "--token=x", "--address=10.0.0.2")
    assert {"--advertise-client-urls=https://10.0.0.2:2579", "--listen-peer-urls=https://0.0.0.0:2580"} <= {*joined}


def test_user_flags_override_the_scripts_defaults() -> None:
    own = ["--cert-file=/x/a.crt", "--key-file=/x/a.key", "--listen-peer-urls=http://10.0.0.1:9"]
    found = command(*FIRST, *own)
    assert {*own, "--listen-client-urls=https://0.0.0.0:2379"} <= {*found}
    assert not any("/etc/dqlite-py/ca.crt" in word for word in found)


def test_a_witness_becomes_a_service_without_clients() -> None:
    words = ("--witness", "--server", "https://10.0.0.1:2379", "--token=x", "--address=10.0.0.3")
    found = command(*words)
    assert {"--witness", "--initial-advertise-peer-urls=https://10.0.0.3:2380"} <= {*found}
    assert not any("client-urls" in word for word in found)
    said = install(*words).stdout
    # `dqlite-py status` queries a server.
    assert "DQLITE_PY_ENDPOINTS-https://10.0.0.1:2379}" in said
    assert "http://localhost:2381/health" in said
    assert "https://10.0.0.3:2379" not in said


@pytest.mark.ci
def test_an_existing_program_runs_from_a_home_directory() -> None:
    # The service also needs the interpreter, which tools such as pyenv install in a home directory.
    usual = "read-only" if os.path.realpath(sys.executable).startswith((f"{HOME}/", "/root/")) else "yes"
    for program, protects in ((f"{HOME}/ann/venv", "read-only"), ("/opt/dqlite-py", usual)):
        done = install(*FIRST, INSTALL_DQLITE_PY_PROGRAM=program)
        assert (done.returncode, done.stderr) == (0, "")
        assert f"ExecStart={program}/bin/dqlite-py server" in done.stdout
        assert f"ProtectHome={protects}\n" in done.stdout
        removal = removal_steps(Layout(), Program(Path(program)), ())
        assert any(program in step.description for step in removal) == program.startswith("/opt/")


@pytest.mark.ci
def test_the_sandbox_does_not_hide_an_sql_extension() -> None:
    assert "ProtectHome=read-only\n" in unit(*FIRST, f"--sql-extension=/opt/first.so,{HOME}/ann/vec0")


@pytest.mark.sampled
@pytest.mark.parametrize(
    "setting",
    [
        f"snapshot-recipients: [{RECIPIENT}, /etc/keys.txt, {HOME}/ann/keys.txt]",
        f"snapshot-recipients:\n- ssh-ed25519 AAAA ann@example.org\n- {HOME}/ann/keys.txt",
        f"snapshot-recipients: |\n  {RECIPIENT}\n  {HOME}/ann/keys.txt",
        f"auth-token: [jwt, priv-key={HOME}/ann/jwt.pem, sign-method=RS256]",
        f"sql-extension: [/opt/first.so, {HOME}/ann/vec0]",
    ],
)
def test_the_sandbox_does_not_hide_a_file_in_a_list_setting(setting: str, tmp_path: Path) -> None:
    (tmp_path / "settings.yaml").write_text(f"snapshot-schedule: '@daily'\n{setting}\n")
    done = install(f"--config-file={tmp_path}/settings.yaml")
    assert "ProtectHome=read-only\n" in done.stdout, done


def test_tls_can_be_disabled() -> None:
    found = command(*FIRST, "--listen-client-urls", "http://10.0.0.1:2379")
    assert "--listen-peer-urls=http://0.0.0.0:2380" in found
    assert not any("https:" in word or ".crt" in word for word in found)


@pytest.mark.ci
def test_modules_in_the_current_directory_are_not_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "venv.py").write_text("raise SystemExit(1)")
    monkeypatch.chdir(tmp_path)
    assert command(*FIRST)


@pytest.mark.process
def test_the_units_command_bootstraps_a_cluster_and_notifies_systemd(tmp_path: Path) -> None:
    network = "127.{}.{}.".format(*Random().sample(range(1, 255), 2))
    names = {f"n{number}": f"{network}{number}" for number in (1, 2, 3)}
    client_port, peer_port = islice(free_ports(), 2)  # any server on this machine may hold the default ones
    everybody = ",".join(f"{name}=http://{host}:{peer_port}" for name, host in names.items())
    token = tmp_path / "token"
    token.write_text("open-sesame\n")

    def own(name: str, host: str) -> list[str]:
        flags = [f"--name={name}", f"--initial-cluster={everybody}", "--token=open-sesame"]
        flags += [f"--listen-client-urls=http://{host}:{client_port}", f"--address={host}"]
        program, *words = command(*flags)
        assert program == "/opt/dqlite-py/bin/dqlite-py"
        places = {"/etc/dqlite-py": str(tmp_path), "/var/lib/dqlite-py": f"{tmp_path}/{name}"}
        for place, here in places.items():
            words = [word.replace(place, here) for word in words]
        server = [sys.executable, "-m", "dqlite_py", *words, "--listen-metrics-urls="]
        return ["/usr/bin/env", f"NOTIFY_SOCKET={tmp_path}/notify", *server]

    with ExitStack() as ends, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"{tmp_path}/notify")
        systemd.settimeout(60)
        servers = [
            ServerProcess(Address(name, tmp_path / name, client_port, peer_port, peer_port, 0), own(name, host))
            for name, host in names.items()
        ]
        for server in servers:
            ends.callback(server.close)
            server.start(wait=False)
        ready = 0
        while ready < len(names):  # a server that waits for another keeps sending its status
            for server in servers:
                assert server.running, server.log_tail()
            ready += b"READY=1" in systemd.recv(4096)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[SystemdMachine]]:
    requires(*SYSTEMD_MACHINES)
    with roots(2, tmp_path) as found:
        yield found


# A stand-in for the output of `make dist`, whose Python can import the program.
ONE_FILE = """# dqlite-py with a Python of its own
mkdir -p $DQLITE_PY_UNPACK/bin $DQLITE_PY_UNPACK/lib/python3
ln -s /usr/local/bin/python3 $DQLITE_PY_UNPACK/bin/python
ln -s /srv/dqlite_py $DQLITE_PY_UNPACK/lib/python3/dist-packages
"""


@pytest.mark.process
def test_flags_are_validated_before_anything_is_installed(machine: SystemdMachine) -> None:
    wheel = Path(wheel_of_checkout(build_tools(), machine.path / "own")).name
    (machine.path / "tmp" / "file").write_text(ONE_FILE)
    machine.check_output("git config --global safe.directory '*'")
    for source in ("/tmp/file", "git+file:///srv/dqlite_py@HEAD", f"file:///own/{wheel}"):
        wrong = f"sh install.sh --source {source} --cluster-init --election-timeout 3"
        refused = machine.run(wrong)
        assert (refused.returncode, refused.stdout) == (1, ""), (source, refused)
        assert refused.stderr.startswith("install.sh: --election-timeout: "), source
        assert not [*(machine.path / "opt").glob("*")], source


@pytest.mark.process
@pytest.mark.timeout(1200)  # pip is slow
@pytest.mark.long
def test_a_service_from_its_installation_to_its_removal(machines: list[SystemdMachine]) -> None:
    first, second = machines
    for machine in machines:
        machine.restore_cached_program()
    refused = first.run("sh install.sh --cluster-init --election-timeout 3")
    assert (refused.returncode, refused.stderr.count("\n")) == (1, 1), refused
    assert "--election-timeout" in refused.stderr
    assert not (first.path / "etc/systemd/system/dqlite-py.service").exists()
    for block in code_blocks(DOCS / "installation.md"):
        if block.language == "sh" and "unrun" not in block.words:
            type_block(replace(block, text=block.text.replace("dqlite-py service install", "sh install.sh")), machines)
    first.cache_program()
    assert {*members(first)} == {"n1", "n2"}
    assert "--cluster-init" in (first.path / "etc/systemd/system/dqlite-py.service").read_text()

    first.check_output("dqlite-py member remove n2")
    second.check_output("dqlite-py-uninstall.sh")
    left = [path for path in second.path.rglob("*dqlite-py*") if "units" not in path.parts]
    assert {str(path.relative_to(second.path)) for path in left} == {"etc/dqlite-py", "var/lib/dqlite-py"}
    assert (second.path / "etc/dqlite-py/token").exists()
    first.check_output("dqlite-py-uninstall.sh --data")
    assert not [path for path in first.path.rglob("*dqlite-py*") if "units" not in path.parts]


@pytest.mark.process
@pytest.mark.long
@pytest.mark.timeout(1200)
def test_a_snapshot_waits_for_the_first_start(machines: list[SystemdMachine]) -> None:
    machine = machines[0]
    with closing(KineWriter(machine.path / "tmp" / "state.db", seed=5)) as writer:
        writer.write_random_rows(50)
        live = sum(row[0].startswith("/registry/") for row in list_at_revision(writer.connection, 50))
    # An installation that lost power here.
    machine.check_output("python3 -m venv --without-pip /opt/dqlite-py")
    assert "-m venv --clear" in machine.check_output("sh install.sh --dry-run --cluster-init")
    machine.check_output("rm -r /opt/dqlite-py")
    machine.restore_cached_program()
    words = "--cluster-init --restore /tmp/state.db"
    machine.check_output(f"umask 077 && INSTALL_DQLITE_PY_SKIP_START=true sh install.sh {words}")
    machine.check_output("sh install.sh && rm /tmp/state.db")
    count = "SELECT 'live', count(*) FROM kv WHERE key GLOB '/registry/*'"
    assert re.search(rf"live\W+{live}\b", machine.check_output(f'dqlite-py sql etcd -c "{count}"'))
    # The distribution has an unusable version of a dependency.
    machine.check_output("mkdir /tmp/old && echo 'raise RuntimeError' >/tmp/old/cryptography.py")
    machine.check_output("mount --bind /tmp/old /usr/lib/python3/dist-packages")
    assert "--restore" not in machine.check_output("sh install.sh --dry-run")


@pytest.mark.ci
def test_settings_can_be_checked_without_a_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["server", "--check-config", "--name=n1", "--v2-deprecation=gone"]) == 0
    captured = capsys.readouterr()
    assert captured.out
    assert "--v2-deprecation" in captured.err
    assert main(["server", "--check-config", "--election-timeout=3"]) == 2
    assert "--election-timeout: 3" in capsys.readouterr().err
    assert not any(tmp_path.iterdir())


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("source", "package"),
    [
        ("https://example.org/edge/dqlite_py.git", "git+https://example.org/edge/dqlite_py.git"),
        ("git+ssh://git@example.org/dqlite_py@v1", "git+ssh://git@example.org/dqlite_py@v1"),
        ("file:///media/disk/dqlite_py", "git+file://localhost/media/disk/dqlite_py"),
        ("https://example.org/dqlite_py-1.whl", "https://example.org/dqlite_py-1.whl"),
    ],
)
def test_a_source_may_be_anywhere(source: str, package: str) -> None:
    done = install(*FIRST, "--source", source)
    assert f" 'dqlite_py[speed] @ {package}'\n" in done.stdout


def test_without_systemd_the_script_prints_the_command_to_run(tmp_path: Path) -> None:
    for name in ("basename", "cat", "dirname", "grep", "head", "id", "sed", "sh", "tr", "uname"):
        found = shutil.which(name)
        assert found is not None
        (tmp_path / name).symlink_to(found)
    done = install(*FIRST, PATH=str(tmp_path), INSTALL_DQLITE_PY_PYTHON=sys.executable)
    assert (done.returncode, done.stderr) == (0, "")
    assert "no systemd" in done.stdout
    assert re.search(r"as the user dqlite-py:\n/opt/dqlite-py/bin/dqlite-py server ", done.stdout)
    assert "systemctl" not in re.sub("^    .*$", "", done.stdout, flags=re.MULTILINE)


def test_make_reports_a_python_without_venv_and_creates_nothing(tmp_path: Path) -> None:
    (tmp_path / "ensurepip.py").write_text("raise ImportError")  # as on a fresh Debian
    done = subprocess.run(
        ["make", f"VENV={tmp_path}/venv", "demo"],
        cwd=REPOSITORY,
        env={"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin", "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, "apt install python3-venv" in done.stdout) == (2, True)
    assert not (tmp_path / "venv").exists()
