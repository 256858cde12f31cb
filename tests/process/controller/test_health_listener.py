"""The HTTP health checks, and the limits that protect their unauthenticated listener."""

import asyncio
from contextlib import ExitStack, closing
from unittest.mock import Mock

import pytest

from controller.rpc import health_listener
from controller.rpc.health_listener import MAX_CONNECTIONS, HealthListener, passes_check
from tests.support.processes.starter import free_port


async def _passing(address: str) -> list[str]:
    paths = ("/livez", "/readyz", "/leader", "/")
    return [path for path in paths if await asyncio.to_thread(passes_check, address, path)]


async def test_health_checks_reflect_replica_state() -> None:
    replica, address = Mock(is_leader=True), f"127.0.0.1:{free_port()}"
    replica.freshness.is_stale = False
    with closing(HealthListener(replica, address)) as listener:
        await listener.open()
        assert await _passing(address) == ["/livez"]
        listener.is_serving = True
        assert await _passing(address) == ["/livez", "/readyz", "/leader"]
        replica.is_leader = False
        assert await _passing(address) == ["/livez", "/readyz"]
        replica.freshness.is_stale = True
        assert await _passing(address) == ["/livez"]
        with pytest.raises(OSError, match=f"health_address {address} cannot be bound"):
            await HealthListener(replica, address).open()


async def test_a_check_evicts_the_oldest_idle_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health_listener, "REQUEST_TIMEOUT_S", None)
    port = free_port()
    with ExitStack() as stack:
        await stack.enter_context(closing(HealthListener(Mock(), f"127.0.0.1:{port}"))).open()
        idle = [await asyncio.open_connection("127.0.0.1", port) for _ in range(MAX_CONNECTIONS)]
        for _, writer in idle:
            stack.callback(writer.close)
        assert await _passing(f"127.0.0.1:{port}") == ["/livez"]
        oldest, _ = idle[0]
        assert await oldest.read() == b""


@pytest.mark.parametrize(
    ("sent", "status_line"),
    [
        (b"OPTIONS /livez HTTP/1.0\r\n\r\n", b"HTTP/1.1 200 OK"),
        (b"GET /livez?source=probe HTTP/1.1\r\n\r\n", b"HTTP/1.1 200 OK"),
        (b"\xff\x00\r\n\r\n", b"HTTP/1.1 404 Not Found"),
        (b"GET /livez", b""),
        (b"x" * 2 * health_listener.MAX_REQUEST_BYTES, b""),
    ],
    ids=["HTTP 1.0", "query", "not HTTP", "truncated", "too long"],
)
async def test_unusual_requests_are_handled_without_a_traceback(
    sent: bytes, status_line: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    port = free_port()
    with closing(HealthListener(Mock(), f"127.0.0.1:{port}")) as listener:
        await listener.open()
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer):
            writer.write(sent)
            writer.write_eof()
            assert (await reader.readline()).strip() == status_line
    assert "Traceback" not in caplog.text
