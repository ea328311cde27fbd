"""Limits of HTTP/1.1 connections.

They have their own module so that the HTTP/1.1 server (``h1``) is imported only when a client needs
it.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Http1Limits:
    """Size limits and timeouts of one HTTP/1.1 connection."""

    max_header_bytes: int = 16 * 1024  # request line and headers together
    header_timeout_s: float = 10.0  # from the first byte of a header to its end
    idle_timeout_s: float = 75.0  # between requests; the first request gets ``header_timeout_s``
    body_timeout_s: float = 10.0  # how long a body may stall before the response starts
    min_body_bytes_per_s: int = 1024  # received bytes extend the body timeout at this rate
    read_ahead_bytes: int = 64 * 1024  # buffered before the handler reads
    max_discarded_body_bytes: int = 64 * 1024  # a larger unread body closes the connection
    write_ahead_bytes: int = 64 * 1024  # buffered for a slow client before the handler waits
    write_stall_timeout_s: float = 30.0  # a client that reads nothing for this long is disconnected
    half_closed_timeout_s: float = 5.0  # to finish the response after the client half-closes
    linger_s: float = 1.0  # lets a rejected client read the error response
