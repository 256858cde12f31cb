"""Tests that each report becomes an event once, in order, and only after its blobs have arrived."""

import asyncio
import zlib
from typing import Any
from unittest.mock import patch

import pytest

import controller.nodelink.reports as under_test
from controller.content.blobs import StoreFull
from controller.nodelink.report_events import last_report_sequence
from controller.nodelink.reports import (
    MAX_REPORT_BYTES,
    MAX_REPORTS_IN_FLIGHT,
    MAX_REQUESTED_CHUNKS,
    get_inventory_chunk_digests,
)
from federation.events.aspects import ACTUAL_STATE, INVENTORY, LOCAL_EVENT
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.documents import sha256_digest
from souverix.v1 import node_pb2, observation_pb2
from tests.support.builders.components import app_state
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import ControllerDirectory
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.report_steps import inventory, reports_written
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent
from tests.unit.controller.replica.manual_follower import ManualFollower
from tools.lab.waiting import until

PROTOCOL_ERROR = nodelink_pb2.LINK_END_PROTOCOL_ERROR
CHUNKS = (b"debian packages", b"python packages")


def version_of(controller: Controller) -> str:
    body = controller.body(ROOT, "nodes/n1", ACTUAL_STATE)
    return str(app_state(body).version) if body is not None else ""


async def connect_agent(controller: Controller, source: str = "s1") -> tuple[ScriptedAgent, Any]:
    agent = ScriptedAgent(controller, source=source)
    return agent, await agent.handshake()


async def test_reports_are_acknowledged_after_they_become_events(controller: Controller) -> None:
    agent, _ = await connect_agent(controller)
    await agent.report_version(1, "1.0")
    await agent.report(2, inventory=observation_pb2.Inventory(hostname="edge-7"))
    acknowledged = 0
    while acknowledged < 2:
        acknowledged = (await agent.receive("report_ack")).report_ack.sequence
    state = controller.body(ROOT, "nodes/n1", ACTUAL_STATE)
    assert app_state(state).version == "1.0"
    assert state.runtime.HasField("last_heartbeat_time")
    assert controller.body(ROOT, "nodes/n1", INVENTORY).hostname == "edge-7"
    assert last_report_sequence(controller.replica.state, ROOT, "n1", "s1") == 2


async def test_each_event_of_a_node_is_written_once(controller: Controller) -> None:
    agent, _ = await connect_agent(controller)
    before = reports_written(controller)
    for number in (1, 2, 3):
        event = observation_pb2.LocalEvent(program="backup", type="ran", text=str(number))
        await agent.report(number, local_event=event)
    while (await agent.receive("report_ack")).report_ack.sequence < 3:
        pass
    assert reports_written(controller) == before + 3
    assert controller.body(ROOT, "nodes/n1", LOCAL_EVENT).text == "3"
    agent.disconnect()
    await until(lambda: len(controller.host.node_links.links) == 0)
    _, welcome = await connect_agent(controller)
    assert welcome.welcome.reports_acknowledged == 3


async def test_backlog_is_batched_into_few_commits(controller: Controller) -> None:
    agent, _ = await connect_agent(controller)
    before = controller.replica.state.next_offset
    for number in range(1, 65):
        await agent.report_version(number, f"v{number}")
    while (await agent.receive("report_ack")).report_ack.sequence < 64:
        pass
    assert version_of(controller) == "v64"
    assert controller.replica.state.next_offset - before < 64


async def test_resent_report_is_acknowledged_but_not_written_again(controller: Controller) -> None:
    agent, _ = await connect_agent(controller)
    for number in (1, 2):
        await agent.report(number, inventory=observation_pb2.Inventory(hostname=f"h{number}"))
    while (await agent.receive("report_ack")).report_ack.sequence < 2:
        pass
    agent.disconnect()
    await until(lambda: len(controller.host.node_links.links) == 0)
    written = reports_written(controller)
    again, welcome = await connect_agent(controller)
    assert welcome.welcome.reports_acknowledged == 2
    await again.report(3, inventory=observation_pb2.Inventory(hostname="h3"))
    assert (await again.receive("report_ack")).report_ack.sequence == 3
    assert reports_written(controller) == written + 1


async def test_report_committed_during_the_handshake_is_not_written_twice(controller: Controller) -> None:
    """An old link's commit may land between the next link's handshake and its first report."""
    agent, welcome = await connect_agent(controller)
    assert welcome.welcome.reports_acknowledged == 0

    def late_commit(proposal: Any) -> None:
        body = observation_pb2.Inventory(hostname="from the old link")
        proposal.write(ROOT, "nodes/n1", INVENTORY, body, principal="node:n1", report=("s1", 1, 0))

    await controller.submit(late_commit)
    written = reports_written(controller)
    await agent.report(1, inventory=observation_pb2.Inventory(hostname="from the old link"))
    assert (await agent.receive("report_ack")).report_ack.sequence == 1
    assert reports_written(controller) == written


async def test_report_sequence_survives_a_restart(directory: ControllerDirectory) -> None:
    async with directory.serve() as first:
        await first.create_node("n1")
        agent, _ = await connect_agent(first)
        for number in (1, 2, 3):
            await agent.report_version(number, f"v{number}")
        while (await agent.receive("report_ack")).report_ack.sequence < 3:
            pass
    async with directory.serve() as second:
        _, welcome = await connect_agent(second)
        assert welcome.welcome.reports_acknowledged == 3


async def test_new_source_starts_at_sequence_one(controller: Controller) -> None:
    agent, _ = await connect_agent(controller)
    await agent.report_version(1, "old")
    await agent.receive("report_ack")
    agent.disconnect()
    await until(lambda: len(controller.host.node_links.links) == 0)
    renewed, welcome = await connect_agent(controller, source="s2")
    assert welcome.welcome.reports_acknowledged == 0
    await renewed.report_version(1, "new")
    await renewed.receive("report_ack")
    assert version_of(controller) == "new"


async def test_sequence_gap_closes_the_link_with_the_expected_number(controller: Controller) -> None:
    agent, _ = await connect_agent(controller)
    await agent.report_version(1, "1.0")
    await agent.report_version(3, "3.0")
    end = await agent.receive("goodbye")
    assert end.goodbye.reason == PROTOCOL_ERROR
    assert "report is out of sequence: expected 2, got 3" in end.goodbye.message
    assert version_of(controller) in ("", "1.0")


async def test_invalid_reports_close_the_link_and_change_nothing(controller: Controller) -> None:
    huge = node_pb2.ActualState(policy_version="x" * (MAX_REPORT_BYTES + 1))
    many = observation_pb2.BlobRef(
        size_bytes=1,
        chunks=[
            observation_pb2.BlobChunk(digest=sha256_digest(str(i).encode()), size_bytes=1)
            for i in range(MAX_REQUESTED_CHUNKS + 1)
        ],
    )
    no_digest = observation_pb2.BlobRef(size_bytes=1, chunks=[observation_pb2.BlobChunk(digest="sha256:../x")])
    for cause, body in (
        ("is empty or has an unsupported type", {}),
        ("is too large", {"actual_state": huge}),
        ("too many chunks", {"inventory": observation_pb2.Inventory(blobs=[many])}),
        ("invalid digest", {"inventory": observation_pb2.Inventory(blobs=[no_digest])}),
    ):
        agent, _ = await connect_agent(controller)
        await agent.report(1, **body)
        end = await agent.receive("goodbye")
        assert end.goodbye.reason == PROTOCOL_ERROR
        assert cause in end.goodbye.message
        await until(lambda: len(controller.host.node_links.links) == 0)
    assert last_report_sequence(controller.replica.state, ROOT, "n1", "s1") == 0


async def test_inventory_and_later_reports_wait_for_its_chunks(controller: Controller) -> None:
    agent, _ = await connect_agent(controller)
    await agent.report(1, inventory=inventory(*CHUNKS))
    await agent.report_version(2, "2.0")
    want = await agent.receive("want_values")
    assert list(want.want_values.digests) == [sha256_digest(c) for c in CHUNKS]
    await agent.send(chunk=nodelink_pb2.ValueChunk(digest=sha256_digest(CHUNKS[0]), data=CHUNKS[0]))
    await agent.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=1))
    assert (await agent.receive()).WhichOneof("kind") == "heartbeat_ack"
    assert controller.body(ROOT, "nodes/n1", INVENTORY) is None
    assert version_of(controller) == ""
    await agent.send(chunk=nodelink_pb2.ValueChunk(digest=sha256_digest(CHUNKS[1]), data=CHUNKS[1]))
    assert (await agent.receive("report_ack")).report_ack.sequence == 2
    assert version_of(controller) == "2.0"
    blobs = controller.host.node_links.link_manager.blobs
    assert await asyncio.gather(*(blobs.get(sha256_digest(c)) for c in CHUNKS)) == list(CHUNKS)


async def test_an_inventory_waits_until_another_replica_has_its_chunks(
    controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.content.content_feed.POLL_TIMEOUT_S", 0)
    monkeypatch.setattr("controller.content.content_feed.FOLLOWER_TIMEOUT_S", 3600)
    other, (agent, _) = ManualFollower(controller.host.blobs.additions), await connect_agent(controller)
    await controller.host.blobs.put(sha256_digest(CHUNKS[0]), CHUNKS[0], ROOT)
    await agent.report_version(1, "2.0")
    assert (await agent.receive("report_ack")).report_ack.sequence == 1
    await agent.report(2, inventory=inventory(CHUNKS[0]))
    await agent.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=1))
    await agent.receive("heartbeat_ack")
    await controller.idle()
    assert controller.body(ROOT, "nodes/n1", INVENTORY) is None
    await other.copy_all()
    assert (await agent.receive("report_ack")).report_ack.sequence == 2


async def test_blob_waits_for_free_space_without_closing_the_link(
    controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(under_test, "CHUNK_RETRY_S", 0.05)
    agent, _ = await connect_agent(controller)
    await agent.report(1, inventory=inventory(CHUNKS[0]))
    chunk = nodelink_pb2.ValueChunk(digest=sha256_digest(CHUNKS[0]), data=CHUNKS[0])
    with patch.object(controller.host.node_links.link_manager.blobs, "put", side_effect=StoreFull("no room")):
        for _ in range(3):
            assert list((await agent.receive("want_values")).want_values.digests) == [chunk.digest]
            await agent.send(chunk=chunk)
        await agent.receive("want_values")
    await agent.send(chunk=chunk)
    assert (await agent.receive("report_ack")).report_ack.sequence == 1


async def test_chunk_uploaded_only_by_another_domain_is_requested(controller: Controller) -> None:
    digest = sha256_digest(CHUNKS[0])
    await controller.host.node_links.link_manager.blobs.put(digest, CHUNKS[0], "other")
    agent, _ = await connect_agent(controller)
    await agent.report(1, inventory=inventory(CHUNKS[0]))
    assert list((await agent.receive()).want_values.digests) == [digest]
    await agent.send(chunk=nodelink_pb2.ValueChunk(digest=digest, data=CHUNKS[0]))
    assert (await agent.receive("report_ack")).report_ack.sequence == 1
    assert await controller.host.node_links.link_manager.blobs.owners.reported.find_owning_domains(digest) == {
        "other",
        ROOT,
    }


async def test_stored_chunks_are_not_requested_again(controller: Controller) -> None:
    for chunk in CHUNKS:
        await controller.host.node_links.link_manager.blobs.put(sha256_digest(chunk), chunk, ROOT)
    agent, _ = await connect_agent(controller)
    await agent.report(1, inventory=inventory(*CHUNKS))
    frame = await agent.receive()
    assert frame.report_ack.sequence == 1


async def test_chunk_with_a_wrong_digest_closes_the_link(controller: Controller) -> None:
    agent, _ = await connect_agent(controller)
    await agent.report(1, inventory=inventory(*CHUNKS))
    await agent.receive("want_values")
    await agent.send(chunk=nodelink_pb2.ValueChunk(digest=sha256_digest(CHUNKS[0]), data=b"forged"))
    end = await agent.receive("goodbye")
    assert end.goodbye.reason == PROTOCOL_ERROR
    assert "does not match its digest" in end.goodbye.message


async def test_compressed_chunk_is_stored_uncompressed(controller: Controller) -> None:
    agent, _ = await connect_agent(controller)
    digest = sha256_digest(CHUNKS[0])
    await agent.report(1, inventory=inventory(CHUNKS[0]))
    await agent.receive("want_values")
    await agent.send(chunk={"digest": digest, "data": zlib.compress(CHUNKS[0]), "is_zlib": True})
    await agent.receive("report_ack")
    assert await controller.host.node_links.link_manager.blobs.get(digest) == CHUNKS[0]


@pytest.mark.parametrize(
    ("data", "cause"),
    [(zlib.compress(bytes(1_000_000)), str(256 * 1024 + 1)), (b"plain", "failed to decompress")],
    ids=["too large", "not zlib"],
)
async def test_invalid_compressed_chunk_closes_the_link(controller: Controller, data: bytes, cause: str) -> None:
    agent, _ = await connect_agent(controller)
    await agent.report(1, inventory=inventory(*CHUNKS))
    await agent.receive("want_values")
    await agent.send(chunk={"digest": sha256_digest(CHUNKS[0]), "data": data, "is_zlib": True})
    end = await agent.receive("goodbye")
    assert end.goodbye.reason == PROTOCOL_ERROR
    assert cause in end.goodbye.message


async def test_unrequested_chunk_is_dropped(controller: Controller) -> None:
    agent, _ = await connect_agent(controller)
    await agent.send(chunk=nodelink_pb2.ValueChunk(digest=sha256_digest(b"junk"), data=b"junk"))
    await agent.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=1))
    await agent.receive("heartbeat_ack")
    assert await controller.host.node_links.link_manager.blobs.missing([sha256_digest(b"junk")]) == [
        sha256_digest(b"junk")
    ]


async def test_too_many_in_flight_reports_close_the_link(controller: Controller) -> None:
    agent, _ = await connect_agent(controller)
    await agent.report(1, inventory=inventory(*CHUNKS))
    for number in range(2, MAX_REPORTS_IN_FLIGHT + 2):
        await agent.report_version(number, "x")
    end = await agent.receive("goodbye")
    assert "in flight" in end.goodbye.message


def test_unchunked_blob_is_one_chunk_and_empty_blob_has_none() -> None:
    whole = observation_pb2.BlobRef(digest=sha256_digest(b"x"), size_bytes=1)
    empty = observation_pb2.BlobRef(digest=sha256_digest(b""))
    named = get_inventory_chunk_digests(observation_pb2.Inventory(blobs=[whole, empty, whole]))
    assert named == [sha256_digest(b"x")]
