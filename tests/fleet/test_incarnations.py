"""A restored or rolled-back controller moves above every incarnation and fence that it has forgotten."""

import pytest

from federation.events.codec import stream_to_message
from federation.events.identifiers import Lane, Origin, StreamId
from souverix.internal.v1.sync_pb2 import StreamPosition
from souverix.v1 import controller_pb2
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replication import (
    audit_entries,
    create_policy,
    get_incarnation,
    policy_versions,
    restore_snapshot,
    take_snapshot,
)

#: Long enough for an agent or a child to redial twice.
RECONNECT_TIME_S = 30

#: Longer than a test takes between two restores, and short enough for new certificates to be valid.
SKEW_S = 200


def assert_node_obeys(controller: Controller) -> None:
    assert "SUCCEEDED" in controller.ctl("command ping n1 --wait --ttl 10s -o json").out


def is_recovering(controller: Controller) -> bool:
    return bool(controller.api.GetStatus(controller_pb2.GetStatusRequest()).recovery_mode)


@pytest.mark.parametrize("is_relayed", [False, True], ids=["direct", "relayed"])
def test_agents_reveal_a_disk_rollback_once_without_any_peer(fleet: Fleet, is_relayed: bool) -> None:
    root = fleet.root
    fleet.add_controller("zone").stop()
    relay = fleet.add_relay("relay") if is_relayed else None
    fleet.add_node("n1", relay=relay)
    late = fleet.add_node("late", relay=relay)
    snapshot = take_snapshot(root)
    root.restart()
    fleet.advance(seconds=RECONNECT_TIME_S)
    late.stop()
    assert get_incarnation(root) == "1"

    restore_snapshot(root, snapshot)
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert is_recovering(root)
    root.confirm_membership()
    assert_node_obeys(root)
    late.start()  # It presents the same fence again.
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert "late" in root.node_ids("mode = LIVE")
    assert not is_recovering(root)
    assert len(audit_entries(root, "log.rolled_back")) == 1


@pytest.mark.parametrize("skews_s", [(SKEW_S, 0), (0, -SKEW_S)], ids=["fast", "slow"])
def test_agent_reveals_a_restore_with_a_higher_number(fleet: Fleet, skews_s: tuple[int, int]) -> None:
    root, node = fleet.root, fleet.add_node("n1")
    backup, incarnations = root.back_up(), []

    for skew_s in skews_s:
        node.stop()
        root.clock_skew_s = skew_s
        root.restore(backup)
        incarnations.append(get_incarnation(root))
        node.start()
        fleet.advance(seconds=RECONNECT_TIME_S)

    first, second = incarnations
    assert "1" < second < first < get_incarnation(root)
    assert_node_obeys(root)


@pytest.mark.parametrize("transport", ["link", "bundles"])
@pytest.mark.parametrize("domain", ["global", "zone"])
def test_peer_reveals_a_restore_with_a_higher_number(fleet: Fleet, domain: str, transport: str) -> None:
    root, has_link = fleet.root, transport == "link"
    zone = fleet.add_controller("zone") if has_link else fleet.add_air_gapped_controller("zone")
    restored, peer = (root, zone) if domain == "global" else (zone, root)

    def sync() -> None:
        if has_link:
            fleet.heal(zone)
            fleet.advance(seconds=RECONNECT_TIME_S)
            fleet.partition(zone)
        else:
            root.send_bundle(zone, "--full")
            fleet.advance(seconds=5)
            zone.send_bundle(root, "--full")

    sync()
    backup = restored.back_up()
    restored.clock_skew_s = SKEW_S
    restored.restore(backup)
    first = get_incarnation(restored)
    create_policy(restored, f"{domain}/first")
    sync()
    restored.clock_skew_s = 0
    restored.restore(backup)
    create_policy(restored, f"{domain}/second")
    assert get_incarnation(restored) < first

    if not has_link:
        assert "LOG_ROLLED_BACK" in peer.send_bundle(restored, "--full", code=4).err
        fleet.advance(seconds=5)
    sync()

    assert get_incarnation(restored) > first
    assert policy_versions(root, domain) == policy_versions(zone, domain) == {"first": "v1", "second": "v1"}


def test_agent_accepts_a_controller_whose_restore_has_undone_a_move(fleet: Fleet) -> None:
    root = fleet.root
    fleet.add_node("n1")
    root.ctl("create domain hall --parent global")
    backup = root.back_up()
    root.ctl("set placement n1 --domain hall")
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert_node_obeys(root)

    root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert_node_obeys(root)


@pytest.mark.parametrize("claim", ["ffffffffffffffff", "1-fffffffe00000000"])
def test_a_parent_cannot_use_up_a_childs_incarnations(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, claim: str
) -> None:
    root, zone = fleet.root, fleet.add_air_gapped_controller("zone")
    root.send_bundle(zone)
    zone.admin = root.admin
    stream = stream_to_message(StreamId("zone", Origin(zone.id, claim), Lane.CONTROL))
    lie = StreamPosition(stream=stream, sequence=1, chain_hash=bytes(32))
    monkeypatch.setattr("controller.sync.bundle.exporter.stream_positions", lambda *_: [lie])

    assert "cannot have reached" in root.send_bundle(zone, code=None).err

    assert get_incarnation(zone) == "1"
