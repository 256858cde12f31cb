"""Revisions and pins survive restores, transfers, air gaps, conflicts, key rotation and new approval requirements."""

import pytest

from federation.events.aspects import NODE_SPEC
from souverix.v1 import domain_pb2, node_pb2
from tests.fleet.divergence import stop_stamping
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.node_config import config_file, delivered_config
from tests.fleet.replication import open_conflicts, restore_snapshot, take_snapshot
from tests.fleet.runtime import Host
from tests.fleet.theft import commit

SOAK_TIME_S = 8
STAGED = f"--wave 1% --max-unavailable 1 --soak-time {SOAK_TIME_S}s"

#: Long enough for the canary to start, but not for it to finish.
CANARY_TIME_S = SOAK_TIME_S - 2
ROLLOUT_TIME_S = 4 * SOAK_TIME_S


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    return fleet.add_controller("zone")


def ports(nodes: list[Host]) -> list[int]:
    return sorted(delivered_config(node)["port"] for node in nodes)


def install(fleet: Fleet, zone: Controller, policy: str = "global/sip") -> list[Host]:
    """Returns two nodes of the zone that run the stable revision, with port 1."""
    fleet.root.ctl(f"create policy {policy} --config app:port=1 {STAGED}")
    fleet.advance(seconds=5)
    return [fleet.add_node(name, zone) for name in ("n1", "n2")]


def start_canary(fleet: Fleet, nodes: list[Host], policy: str = "global/sip") -> None:
    fleet.root.ctl(f"set policy {policy} --config app:port=2")
    fleet.advance(seconds=CANARY_TIME_S)
    assert ports(nodes) == [1, 2]


def assert_completes(fleet: Fleet, nodes: list[Host], policy: str = "global/sip") -> None:
    fleet.advance(seconds=ROLLOUT_TIME_S)
    assert "COMPLETED" in fleet.root.ctl("rollout status", policy).out
    assert set(ports(nodes)) == {2}


def first_write_ns(nodes: list[Host]) -> int:
    """Returns when the canary's configuration was last written."""
    return min(config_file(n).stat().st_mtime_ns for n in nodes if delivered_config(n)["port"] == 2)


def test_a_new_approval_requirement_applies_only_to_later_edits(fleet: Fleet, zone: Controller) -> None:
    root, approver = fleet.root, fleet.add_user("bob", "domain-admin")
    nodes = install(fleet, zone)
    start_canary(fleet, nodes)
    root.ctl("set domain global --requires-approval")
    assert_completes(fleet, nodes)

    root.ctl("set policy global/sip --config app:port=3")
    fleet.advance(seconds=ROLLOUT_TIME_S)
    nodes.append(fleet.add_node("late", zone))
    assert ports(nodes) == [2, 2, 2]
    assert "must approve" in root.ctl("rollout status global/sip", code=None).out
    assert root.ctl("get drift nodes/late -o json").out.count("awaits approval") == 1
    root.ctl("rollout approve global/sip", user=approver)
    fleet.advance(seconds=2 * ROLLOUT_TIME_S)
    assert ports(nodes) == [3, 3, 3]


def test_a_requirement_enabled_during_a_partition_rolls_no_node_back(fleet: Fleet, zone: Controller) -> None:
    nodes = install(fleet, zone, "zone/sip")
    fleet.partition(zone)
    fleet.root.ctl("set domain global --requires-approval")
    fleet.advance(seconds=RECONNECT_TIME_S)
    zone.ctl("set policy zone/sip --config app:port=2")
    fleet.advance(seconds=ROLLOUT_TIME_S)
    assert ports(nodes) == [2, 2]

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert_completes(fleet, nodes, "zone/sip")


@pytest.mark.parametrize("domain", ["global", "zone"])
def test_a_restored_controller_recovers_the_revision_and_its_pins(fleet: Fleet, zone: Controller, domain: str) -> None:
    restored, policy = zone if domain == "zone" else fleet.root, f"{domain}/sip"
    nodes = install(fleet, zone, policy)
    snapshot = take_snapshot(restored)
    fleet.advance(seconds=RECONNECT_TIME_S)
    start_canary(fleet, nodes, policy)
    written_ns = first_write_ns(nodes)

    restore_snapshot(restored, snapshot)
    fleet.advance(seconds=RECONNECT_TIME_S)
    restored.ctl("rollout resume", policy)  # A restore pauses the rollout and strands its slots.
    assert_completes(fleet, nodes, policy)
    assert first_write_ns(nodes) == written_ns


def test_a_rollout_continues_in_the_next_leadership_term(fleet: Fleet, zone: Controller) -> None:
    nodes = install(fleet, zone)
    start_canary(fleet, nodes)
    written_ns = first_write_ns(nodes)
    fleet.root.restart()
    zone.restart()
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert_completes(fleet, nodes)
    assert first_write_ns(nodes) == written_ns


def test_a_rollout_continues_after_a_transfer_of_authority(fleet: Fleet, zone: Controller) -> None:
    nodes = install(fleet, zone)
    start_canary(fleet, nodes)
    written_ns = first_write_ns(nodes)
    fleet.root.api.TransferAuthority(
        domain_pb2.TransferAuthorityRequest(domain="zone", to_controller=fleet.root.id, reason="x")
    )
    fleet.advance(seconds=ROLLOUT_TIME_S)
    fleet.root.ctl("rollout resume global/sip")  # Frees the former master-of-record's slot.
    assert_completes(fleet, nodes)
    assert first_write_ns(nodes) == written_ns


def test_an_air_gapped_zone_skips_superseded_revisions_and_keeps_the_budget(fleet: Fleet) -> None:
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    root.ctl("set domain global --drift-correction correct --yes")
    root.ctl("create policy global/sip --config app:port=1 --yes")
    root.send_bundle(island)
    nodes = [fleet.add_node(name, island) for name in ("n1", "n2")]
    for port in (9, 2):
        root.ctl(f"set policy global/sip --config app:port={port} {STAGED} --yes")

    seen = []
    for _ in range(7):
        for source, target in ((root, island), (island, root)):
            source.send_bundle(target)
            fleet.advance(seconds=CANARY_TIME_S)
            seen.append(tuple(ports(nodes)))
    assert list(dict.fromkeys(seen)) == [(1, 1), (1, 2), (2, 2)]
    assert "COMPLETED" in root.ctl("rollout status global/sip").out


def test_secrets_of_stable_and_pinned_revisions_survive_a_key_rotation(fleet: Fleet, zone: Controller) -> None:
    root, sibling = fleet.root, fleet.add_controller("sibling")
    root.ctl("set domain global --drift-correction correct --yes")
    root.ctl(f"create policy global/sip --secret app:password=- {STAGED} --yes", stdin="stable")
    fleet.advance(seconds=5)
    canary = fleet.add_node("n1", zone)
    root.ctl("set policy global/sip --secret app:password=- --soak-time 1h --yes", stdin="pinned")
    fleet.advance(seconds=CANARY_TIME_S)
    canary.stop()
    sibling.stop()
    root.ctl("federation retire sibling --reason closed --force --yes")
    fleet.partition(zone)
    root.ctl("set policy global/sip --secret app:password=- --yes", stdin="current")
    root.ctl("rollout pause global/sip")
    assert any(secret.get("keyReplaced") for secret in root.ctl("get secrets -o json").json["secrets"])
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)

    (canary.data_dir / "secrets.key").unlink()
    canary.start()
    root.ctl("set desired-state n1 --config app:port=1")
    late = fleet.add_node("late", fleet.add_controller("new-zone"))
    fleet.advance(seconds=5)
    assert delivered_config(canary) == {"password": "pinned", "port": 1}
    assert delivered_config(late) == {"password": "stable"}


@pytest.mark.parametrize("resolution", ["", "--keep-both", "--winner global-control"])
def test_a_tag_from_a_merge_or_a_resolved_conflict_assigns_the_stable_revision(
    fleet: Fleet, zone: Controller, resolution: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if resolution:
        stop_stamping(monkeypatch)
    zone.ctl("create node n1")
    fleet.advance(seconds=3)
    fleet.partition(zone)
    fleet.advance(seconds=1)
    fleet.root.ctl("set node n1 --tag trial")
    zone.ctl("label node n1 shelf=2")
    create_paused_trial(fleet, zone)
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)

    if resolution:
        [conflict] = open_conflicts(zone)
        zone.ctl(f"set conflict {conflict.name} {resolution}")
        fleet.advance(seconds=3)
    assert zone.node("n1").assigned_revisions["domains/zone/policies/trial"].startswith("1-")


def test_a_tag_that_arrives_after_a_move_assigns_the_stable_revision(fleet: Fleet, zone: Controller) -> None:
    root, destination = fleet.root, fleet.add_controller("destination")
    zone.ctl("create node n1")
    create_paused_trial(fleet, destination)
    root.api.MoveNode(node_pb2.MoveNodeRequest(name="nodes/n1", domain="destination"))
    spec = node_pb2.NodeSpec(tags=["trial"])
    commit(fleet, root, lambda p: p.write("zone", "nodes/n1", NODE_SPEC, spec, principal="user:bob"))
    assert destination.node("n1").assigned_revisions["domains/destination/policies/trial"]


def create_paused_trial(fleet: Fleet, at: Controller) -> None:
    """Creates a stable policy for the tag "trial", and pauses it so that no rollout step assigns it."""
    at.ctl(f"create policy {at.name}/trial --node-tag trial --config app:port=1 {STAGED}")
    fleet.advance(seconds=3)
    at.ctl(f"rollout pause {at.name}/trial")
