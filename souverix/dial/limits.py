"""Time limits and sizes for connections of any speed, and the gRPC options that carry them.

gRPC's own limits assume a fast link: 20 s to connect, 20 s for TCP to get an acknowledgement, and pings that measure
the bandwidth and whose answers wait behind all data under way.
"""

from __future__ import annotations

#: Time limit for TCP, TLS and the settings of HTTP/2, in seconds. It is fixed, because nothing was measured yet.
CONNECT_TIMEOUT_S = 120.0

#: Time in seconds after which a connection is dead if TCP gets no acknowledgement, or a ping no answer. Pings are sent
#: only while nothing arrives, so they do not wait behind data.
STALL_TIMEOUT_S = 60.0

#: How far a sender may be ahead of what is read. With a round trip of 50 ms, this allows 50 MB/s on one stream. gRPC
#: would otherwise measure what each path carries, by pings that also cost a quarter of the bytes of an idle link.
READ_AHEAD_BYTES = 4 * 1024 * 1024

#: About the size of a TLS handshake. A link carries at least this much in the time that its handshake took.
HANDSHAKE_BYTES = 4096

_BOTH_SIDES = {
    "grpc.keepalive_timeout_ms": int(STALL_TIMEOUT_S * 1000),  # Also sets TCP_USER_TIMEOUT.
    "grpc.http2.ping_timeout_ms": int(STALL_TIMEOUT_S * 1000),
    "grpc.http2.settings_timeout": int(CONNECT_TIMEOUT_S * 1000),
    "grpc.http2.bdp_probe": 0,
    "grpc.http2.lookahead_bytes": READ_AHEAD_BYTES,
}

#: Options of every channel. Those of the caller take precedence.
CHANNEL_OPTIONS = {
    **_BOTH_SIDES,
    # Despite its name, this is gRPC's time limit for connecting.
    "grpc.min_reconnect_backoff_ms": int(CONNECT_TIMEOUT_S * 1000),
    # A channel is one connection. The caller decides when there is another, not gRPC.
    "grpc.initial_reconnect_backoff_ms": int(CONNECT_TIMEOUT_S * 1000),
    "grpc.use_local_subchannel_pool": 1,
    "grpc.enable_retries": 0,
    # gRPC sets TCP_USER_TIMEOUT only on channels that ping. Links have heartbeats, so they never get this far.
    "grpc.keepalive_time_ms": 3_600_000,
}

#: Options of every listener that other machines dial.
LISTENER_OPTIONS = tuple(
    {
        **_BOTH_SIDES,
        "grpc.server_handshake_timeout_ms": int(CONNECT_TIMEOUT_S * 1000),
        # Our callers ping after 10 s of silence or more. gRPC's default of five minutes would disconnect them.
        "grpc.http2.min_ping_interval_without_data_ms": 5_000,
    }.items()
)


def transit_s(handshake_s: float, size_bytes: int) -> float:
    """Returns the longest time that a call with so many bytes needs on a link whose handshake took `handshake_s`."""
    return handshake_s * (1 + size_bytes / HANDSHAKE_BYTES)


def chunk_bytes(handshake_s: float, max_bytes: int) -> int:
    """Returns a size of messages of which one arrives at least every few seconds on such a link."""
    carried_bytes = int(4 * HANDSHAKE_BYTES / max(handshake_s, 0.001))
    return min(max(carried_bytes, HANDSHAKE_BYTES), max_bytes)
