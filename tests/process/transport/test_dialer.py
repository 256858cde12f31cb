"""The dialer with real sockets, TLS and a proxy."""

import asyncio
import os
import socket
import threading
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

import grpc
import pytest

from souverix.dial import attempts, routes
from souverix.dial.attempts import open_socket
from souverix.dial.contacts import ContactDialer
from souverix.dial.dialer import Dialer, Unreachable, run_blocking
from souverix.dial.forwarding import ForwardedSocket
from souverix.dial.proxies import Proxy, split_host_port
from souverix.dial.routes import Route
from souverix.trust.certificates import to_der
from souverix.trust.channels import ClientTls, ListenerTls
from souverix.trust.files import ReloadedCredentials
from souverix.trust.identity import Kind
from tests.support.builders.certificates import CertificateTree
from tools.lab.http_proxy import HttpProxy
from tools.lab.tcp_proxy import TcpProxy
from tools.lab.waiting import until

ZONE = "edge-zone-a1"


@dataclass
class Hub:
    """A controller's listeners at 127.0.0.2 and 127.0.0.3, and what names resolve to."""

    port: int
    tls: ClientTls
    certificate: bytes
    names: dict[str, list[str]]

    def at(self, host: str) -> str:
        return f"{host}:{self.port}"


@pytest.fixture
async def hub(certificate_tree: CertificateTree, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Hub]:
    credentials = ReloadedCredentials(certificate_tree.controller(ZONE))
    server = grpc.aio.server()
    port = server.add_secure_port("127.0.0.2:0", ListenerTls(credentials).credentials())
    server.add_secure_port(f"127.0.0.3:{port}", ListenerTls(credentials).credentials())
    await server.start()
    node = certificate_tree.leaf(ZONE, Kind.NODE, "n1").read()
    hub = Hub(port, ClientTls.from_credentials(node, node.controller_name()), to_der(credentials.current.leaf), {})
    real, over = socket.getaddrinfo, threading.Event()

    def resolve(host: str | bytes, *arguments: Any, **options: Any) -> list[Any]:
        if isinstance(host, str):
            return real(host, *arguments, **options)
        if host == b"hangs.example":
            over.wait()
        if host.decode() not in hub.names:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [address_info for ip in hub.names[host.decode()] for address_info in real(ip, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(routes, "MIN_STAGGER_S", 0.1)
    yield hub
    over.set()
    await server.stop(0)


NewDialer = Callable[..., Dialer]


@pytest.fixture(params=[Dialer, partial(ContactDialer, lambda: 5.0)], ids=["continuous", "opportunistic"])
def new_dialer(request: pytest.FixtureRequest) -> Any:
    return request.param


async def target_of(dialer: Dialer, hub: Hub, *addresses: str) -> routes.Route:
    async with await dialer.open(addresses, hub.tls) as connection:
        assert connection.is_ready()
        return connection.route


async def test_every_resolved_address_is_tried_and_dns_is_queried_again(hub: Hub, new_dialer: NewDialer) -> None:
    name = hub.at("hub.example")
    async with new_dialer(environment={}) as dialer:
        with pytest.raises(Unreachable, match="DNS lookup failed"):
            await dialer.open([name], hub.tls)
        hub.names["hub.example"] = ["127.0.0.9", "127.0.0.2", "127.0.0.3"]
        first = await target_of(dialer, hub, name)
        assert dialer.record_rejection(first)
        second = await target_of(dialer, hub, name)
        assert not dialer.record_rejection(second)
    assert {first.target, second.target} == {hub.at("127.0.0.2"), hub.at("127.0.0.3")}


async def test_leader_hint_is_followed_with_server_name_verification(
    hub: Hub, new_dialer: NewDialer, certificate_tree: CertificateTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy host, the standby would otherwise be dialled again before the stranger's handshake has failed.
    monkeypatch.setattr("souverix.dial.routes.RouteHistory.stagger_s", 60.0)
    stranger = grpc.aio.server()
    credentials = ReloadedCredentials(certificate_tree.controller("region-a"))
    port = stranger.add_secure_port("127.0.0.1:0", ListenerTls(credentials).credentials())
    await stranger.start()
    try:
        async with new_dialer(environment={}) as dialer:
            standby = await target_of(dialer, hub, hub.at("127.0.0.2"))
            assert dialer.record_rejection(standby, f"127.0.0.1:{port}")
            with pytest.raises(Unreachable, match=f"127.0.0.1:{port}"):
                await dialer.open([standby.address], hub.tls)
            assert dialer.record_rejection(await target_of(dialer, hub, standby.address), hub.at("127.0.0.3"))
            assert (await target_of(dialer, hub, standby.address)).target == hub.at("127.0.0.3")
    finally:
        await stranger.stop(0)


async def test_hint_cannot_add_an_address_when_several_are_configured(hub: Hub, new_dialer: NewDialer) -> None:
    async with TcpProxy("127.0.0.3", hub.port) as tunnel, new_dialer(environment={}) as dialer:
        tunnel.cut()
        addresses = (tunnel.endpoint, hub.at("127.0.0.2"))
        for _ in range(3):
            standby = await target_of(dialer, hub, *addresses)
            assert standby.target == hub.at("127.0.0.2")
            dialer.record_rejection(standby, hub.at("127.0.0.3"))


async def test_slow_leader_gets_one_handshake_even_if_its_standby_responds_first(
    hub: Hub, new_dialer: NewDialer
) -> None:
    async with TcpProxy("127.0.0.3", hub.port) as leader, new_dialer(environment={}) as dialer:
        leader.stall()
        addresses = (leader.endpoint, hub.at("127.0.0.2"))
        for _ in range(3):
            standby = await target_of(dialer, hub, *addresses)
            assert standby.address == hub.at("127.0.0.2")
            dialer.record_rejection(standby, leader.endpoint)
        await until(lambda: leader.connections == 1, "the leader's connection")
        (first,) = leader.clients
        leader.heal()
        while (connection := await dialer.open(addresses, hub.tls)).route == standby:
            await connection.close()
            dialer.record_rejection(standby, leader.endpoint)
        async with connection:
            assert [client.fileno() for client in leader.clients] == [first.fileno()]


async def test_hung_dns_lookup_does_not_delay_other_addresses_even_in_blocking_mode(hub: Hub) -> None:
    def dial() -> str:
        dialer = Dialer(is_blocking=True, environment={})
        connection = run_blocking(dialer.open([hub.at("hangs.example"), hub.at("127.0.0.2")], hub.tls))
        run_blocking(connection.close())
        return connection.route.target

    assert await asyncio.to_thread(dial) == hub.at("127.0.0.2")


async def test_unresponsive_address_is_reported_on_timeout(hub: Hub) -> None:
    async with TcpProxy("127.0.0.2", hub.port) as silent:
        silent.swallow_replies()
        with pytest.raises(Unreachable, match=r"timed out after 0\.3 s") as unreachable:
            await Dialer().open([silent.endpoint], hub.tls, 0.3)
        assert unreachable.value.timed_out
        await until(lambda: not silent.connections, "the attempt to be closed")


async def test_hostname_resolvable_only_by_the_proxy_is_reachable(hub: Hub, new_dialer: NewDialer) -> None:
    with HttpProxy({"hub.example": "127.0.0.2"}, "site:p@ss") as proxy:
        dialer = new_dialer(environment={"https_proxy": f"http://site:p%40ss@{proxy.endpoint}"})
        route = await target_of(dialer, hub, hub.at("hub.example"))
        assert await dialer.fetch_certificate([route.address], None) == (route, hub.certificate)
        assert proxy.asked == [route.address] * 2


async def test_a_probe_reaches_a_proxy_whose_first_address_drops_packets(hub: Hub) -> None:
    hub.names["proxy.example"] = ["127.0.0.9", "127.0.0.1"]
    with HttpProxy({"hub.example": "127.0.0.2"}) as proxy:
        _, port = split_host_port(proxy.endpoint)
        # The kernel drops SYNs while a listener's queue is full.
        with socket.create_server(("127.0.0.9", port), backlog=0), socket.create_connection(("127.0.0.9", port)):
            dialer = ContactDialer(lambda: 5.0, environment={"https_proxy": f"proxy.example:{port}"})
            assert (await target_of(dialer, hub, hub.at("hub.example"))).proxy is not None


async def test_working_direct_route_is_retained_and_plaintext_is_never_proxied(hub: Hub, new_dialer: NewDialer) -> None:
    with HttpProxy({}) as proxy:
        dialer = new_dialer(environment={"https_proxy": proxy.endpoint})
        assert (await target_of(dialer, hub, hub.at("127.0.0.2"))).proxy is None
        with pytest.raises(Unreachable):
            await dialer.open([hub.at("127.0.0.9")], None)
        assert proxy.asked == []


async def test_connection_refused_error_is_concise(hub: Hub, new_dialer: NewDialer) -> None:
    address = hub.at("127.0.0.9")
    with pytest.raises(Unreachable, match=f"^{address}: (connect: )?Connection refused"):
        await new_dialer(environment={}).open([address], hub.tls)


@pytest.mark.parametrize(
    ("password", "advice"),
    [("secret-2", "407; set valid credentials"), ("secret-1", "403; configure the proxy to allow CONNECT")],
)
async def test_proxy_rejection_is_reported_without_the_password(
    hub: Hub, new_dialer: NewDialer, password: str, advice: str
) -> None:
    with HttpProxy({}, "site:secret-1") as proxy:
        dialer = new_dialer(environment={"https_proxy": f"http://site:{password}@{proxy.endpoint}"})
        addresses = [hub.at("hub.example")]
        for dial in (dialer.open(addresses, hub.tls), dialer.fetch_certificate(addresses, None)):
            with pytest.raises(Unreachable, match=f"via proxy {proxy.endpoint}.*{advice}") as error:
                await dial
            assert "secret" not in str(error.value)


def test_a_rejected_proxy_connection_is_closed_while_its_error_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    ours, proxy = socket.socketpair()
    with ours, proxy:
        monkeypatch.setattr(socket, "create_connection", lambda *_: ours)
        monkeypatch.setattr(socket.socket, "setsockopt", lambda *_: None)
        proxy.sendall(b"HTTP/1.1 403 Forbidden\r\n\r\n")
        route = Route("hub.example:7400", "hub.example:7400", Proxy("proxy.example:3128"))
        with pytest.raises(OSError, match="403") as _kept:
            attempts.connect(route, timeout_s=60)
        assert ours.fileno() == -1


async def test_abandoned_socket_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    late, connecting, connected = socket.socket(), threading.Event(), threading.Event()

    def connect(*_: Any) -> socket.socket:
        connecting.set()
        connected.wait()
        return late

    monkeypatch.setattr(socket, "create_connection", connect)
    opening = asyncio.create_task(open_socket(routes.Route("far:1", "far:1")))
    await until(connecting.is_set, "the attempt")
    opening.cancel()
    await asyncio.gather(opening, return_exceptions=True)
    connected.set()
    await until(lambda: late.fileno() == -1, "the socket to be closed")


async def test_expired_client_or_server_certificate_is_reported(
    hub: Hub, new_dialer: NewDialer, certificate_tree: CertificateTree
) -> None:
    then = certificate_tree.made_at - timedelta(minutes=4)
    expired = certificate_tree.leaf(ZONE, Kind.CONTROLLER, "c", at=then, lifetime=timedelta(minutes=1))
    with pytest.raises(Unreachable, match="the client certificate expired at"):
        await new_dialer().open([hub.at("127.0.0.2")], ClientTls.from_credentials(expired.read(), hub.tls.server_name))
    server = grpc.aio.server()
    credentials = ListenerTls(ReloadedCredentials(expired)).credentials()
    port = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    with pytest.raises(Unreachable, match="the server certificate has expired according to the local clock"):
        await new_dialer().open([f"127.0.0.1:{port}"], hub.tls)
    await server.stop(0)


async def test_forwarded_socket_serves_no_other_process(monkeypatch: pytest.MonkeyPatch) -> None:
    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"hello")
        writer.close()

    async def read_greeting() -> bytes:
        reader, writer = await asyncio.open_unix_connection(path)
        try:
            return await reader.read()
        finally:
            writer.close()

    async with await asyncio.start_server(greet, "127.0.0.1") as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        forwarded = await ForwardedSocket.connect(Route(address, address))
        path = forwarded.listen().replace("unix-abstract:", "\0")
        with monkeypatch.context() as patch:
            patch.setattr(os, "getpid", os.getppid)
            assert await read_greeting() == b""
        # The second channel needs a new TCP connection.
        assert [await read_greeting(), await read_greeting()] == [b"hello", b"hello"]
        forwarded.close()
