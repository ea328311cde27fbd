"""Installs the package of dqlite-py, and tells which one a machine has.

A rebuilt package has the same version, and neither dpkg nor rpm keeps the digest of the file. A record
therefore ties that digest to the checksums in the package database, so that any other installation voids it.
Without a record, those checksums are compared with the ones in the file.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.dqlite_py.k3s.plugins.module_utils.machine import read_text

_RECORD = Path("/var/lib/ansible-dqlite-py/package")
_VERSION_QUERIES = (
    ("dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}", "dqlite-py"),
    ("rpm", "--query", "--queryformat=installed %{VERSION}", "dqlite-py"),
)
_CHECKSUMS_QUERY = ("dpkg-query", "--control-show", "dqlite-py", "md5sums")
_HEADER_QUERY = ("rpm", "--query", "--queryformat=%{SHA256HEADER}", "dqlite-py")


def installed_version(module: AnsibleModule) -> str:
    """Return "" unless the package is completely installed, so that an interrupted installation is repeated."""
    for output in _query(module, _VERSION_QUERIES):
        state, _, version = output.partition(" ")
        if state == "installed":
            return version
    return ""


def is_incomplete(module: AnsibleModule) -> bool:
    """Return whether dpkg has failed or was interrupted. rpm does not keep such a state."""
    return any(output.startswith(("half-", "unpacked ")) for output in _query(module, _VERSION_QUERIES[:1]))


def installed_sha256(module: AnsibleModule) -> str:
    """Return the digest of the installed package's file, or "" if it is unknown."""
    file_digest, _, content_digest = read_text(_RECORD).strip().partition(" ")
    return file_digest if content_digest == contents_sha256(module) else ""


def install(module: AnsibleModule, path: str) -> None:
    """Install a .deb or an .rpm and record its digest, or fail the task and leave no record."""
    _RECORD.unlink(missing_ok=True)
    # The modules apt and dnf may download their Python bindings or a package index.
    words = ["dpkg", "--install"] if path.endswith(".deb") else ["rpm", "--upgrade", "--oldpackage", "--replacepkgs"]
    module.run_command([*words, path], check_rc=True, expand_user_and_vars=False)
    _RECORD.parent.mkdir(parents=True, exist_ok=True)
    _RECORD.write_text(f"{module.sha256(path)} {contents_sha256(module)}\n")


def contents_sha256(module: AnsibleModule) -> str:
    """Return the digest of the checksums that the package database has for the installed files, or ""."""
    digests = [hashlib.sha256(text.encode()).hexdigest() for text in _query(module, [_CHECKSUMS_QUERY])]
    return "".join(digests or _query(module, [_HEADER_QUERY]))


def _query(module: AnsibleModule, queries: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield the output of each package manager that knows the package."""
    for query in queries:
        if module.get_bin_path(query[0]):
            code, output, _ = module.run_command(list(query), expand_user_and_vars=False)
            if not code:
                yield output
