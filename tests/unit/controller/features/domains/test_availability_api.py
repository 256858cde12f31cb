"""Tests availability reports built from transitions in a real event log."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.fleet.state_view import timestamp
from controller.rpc.history import HistoryReader
from federation.events.aspects import LINK_STATE
from souverix.v1 import availability_pb2, connectivity_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, serve_root, write_report

HOUR_MS = 3_600_000
#: 2023-11-01, long before the tests write anything.
START_MS = 1_698_796_800_000
LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE
AUTONOMOUS = connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path) as controller:
        await controller.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n1", domain=ROOT))
        yield controller


async def went(root: Controller, mode: Any, hour: float, previous: Any = 0) -> None:
    """The mode of n1 changes, so many hours after the start of the period."""
    since = timestamp(START_MS + int(hour * HOUR_MS))
    body = connectivity_pb2.LinkState(mode=mode, previous_mode=previous, since=since)
    await write_report(root, body, LINK_STATE)


async def reported(
    root: Controller, hours: float = 24, **asked: Any
) -> tuple[list[availability_pb2.NodeAvailability], availability_pb2.AvailabilitySummary]:
    request = availability_pb2.ReportAvailabilityRequest(
        start_time=timestamp(START_MS), end_time=timestamp(START_MS + int(hours * HOUR_MS)), **asked
    )
    steps = [step async for step in root.stub.ReportAvailability(request)]
    assert steps[-1].HasField("summary")
    return [step.node for step in steps if step.HasField("node")], steps[-1].summary


def hours(node: availability_pb2.NodeAvailability) -> tuple[float, float, float]:
    return tuple(span.ToSeconds() / 3600 for span in (node.up, node.down, node.unknown))  # type: ignore[return-value]


async def test_durations_are_measured_between_transitions_in_the_period(root: Controller) -> None:
    await went(root, LIVE, -100)
    await went(root, AUTONOMOUS, 6, LIVE)
    await went(root, LIVE, 8, AUTONOMOUS)
    await went(root, AUTONOMOUS, 30, LIVE)
    ((node,), summary) = await reported(root, domain=ROOT)
    assert (node.node, node.domain, node.outages) == ("n1", ROOT, 1)
    assert hours(node) == (22, 2, 0)
    assert (summary.nodes, summary.incomplete_nodes) == (1, 0)


async def test_node_is_measured_from_first_contact_until_deletion(root: Controller) -> None:
    assert (await reported(root))[0] == []
    await went(root, LIVE, 20)
    ((node,), _) = await reported(root)
    assert hours(node) == (4, 0, 0)
    await root.stub.DeleteNode(node_pb2.DeleteNodeRequest(name="nodes/n1", reason="scrapped"))
    assert [hours(node) for node in (await reported(root))[0]] == [(4, 0, 0)]


async def test_transitions_beyond_the_in_memory_history_are_counted(root: Controller) -> None:
    await went(root, LIVE, -1)
    for hour in range(200):
        await went(root, AUTONOMOUS, hour + 0.5, LIVE)
        await went(root, LIVE, hour + 0.75, AUTONOMOUS)
    ((node,), _) = await reported(root, 200)
    assert hours(node) == (150, 50, 0)
    assert node.outages == 200


async def test_time_before_the_log_starts_is_reported_as_unknown(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    await went(root, LIVE, -10)
    await went(root, AUTONOMOUS, 6, LIVE)
    await went(root, LIVE, 8, AUTONOMOUS)

    async def gone(self: HistoryReader, place: Any) -> None:
        """The log starts after all events but the last."""

    monkeypatch.setattr(HistoryReader, "read_event", gone)
    ((node,), summary) = await reported(root)
    assert node.earlier_events_missing
    assert hours(node) == (16, 0, 8)
    assert summary.incomplete_nodes == 1


async def test_invalid_period_is_rejected(root: Controller) -> None:
    request = availability_pb2.ReportAvailabilityRequest(end_time=timestamp(START_MS))
    error = await expect_rpc_error(root.stub.ReportAvailability(request).read())
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "start_time")
    request.start_time.CopyFrom(request.end_time)
    error = await expect_rpc_error(root.stub.ReportAvailability(request).read())
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT
