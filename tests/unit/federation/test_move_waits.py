"""Tests that each step of a domain move waits for the streams listed by the previous step, which can arrive in any
order.
"""

import pytest

from federation.events.aspects import ACTUAL_STATE, KEY_GRANT
from federation.events.identifiers import Lane
from federation.state.moves import MOVING_IN, find_due_switch, get_known_moves, move_key, pause_reason
from federation.writes import moves
from federation.writes.moves import MovePhase
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.internal.v1.records_pb2 import KeyGrant
from souverix.v1.move_pb2 import MOVE_PHASE_ORDERED
from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller
from tests.unit.federation.moving_site import NODE, REPORT, MovingSite


@pytest.fixture
def site() -> MovingSite:
    return MovingSite()


def receive_control_lane(to: MemoryController, sender: MemoryController, without: str = "") -> None:
    """Receives the control lane, which a link sends first, except for the domain `without`."""
    for batch in (batch for commit in sender.commits for batch in commit.batches):
        stream = batch.stream
        if Lane(stream.lane) is Lane.CONTROL and without != stream.domain and to.name != stream.controller:
            to.receive(sender.name, batch)


def test_coordinator_waits_for_reports_that_arrive_after_the_sources_last_event(site: MovingSite) -> None:
    receive_control_lane(site.root, site.zone)
    assert site.coordinate() is MovePhase.OFFERED
    site.root.receive_from(site.zone)
    assert site.coordinate() is MovePhase.COPIED
    assert ACTUAL_STATE.read(site.root.state, "new", NODE) == REPORT


def test_successor_waits_for_copies_that_arrive_after_the_last_step(site: MovingSite) -> None:
    successor = site.successor()
    receive_control_lane(successor, site.root)
    assert [MovePhase(move.phase) for move in get_known_moves(successor.state)] == [MovePhase.COPIED]
    assert pause_reason(successor.state, "new") == MOVING_IN
    successor.receive_from(site.root)
    assert not pause_reason(successor.state, "new")
    assert ACTUAL_STATE.read(successor.state, "new", NODE) == REPORT


def test_coordinator_waits_for_writes_that_arrive_after_a_former_parents_confirmation(site: MovingSite) -> None:
    root, region = site.root, site.region
    site.finish()
    region.write_policy("zone", "cut off", unconfirmed=True)
    region.receive_from(root)
    region.submit(lambda p: moves.report_cutoff(p, site.move))
    receive_control_lane(root, region, without="zone")
    site.coordinate()
    assert list(site.move.open_writers) == [region.name]
    root.receive_from(region)
    site.coordinate()
    assert not site.move.open_writers
    assert "policies/p1" in root.state.iter_subjects("new", "policies")


@pytest.mark.parametrize("rewritten_count", [0, 1, 2, 3])
def test_restored_coordinator_copies_only_a_former_parents_original_writes(
    site: MovingSite, rewritten_count: int
) -> None:
    root, region = site.root, site.region
    site.finish()
    root_backup, region_backup = len(root.commits), len(region.commits)
    for _ in range(2):
        region.write_policy("zone", "original", unconfirmed=True)
    root.receive_from(region)
    root.submit(lambda p: moves.close_writers(p, site.move, [region.name]))
    closing_batches = root.commits[-1].batches
    root.set_back(root_backup)
    root.continue_after_incarnation(root.identity.incarnation)
    root.write_policy(ROOT, "written after the restore")
    for batch in closing_batches:
        root.receive("new-control", batch)
    assert not site.move.open_writers
    if rewritten_count:
        region.set_back(region_backup)
    for _ in range(rewritten_count):
        region.write_policy("zone", "rewritten", unconfirmed=True)

    root.receive_from(region)
    site.coordinate()

    assert "policies/p1" in root.state.iter_subjects("zone", "policies")
    is_copied = "policies/p1" in root.state.iter_subjects("new", "policies")
    assert is_copied == (not rewritten_count)


def test_controller_forged_by_a_former_parent_cannot_write_for_the_successor(site: MovingSite) -> None:
    site.finish()
    stranger = MemoryController("x-control", "zone", site.root.root_signer)
    grant = KeyGrant(
        controller=stranger.name, domain="zone", key_id=stranger.signer.key_id, public_key=stranger.signer.public_key
    )
    site.region.submit(lambda p: p.write("zone", "controllers/x-control", KEY_GRANT, grant, principal="user:thief"))
    stranger.receive_from(site.region)
    stranger.write_policy("zone", "forged")
    site.root.receive_from(stranger)
    site.coordinate()
    assert "policies/p1" in site.root.state.iter_subjects("zone", "policies")
    assert "policies/p1" not in site.root.state.iter_subjects("new", "policies")


def test_source_keeps_its_log_until_all_its_writes_are_acknowledged(
    site: MovingSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.successor()
    with monkeypatch.context() as restored:
        restored.setattr("federation.writes.signing_blocked.pause_reason", lambda *_: "")
        site.zone.write_policy("zone", "written before the reply was recovered")
    site.zone.receive_from(site.root)
    assert find_due_switch(site.zone.state, "zone") is None

    site.root.receive_from(site.zone)
    site.coordinate()
    site.zone.receive_from(site.root)

    assert find_due_switch(site.zone.state, "zone") is not None
    assert "policies/p1" in site.root.state.iter_subjects("new", "policies")


def test_move_can_be_cancelled_although_its_source_is_no_longer_declared() -> None:
    root = root_controller()
    move = DomainMove(
        domain="zone",
        source="zone",
        parent=ROOT,
        successor="new",
        coordinator=root.name,
        phase=MOVE_PHASE_ORDERED,
        principal="user:test",
    )
    root.submit(lambda p: p.write(*move_key("zone", move), move, principal=move.principal))

    root.submit(lambda p: moves.advance(p, move, moves.MoveTrigger.CANCEL))

    assert [MovePhase(other_move.phase) for other_move in get_known_moves(root.state)] == [MovePhase.CANCELLED]


def test_moves_get_unused_ids_after_a_stolen_predecessor_took_the_highest() -> None:
    site = MovingSite()
    root, forged = site.root, site.move
    for order_id in (2**63 - 1, 2**63, 2**64 - 1):
        forged.order_id, forged.successor = order_id, f"forged-{order_id}"
        root.submit(lambda p: p.write(*move_key(forged.domain, forged), forged, principal=""))
    move = DomainMove(source="zone", parent=ROOT, successor="next")

    root.submit(lambda p: moves.start_move(p, move))

    assert move.order_id == 2**63 + 1
    assert moves.reload_move(root.state, move).successor == "next"
