"""The agent finds its own TCP connections to a controller."""

import os
import socket

import pytest

from souverix.node.link.uplink import SegmentCounts, read_tcp_counters


@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
def test_only_controller_connections_are_found(family: socket.AddressFamily, host: str) -> None:
    with (
        socket.create_server((host, 0), family=family) as controller,
        socket.create_server((host, 0), family=family) as other,
        socket.create_connection(controller.getsockname()[:2]) as link,
        socket.create_connection(other.getsockname()[:2]),
        controller.accept()[0] as accepted,
    ):
        for _ in range(5):
            link.sendall(b"heartbeat")
            accepted.recv(100)
        files = os.listdir("/proc/self/fd")
        [(names, counted)] = read_tcp_counters([f"controller:{controller.getsockname()[1]}"]).items()
        assert os.listdir("/proc/self/fd") == files
        assert names == (link.getsockname(), link.getpeername())
        assert counted == SegmentCounts(5, 0)
