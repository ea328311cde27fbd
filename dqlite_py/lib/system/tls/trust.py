"""The source of every TLS client context that verifies a server.

Python's default flags depend on its version, so they are set explicitly here. The driver imports
this module, which must therefore work on every operating system.
"""

from __future__ import annotations

import os
import ssl
import sys
from contextlib import suppress
from typing import Final

# As in Go, every certificate of a CA file is a trust anchor, even an intermediate one.
# VERIFY_X509_STRICT is absent, because it refuses CAs such as those of `openssl req -x509` and MySQL.
VERIFY_FLAGS: Final = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN


def verifying_context(
    *,
    ca_file: str | None = None,
    ca_pem: str | None = None,
    check_hostname: bool = True,
    may_log_keys: bool = False,
    context_class: type[ssl.SSLContext] = ssl.SSLContext,
) -> ssl.SSLContext:
    """Return a client context that trusts the CAs in ``ca_file`` or ``ca_pem``, or the system's if both are None.

    With ``may_log_keys``, SSLKEYLOGFILE applies as in Python's default context. Connections between
    members must not set it.

    The call blocks. Raises OSError, which includes ssl.SSLError, if a file or a CA is unusable, and
    ValueError if ``ca_pem`` is empty.
    """
    context = context_class(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_flags = VERIFY_FLAGS
    context.check_hostname = check_hostname
    if ca_file is not None:
        _load_file(context, ca_file)
    if ca_pem is not None:
        context.load_verify_locations(cadata=ca_pem)
    if ca_file is None and ca_pem is None:
        context.load_default_certs()
    if may_log_keys and not sys.flags.ignore_environment and (key_log := os.environ.get("SSLKEYLOGFILE")):
        context.keylog_filename = key_log
    return context


def _load_file(context: ssl.SSLContext, path: str) -> None:
    from dqlite_py.lib.system.tls import pem  # its imports would cost the proxy for k3s 1.4 MB

    with suppress(ValueError):  # OpenSSL tolerates some kinds of damage, and reports the others below
        blocks = pem.read_certificates(path)
        if all(block.label != "TRUSTED CERTIFICATE" for block in blocks):  # `cadata` cannot carry trust settings
            context.load_verify_locations(cadata=pem.join_blocks(blocks).decode("ascii"))
            return
    context.load_verify_locations(path)
