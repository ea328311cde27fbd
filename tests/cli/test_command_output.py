"""Commands with unwritable output or an interrupt print at most one line, and no traceback."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys

import pytest

from dqlite_py.cli.main import main
from harness import REPOSITORY
from harness.processes import eventually

COMMAND = [sys.executable, "-m", "dqlite_py"]


def test_a_full_disk_for_the_output_gives_one_line() -> None:
    with open("/dev/full", "wb") as full:
        done = subprocess.run([*COMMAND, "token", "--generate"], stdout=full, stderr=subprocess.PIPE, check=False)
    assert done.returncode == 1
    assert b"No space left on device" in done.stderr


@pytest.mark.sampled
@pytest.mark.parametrize("arguments", [["--help"], ["token", "--generate"], ["server", "--help"]])
def test_a_closed_output_pipe_is_silent(arguments: list[str]) -> None:
    with subprocess.Popen(
        [*COMMAND, *arguments], stdout=subprocess.PIPE, stderr=subprocess.PIPE, cwd=REPOSITORY
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        assert process.stderr.read() == b""


@pytest.mark.parametrize("arguments", [["bearer-token", "issue"], ["webhook", "remove"]])
def test_an_argument_that_is_not_utf8_gives_one_line(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*arguments, b"caf\xe9".decode(errors="surrogateescape")]) == 2
    assert capsys.readouterr().err == "dqlite-py: an argument is not valid UTF-8: convert it, or check the locale\n"


def test_an_interrupted_command_prints_no_traceback() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(120)
        endpoint = f"127.0.0.1:{silent.getsockname()[1]}"
        with subprocess.Popen(
            [*COMMAND, "member", "list", "--endpoints", endpoint], stderr=subprocess.PIPE, cwd=REPOSITORY
        ) as process:
            accepted, _ = silent.accept()
            process.send_signal(signal.SIGINT)
            assert eventually(lambda: process.poll() is not None, "it ends")
            assert process.stderr is not None
            assert b"Traceback" not in process.stderr.read()
            accepted.close()
