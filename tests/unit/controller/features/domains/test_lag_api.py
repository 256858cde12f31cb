"""Tests queries of a domain's sync lag history."""

import time
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest

from controller.features.domains.lag_history import Lag, LagHistory
from federation.writes.domains import full_autonomy
from souverix.v1 import domain_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, serve_zone

CONTROLLER = "global-control"


@pytest.fixture
async def zone(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_zone(tmp_path, full_autonomy()) as (controller, _):
        yield controller


@pytest.fixture
def now(tmp_path: Path) -> int:
    """The current minute. The 50 hours before were measured, except the last 30 minutes."""
    now = int(time.time()) // 60
    history = LagHistory(tmp_path / "lag")
    for ago in range(30, 3000):
        history.add({CONTROLLER: Lag(now - ago, ago, None if ago > 40 else 7)})
    return now


async def test_last_hour_is_returned_per_minute_without_missing_points(zone: Controller, now: int) -> None:
    reply = await zone.stub.GetDomainLag(domain_pb2.GetDomainLagRequest(domain=ROOT))
    assert reply.controller == CONTROLLER
    assert reply.interval.seconds == 60
    newest = reply.points[-1]
    assert newest.start_time.seconds == (now - 30) * 60
    assert (newest.behind.seconds, newest.waiting_events) == (30, 7)
    assert 28 <= len(reply.points) <= 30
    assert not reply.points[0].HasField("waiting_events")
    assert 2970 < reply.usual.behind.seconds < 3000
    assert not reply.usual.HasField("waiting_events")


async def test_long_period_is_downsampled_to_maximum_values(zone: Controller, now: int) -> None:
    request = domain_pb2.GetDomainLagRequest(domain=ROOT, max_points=10)
    request.start_time.FromSeconds((now - 2000) * 60)
    request.end_time.FromSeconds((now - 1000) * 60)
    reply = await zone.stub.GetDomainLag(request)
    assert reply.interval.seconds == 100 * 60
    assert 9 <= len(reply.points) <= 10
    for point in reply.points:
        first = point.start_time.seconds // 60
        assert point.behind.seconds == now - first


async def test_lag_baseline_has_a_minimum(zone: Controller, tmp_path: Path) -> None:
    now = int(time.time()) // 60
    for ago in range(1500, 3100):
        LagHistory(tmp_path / "lag").add({CONTROLLER: Lag(now - ago, 0, 0)})
    reply = await zone.stub.GetDomainLag(domain_pb2.GetDomainLagRequest(domain=ROOT))
    assert (reply.usual.behind.seconds, reply.usual.waiting_events) == (60, 100)


async def test_local_domain_has_no_lag(zone: Controller) -> None:
    reply = await zone.stub.GetDomainLag(domain_pb2.GetDomainLagRequest(domain="edge-a1"))
    assert reply.controller == "edge-a1-control"
    assert not reply.points


async def test_invalid_requests_are_rejected(zone: Controller) -> None:
    for request, expected in (
        (domain_pb2.GetDomainLagRequest(), grpc.StatusCode.INVALID_ARGUMENT),
        (domain_pb2.GetDomainLagRequest(domain="nowhere"), grpc.StatusCode.NOT_FOUND),
        (domain_pb2.GetDomainLagRequest(domain=ROOT, max_points=-1), grpc.StatusCode.INVALID_ARGUMENT),
    ):
        error = await expect_rpc_error(zone.stub.GetDomainLag(request))
        assert error.code is expected
