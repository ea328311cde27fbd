"""Status notifications to systemd, using the protocol of sd_notify(3)."""

from __future__ import annotations

import logging
import math
import os
import socket
from collections.abc import Mapping

log = logging.getLogger(__name__)

FAILED_STATUS_PREFIX = "failed: "  # of the last status of a server that exits with an error


class SystemdNotifier:
    """Sends notifications to the service manager at ``$NOTIFY_SOCKET``, if that variable is set."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        address = environ.get("NOTIFY_SOCKET", "")
        # A leading "@" stands for the NUL byte of Linux's abstract socket namespace.
        self._address = "\0" + address[1:] if address.startswith("@") else address
        self._is_unreachable = False
        limit_us = environ.get("WATCHDOG_USEC", "")
        is_meant = environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        self.watchdog_timeout_s = int(limit_us) / 1e6 if limit_us.isdigit() and is_meant else math.inf
        """The silence after which systemd sees the service as hung; infinite without a watchdog."""

    @property
    def is_enabled(self) -> bool:
        """Whether the service manager expects notifications."""
        return bool(self._address)

    def notify_failure(self, reason: str) -> None:
        """Leave the reason for an exit as the unit's status, which systemd keeps until the next start."""
        line = " ".join(reason.split()).encode(errors="replace").decode()  # a path may not be UTF-8
        self.notify(STATUS=FAILED_STATUS_PREFIX + line)

    def notify(self, **state: object) -> None:
        """Send state assignments such as ``READY=1`` to the service manager, without blocking.

        An undeliverable notification is dropped and logged once, and the service continues. Callers
        must therefore repeat notifications that have to arrive.
        """
        if not self._address:
            return
        message = "\n".join(f"{name}={value}" for name, value in state.items())
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.setblocking(False)
                sender.sendto(message.encode(), self._address)
        except OSError as error:
            if not self._is_unreachable:
                log.warning("cannot notify systemd", extra={"reason": str(error)})
            self._is_unreachable = True
        else:
            self._is_unreachable = False
