"""When `ContactDialer` probes, and when it replaces a connection, on a simulated link and the virtual clock."""

import asyncio
import errno
import socket
import time
from collections.abc import AsyncIterator
from concurrent.futures import Future
from typing import Any

import pytest

from souverix.dial import contacts
from souverix.dial import dialer as dialer_module
from souverix.dial.contacts import ContactDialer
from souverix.dial.dialer import Connection, Unreachable
from souverix.dial.routes import Route

PARENT, STANDBY = "192.0.2.1:7400", "192.0.2.2:7400"
PARENT_IPV6 = "[2001:db8::1]:7400"
HEARTBEAT_S = 5.0

#: The round trips from a TCP connection to a ready channel.
HANDSHAKE_ROUND_TRIPS = 3


class Link:
    """A link whose TCP never retransmits: whatever a gap has dropped is lost permanently."""

    def __init__(self) -> None:
        self.round_trip_s = 0.6
        self.is_up = True
        #: Servers that drop all packets.
        self.dead_targets: set[str] = set()
        #: What a connect raises.
        self.error: OSError | None = None
        #: The same for single servers.
        self.errors: dict[str, OSError] = {}
        #: How long the server takes to start a handshake.
        self.busy_s = 0.0
        #: When each connect and each handshake started, in seconds since the start of the test.
        self.syns_s: list[float] = []
        self.handshakes_s: list[float] = []
        self.sockets: list[Socket] = []
        self.connecting_count = self.max_connecting_count = 0
        self._start_s = time.monotonic()

    @property
    def now_s(self) -> float:
        return round(time.monotonic() - self._start_s, 1)

    @property
    def open_count(self) -> int:
        return self.connecting_count + sum(not connected.is_closed for connected in self.sockets)

    async def round_trip(self) -> None:
        was_up = self.is_up
        await asyncio.sleep(self.round_trip_s)
        if not (was_up and self.is_up):
            await asyncio.Event().wait()

    async def gap(self, duration_s: float) -> None:
        self.is_up = False
        await asyncio.sleep(duration_s)
        self.is_up = True

    async def connect(self, route: Route) -> Socket:
        self.syns_s.append(self.now_s)
        self.connecting_count += 1
        self.max_connecting_count = max(self.max_connecting_count, self.connecting_count)
        try:
            if (error := self.errors.get(route.target, self.error)) is not None:
                raise error
            await (asyncio.Event().wait() if route.target in self.dead_targets else self.round_trip())
        finally:
            self.connecting_count -= 1
        self.sockets.append(Socket(self))
        return self.sockets[-1]


class Socket:
    """Stands in for `ForwardedSocket`. Its gRPC target is the socket itself."""

    def __init__(self, link: Link) -> None:
        self.link, self.round_trip_s, self.received_s = link, link.round_trip_s, time.monotonic()
        self.is_closed = False
        self._received = asyncio.Event()

    def listen(self) -> Socket:
        return self

    def receive(self) -> None:
        self.received_s = time.monotonic()
        self._received.set()

    async def wait_for_data(self) -> None:
        self._received.clear()
        await self._received.wait()

    def close(self) -> None:
        self.is_closed = True


class Handshake:
    """Stands in for `ChannelAttempt`. Its channel is its socket."""

    def __init__(self, *arguments: Any) -> None:
        self.channel: Socket = arguments[-1]
        self._task = asyncio.create_task(self._run(self.channel.link))

    async def _run(self, link: Link) -> None:
        link.handshakes_s.append(link.now_s)
        await asyncio.sleep(link.busy_s)
        for _ in range(HANDSHAKE_ROUND_TRIPS):
            await link.round_trip()
            self.channel.receive()

    def outcome(self) -> bool | None:
        return self._task.done() or None

    async def wait(self) -> None:
        await asyncio.wait([self._task])

    async def close(self) -> None:
        self._task.cancel()


@pytest.fixture
async def link(monkeypatch: pytest.MonkeyPatch, clock: object) -> Link:
    link = Link()
    monkeypatch.setattr(contacts, "ForwardedSocket", link)
    monkeypatch.setattr(contacts, "ChannelAttempt", Handshake)
    return link


@pytest.fixture
async def dialer(link: Link) -> AsyncIterator[ContactDialer]:
    async with ContactDialer(lambda: HEARTBEAT_S, environment={}) as dialer:
        yield dialer
    await asyncio.sleep(0.1)
    assert link.open_count == 0


def dial(dialer: ContactDialer, *addresses: str) -> asyncio.Task[Connection]:
    return asyncio.create_task(dialer.open(addresses or [PARENT], None))


async def test_a_gap_is_probed_every_two_seconds_with_at_most_three_sockets(link: Link, dialer: ContactDialer) -> None:
    dialling = dial(dialer)
    await link.gap(45)
    async with await dialling as connection:
        assert link.syns_s == list(range(0, 47, 2))
        assert (link.max_connecting_count, link.open_count) == (3, 1)
        assert link.now_s == 48.4
        assert connection.handshake_s == pytest.approx(1.8, abs=0.01)


@pytest.mark.parametrize("round_trip_s", [2.4, 6.0, 19.0])
async def test_a_slow_link_needs_one_handshake(link: Link, dialer: ContactDialer, round_trip_s: float) -> None:
    link.round_trip_s = round_trip_s
    async with await dial(dialer):
        assert link.handshakes_s == [round_trip_s]


@pytest.mark.parametrize("round_trip_s", [0.01, 6.0])
async def test_a_busy_server_gets_one_handshake_and_few_probes(
    link: Link, dialer: ContactDialer, round_trip_s: float
) -> None:
    link.round_trip_s, link.busy_s = round_trip_s, 80
    async with await dial(dialer):
        assert len(link.handshakes_s) == 1
        assert len(link.sockets) <= 12


@pytest.mark.parametrize("contact_s", [0.9, 1.5, 2.1])
async def test_a_handshake_that_was_cut_off_is_replaced(link: Link, dialer: ContactDialer, contact_s: float) -> None:
    dialling = dial(dialer)
    await asyncio.sleep(contact_s)
    await link.gap(30)
    async with await dialling:
        assert link.syns_s[1] <= contact_s + 2
        assert link.handshakes_s[1] <= contact_s + 30 + 2 + link.round_trip_s
        assert link.open_count == 1


async def test_the_timeout_ends_a_gap_but_not_a_handshake(link: Link, dialer: ContactDialer) -> None:
    dialling = dial(dialer)
    await link.gap(117.5)
    with pytest.raises(Unreachable, match="timed out after 60 s") as error:
        await dialling
    assert error.value.timed_out

    dialling = dial(dialer)
    await link.gap(57.5)
    async with await dialling:
        assert link.now_s > 117.5 + 60


async def test_a_refusal_fails_at_once_but_a_missing_route_is_a_gap(link: Link, dialer: ContactDialer) -> None:
    link.error = OSError(errno.ECONNREFUSED, "Connection refused")
    with pytest.raises(Unreachable, match="Connection refused") as error:
        await dial(dialer)
    assert (error.value.timed_out, link.syns_s) == (False, [0])

    link.error = OSError(errno.ENETUNREACH, "Network is unreachable")
    with pytest.raises(Unreachable, match="Network is unreachable") as error:
        await dial(dialer)
    assert error.value.timed_out
    assert link.syns_s[1:31] == list(range(0, 60, 2))


@pytest.mark.parametrize("addresses", [(PARENT, PARENT_IPV6), (PARENT_IPV6, PARENT)])
async def test_an_address_without_a_route_does_not_hide_a_refusal(
    link: Link, dialer: ContactDialer, addresses: tuple[str, str]
) -> None:
    """A host without IPv6 must still back off from a dual-stack parent."""
    link.errors = {
        PARENT: OSError(errno.ECONNREFUSED, "Connection refused"),
        PARENT_IPV6: OSError(errno.ENETUNREACH, "Network is unreachable"),
    }
    with pytest.raises(Unreachable) as error:
        await dial(dialer, *addresses)
    assert error.value.causes == {PARENT: "Connection refused", PARENT_IPV6: "Network is unreachable"}
    assert not error.value.timed_out
    assert link.now_s <= 4


async def test_a_connection_with_heartbeats_is_not_probed(link: Link, dialer: ContactDialer) -> None:
    async with await dial(dialer) as connection:
        for _ in range(10):
            await asyncio.sleep(HEARTBEAT_S + 1)
            connection.channel.receive()
        assert link.syns_s == [0]


async def test_a_silent_connection_is_kept_while_probes_are_answered(link: Link, dialer: ContactDialer) -> None:
    async with await dial(dialer) as connection:
        await asyncio.sleep(60)
        assert len(link.syns_s) > 1
        assert (connection.is_cut_off, connection.channel.is_closed, len(link.handshakes_s)) == (False, False, 1)


async def test_a_dead_connection_is_closed_once_its_replacement_is_ready(link: Link, dialer: ContactDialer) -> None:
    async with await dial(dialer) as dead:
        await link.gap(12)
        assert link.syns_s == [0, 9.4, 11.4, 13.4]
        await asyncio.sleep(3.3)
        assert (dead.is_cut_off, dead.channel.is_closed) == (True, False)
        await asyncio.sleep(0.2)
        assert dead.channel.is_closed
    async with await dial(dialer) as replacement:
        assert (link.now_s, link.handshakes_s) == (17.9, [0.6, 16.0])
        assert not replacement.is_cut_off


async def test_a_connection_that_recovers_is_kept(link: Link, dialer: ContactDialer) -> None:
    async with await dial(dialer) as connection:
        await link.gap(12)
        await asyncio.sleep(3)
        assert len(link.handshakes_s) == 2
        connection.channel.receive()
        await asyncio.sleep(HEARTBEAT_S)
        assert (connection.is_cut_off, connection.channel.is_closed, link.open_count) == (False, False, 1)


async def test_closing_a_connection_that_has_recovered_stops_its_replacement(link: Link, dialer: ContactDialer) -> None:
    """An agent with a connection schedule may not dial again for days."""
    async with await dial(dialer) as connection:
        await link.gap(12)
        await asyncio.sleep(3)
        assert len(link.handshakes_s) == 2
        connection.channel.receive()
    syn_count = len(link.syns_s)
    await asyncio.sleep(60)
    assert (link.open_count, len(link.syns_s)) == (0, syn_count)


async def test_a_silent_connection_is_closed_if_its_server_refuses(link: Link, dialer: ContactDialer) -> None:
    async with await dial(dialer) as connection:
        link.error = ConnectionRefusedError()
        await asyncio.sleep(HEARTBEAT_S + 2.1)
        assert (connection.is_cut_off, connection.channel.is_closed) == (False, True)


async def test_another_replica_is_found_if_the_first_drops_packets(link: Link, dialer: ContactDialer) -> None:
    link.dead_targets = {PARENT}
    dialling = dial(dialer, PARENT, STANDBY)
    await link.gap(31)
    async with await dialling as connection:
        assert (connection.route.target, link.handshakes_s) == (STANDBY, [32.6])


@pytest.mark.parametrize("has_failed", [False, True])
async def test_the_last_addresses_are_used_while_dns_is_unreachable(
    link: Link, dialer: ContactDialer, monkeypatch: pytest.MonkeyPatch, has_failed: bool
) -> None:
    async def dial_name(answer: list[str] | None) -> str:
        lookup: Future[list[str]] = Future()
        lookup.set_running_or_notify_cancel()
        if answer is not None:
            lookup.set_result(answer)
        elif has_failed:
            lookup.set_exception(socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution"))
        monkeypatch.setattr(dialer_module, "resolve", lambda _: lookup)
        async with await dial(dialer, "hub.example:7400") as connection:
            if not lookup.done():
                lookup.set_exception(TimeoutError())
            return connection.route.target

    assert [await dial_name(answer) for answer in ([PARENT], None, [STANDBY])] == [PARENT, PARENT, STANDBY]
    assert link.syns_s == [0, 2.4, 4.8]
