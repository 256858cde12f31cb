"""A relay limits how much a waiting enrollment connection may send."""

import asyncio
from contextlib import suppress

import pytest

from souverix.node.relay import enrollment
from souverix.node.relay.enrollment import EnrollmentTunnel
from tests.support.processes.starter import free_port
from tools.lab.waiting import until


async def test_waiting_client_cannot_send_more_than_a_tls_client_hello(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(enrollment, "MAX_PROXIED", 0)
    port = free_port()
    tunnel = EnrollmentTunnel("relay-1", [], lambda: pytest.fail("nobody is carried"))
    async with tunnel.listen(f"127.0.0.1:{port}"):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(bytes(40 * 1024))
        await until(lambda: reader.at_eof() or reader.exception(), "the relay to hang up")
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()
