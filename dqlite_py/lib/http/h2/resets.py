"""The defence against rapid resets, which must not affect clients that cancel their calls."""

from __future__ import annotations

import math

from dqlite_py.lib.http.h2.sender import H2Stream
from dqlite_py.lib.http.h2.settings import FrameRateLimiter, H2Limits


class ResetPolicy:
    """Charges each reset of a connection's streams for the work that it wastes.

    | The stream | The charge |
    |---|---|
    | has a response, or has ended | None: the server has not worked in vain. |
    | is old, or has a short timeout | None: the limit on streams or the timeout ends it at the same rate. |
    | has a request, which is cancelled | Above ``cancel_rate`` the peer is throttled, but stays connected. |
    | never had a request, or is invalid | Above ``reset_rate`` the peer is throttled, and then disconnected. |

    A stream counts as having a request if the connection was carrying other requests' data when it
    was open, because its own data may have waited for the connection's window.

    Every other stream earns a token for the last row, so only a peer that sends little else is
    disconnected.
    """

    __slots__ = (
        "_cancels",
        "_free_age_s",
        "_opened_at_last_waste",
        "_repeats",
        "_reset_count",
        "_wasted",
        "last_data_s",
    )

    def __init__(
        self, limits: H2Limits, repeats: FrameRateLimiter, depleted: set[FrameRateLimiter], now_s: float
    ) -> None:
        """Create a policy. ``repeats`` is charged once the peer has sent more resets than requests."""
        self._free_age_s = limits.free_reset_age_s
        self._repeats = repeats
        self._cancels = FrameRateLimiter(limits.cancel_rate, "cancelled requests", depleted, now_s)
        self._wasted = FrameRateLimiter(limits.reset_rate, "reset streams", depleted, now_s)
        self._reset_count = 0
        self._opened_at_last_waste = 0
        self.last_data_s = -math.inf  # when request data last arrived on any stream; set by the connection

    def on_peer_reset(self, stream: H2Stream | None, opened_streams: int, now_s: float) -> None:
        """Charge an RST_STREAM frame; ``stream`` is None if it has ended. May raise H2ConnectionError."""
        if self._reset_count < opened_streams:
            self._reset_count += 1
        else:
            self._repeats.charge(now_s)
        if stream is None or stream.has_response or now_s - stream.started_s >= self._free_age_s:
            return
        if stream.timeout_s is not None and stream.timeout_s <= self._free_age_s:
            return
        if stream.remote_ended or self.last_data_s > stream.started_s - self._free_age_s:
            self._cancels.charge_without_disconnecting(now_s)
        else:
            self.on_wasted_stream(opened_streams, now_s)

    def on_wasted_stream(self, opened_streams: int, now_s: float) -> None:
        """Charge a stream that had no request or was invalid. May raise H2ConnectionError."""
        other_streams = max(0, opened_streams - self._opened_at_last_waste - 1)
        self._opened_at_last_waste = opened_streams
        self._wasted.tokens = min(self._wasted.max_tokens, self._wasted.tokens + other_streams)
        self._wasted.charge(now_s)
