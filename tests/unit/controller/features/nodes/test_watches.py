import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import grpc
import pytest

from controller.app import FEATURES
from controller.eventlog.errors import LogUnavailable
from controller.features.supply.verifier import ArtifactVerifier
from controller.fleet.state_view import timestamp
from controller.readmodel.snapshot import Snapshot
from controller.rpc.watches import BOOKMARK_INTERVAL_S, POLL_INTERVAL_S
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events import aspects
from souverix.v1 import artifact_pb2, audit_pb2, domain_pb2, node_pb2, reads_pb2
from tests.unit.controller import agent_controllers
from tests.unit.controller.agent_controllers import ControllerDirectory
from tests.unit.controller.features.advisories.fixes.vulnerable_releases import (
    FACTORY,
    declare_releases,
    report_running_version,
)
from tests.unit.controller.features.nodes.watch_steps import catch_up
from tests.unit.controller.features.supply.artifact_steps import verify_controller
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import DEADLINE_S


async def next_of(stream: Any) -> Any:
    return await asyncio.wait_for(stream.read(), DEADLINE_S)


async def until_bookmark(stream: Any) -> tuple[list[Any], str]:
    """The steps before the next bookmark, and the token of the bookmark."""
    steps: list[Any] = []
    while True:
        step = await next_of(stream)
        if step.bookmark:
            return steps, step.resume_token
        steps.append(step)


async def create(root: Controller, node_id: str, domain: str = "", tags: tuple[str, ...] = ()) -> None:
    await root.stub.CreateNode(
        node_pb2.CreateNodeRequest(node_id=node_id, domain=domain, spec=node_pb2.NodeSpec(tags=tags))
    )


async def set_tags(root: Controller, node_id: str, *tags: str) -> None:
    await root.stub.UpdateNode(
        node_pb2.UpdateNodeRequest(
            node=node_pb2.Node(name=f"nodes/{node_id}", spec=node_pb2.NodeSpec(tags=tags)),
            update_mask={"paths": ["spec"]},
        )
    )


async def create_domain(root: Controller, domain: str) -> None:
    request = domain_pb2.CreateDomainRequest(domain_id=domain)
    request.spec.parent = "global"
    await root.stub.CreateDomain(request)


@pytest.mark.parametrize(("max_bytes", "expected"), [(100_000, [["a", "b"]]), (1, [["a"], ["b"]])])
async def test_batches_are_limited_by_size_and_never_wait(
    root: Controller, monkeypatch: pytest.MonkeyPatch, max_bytes: int, expected: list[list[str]]
) -> None:
    monkeypatch.setattr("controller.rpc.paging.MAX_PAGE_BYTES", max_bytes)
    await create(root, "a")
    await create(root, "b")
    stream = root.stub.WatchNodes(node_pb2.WatchNodesRequest(batch_changes=True))

    existing, _ = await until_bookmark(stream)
    await create(root, "c")
    changed = await asyncio.wait_for(stream.read(), 0.01)
    stream.cancel()

    assert [[node.id for node in step.changed_batch.nodes] for step in existing] == expected
    assert [node.id for node in changed.changed_batch.nodes] == ["c"]
    assert changed.resume_token


async def test_watch_sends_the_state_then_a_bookmark_then_changes(root: Controller) -> None:
    await create(root, "b")
    await create(root, "a")
    stream = root.stub.WatchNodes(node_pb2.WatchNodesRequest())

    existing, token = await until_bookmark(stream)
    await create(root, "c")
    changed = await next_of(stream)
    await root.stub.DeleteNode(node_pb2.DeleteNodeRequest(name="nodes/a"))
    removed = await next_of(stream)
    stream.cancel()

    assert [step.changed.id for step in existing] == ["a", "b"]
    assert token
    assert changed.changed.id == "c"
    assert (removed.deleted, removed.cause) == ("nodes/a", reads_pb2.REMOVAL_CAUSE_DELETED)


async def test_node_that_moves_out_or_stops_matching_is_removed_with_the_cause(root: Controller) -> None:
    await create_domain(root, "edge-a1")
    await create_domain(root, "edge-a2")
    await create(root, "n1", "edge-a1", ("x",))
    await create(root, "n2", "edge-a1", ("x",))
    stream = root.stub.WatchNodes(node_pb2.WatchNodesRequest(domain="edge-a1", filter="tags:x"))
    await until_bookmark(stream)

    await root.stub.MoveNode(node_pb2.MoveNodeRequest(name="nodes/n1", domain="edge-a2"))
    moved = await next_of(stream)
    await set_tags(root, "n2", "y")
    unmatched = await next_of(stream)
    await set_tags(root, "n2", "x")
    matched = await next_of(stream)
    stream.cancel()

    assert moved.cause == reads_pb2.REMOVAL_CAUSE_MOVED
    assert moved.moved_to_domain == "edge-a2"
    assert unmatched.cause == reads_pb2.REMOVAL_CAUSE_NO_LONGER_MATCHES
    assert matched.changed.id == "n2"


async def test_resumed_watch_sends_only_missed_changes(root: Controller) -> None:
    for node_id in ("a", "b", "c"):
        await create(root, node_id)
    stream = root.stub.WatchNodes(node_pb2.WatchNodesRequest())
    _, token = await until_bookmark(stream)
    stream.cancel()
    await set_tags(root, "b", "new")
    await root.stub.DeleteNode(node_pb2.DeleteNodeRequest(name="nodes/c"))

    again = root.stub.WatchNodes(node_pb2.WatchNodesRequest(resume_token=token))
    steps, _ = await until_bookmark(again)
    again.cancel()

    assert [step.changed.id or step.deleted for step in steps] == ["b", "nodes/c"]


async def test_token_from_another_watch_or_log_returns_out_of_range(root: Controller) -> None:
    stream = root.stub.WatchNodes(node_pb2.WatchNodesRequest())
    _, token = await until_bookmark(stream)
    stream.cancel()

    other = root.stub.WatchNodes(node_pb2.WatchNodesRequest(filter="tags:x", resume_token=token))
    error = await expect_rpc_error(other.read())
    assert (error.code, error.info.reason) == (grpc.StatusCode.OUT_OF_RANGE, "RESUME_TOKEN_EXPIRED")
    made_up = root.stub.WatchNodes(node_pb2.WatchNodesRequest(resume_token="made-up"))
    error = await expect_rpc_error(made_up.read())
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT


async def test_changes_outside_the_read_mask_are_omitted(root: Controller) -> None:
    await create(root, "a")
    mask = {"paths": ["spec.tags"]}
    stream = root.stub.WatchNodes(node_pb2.WatchNodesRequest(read_mask=mask))
    await until_bookmark(stream)

    zone = node_pb2.Node(name="nodes/a", spec=node_pb2.NodeSpec(zone="north"))
    await root.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=zone, update_mask={"paths": ["spec.zone"]}))
    await set_tags(root, "a", "x")
    step = await next_of(stream)
    stream.cancel()

    assert list(step.changed.spec.tags) == ["x"]


async def write_node_record(root: Controller, aspect: Any, **fields: Any) -> None:
    await root.submit(lambda p: p.write("global", "nodes/a", aspect, aspect.message(**fields), principal="node:a"))


async def assert_concern_appears(root: Controller, concern: str) -> None:
    """Asserts that a connected and a resumed watch report a concern for node "a", and only that node, within 30 s."""
    await root.clock.advance(seconds=2)
    nodes, token = await catch_up(root)
    assert concern not in str(nodes[0].trust)
    stream = root.stub.WatchNodes(node_pb2.WatchNodesRequest(read_mask={"paths": ["id", "trust"]}))
    await until_bookmark(stream)

    steps = [step for _ in range(4) for step in (await until_bookmark(stream))[0]]
    stream.cancel()
    resumed, _ = await catch_up(root, token)

    for changed in ([step.changed for step in steps], resumed):
        assert [(node.id, concern in str(node.trust)) for node in changed] == [("a", True)]


async def test_watches_report_an_ageing_attestation(root: Controller) -> None:
    await create(root, "a")
    await create(root, "b")
    await write_node_record(
        root,
        aspects.ATTESTATION,
        state="INTEGRITY_STATE_VERIFIED",
        last_verified_time=timestamp(wall_clock_ms() - 280_000),
        expire_time=timestamp(wall_clock_ms() + 120_000),
    )
    await assert_concern_appears(root, "ATTESTATION_OLD")


async def test_watches_share_one_scan_for_aged_nodes(root: Controller) -> None:
    await create(root, "a")
    streams = []
    for _ in range(10):
        streams.append(root.stub.WatchNodes(node_pb2.WatchNodesRequest()))
        await until_bookmark(streams[-1])
        await root.clock.advance(seconds=0.1)

    with patch.object(Snapshot, "column", autospec=True, side_effect=Snapshot.column) as read_column:
        await until_bookmark(streams[-1])

    scans = [call for call in read_column.call_args_list if call.args[1] == "attestation_old_ms"]
    assert 0 < len(scans) <= BOOKMARK_INTERVAL_S / POLL_INTERVAL_S + 1
    for stream in streams:
        stream.cancel()


async def test_watches_report_a_node_that_has_been_silent_for_too_long(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.fleet.trust_score.UNHEARD_AFTER_MS", 20_000)
    await create(root, "a")
    await write_node_record(root, aspects.ACTUAL_STATE)
    await assert_concern_appears(root, "UNHEARD")


async def test_watches_report_a_release_whose_verdict_expires(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    signer = artifact_pb2.TrustedSigner(expire_time=timestamp(wall_clock_ms() + 20_000))
    signer.MergeFrom(FACTORY)
    await verify_controller(root, signer)
    await declare_releases(root, "1")
    await report_running_version(root, "a", "1")
    await root.clock.advance(seconds=1)
    # The verdict is not renewed, as at a site that is disconnected from the release's domain.
    monkeypatch.setattr(ArtifactVerifier, "reconcile", AsyncMock(return_value=None))
    await assert_concern_appears(root, "SOFTWARE_UNVERIFIED")


async def test_bookmarks_of_a_standby_stop_advancing_without_its_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent_controllers, "FEATURES", FEATURES)
    directory = ControllerDirectory(tmp_path)
    async with directory.serve("r1") as leader, directory.serve("r2", standby=True) as standby:
        streams = [
            standby.stub.WatchNodes(node_pb2.WatchNodesRequest()),
            standby.stub.WatchAuditEntries(audit_pb2.WatchAuditEntriesRequest()),
        ]
        for stream in streams:
            await until_bookmark(stream)
        await create(leader, "a")
        await leader.clock.advance(seconds=4)
        outage_ms = wall_clock_ms()

        with patch.object(standby.replica.log, "head", side_effect=LogUnavailable("no quorum")):
            for stream in streams:
                assert (await next_of(stream)).HasField("changed")
                while not (reply := await next_of(stream)).bookmark:
                    pass
                assert outage_ms - 2000 < reply.as_of_time.ToMilliseconds() <= outage_ms
                stream.cancel()
