"""Certificates for the address to which a server has moved.

They exist only in memory. The server needs no write access to its certificates and no disk space,
and the files remain the only state of a renewal or a CA rotation.
"""

from __future__ import annotations

import logging
import os

from dqlite_py.cluster.ca_names import CA_FILE, is_managed, is_witness_certificate
from dqlite_py.errors import StartRefused
from dqlite_py.lib.system.tls.authority import certificate_problem_for_host
from dqlite_py.lib.system.tls.contexts import TlsFiles

log = logging.getLogger(__name__)


class AddressCertifier:
    """Adds ``address`` to a server's certificates, if the installer's CA has signed them."""

    def __init__(self) -> None:
        self.address = ""  # empty while the server has its installed address

    def reissue(self, files: TlsFiles, certificate: bytes) -> bytes | None:
        """Return a replacement for ``certificate``, the PEM content of ``files.certificate``.

        Returns None if none is needed, as on a witness, or if none can be signed, which is logged.
        """
        if not self.address or is_witness_certificate(files.certificate):
            return None
        try:
            if os.path.basename(files.ca_bundle) == CA_FILE and is_managed(files.ca_bundle):
                from dqlite_py.cluster.certificates import CertificateDirectory  # `cryptography` takes 9 MB of memory

                return CertificateDirectory(os.path.dirname(files.ca_bundle)).with_host(certificate, self.address)
            problem = certificate_problem_for_host(self.address, files)
        except StartRefused as error:
            problem = error.reason
        if problem:
            remedy = f"replace {files.certificate} with a certificate for {self.address}"
            log.warning("a certificate lacks this machine's new address", extra={"reason": problem, "remedy": remedy})
        return None
