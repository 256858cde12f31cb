"""Tests a lease whose auth token has expired. `tests/process/test_etcd_lease.py` covers the keep-alive RPC."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import Future
from unittest.mock import Mock

import pytest

from controller.eventlog.etcd import lease as lease_module
from controller.eventlog.etcd.connection import EtcdConnection
from controller.eventlog.etcd.errors import EtcdError, TokenStale
from controller.eventlog.etcd.lease import Lease
from tests.clock import Clock

TTL_S = 6


@pytest.fixture
def connection() -> Mock:
    """A connection whose logins never finish."""
    return Mock(spec=EtcdConnection, metadata=(), renew_token=lambda *_: asyncio.Event().wait())


@pytest.fixture
async def lease(
    clock: Clock, connection: Mock, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Lease]:
    """A lease whose keep-alives are all rejected because of their token."""
    rejection = Future[EtcdError]()
    rejection.set_result(TokenStale("invalid auth token"))
    monkeypatch.setattr(Lease, "_send", Mock(return_value=rejection))
    monkeypatch.setattr(lease_module, "now_s", asyncio.get_running_loop().time)
    lease = Lease(connection, 7, TTL_S, lease_module.now_s())
    lease.keep_alive()
    yield lease
    await lease.abandon()


async def test_hung_login_fails_over_before_the_lease_expires(
    clock: Clock, connection: Mock, lease: Lease
) -> None:
    await clock.advance(seconds=TTL_S / 2 + 0.1)
    connection.mark_unhealthy.assert_called()
    assert lease.valid


async def test_hung_login_does_not_delay_the_loss_notification(clock: Clock, lease: Lease) -> None:
    lost = asyncio.create_task(lease.lost())
    await clock.advance(seconds=TTL_S + 0.1)
    assert lost.done()
