"""A tunnel applies backpressure to the caller's socket."""

import asyncio
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from souverix.cli.commands.tunnels.client import MAX_WAITING_FRAMES, Tunnel
from souverix.client.errors import ClientError
from souverix.tunnels.endpoint import LocalIO
from souverix.v1.tunnel_pb2 import ForwardPortRequest, ForwardPortResponse


async def test_stalled_node_with_a_huge_window_cannot_exhaust_client_memory() -> None:
    reads, has_read = 0, threading.Event()

    def stream(_: object) -> Iterator[ForwardPortResponse]:
        yield ForwardPortResponse(frame={"grant": {"total_bytes": 2**60}})
        has_read.wait()

    async def read() -> bytes:
        nonlocal reads
        reads += 1
        has_read.set()
        return b"x" if reads < 1000 else b""

    client: Any = SimpleNamespace(stream=stream)
    with pytest.raises(ClientError, match="before all data was transferred"):
        await Tunnel(client, ForwardPortRequest()).run(LocalIO(read, asyncio.Queue[bytes]().put))
    assert 0 < reads <= MAX_WAITING_FRAMES
