from __future__ import annotations

import logging
import os
import subprocess
import sys
from pathlib import Path

import click
import pytest

from dqlite_py.admin.remote.endpoints import ServerTarget, parse_endpoints, parse_member_id
from dqlite_py.cli.commands import COMMANDS
from dqlite_py.cli.main import main
from dqlite_py.cli.process import find_stop_reason
from dqlite_py.errors import CorruptFile, DamagedTail, InvariantBroken, StartRefused
from dqlite_py.replica.journal import token_file
from dqlite_py.server.logs import LineFormatter
from tests.kit.requirements import ROOT_USER

NOBODY = 65534


@pytest.mark.parametrize("name", sorted(COMMANDS))
def test_every_subcommand_has_help(name: str, capsys) -> None:
    assert main([name, "--help"]) == 0
    assert "Usage: dqlite-py" in capsys.readouterr().out


@pytest.mark.parametrize(
    "arguments",
    [
        ["nonsense"],
        ["server", "--nonsense"],
        ["server", "stray"],
        ["server", "--heartbeat-interval", "0"],
        ["server", "--config-file", "/absent.toml"],
        ["status", "--endpoints", "non:sense"],
        ["member", "remove", "not-an-id"],
    ],
)
def test_wrong_usage_is_exit_code_2(arguments: list[str], capsys) -> None:
    assert main(arguments) == 2
    assert capsys.readouterr().err


def test_service_points_to_systemctl_for_its_commands(capsys) -> None:
    assert main(["service", "remove"]) == 2
    assert "`dqlite-py service uninstall`" in capsys.readouterr().err
    assert main(["service", "restart"]) == 2
    assert "`systemctl restart dqlite-py`" in capsys.readouterr().err


def test_a_service_takes_flags_in_every_form(monkeypatch: pytest.MonkeyPatch) -> None:
    given: list[str] = []

    def replace_process(_file: str, words: list[str], _environment: object) -> None:
        given.extend(words)
        raise click.exceptions.Exit(0)

    monkeypatch.setattr("os.execvpe", replace_process)
    words = ["--config-file=/etc/x.yml", "--no-client-cert-auth", "-name=x", "--address", "a"]
    assert main(["service", "install", *words]) == 0
    assert given[2:] == words


def test_a_file_given_as_the_snapshot_directory_is_refused(tmp_path: Path, capsys) -> None:
    file = tmp_path / "last-night.zip"
    file.touch()
    for arguments, remedy in (
        (["list", str(file)], f"`dqlite-py snapshot status {file}`"),
        (["list", f"--dir={file}"], "not a backup directory"),
        (["prune", f"--dir={file}/edge"], "use a directory"),
    ):
        assert main(["snapshot", *arguments]) == 1
        (error_line,) = capsys.readouterr().err.splitlines()
        assert "is a file" in error_line
        assert remedy in error_line


def test_a_member_name_is_not_blamed_while_no_server_responds(capsys) -> None:
    assert main(["member", "remove", "n3", "--endpoints", "127.0.0.1:1"]) == 2
    stderr = capsys.readouterr().err
    assert "'n3'" in stderr
    assert "127.0.0.1:1" in stderr


@pytest.mark.parametrize(
    ("arguments", "meant"),
    [
        ("status --endpoint a:1", "--endpoints?"),
        ("status -endpoints=a:1", "--endpoints?"),
        ("status --write-out json", "--output?"),
        ("status --ca-cert ca.crt", "--cacert?"),
        ("status -m json", "--output?"),
        ("sql app -o json", "--mode?"),
        ("sql --insecure", "--insecure-skip-tls-verify?"),
        ("member list -k", "--insecure-skip-tls-verify?"),
        ("token --datadir x", "--data-dir?"),
        ("demo --keeps", "--keep?"),
        ("member lst", "`dqlite-py member list`?"),
        ("member delete a", "`dqlite-py member remove`?"),
        ("leader transfer", "`dqlite-py leader move`?"),
        ("endpoint health", "`dqlite-py status --cluster`?"),
        ("backup shop", "`dqlite-py snapshot save`?"),
        ("restore", "`dqlite-py snapshot restore`?"),
        ("rollback", "`dqlite-py service restore`?"),
        ("service rollback", "`dqlite-py service restore`?"),
        ("history", "`dqlite-py snapshot history`?"),
        ("undo", "`dqlite-py snapshot history`?"),
        ("version", "`dqlite-py --version`?"),
        ("export k3s", "`dqlite-py export kine`?"),
        ("service install --dry-run --snapshot-schedul @daily", "--snapshot-schedule?"),
    ],
)
def test_an_unknown_word_gets_the_closest_suggestion(arguments: str, meant: str, capsys) -> None:
    assert main(arguments.split()) == 2
    assert capsys.readouterr().err.rstrip().endswith(f"Did you mean {meant}")


def test_restore_also_names_the_command_for_an_installed_cluster(capsys) -> None:
    assert main(["restore"]) == 2
    assert "`dqlite-py service restore`" in capsys.readouterr().err


def test_a_word_without_a_close_match_gets_no_suggestion(capsys) -> None:
    assert main(["stop"]) == 2
    assert capsys.readouterr().err.rstrip().endswith("No such command 'stop'.")


@pytest.mark.parametrize(
    "arguments", ["sql --endpoints --cacert x", "member list --endpoints --cacert x", "token --data-dir --help"]
)
def test_an_option_is_not_the_value_of_another(arguments: str, capsys) -> None:
    option, following = (word for word in arguments.split() if word.startswith("--"))
    assert main(arguments.split()) == 2
    message = capsys.readouterr().err
    assert option in message
    assert following in message


def test_options_before_the_command_get_a_hint(capsys) -> None:
    assert main(["--endpoints", "10.0.0.1:2379", "status"]) == 2
    assert "dqlite-py status --endpoints" in capsys.readouterr().err


@pytest.mark.parametrize(("piped", "expected_error"), [("", "NAME:PASSWORD"), ("open-sesame\n", "127.0.0.1:1")])
def test_there_is_no_password_prompt_without_a_terminal(piped: str, expected_error: str) -> None:
    arguments = "member list --user=root --endpoints=127.0.0.1:1"
    done = subprocess.run(
        [sys.executable, "-m", "dqlite_py", *arguments.split()],
        input=piped,
        capture_output=True,
        text=True,
        start_new_session=True,  # as cron does
        check=False,
    )
    assert (done.returncode, done.stderr.count("\n")) == (1, 1)
    assert expected_error in done.stderr


def test_a_refusal_is_one_line_and_exit_code_1(tmp_path, capsys) -> None:
    assert main(["token", "--data-dir", str(tmp_path)]) == 1
    assert len(capsys.readouterr().err.splitlines()) == 1


def test_a_damaged_file_is_named_in_one_line_with_advice(monkeypatch, capsys) -> None:
    def start(*_: object, **__: object) -> None:
        raise DamagedTail(path="/data/raft/1.seg", detail="the last batch is damaged")

    monkeypatch.setattr("dqlite_py.cli.process.run_server", start)
    monkeypatch.setitem(sys.modules, "click", None)  # gone: an upgrade replaces the program's files
    assert main(["server"]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert "/data/raft/1.seg" in line
    assert "member remove" in line
    assert "--server" in line


def test_errors_do_not_go_to_stdout_if_stderr_is_closed(monkeypatch, capsys) -> None:
    def start(**_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("dqlite_py.cli.process.run_server", start)
    monkeypatch.setattr(sys, "stderr", None)
    assert main(["server"]) == 1
    assert capsys.readouterr().out == ""


def test_an_endpoint_without_a_server_is_exit_code_1(capsys) -> None:
    assert main(["member", "list", "--endpoints", "127.0.0.1:1"]) == 1
    assert len(capsys.readouterr().err.splitlines()) == 1


def test_the_token_of_a_data_directory_is_printed(tmp_path, capsys) -> None:
    path = tmp_path / "token"
    path.write_bytes(token_file.encode("open-sesame"))
    assert main(["token", "--data-dir", str(tmp_path)]) == 0
    assert capsys.readouterr().out == "open-sesame\n"
    path.write_text("open-sesami\n")
    assert main(["token", "--data-dir", str(tmp_path)]) == 1
    assert str(path) in capsys.readouterr().err


def test_token_suggests_nearby_data_directories(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["token"]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert f"{tmp_path}/default.dqlite" in line
    assert "--data-dir" in line
    (tmp_path / "n1.dqlite").mkdir()
    (tmp_path / "n1.dqlite" / "token").write_bytes(token_file.encode("open-sesame"))
    for given in ([], ["--data-dir", str(tmp_path)]):
        assert main(["token", *given]) == 1
        (line,) = capsys.readouterr().err.splitlines()
        assert line.endswith(f"--data-dir {tmp_path}/n1.dqlite?")


@pytest.mark.requires(ROOT_USER)
def test_the_token_of_another_user_names_that_user(tmp_path, capsys) -> None:
    (tmp_path / "data").mkdir(mode=0o700)
    (tmp_path / "data" / "token").write_bytes(token_file.encode("open-sesame"))
    assert main(["token", "--data-dir", str(tmp_path / "data")]) == 0  # all modules are loaded
    os.seteuid(NOBODY)
    try:
        assert main(["token", "--data-dir", str(tmp_path / "data")]) == 1
    finally:
        os.seteuid(0)
    (line,) = capsys.readouterr().err.splitlines()
    assert "root" in line


def test_a_generated_token_is_printed_alone(capsys) -> None:
    assert main(["token", "--generate"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 1
    assert len(lines[0]) == 52


def test_endpoints_are_reduced_to_host_and_port() -> None:
    assert parse_endpoints("http://a:1/, b:2") == [ServerTarget("a:1"), ServerTarget("b:2")]
    alone = parse_endpoints("10.0.0.1, http://a/, [::1]")
    assert alone == [ServerTarget("10.0.0.1:2379"), ServerTarget("a:2379"), ServerTarget("[::1]:2379")]
    assert parse_member_id("8e9e05c52164694d") == 0x8E9E05C52164694D


def test_the_stop_reason_is_found_inside_groups_but_bugs_keep_their_traceback() -> None:
    refused = StartRefused(reason="x")
    assert find_stop_reason(ExceptionGroup("", [ValueError(), refused])) is refused
    assert isinstance(find_stop_reason(CorruptFile(path="p", detail="d")), CorruptFile)
    assert find_stop_reason(InvariantBroken(detail="d")) is None
    assert find_stop_reason(ValueError()) is None


def test_a_broken_invariant_is_printed_with_its_traceback(monkeypatch, capsys) -> None:
    def failing_server(**_):
        raise InvariantBroken(detail="index 7 was applied twice")

    monkeypatch.setattr("dqlite_py.cli.process.run_server", failing_server)
    assert main(["server"]) == 1
    printed = capsys.readouterr().err
    assert "in failing_server" in printed
    assert "index 7 was applied twice" in printed.splitlines()[-1]


def test_log_lines_stay_single_and_quote_values() -> None:
    record = logging.LogRecord("n", logging.INFO, "p", 1, "two\nlines", (), None)
    record.member = "a b"
    record.count = 3
    line = LineFormatter().format(record)
    assert "\n" not in line
    assert line.endswith('Z INFO two\\nlines member="a b" count=3')


def test_the_command_line_starts_without_loading_tables_or_grpc() -> None:
    code = (
        "import sys; import dqlite_py.cli.main, dqlite_py.server.logs, dqlite_py.lib.config;"
        "print(sorted({'rich', 'grpc'} & set(sys.modules)))"
    )
    printed = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert printed.stdout.strip() == "[]"
