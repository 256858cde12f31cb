"""Tests how long a lease is considered valid, using a fake clock and real gRPC threads."""

import asyncio
import threading
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc
import pytest

from controller.eventlog.etcd import lease as under_test
from controller.eventlog.etcd.connection import EtcdConnection
from controller.eventlog.etcd.lease import Lease
from souverix.etcdrpc import etcdrpc_pb2 as pb
from souverix.etcdrpc import etcdrpc_pb2_grpc as rpc

TTL_S = 100.0

#: With this TTL, an unanswered ping times out after 0.1 s.
SHORT_TTL_S = 0.6


class Ping:
    """One ping at the server."""

    def __init__(self) -> None:
        self.arrived = asyncio.Event()
        #: The server answers once this is set.
        self.answer = asyncio.Event()
        #: Set when the lease has consumed the response.
        self.taken = asyncio.Event()


class Etcd(rpc.LeaseServicer):
    """A member that renews leases."""

    def __init__(self) -> None:
        self.address = ""
        self.now_s = 0.0
        self.mark_unhealthy = Mock()
        #: The latency of each ping.
        self.takes_s = 0.0
        self.ttl_s = int(TTL_S)
        #: By number, from 1.
        self.pings: defaultdict[int, Ping] = defaultdict(Ping)
        self._asked = 0

    async def LeaseKeepAlive(  # noqa: N802
        self, requests: AsyncIterator[pb.LeaseKeepAliveRequest], context: Any
    ) -> AsyncIterator[pb.LeaseKeepAliveResponse]:
        self._asked += 1
        ping = self.pings[self._asked]
        context.add_done_callback(lambda _: ping.taken.set())
        async for request in requests:
            self.now_s += self.takes_s
            ping.arrived.set()
            await ping.answer.wait()
            yield pb.LeaseKeepAliveResponse(ID=request.ID, TTL=self.ttl_s)


@pytest.fixture
async def etcd(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Etcd]:
    etcd, server = Etcd(), grpc.aio.server()
    monkeypatch.setattr(under_test, "now_s", lambda: etcd.now_s)
    rpc.add_LeaseServicer_to_server(etcd, server)
    etcd.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    yield etcd
    await server.stop(None)


@asynccontextmanager
async def kept_alive(etcd: Etcd, *, until_s: float, ttl_s: float = TTL_S) -> AsyncIterator[Lease]:
    """Provides a lease that expires at a given time unless a keep-alive renews it."""
    with grpc.insecure_channel(etcd.address) as channel:
        member = SimpleNamespace(address=etcd.address, blocking_lease=rpc.LeaseStub(channel))
        connection = Mock(
            spec=EtcdConnection,
            metadata=(),
            get_member=AsyncMock(return_value=member),
            mark_unhealthy=etcd.mark_unhealthy,
        )
        lease = Lease(connection, 7, ttl_s, until_s - ttl_s)
        lease.keep_alive()
        yield lease
        await lease.abandon()


async def test_validity_is_measured_from_the_grant_request(etcd: Etcd) -> None:
    lease = Lease(Mock(spec=EtcdConnection), 7, int(TTL_S), sent_s=10.0)
    etcd.now_s = 109.0
    assert lease.valid
    etcd.now_s = 110.0
    assert not lease.valid


async def test_keepalive_extends_the_lease_from_its_send_time(etcd: Etcd) -> None:
    etcd.takes_s = 20.0
    async with kept_alive(etcd, until_s=40.0) as lease:
        etcd.pings[1].answer.set()
        await etcd.pings[1].taken.wait()
        etcd.now_s = 99.0
        assert lease.valid
        etcd.now_s = 100.0
        assert not lease.valid


async def test_late_response_does_not_revive_a_lost_lease(etcd: Etcd) -> None:
    etcd.takes_s = 50.0
    async with kept_alive(etcd, until_s=40.0) as lease:
        etcd.pings[1].answer.set()
        await lease.lost()
        etcd.now_s = 0.0
        assert not lease.valid


async def test_lease_expired_by_the_server_is_lost_immediately(etcd: Etcd) -> None:
    etcd.ttl_s = 0
    async with kept_alive(etcd, until_s=100.0) as lease:
        etcd.pings[1].answer.set()
        await lease.lost()
        assert not lease.valid


async def test_out_of_order_response_does_not_shorten_the_lease(etcd: Etcd) -> None:
    async with kept_alive(etcd, until_s=90.0, ttl_s=SHORT_TTL_S) as lease:
        etcd.pings[2].answer.set()
        await etcd.pings[2].taken.wait()
        etcd.ttl_s = 95
        etcd.pings[1].answer.set()
        await etcd.pings[1].taken.wait()
        etcd.now_s = 99.0
        assert lease.valid


async def test_response_to_an_abandoned_keepalive_still_extends_the_lease(etcd: Etcd) -> None:
    async with kept_alive(etcd, until_s=50.0, ttl_s=SHORT_TTL_S) as lease:
        await etcd.pings[2].arrived.wait()
        etcd.pings[1].answer.set()
        await etcd.pings[1].taken.wait()
        etcd.now_s = 99.0
        assert lease.valid


async def test_keepalive_completes_while_the_event_loop_is_blocked(etcd: Etcd) -> None:
    finished = threading.Event()

    def answer(requests: Iterator[Any], context: Any) -> Iterator[pb.LeaseKeepAliveResponse]:
        context.add_callback(finished.set)
        for request in requests:
            yield pb.LeaseKeepAliveResponse(ID=request.ID, TTL=int(TTL_S))

    # This server runs in threads, so that it can respond while the loop is blocked.
    server = grpc.server(ThreadPoolExecutor(1))
    rpc.add_LeaseServicer_to_server(Mock(LeaseKeepAlive=answer), server)
    etcd.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    try:
        async with kept_alive(etcd, until_s=40.0) as lease:
            await asyncio.sleep(0)
            assert finished.wait(timeout=30)
            etcd.now_s = 99.0
            assert lease.valid
    finally:
        server.stop(None).wait()


async def test_silent_member_is_marked_unhealthy(etcd: Etcd) -> None:
    async with kept_alive(etcd, until_s=50.0, ttl_s=SHORT_TTL_S):
        await etcd.pings[2].arrived.wait()
        etcd.mark_unhealthy.assert_called()
