"""A relay that stops reading its stream, with real HTTP/2 flow control."""

import asyncio
import contextlib

import grpc
import pytest

from controller.nodelink.relay.stream import MAX_QUEUED_RESPONSES
from federation.events.aspects import ACTUAL_STATE
from souverix.agent.v1 import relay_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.buffered_report_steps import behind as behind
from tests.unit.controller.nodelink.buffered_report_steps import buffered_reports, send_buffered_reports
from tests.unit.controller.nodelink.conftest import controller as controller
from tests.unit.controller.nodelink.conftest import directory as directory
from tests.unit.controller.nodelink.conftest import relay as relay
from tests.unit.controller.nodelink.scripted_links import ScriptedRelay, build_report
from tools.lab.waiting import DEADLINE_S, until

#: The data sent to a node whose relay does not read, which is many times a stream's window.
FRAMES, FRAME_BYTES = 100, 100_000


@pytest.mark.usefixtures("behind")
async def test_stalled_relay_is_disconnected_and_its_buffered_reports_are_applied_once(
    controller: Controller, relay: ScriptedRelay
) -> None:
    [stream] = controller.host.relay_links.streams.values()
    # More than an unread connection can buffer. Only responses bypass the send window.
    for _ in range(FRAMES):
        stream.respond(relay_pb2.RelayLinkServiceConnectResponse(buffered_reports={"problem": "x" * FRAME_BYTES}))
    await relay.send(buffered_reports=buffered_reports(build_report(1, "v1")))
    await until(lambda: controller.body(ROOT, "nodes/n1", ACTUAL_STATE))
    notifications = 0
    async with asyncio.timeout(DEADLINE_S):
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while controller.host.relay_links.streams:
                notifications += 1
                await relay.send(heartbeats=relay_pb2.HeartbeatBatch(number=notifications))
        await until(lambda: not controller.host.relay_links.streams)
    assert notifications > MAX_QUEUED_RESPONSES - FRAMES
    again = ScriptedRelay(controller)
    await again.handshake()
    offset = controller.replica.state.next_offset
    ack = await send_buffered_reports(again, buffered_reports(build_report(1, "v1")))
    assert (ack.sequence, ack.problem) == (1, "")
    assert controller.replica.state.next_offset == offset
