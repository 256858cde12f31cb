from typing import Any

import pytest

from controller.fleet.state_view import find_node_placement, timestamp
from controller.fleet.twin.connectivity import explain_unknown, get_reported_until_ms
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.node import compose_node, compute_node_etag, find_node
from federation.events.aspects import ACTUAL_STATE, EXISTENCE, LINK_STATE, NODE_SPEC, PLACEMENT
from federation.events.codec import ASPECTS
from federation.events.identifiers import Key
from federation.writes.placement import move_node
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import connectivity_pb2, node_pb2
from tests.support.builders.components import running_app
from tests.support.fakes.memory_controller import START_MS, MemoryController, child_controller, root_controller

NODE = "nodes/n1"


def create(controller: MemoryController, domain: str) -> None:
    def decide(p: Proposal) -> None:
        for aspect, body in (
            ("existence", records_pb2.Existence(exists=True)),
            ("placement", records_pb2.Placement(domain=domain, epoch=1)),
            ("node_spec", node_pb2.NodeSpec(region="north")),
        ):
            p.write(domain, NODE, ASPECTS[aspect], body, principal="user:a")

    controller.submit(decide)


def compose(controller: MemoryController, now_ms: int = START_MS) -> node_pb2.Node:
    at = find_node(controller.state, NODE)
    assert at is not None
    freshness = Freshness(controller.state, controller.identity.domain, now_ms)
    return compose_node(controller.state, at, freshness)


def test_unwritten_fields_are_unset() -> None:
    root = root_controller()
    create(root, "global")

    node = compose(root)

    for field in ("desired_state", "actual_state", "inventory", "connectivity", "drift", "trust"):
        assert not node.HasField(field)
    assert not node.conflicted_aspects


def test_connectivity_is_the_last_transition() -> None:
    root = root_controller()
    create(root, "global")
    link = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_DELAYED)
    root.submit(lambda p: p.write("global", NODE, LINK_STATE, link, principal="controller:x"))

    assert compose(root).connectivity.link == link


@pytest.mark.parametrize(
    ("mode", "seen_ms", "until_ms"),
    [
        (connectivity_pb2.CONNECTIVITY_MODE_LIVE, 10_000, 60_000),
        (connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS, 10_000, 10_000),
        (connectivity_pb2.CONNECTIVITY_MODE_REPLAYING, 10_000, 0),
        (None, 0, 0),
    ],
    ids=["linked", "away since then", "its backlog is not in effect", "nothing is known of its link"],
)
def test_report_is_current_as_of_the_last_contact(mode: Any, seen_ms: int, until_ms: int) -> None:
    root = root_controller()
    create(root, "global")
    report = node_pb2.ActualState(components=running_app("v1"))
    report.runtime.uptime.seconds = 100
    root.submit(lambda p: p.write("global", NODE, ACTUAL_STATE, report, principal="node:n1"))
    if mode is not None:
        last_seen = timestamp(START_MS + seen_ms)
        link = connectivity_pb2.LinkState(mode=mode, last_seen_time=last_seen)
        root.submit(lambda p: p.write("global", NODE, LINK_STATE, link, principal="controller:x"))

    node = compose(root, START_MS + 60_000)

    # The uptime is extrapolated only to the last known contact.
    assert node.actual_state.runtime.uptime.ToMilliseconds() == 100_000 + min(until_ms, 10_000)
    freshness = Freshness(root.state, "global", START_MS + 60_000)
    assert get_reported_until_ms(node, START_MS, freshness) == START_MS + until_ms


def test_etag_changes_with_client_writes_but_not_node_reports() -> None:
    root = root_controller()
    create(root, "global")
    first = compute_node_etag(root.state, "global", NODE)

    report = node_pb2.ActualState(components=running_app("v1"))
    root.submit(lambda p: p.write("global", NODE, ACTUAL_STATE, report, principal="node:n1"))
    assert compute_node_etag(root.state, "global", NODE) == first

    spec = node_pb2.NodeSpec(region="south")
    root.submit(lambda p: p.write("global", NODE, NODE_SPEC, spec, principal="user:a"))
    assert compute_node_etag(root.state, "global", NODE) != first


def test_proposal_overlay_reads_like_committed_records() -> None:
    root = root_controller()

    def decide(p: Proposal) -> None:
        p.write("global", NODE, EXISTENCE, records_pb2.Existence(exists=True), principal="u:a")
        placement = records_pb2.Placement(domain="global", epoch=1)
        p.write("global", NODE, PLACEMENT, placement, principal="u:a")
        assert find_node(p, NODE) is None
        assert find_node(p, NODE, within="global") is not None

    root.submit(decide)


def test_as_of_time_is_when_the_last_event_was_written_and_not_when_it_arrived() -> None:
    root = root_controller()
    zone = child_controller(root, "edge-a1-control", "edge-a1")
    create(zone, "edge-a1")
    root.now_ms = START_MS + 5_000
    root.receive_from(zone)
    root.now_ms = START_MS + 9_000
    root.declare("edge-a2", "global")

    node = compose(root, START_MS + 60_000)
    own = compose(zone, START_MS + 60_000)

    assert node.as_of_time.ToMilliseconds() == START_MS
    assert own.as_of_time.ToMilliseconds() == START_MS + 60_000


def test_authority_lists_controllers_from_the_domain_to_the_root() -> None:
    root = root_controller()
    zone = child_controller(root, "edge-a1-control", "edge-a1")
    create(zone, "edge-a1")

    authority = compose(zone).authority

    assert authority.master_of_record == "edge-a1-control"
    assert list(authority.controller_ids) == ["edge-a1-control", "global-control"]
    assert list(authority.term) == [1, 1]


def test_moved_node_is_not_visible_in_its_former_zone() -> None:
    root = root_controller()
    zone = child_controller(root, "edge-a1-control", "edge-a1")
    child_controller(root, "edge-a2-control", "edge-a2")
    create(zone, "edge-a1")
    root.receive_from(zone)
    root.submit(lambda p: move_node(p, NODE, "edge-a1", "edge-a2", principal="user:a"))
    moves = [batch for commit in root.commits for batch in commit.batches if batch.stream.domain == "edge-a1"]
    for batch in moves:
        if batch.stream.controller != zone.name:
            zone.receive(root.name, batch)

    assert find_node(zone.state, NODE) is None
    home = find_node_placement(zone.state, NODE)
    assert home is not None
    assert (home.domain, home.epoch) == ("edge-a2", 2)


def test_id_collision_during_a_partition_resolves_to_the_unchanged_first_node() -> None:
    root = root_controller()
    zones = [child_controller(root, f"edge-a{i}-control", f"edge-a{i}") for i in (1, 2)]
    for number, zone in enumerate(zones):
        zone.now_ms += number * 1000
        create(zone, zone.identity.domain)
    for zone in zones:
        root.receive_from(zone)

    node = compose(root)

    assert node.domain == "edge-a1"
    assert not node.conflicted_aspects
    assert root.state.winner(Key("edge-a2", NODE, NODE_SPEC)) is not None


@pytest.mark.parametrize(
    ("mode", "is_announced", "field", "why"),
    [
        ("AUTONOMOUS", False, "return_eta", "has not announced when it will reconnect"),
        ("AUTONOMOUS", True, "return_eta", "is overdue"),
        ("EDGE_CACHED", True, "sync_debt.estimated_duration", "until the node reconnects"),
        ("REPLAYING", False, "sync_debt.estimated_duration", "only available from the leader of north"),
    ],
)
def test_unavailable_estimate_reports_a_reason(mode: str, is_announced: bool, field: str, why: str) -> None:
    link: Any = {"mode": f"CONNECTIVITY_MODE_{mode}", "return_time": {} if is_announced else None}
    view = connectivity_pb2.Connectivity(link=link)
    explain_unknown(view, "north")
    assert why in view.unknown[field]
