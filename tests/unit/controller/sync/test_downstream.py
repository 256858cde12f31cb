"""Tests a parent's downstream settings: which changes are batched, and the batch size."""

import dataclasses
from typing import Any

import pytest

from controller.config.sections import DomainDownstreamSection, DownstreamSection
from federation.events.aspects import ARTIFACT_VERDICT, DESIRED_STATE, LIFECYCLE
from federation.events.identifiers import Key
from souverix.v1 import artifact_pb2, command_pb2, controller_pb2, graph_pb2, lifecycle_pb2, node_pb2
from tests.support.builders.components import app
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.linked_federation import ControllerTree, ScriptedChild
from tools.lab.waiting import until

pytestmark = pytest.mark.federation


async def start_pair(tree: ControllerTree, downstream: DownstreamSection) -> tuple[Controller, Controller]:
    """A parent with these settings for all children, in sync with its child."""
    root, zone = tree.add("global"), tree.add("zone", "global", master="global-control")
    root.config = dataclasses.replace(root.config, downstream=downstream)
    await tree.start()
    await root.create_node("n1", "zone")
    async for _ in zone.links.sync_now(20):
        pass
    await until(lambda: root.links.children[zone.name].session.last_in_sync_ms, "a first sync")
    return root, zone


async def child_of(root: Controller) -> Any:
    await root.clock.advance(seconds=2)
    return (await root.api.list_peers(controller_pb2.ListPeersRequest(), as_caller())).peers[0]


async def test_batch_mode_delays_a_policy_until_the_next_interval(tree: ControllerTree) -> None:
    root, zone = await start_pair(tree, DownstreamSection("batch", 9.0))
    await root.create_policy("global", "p")
    assert (await child_of(root)).HasField("next_sync_time")
    assert not zone.has_policy("global", "p")
    session = root.links.children[zone.name]
    await root.clock.advance(seconds=7)
    await until(lambda: zone.has_policy("global", "p"), "the batch")
    assert root.links.children[zone.name] is session


@pytest.mark.parametrize("cause", ["command", "sync-now", "forwarded write"])
async def test_command_forwarded_write_or_sync_now_flushes_the_batch(tree: ControllerTree, cause: str) -> None:
    root, zone = await start_pair(tree, DownstreamSection("batch", 300.0))
    await root.create_policy("global", "p")
    await child_of(root)
    assert not zone.has_policy("global", "p")
    if cause == "command":
        request = command_pb2.IssueCommandRequest(targets={"nodes": ["n1"]}, action={"ping": {}})
        await root.api.issue_command(request, as_caller())
    elif cause == "forwarded write":
        await zone.create_policy("zone", "q")
    else:
        async for _ in zone.links.sync_now(20):
            pass
        assert zone.has_policy("global", "p")
    await until(lambda: zone.has_policy("global", "p"), "the batch")


@pytest.mark.parametrize(
    ("key", "body"),
    [
        (Key("zone", "nodes/n1", LIFECYCLE), lifecycle_pb2.LifecycleState(phase="LIFECYCLE_PHASE_QUARANTINED")),
        (Key("global", "artifacts/a", ARTIFACT_VERDICT), artifact_pb2.ArtifactVerdict()),
    ],
    ids=["quarantine", "verdict"],
)
async def test_trust_changes_are_not_delayed(tree: ControllerTree, key: Key, body: Any) -> None:
    root, zone = await start_pair(tree, DownstreamSection("batch", 300.0))
    await root.write(key, body)
    await until(lambda: zone.body(*key) is not None, "the change")


async def test_child_writes_do_not_flush_the_batch(tree: ControllerTree) -> None:
    root, zone = await start_pair(tree, DownstreamSection("batch", 300.0))
    await root.create_policy("global", "p")
    key = Key("zone", "nodes/n1", LIFECYCLE)
    await zone.write(key, lifecycle_pb2.LifecycleState(phase="LIFECYCLE_PHASE_ACTIVE"))
    await until(lambda: root.body(*key), "the child's write")
    await child_of(root)
    assert not zone.has_policy("global", "p")


async def test_write_forwarded_over_two_hops_replicates_back_immediately(tree: ControllerTree) -> None:
    tree.add("global")
    area = tree.add("area", "global", master="global-control")
    zone = tree.add("zone", "area", master="global-control")
    area.config = dataclasses.replace(area.config, downstream=DownstreamSection("batch", 300.0))
    await tree.start()
    await until(lambda: area.links.children[zone.name].session.last_in_sync_ms, "a first sync")
    await zone.create_policy("zone", "q")
    await until(lambda: zone.has_policy("zone", "q"), "the write")


async def test_link_with_batched_changes_is_healthy(tree: ControllerTree) -> None:
    root, _ = await start_pair(tree, DownstreamSection("batch", 300.0))
    await root.create_policy("global", "p")
    for _ in range(6):
        await child_of(root)
    graph = await root.api.get_graph(graph_pb2.GetGraphRequest(), as_caller())
    assert "DEGRADED" not in str(graph)


async def test_push_mode_sends_policies_immediately_and_batches_other_changes(tree: ControllerTree) -> None:
    root, zone = await start_pair(tree, DownstreamSection("push", 300.0))
    key = Key("zone", "nodes/n1", DESIRED_STATE)
    await root.write(key, node_pb2.DesiredState(components=app("2")))
    assert (await child_of(root)).HasField("next_sync_time")
    assert zone.body(*key) is None
    await root.create_policy("global", "p")
    await until(lambda: zone.has_policy("global", "p") and zone.body(*key), "both changes")


async def test_the_batch_size_of_a_child_limits_its_batches(tree: ControllerTree) -> None:
    root = tree.add("global")
    tree.add("zone", "global")
    child = DomainDownstreamSection(domain="zone", batch_size=12)
    root.config = dataclasses.replace(root.config, downstream=DownstreamSection(domains=(child,)))
    await root.start()
    await until(lambda: "zone" in root.state.authority.records, "the child's domain")
    for number in range(20):
        await root.create_policy("global", f"p{number}")
    played = ScriptedChild(root, "zone-control", "zone")
    await played.begin()
    sizes = [len(batch.events) for batch in (await played.receive("batches")).batches]
    assert max(sizes) == 12
