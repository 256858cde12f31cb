"""Tests expired auth tokens and late replies. `tests/process/test_etcd_lease.py` covers the keep-alive RPC."""

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import Future
from unittest.mock import Mock

import pytest

from controller.eventlog.etcd import lease as lease_module
from controller.eventlog.etcd.connection import EtcdConnection
from controller.eventlog.etcd.errors import EtcdError, TokenStale
from controller.eventlog.etcd.lease import Lease
from souverix.etcdrpc import etcdrpc_pb2
from tests.support.clock import Clock

TTL_S = 6


@pytest.fixture
def connection() -> Mock:
    """A connection whose logins never finish."""
    return Mock(spec=EtcdConnection, metadata=(), renew_token=lambda *_: asyncio.Event().wait())


@pytest.fixture
async def lease(clock: Clock, connection: Mock, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Lease]:
    """A lease whose keep-alives are all rejected because of their token."""
    rejection = Future[EtcdError]()
    rejection.set_result(TokenStale("invalid auth token"))
    monkeypatch.setattr(Lease, "_send", Mock(return_value=rejection))
    monkeypatch.setattr(lease_module, "now_s", asyncio.get_running_loop().time)
    lease = Lease(connection, 7, TTL_S, lease_module.now_s())
    lease.keep_alive()
    yield lease
    await lease.abandon()


async def test_hung_login_fails_over_before_the_lease_expires(clock: Clock, connection: Mock, lease: Lease) -> None:
    await clock.advance(seconds=TTL_S / 2 + 0.1)
    connection.mark_unhealthy.assert_called()
    assert lease.valid


async def test_hung_login_does_not_delay_the_loss_notification(clock: Clock, lease: Lease) -> None:
    lost = asyncio.create_task(lease.lost())
    await clock.advance(seconds=TTL_S + 0.1)
    assert lost.done()


async def test_late_reply_with_zero_ttl_reports_the_loss_immediately(
    clock: Clock, connection: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    late, retry = Future[None](), Future[None]()
    retry.set_result(None)
    submit = Mock(side_effect=[late, retry])
    monkeypatch.setattr(lease_module, "ThreadPoolExecutor", lambda *_: Mock(submit=submit))
    connection.get_member.return_value = member = Mock()
    member.blocking_lease.LeaseKeepAlive.return_value = Mock(
        __next__=lambda _: etcdrpc_pb2.LeaseKeepAliveResponse(TTL=0)
    )
    monkeypatch.setattr(lease_module, "now_s", asyncio.get_running_loop().time)
    lease = Lease(connection, 7, TTL_S, lease_module.now_s())
    lease.keep_alive()
    lost = asyncio.create_task(lease.lost())
    await clock.advance(seconds=TTL_S / 3 - 0.1)
    assert submit.call_count == 2
    assert not lost.done()

    [receive_late_reply] = submit.call_args_list[0].args
    late.set_result(receive_late_reply())
    await clock.advance(seconds=0.001)

    assert lost.done()
    await lease.abandon()
