"""File names and subject names of the certificates that `install.sh` manages.

Servers import this module, so it does not use `cryptography`, which takes 9 MB of memory.
"""

from __future__ import annotations

from typing import Final

from dqlite_py.lib.system.tls import der, pem

CA_FILE: Final = "ca.crt"  # one CA; during a rotation the old one, then the new one
CA_KEY_FILES: Final = ("ca.key", "ca-next.key")  # in the order of CA_FILE
# This file exists while the certificates are placeholders.
CERTIFICATES_PENDING_FILE: Final = "certificates.pending"
SERVER_PAIR, PEER_PAIR, CLIENT_PAIR = "server", "peer", "client"

DERIVED_CA_NAME: Final = "dqlite-py"  # its key is derived from the cluster's first token
RANDOM_CA_PREFIX: Final = "dqlite-py CA "
WITNESS_ORG_UNIT: Final = "dqlite-py witness"  # client ports refuse this organizational unit
USER_ORG_UNIT: Final = "dqlite-py user"  # peer ports refuse this one


def is_managed_ca_name(common_name: str) -> bool:
    """Return whether this program created the CA with this name.

    The program never sends the key of any other CA to another machine.
    """
    return common_name == DERIVED_CA_NAME or common_name.startswith(RANDOM_CA_PREFIX)


def common_names(path: str) -> list[str]:
    """Return the common names of the certificates in a file; empty if it cannot be read."""
    try:
        return [der.read_certificate(block.der).name for block in pem.read_certificates(path)]
    except ValueError:
        return []


def is_managed(ca_path: str) -> bool:
    """Return whether a file is readable and holds only CAs that this program created."""
    return _are_managed(common_names(ca_path))


def is_managed_bundle(bundle: bytes) -> bool:
    """Return whether PEM text holds only CAs that this program created."""
    try:
        return _are_managed([der.read_certificate(block.der).name for block in pem.parse_blocks(bundle)])
    except ValueError:
        return False


def _are_managed(names: list[str]) -> bool:
    return 0 < len(names) <= len(CA_KEY_FILES) and all(map(is_managed_ca_name, names))


def is_witness_certificate(path: str) -> bool:
    """Return whether the certificate in a file was issued for a witness."""
    try:
        return WITNESS_ORG_UNIT.encode() in der.read_certificate(pem.read_certificates(path)[0].der).subject
    except ValueError:
        return False
