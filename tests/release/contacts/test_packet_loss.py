"""`ContactDialer` with real TCP, TLS and gRPC, on a link that drops packets.

No choice of gRPC's reconnect and keepalive options passes all these tests, and a TCP proxy would hide that. As before
Linux 6.5, the kernel doubles the SYN timeout from the start, unless a test says otherwise.
"""

import asyncio
import contextlib
import socket
import tempfile
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest

from souverix.dial.contacts import PROBE_INTERVAL_S, ContactDialer
from souverix.dial.dialer import Connection
from souverix.dial.forwarding import ForwardedSocket
from souverix.dial.proxies import Proxy
from souverix.dial.routes import Route
from souverix.trust.channels import ClientTls, ListenerTls
from souverix.trust.files import ReloadedCredentials
from souverix.trust.identity import Kind
from tests.support.builders.certificates import CertificateTree
from tools.lab.namespaces import NetworkNamespace, isolated, run_ip
from tools.lab.packet_link import SATELLITE, PacketLink, Shape
from tools.lab.waiting import until

PORT = 7400
HEARTBEAT_S = 5.0

#: What a busy machine may add to a timer.
SLACK_S = 1.0

#: The states of /proc/net/tcp.
ESTABLISHED, SYN_SENT = "01", "02"


@dataclass
class Site:
    """A dialer, and its link to a server."""

    link: PacketLink
    dialer: ContactDialer
    tls: ClientTls
    #: Lets the server respond to `Greet`.
    may_greet: asyncio.Event

    def dial(self) -> asyncio.Task[Connection]:
        return asyncio.create_task(self.dialer.open([f"{self.link.remote_host}:{PORT}"], self.tls))

    async def gap(self, duration_s: float) -> list[float]:
        """Drops all packets for a time. Returns when each new socket started connecting, in seconds since the cut."""
        self.link.cut()
        start_s, starts_s = time.monotonic(), dict[str, float]()
        while (elapsed_s := time.monotonic() - start_s) < duration_s:
            connecting = [inode for state, inode in list_sockets() if state == SYN_SENT]
            assert len(connecting) <= 3
            starts_s = dict.fromkeys(connecting, elapsed_s) | starts_s
            await asyncio.sleep(0.1)
        self.link.heal()
        return sorted(starts_s.values())


def list_sockets() -> list[tuple[str, str]]:
    """Returns the state and inode of every TCP socket in this network namespace, including closed ones that linger."""
    tables = (Path("/proc/thread-self/net", name) for name in ("tcp", "tcp6"))
    rows = (line.split() for table in tables if table.exists() for line in table.read_text().splitlines()[1:])
    return [(row[3], row[9]) for row in rows]


def list_socket_states() -> list[str]:
    return [state for state, _ in list_sockets()]


def set_linear_syn_timeouts(count: int) -> None:
    if (sysctl := Path("/proc/sys/net/ipv4/tcp_syn_linear_timeouts")).exists():
        sysctl.write_text(str(count))


def assert_probed(syns_s: list[float], *, from_s: float, until_s: float) -> None:
    assert syns_s[0] <= from_s + SLACK_S
    for earlier_s, later_s in zip(syns_s, [*syns_s[1:], until_s], strict=True):
        assert later_s - earlier_s <= PROBE_INTERVAL_S + SLACK_S
    assert len(syns_s) <= until_s / PROBE_INTERVAL_S + 1


async def get_client_address(connection: Connection) -> bytes:
    return bytes(await connection.channel.unary_unary("/test/GetPeer")(b"", timeout=60))


@contextlib.asynccontextmanager
async def open_site(shape: Shape = SATELLITE, linear_syn_timeouts: int = 0) -> AsyncIterator[Site]:
    async def get_peer(_: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        return context.peer().encode()

    async def greet(*_: object) -> bytes:
        await may_greet.wait()
        return b"hello"

    may_greet = asyncio.Event()
    set_linear_syn_timeouts(linear_syn_timeouts)
    with tempfile.TemporaryDirectory() as directory, NetworkNamespace() as shore, PacketLink(shore, shape) as link:
        tree = CertificateTree(Path(directory))
        node = tree.leaf("region-a", Kind.NODE, "n1").read()
        tls = ClientTls.from_credentials(node, node.controller_name())
        handlers: dict[str, Any] = {
            "GetPeer": grpc.unary_unary_rpc_method_handler(get_peer),
            "Greet": grpc.unary_unary_rpc_method_handler(greet),
        }
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("test", handlers)])
        credentials = ListenerTls(ReloadedCredentials(tree.controller("region-a"))).credentials()
        with shore.entered():
            server.add_secure_port(f"{link.remote_host}:{PORT}", credentials)
        await server.start()
        try:
            async with ContactDialer(lambda: HEARTBEAT_S, environment={}) as dialer:
                yield Site(link, dialer, tls, may_greet)
            await until(lambda: not list_socket_states(), "all sockets are gone", timeout_s=5)
        finally:
            await server.stop(0)


@pytest.mark.parametrize("linear_syn_timeouts", [0, 4])
@isolated
async def test_a_gap_is_probed_without_piling_up_sockets(linear_syn_timeouts: int) -> None:
    async with open_site(linear_syn_timeouts=linear_syn_timeouts) as site:
        dialling = site.dial()
        assert_probed(await site.gap(25), from_s=0, until_s=25)
        async with await dialling as connection:
            assert list_socket_states() == [ESTABLISHED]
            # The handshake used the first probe that got through, and not a further connection.
            first_port = next(syn.source_port for syn in site.link.syns if not syn.was_dropped)
            assert (await get_client_address(connection)).endswith(b":%d" % first_port)


@pytest.mark.parametrize("round_trip_s", [2.4, 6.0])
@isolated
async def test_a_slow_handshake_is_not_restarted(round_trip_s: float) -> None:
    async with open_site(SATELLITE._replace(round_trip_s=round_trip_s)) as site, await site.dial() as connection:
        assert (await get_client_address(connection)).endswith(b":%d" % site.link.syns[0].source_port)


@isolated
async def test_the_round_trip_of_a_proxy_beyond_the_link_covers_a_whole_probe() -> None:
    """Otherwise, every probe of a busy server would look like the end of a gap, and restart the handshake."""

    async def accept_tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        writer.close()

    with NetworkNamespace() as shore, PacketLink(shore, SATELLITE) as link:
        with shore.entered():
            listener = socket.create_server((link.remote_host, PORT))
        async with await asyncio.start_server(accept_tunnel, sock=listener):
            route = Route("hub.example:7400", "hub.example:7400", Proxy(f"{link.remote_host}:{PORT}"))
            forwarded = await ForwardedSocket.connect(route)
            forwarded.close()
    assert forwarded.round_trip_s >= 2 * SATELLITE.round_trip_s


@isolated
async def test_a_connection_survives_a_fade() -> None:
    async with open_site() as site, await site.dial() as connection:
        address = await get_client_address(connection)
        _, later_address = await asyncio.gather(site.gap(5), get_client_address(connection))
        assert later_address == address


@isolated
async def test_a_handshake_that_was_cut_off_does_not_delay_the_next_contact() -> None:
    async with open_site() as site:
        dialling = site.dial()
        await until(lambda: ESTABLISHED in list_socket_states(), "TCP has connected")
        assert_probed(await site.gap(30), from_s=PROBE_INTERVAL_S, until_s=30)
        async with await asyncio.wait_for(dialling, timeout=10) as connection:
            assert not (await get_client_address(connection)).endswith(b":%d" % site.link.syns[0].source_port)
            assert list_socket_states() == [ESTABLISHED]


@pytest.mark.parametrize("is_busy", [False, True])
@isolated
async def test_a_dead_connection_does_not_delay_the_next_contact(is_busy: bool) -> None:
    """A busy connection hears the server after the gap, but is still waiting to retransmit its own data."""
    async with open_site() as site:
        # The client retransmits about 4, 11, 25 and 54 seconds into the gap.
        run_ip(f"route add {site.link.remote_host}/32 via {site.link.remote_host} rto_min 3s")
        async with await site.dial() as dead:
            greeting = dead.channel.unary_unary("/test/Greet")(b"")
            address = await get_client_address(dead)
            await asyncio.sleep(1)  # The server gets all acknowledgements, and has nothing to retransmit.
            site.link.cut()
            uploads = [dead.channel.unary_unary("/test/GetPeer")(bytes(20_000))] if is_busy else []
            assert_probed(await site.gap(35), from_s=HEARTBEAT_S + PROBE_INTERVAL_S, until_s=35)
            if is_busy:
                site.may_greet.set()
                assert await greeting == b"hello"
            await until(lambda: not dead.is_ready(), "the dead connection is closed", timeout_s=10)
            assert dead.is_cut_off
            assert all([await upload.code() is grpc.StatusCode.UNAVAILABLE for upload in uploads])
        syn_count = len(site.link.syns)
        async with await site.dial() as replacement:
            assert await get_client_address(replacement) != address
            assert len(site.link.syns) == syn_count
