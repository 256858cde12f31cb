"""Timeouts, buffer sizes and gRPC options that work on both fast and very slow links.

gRPC's defaults assume a fast link: a 20 s connect timeout, a 20 s TCP acknowledgement timeout, and bandwidth-probing
pings whose replies queue behind all data in flight.
"""

#: Timeout in seconds for the TCP, TLS and HTTP/2 handshakes. It is fixed because the link speed is not yet known.
CONNECT_TIMEOUT_S = 120.0

#: Seconds without a TCP acknowledgement or ping reply after which a connection is considered dead. Pings are sent only
#: while no data arrives, so they do not queue behind data.
STALL_TIMEOUT_S = 60.0

#: HTTP/2 flow control window. At a 50 ms round-trip time it allows 50 MB/s per stream. With a fixed window gRPC needs
#: no bandwidth-probing pings, which would make up a quarter of the traffic on an idle link.
READ_AHEAD_BYTES = 4 * 1024 * 1024

#: Approximate size of a TLS handshake. Divided by the handshake duration, it gives a lower bound on bandwidth.
HANDSHAKE_BYTES = 4096

_COMMON_OPTIONS = {
    "grpc.keepalive_timeout_ms": int(STALL_TIMEOUT_S * 1000),  # Also sets TCP_USER_TIMEOUT.
    "grpc.http2.ping_timeout_ms": int(STALL_TIMEOUT_S * 1000),
    "grpc.http2.settings_timeout": int(CONNECT_TIMEOUT_S * 1000),
    "grpc.http2.bdp_probe": 0,
    "grpc.http2.lookahead_bytes": READ_AHEAD_BYTES,
}

#: Default options for every channel. The caller's options take precedence.
CHANNEL_OPTIONS = {
    **_COMMON_OPTIONS,
    # Despite its name, this is gRPC's connect timeout.
    "grpc.min_reconnect_backoff_ms": int(CONNECT_TIMEOUT_S * 1000),
    # Each channel is a single connection. The caller, not gRPC, decides when to reconnect.
    "grpc.initial_reconnect_backoff_ms": int(CONNECT_TIMEOUT_S * 1000),
    "grpc.use_local_subchannel_pool": 1,
    "grpc.enable_retries": 0,
    # gRPC sets TCP_USER_TIMEOUT only if keepalive is enabled. Links send heartbeats, so this timer never fires on them.
    "grpc.keepalive_time_ms": 3_600_000,
}

#: Options for every server that accepts remote connections.
LISTENER_OPTIONS = tuple(
    {
        **_COMMON_OPTIONS,
        "grpc.server_handshake_timeout_ms": int(CONNECT_TIMEOUT_S * 1000),
        # Clients ping after as little as 10 s of inactivity. By default, gRPC allows one ping every five minutes during
        # an RPC, and one every two hours otherwise. The third ping that arrives too early closes the connection.
        "grpc.http2.min_ping_interval_without_data_ms": 5_000,
        "grpc.keepalive_permit_without_calls": 1,
        "grpc.http2.max_ping_strikes": 2,
    }.items()
)


def estimate_transfer_s(handshake_s: float, size_bytes: int) -> float:
    """Returns an upper bound in seconds for an RPC of `size_bytes` on a link whose handshake took `handshake_s`."""
    return handshake_s * (1 + size_bytes / HANDSHAKE_BYTES)


def chunk_bytes(handshake_s: float, max_bytes: int) -> int:
    """Returns a chunk size small enough to arrive within a few seconds on a link whose handshake took `handshake_s`."""
    estimated_bytes = int(4 * HANDSHAKE_BYTES / max(handshake_s, 0.001))
    return min(max(estimated_bytes, HANDSHAKE_BYTES), max_bytes)
