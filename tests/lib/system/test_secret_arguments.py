"""Neither the process list nor an error message shows a token or a password from the command line."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from dqlite_py.cli.main import main
from dqlite_py.lib.system.secret_arguments import mask_secrets

SHOW_COMMAND_LINE = """
import sys
from dqlite_py.cli.main import main
main(["--version"])
print(sys.argv[2], open("/proc/self/cmdline").read().split("\\0")[5:-1])
"""


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ("--token abc --name n1", "--token *** --name n1"),
        ("-token=a=c --k3s-token --token=a --new-token=abc", "-token=*** --k3s-token ********* --new-token=***"),
        ("--user ann:a:c --user=ann:abc --user ann", "--user ann:*** --user=ann:*** --user ann"),
        ("postgres://ann:a/@c@db/k3s ann:abc@tcp(db)/k3s", "postgres://ann:****@db/k3s ann:***@tcp(db)/k3s"),
        ("a.db=dqlite://db/a?password=abc&user=ann", "a.db=dqlite://db/a?password=***&user=ann"),
    ],
)
def test_secrets_are_masked(given: str, shown: str) -> None:
    assert mask_secrets(given.split()) == shown.split()


def test_other_arguments_stay_visible() -> None:
    words = ["--token-file", "a", "--initial-cluster-token=b", "--server=http://a:1", "--snapshot-schedule", "@daily"]
    words += ["system:alice@example.com", "/mnt/nas:backups/me@corp/x.zip"]
    assert mask_secrets(words) == words


def test_the_process_list_shows_everything_but_the_token() -> None:
    command = [sys.executable, "-X", "utf8", "-c", SHOW_COMMAND_LINE, "--token", "sécret", "--name=né"]
    printed = subprocess.run(command, capture_output=True, encoding="utf-8", check=True).stdout
    assert printed.splitlines()[-1] == "sécret ['--token', '*******', '--name=né']"


@pytest.mark.parametrize(
    "words",
    [
        ["status", "--endpoints=http://ann:4711,4711@127.0.0.1:1"],
        ["status", "dqlite://ann:4711@127.0.0.1:1"],
        ["certificate", "rotate-ca", "--endpoints=https://ann:4711@127.0.0.1:1"],
        ["server", "--check-config", "--server=http://ann:4711/4711@127.0.0.1:1"],
        ["import", "kine", "postgres://127.0.0.1:4711/4711@127.0.0.1:1/k3s", "out.zip"],
        ["import", "kine", "postgres://127.0.0.1:4711?4711@127.0.0.1:1/k3s", "out.zip"],
        ["import", "kine", "ann:4711@tcp(127.0.0.1:1)/k3s", "out.zip"],
        ["import", "kine", "host=127.0.0.1 password=4711", "out.zip"],
    ],
)
def test_an_error_quotes_no_password(
    words: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(words) != 0
    assert "4711" not in "".join(capsys.readouterr()).replace(str(tmp_path), "")
