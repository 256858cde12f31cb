"""Tests status and command warnings for a region that syncs every 15 minutes and has a child zone."""

import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from controller.config.sections import SyncSection
from controller.replica.node_rules import get_current_freshness
from federation.events.aspects import LIFECYCLE, LINK_STATE, PEER_LINK
from federation.events.identifiers import Key
from souverix.internal.v1 import records_pb2
from souverix.v1 import attention_pb2, command_pb2, controller_pb2, domain_pb2, node_pb2
from souverix.v1.connectivity_pb2 import ConnectivityMode, LinkState
from souverix.v1.lifecycle_pb2 import LifecycleState
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

INTERVAL_S = 900


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    """global ── area ┄┄ region, with a node. Only the region's own settings say that it syncs periodically."""
    async with run_controller_tree(tmp_path) as running:
        root = running.add("global")
        running.add("area", "global")
        region = running.add("region", "area")
        region.config = dataclasses.replace(region.config, sync=SyncSection("periodic"))
        await running.start()
        await region.create_node("n1", "region")
        await until(lambda: region.links.parent is None, "the end of the first sync")
        await sync(running)
        await until(lambda: len(root.replica.nodes.columns) == 1, "the node at the top")
        yield running


async def sync(tree: ControllerTree) -> None:
    """Triggers a sync at the region, and waits until the root knows about it."""
    root, began_ms = tree["global"], get_current_freshness(tree["global"].replica).now_ms
    async for _ in tree["region"].links.sync_now(20):
        pass
    due_ms = began_ms + INTERVAL_S * 1000 - 2
    await until(lambda: (get_current_freshness(root.replica).next_sync_ms("region") or 0) >= due_ms, "the sync")


async def domain_at(controller: Controller, domain: str) -> Any:
    request = domain_pb2.GetDomainRequest(name=f"domains/{domain}")
    return (await controller.api.get_domain(request, as_caller())).domain


async def peer_at(place: Controller, controller: str) -> Any:
    reply = await place.api.list_peers(controller_pb2.ListPeersRequest(), as_caller())
    return next(peer for peer in reply.peers if peer.controller == controller)


async def cut_off_at(controller: Controller) -> list[str]:
    await controller.idle()
    reply = await controller.stub.ListAttentionItems(attention_pb2.ListAttentionItemsRequest())
    kind = attention_pb2.ATTENTION_KIND_CONTROLLER_DISCONNECTED
    return [item.cause for item in reply.items if item.kind == kind]


async def issue(controller: Controller, **fields: Any) -> Any:
    request = command_pb2.IssueCommandRequest(targets={"nodes": ["n1"]}, action={"ping": {}}, **fields)
    return (await controller.api.issue_command(request, as_caller())).command


async def test_every_level_shows_the_region_on_time_even_after_a_parent_restart(tree: ControllerTree) -> None:
    root, area, region = tree.places.values()
    for _ in range(2):
        for place, far in ((root, "region"), (area, "region"), (region, "area")):
            shown = await domain_at(place, far)
            assert shown.controller_mode == ConnectivityMode.CONNECTIVITY_MODE_EDGE_CACHED
            assert abs(shown.next_sync_time.seconds - shown.as_of_time.seconds - INTERVAL_S) < 20
            assert not await cut_off_at(place)
        for place, peer in ((area, region), (region, area)):
            shown = await peer_at(place, peer.name)
            assert (shown.state, shown.last_error) == (controller_pb2.PEER_STATE_SCHEDULED, "")
        await area.stop()
        await area.start()
        await until(lambda: area.session_up() and bool(area.links.schedules.next_syncs), "the area's start")
        await until(lambda: root.links.link_up(area.name), "the link to the area")


async def test_parent_reports_an_overdue_sync_but_a_disconnected_level_does_not(tree: ControllerTree) -> None:
    root, area, region = tree.places.values()
    await region.stop()
    await root.stop()
    await area.clock.advance(seconds=INTERVAL_S + 125)
    await until(lambda: not get_current_freshness(area.replica).schedules("region"), "the record")
    peer = await peer_at(area, region.name)
    assert peer.state == controller_pb2.PEER_STATE_DISCONNECTED
    assert "overdue" in peer.last_error
    assert not get_current_freshness(area.replica).is_between_syncs("region")
    await area.clock.advance(seconds=5)
    assert any("sync overdue" in cause for cause in await cut_off_at(area))
    await area.stop()
    await root.start()
    assert not (await domain_at(root, "region")).HasField("next_sync_time")
    assert not any("overdue" in cause for cause in await cut_off_at(root))


async def test_node_offline_at_the_last_sync_needs_attention_upstream(tree: ControllerTree) -> None:
    root, region = tree["global"], tree["region"]
    await region.write(Key("region", "nodes/n1", LIFECYCLE), LifecycleState(phase="LIFECYCLE_PHASE_ACTIVE"))
    away = LinkState(mode=ConnectivityMode.CONNECTIVITY_MODE_DISCONNECTED, since={"seconds": 1})
    await region.write(Key("region", "nodes/n1", LINK_STATE), away, f"controller:{region.name}")
    await sync(tree)
    await root.clock.advance(seconds=3)
    reply = await root.stub.ListAttentionItems(attention_pb2.ListAttentionItemsRequest())
    (item,) = (item for item in reply.items if item.resource == "nodes/n1")
    assert item.kind == attention_pb2.ATTENTION_KIND_NODE_DISCONNECTED
    assert item.HasField("unreachable_since_time")


async def test_default_command_ttl_covers_the_next_sync_and_a_shorter_ttl_warns(tree: ControllerTree) -> None:
    root = tree["global"]
    short = await issue(root, ttl={"seconds": 300})
    assert [(wait.node_count, wait.expires_first) for wait in short.waits] == [(1, True)]
    assert "syncs only every 15m" in short.waits[0].cause
    command = await issue(root)
    (wait,) = command.waits
    assert not wait.expires_first
    assert command.expire_time.seconds >= wait.delivery_time.seconds + 300
    assert wait.result_time.seconds - wait.delivery_time.seconds == INTERVAL_S
    assert not (await issue(tree["region"])).waits
    await until(lambda: has(tree["area"], short), "the command")
    await sync(tree)
    request = command_pb2.GetCommandRequest(name=short.name)
    arrived = (await root.api.get_command(request, as_caller())).command
    assert [wait.expires_first for wait in arrived.waits] == [False]


def has(controller: Controller, command: Any) -> bool:
    return command.name in set(controller.state.iter_subjects("region", "commands"))


async def test_node_event_freshness_depends_only_on_its_own_domain(tree: ControllerTree) -> None:
    root = tree["global"]
    await root.create_node("near", "global")
    await root.clock.advance(seconds=30)
    near = await root.stub.ListEvents(node_pb2.ListEventsRequest(node="near"))
    far = await root.stub.ListEvents(node_pb2.ListEventsRequest(node="n1"))
    assert near.as_of_time.seconds - far.as_of_time.seconds > 25


async def test_dry_run_also_warns(tree: ControllerTree) -> None:
    command = await issue(tree["global"], ttl={"seconds": 300}, validate_only=True)
    assert [wait.expires_first for wait in command.waits] == [True]


@pytest.mark.parametrize(("next_s", "interval_s"), [(1, -(10**11)), (1, 3 * 10**11), (253_402_300_799, 900)])
async def test_extreme_child_schedule_does_not_break_commands(
    tree: ControllerTree, next_s: int, interval_s: int
) -> None:
    root, area, region = tree.places.values()
    key = Key("region", f"controllers/{region.name}", PEER_LINK)
    link = records_pb2.PeerLink(
        state=records_pb2.PEER_LINK_STATE_DOWN,
        next_sync_time={"seconds": next_s},
        sync_interval={"seconds": interval_s},
    )
    await area.write(key, link, f"controller:{area.name}")
    await until(lambda: root.body(*key) == link, "the record")
    (wait,) = (await issue(root)).waits
    assert 0 < wait.delivery_time.ToMilliseconds() <= wait.result_time.ToMilliseconds()


@pytest.mark.parametrize(
    ("hours", "semantics", "is_reached"),
    [(24, "AT_LEAST_ONCE", True), (24, "AT_MOST_ONCE", False), (720, "AT_LEAST_ONCE", False)],
)
async def test_a_long_interval_gives_a_warning_instead_of_a_long_default_ttl(
    tree: ControllerTree, hours: int, semantics: str, is_reached: bool
) -> None:
    root, area, region = tree.places.values()
    key = Key("region", f"controllers/{region.name}", PEER_LINK)
    link = records_pb2.PeerLink(
        state=records_pb2.PEER_LINK_STATE_DOWN,
        next_sync_time={"seconds": get_current_freshness(root.replica).now_ms // 1000 + hours * 3600},
        sync_interval={"seconds": hours * 3600},
    )
    await area.write(key, link, f"controller:{area.name}")
    await until(lambda: root.body(*key) == link, "the record")
    command = await issue(root, semantics=f"DELIVERY_SEMANTICS_{semantics}")
    assert [wait.expires_first for wait in command.waits] == [not is_reached]
    assert (command.expire_time.seconds - command.issue_time.seconds > 300) == is_reached


async def test_region_sync_does_not_refresh_an_air_gapped_zone(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root = tree.add("global")
        region = tree.add("region", "global", sync=SyncSection("periodic"))
        zone = tree.add("zone", "region", sync=SyncSection("manual"), dial="127.0.0.1:1")
        for controller in (root, region, zone):
            await controller.start()
        await until(lambda: region.state.authority.get_path("zone"), "the zone's declaration")
        await sync(tree)
        assert not (await domain_at(root, "zone")).HasField("next_sync_time")
        await zone.receive_from(region)
        for node in ("n1", "n2"):
            await zone.create_node(node, "zone")
            await region.receive_from(zone)
            await root.clock.advance(seconds=30)
            await sync(tree)
            freshness = get_current_freshness(root.replica)
            assert 29_000 < freshness.now_ms - (freshness.as_of_ms("zone") or 0) < 40_000
            assert freshness.next_sync_ms("zone") is None
