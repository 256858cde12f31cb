"""Which caller a relay carries to the enrollment listener next."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from souverix.node.relay import enrollment
from souverix.node.relay.enrollment import (
    MAX_CARRIED,
    MAX_CARRIED_OF_HOST,
    EnrollmentTunnel,
    Places,
)
from tests.processes import free_port
from tools.lab.waiting import until


async def test_a_free_place_goes_to_the_newest_caller_that_still_waits() -> None:
    places = Places()
    async with AsyncExitStack() as waiting, AsyncExitStack() as carried:
        for number in range(MAX_CARRIED - 1):
            await carried.enter_async_context(places.request(f"host-{number}"))
        async with places.request("last") as last:
            assert last.is_set()
            older = await waiting.enter_async_context(places.request("older"))
            newer = await waiting.enter_async_context(places.request("newer"))
            async with places.request("gone") as gone:
                assert not gone.is_set()
        assert (older.is_set(), newer.is_set()) == (False, True)


async def test_one_machine_cannot_take_all_places() -> None:
    places = Places()
    async with AsyncExitStack() as stack:
        granted = [
            await stack.enter_async_context(places.request("greedy")) for _ in range(MAX_CARRIED)
        ]
        assert sum(each.is_set() for each in granted) == MAX_CARRIED_OF_HOST
        assert (await stack.enter_async_context(places.request("other"))).is_set()


@pytest.mark.usefixtures("outside")
async def test_a_caller_that_waits_may_send_no_more_than_a_hello_of_tls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(enrollment, "MAX_CARRIED", 0)
    port = free_port()
    tunnel = EnrollmentTunnel("relay-1", [], lambda: pytest.fail("nobody is carried"))
    async with tunnel.listening(f"127.0.0.1:{port}"):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(bytes(40 * 1024))
        await until(lambda: reader.at_eof() or reader.exception(), "the relay to hang up")
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()
