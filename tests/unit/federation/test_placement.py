import pytest

from controller.fleet.assignment.membership import repeat_lost_arrival
from controller.fleet.state_view import find_node_placement
from federation.errors import NotFound
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, EXISTENCE, PLACEMENT
from federation.events.clock import MAX_AHEAD_MS, hlc_to_ms
from federation.events.codec import ASPECTS
from federation.events.identifiers import Dot, Key
from federation.fields.values import conflicting_writes
from federation.writes.node_chains import LAST_EPOCH, find_placement_chains
from federation.writes.pending_records import find_pending_timestamp_caps
from federation.writes.placement import (
    common_ancestor,
    copy_late_writes,
    find_late_writes,
    find_lost_arrival,
    find_partial_moves,
    find_rejected_writes,
    finish_partial_moves,
    former_placements,
    move_node,
)
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import node_pb2
from tests.support.builders.components import app
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller

NODE = "nodes/n1"
OLD = "edge-a1"
NEW = "edge-a2"
REGION = "region"


class Fleet:
    """A root and two zones below it; a node lives in the first."""

    def __init__(self) -> None:
        self.root = root_controller()
        self.old = child_controller(self.root, "edge-a1-control", OLD)
        self.new = child_controller(self.root, "edge-a2-control", NEW)
        self.old.submit(create)
        self.root.receive_from(self.old)

    def move(self) -> records_pb2.Placement:
        return self.root.submit(lambda p: move_node(p, NODE, OLD, NEW, principal="user:alice", request_id="move-1"))


class RegionalFleet(Fleet):
    """Both zones are served by one regional controller, whose late writes may therefore be copied."""

    def __init__(self) -> None:
        self.root = root_controller()
        self.old = self.new = child_controller(self.root, "region-control", REGION)
        for domain in (OLD, NEW):
            self.old.declare(domain, REGION)
        self.old.submit(create)
        self.root.receive_from(self.old)


def create(proposal: Proposal) -> None:
    for aspect, body in (
        ("existence", records_pb2.Existence(exists=True)),
        ("placement", records_pb2.Placement(domain=OLD, epoch=1)),
        ("node_spec", node_pb2.NodeSpec(display_name="one")),
        ("desired_state", node_pb2.DesiredState(components=app("v1"))),
    ):
        proposal.write(OLD, NODE, ASPECTS[aspect], body, principal="user:alice", request_id=f"create-{aspect}")


def set_version(controller: MemoryController, version: str, domain: str = OLD) -> None:
    controller.submit(
        lambda p: p.write(
            domain,
            NODE,
            DESIRED_STATE,
            node_pb2.DesiredState(components=app(version)),
            principal="user:bob",
            request_id=f"set-{version}",
        )
    )


def versions(controller: MemoryController, domain: str) -> set[str]:
    siblings = controller.state.siblings(Key(domain, NODE, DESIRED_STATE))
    return {write.body().components["app"].target_version for write in siblings}


def test_common_ancestor_is_the_nearest_domain_containing_both() -> None:
    root = root_controller()
    region = child_controller(root, "region-a-control", "region-a")
    region.declare("edge-a1", "region-a")
    region.declare("edge-a2", "region-a")
    table = region.state.authority

    assert common_ancestor(table, "edge-a1", "edge-a2") == "region-a"
    assert common_ancestor(table, "edge-a1", "region-a") == "region-a"
    assert common_ancestor(table, "edge-a1", ROOT) == ROOT
    with pytest.raises(NotFound):
        common_ancestor(table, "edge-a1", "nowhere")


def test_move_writes_the_next_epoch_into_both_domains() -> None:
    fleet = Fleet()

    placement = fleet.move()

    assert (placement.domain, placement.epoch, placement.moved_from_domain) == (NEW, 2, OLD)
    for domain in (OLD, NEW):
        winner = fleet.root.state.winner(Key(domain, NODE, PLACEMENT))
        assert winner is not None
        assert winner.body() == placement


def test_moved_event_keeps_timestamp_request_and_writer_but_not_its_old_context() -> None:
    fleet = Fleet()
    before = fleet.root.state.winner(Key(OLD, NODE, DESIRED_STATE))
    fleet.move()
    after = fleet.root.state.winner(Key(NEW, NODE, DESIRED_STATE))
    assert before is not None
    assert after is not None

    assert after.body() == before.body()
    assert (after.hlc, after.request_id, after.principal) == (before.hlc, before.request_id, before.principal)
    assert after.context == ()
    assert after.term == fleet.root.state.authority.get_term(NEW)
    moved_from = after.event().moved_from
    assert moved_from.domain == OLD
    assert (moved_from.dot.controller, moved_from.dot.sequence) == (before.origin.controller, before.sequence)


@pytest.mark.parametrize("was_ahead", [True, False], ids=["clock was ahead", "clock is behind"])
def test_copy_made_after_a_backward_clock_jump_is_capped_like_its_original(was_ahead: bool) -> None:
    fleet, hour_ms = Fleet(), 3_600_000
    root = fleet.root
    root.now_ms += 2 * hour_ms
    set_version(root, "v2")
    root.now_ms -= hour_ms
    fleet.move()
    true_ms = root.now_ms if was_ahead else root.now_ms + hour_ms

    def write_caps(proposal: Proposal) -> None:
        for key, cap in find_pending_timestamp_caps(root.state, ROOT, true_ms):
            proposal.write(*key, cap, principal="controller:root")

    root.submit(write_caps)

    assert not find_pending_timestamp_caps(root.state, ROOT, true_ms + 1)
    for domain in (OLD, NEW):
        key = Key(domain, NODE, DESIRED_STATE)
        (write,) = root.state.siblings(key)
        assert 0 <= hlc_to_ms(root.state.effective_hlc(key, write)) - true_ms <= MAX_AHEAD_MS


def test_all_siblings_are_copied_and_stay_concurrent() -> None:
    fleet = Fleet()
    set_version(fleet.old, "v2")
    set_version(fleet.root, "v3")
    fleet.root.receive_from(fleet.old)
    assert versions(fleet.root, OLD) == {"v2", "v3"}

    fleet.move()

    assert versions(fleet.root, NEW) == {"v2", "v3"}
    key = Key(NEW, NODE, DESIRED_STATE)
    rivals = conflicting_writes(key, fleet.root.state.siblings(key), fleet.root.state.rank)
    assert len(rivals) == 2


def test_node_moved_back_supersedes_its_old_values() -> None:
    fleet = Fleet()
    fleet.move()
    set_version(fleet.root, "v9", NEW)

    fleet.root.submit(lambda p: move_node(p, NODE, NEW, OLD, principal="user:alice"))

    assert versions(fleet.root, OLD) == {"v9"}
    winner = fleet.root.state.winner(Key(OLD, NODE, PLACEMENT))
    assert winner is not None
    assert (winner.body().domain, winner.body().epoch) == (OLD, 3)


def test_move_takes_effect_in_both_zones() -> None:
    fleet = Fleet()
    fleet.move()
    fleet.old.receive_from(fleet.root)
    fleet.new.receive_from(fleet.root)

    assert versions(fleet.new, NEW) == {"v1"}
    winner = fleet.old.state.winner(Key(OLD, NODE, PLACEMENT))
    assert winner is not None
    assert winner.body().domain == NEW
    assert not any(s.quarantine_reason for s in fleet.new.state.streams.values())


def test_values_present_at_the_move_are_not_late_writes() -> None:
    fleet = Fleet()
    fleet.move()

    assert find_late_writes(fleet.root.state, fleet.root.name, NODE) == []
    assert [d for d, _ in former_placements(fleet.root.state, fleet.root.name, NODE)] == [OLD]


def test_late_write_supersedes_the_moved_value_that_it_observed() -> None:
    fleet = RegionalFleet()
    fleet.move()
    set_version(fleet.old, "v2-late")
    fleet.root.receive_from(fleet.old)

    carried = fleet.root.submit(lambda p: copy_late_writes(p, NODE))

    assert carried == 1
    assert versions(fleet.root, NEW) == {"v2-late"}


def test_late_write_is_concurrent_with_values_that_it_did_not_observe() -> None:
    fleet = RegionalFleet()
    fleet.move()
    set_version(fleet.root, "v5", NEW)
    set_version(fleet.old, "v2-late")
    fleet.root.receive_from(fleet.old)

    fleet.root.submit(lambda p: copy_late_writes(p, NODE))

    assert versions(fleet.root, NEW) == {"v5", "v2-late"}


def test_late_write_does_not_supersede_the_copy_of_a_concurrent_value() -> None:
    fleet = RegionalFleet()
    set_version(fleet.root, "concurrent")
    set_version(fleet.old, "v2")
    fleet.root.receive_from(fleet.old)
    fleet.move()
    set_version(fleet.old, "v3-late")
    fleet.root.receive_from(fleet.old)

    fleet.root.submit(lambda p: copy_late_writes(p, NODE))

    assert versions(fleet.root, NEW) >= {"concurrent", "v3-late"}


def test_second_late_write_does_not_supersede_a_write_in_the_new_domain() -> None:
    fleet = RegionalFleet()
    fleet.move()
    set_version(fleet.root, "v5", NEW)

    for version in ("v2-late", "v3-late"):
        set_version(fleet.old, version)
        fleet.root.receive_from(fleet.old)
        fleet.root.submit(lambda p: copy_late_writes(p, NODE))

    assert versions(fleet.root, NEW) >= {"v5", "v3-late"}


def test_late_write_is_copied_once_even_after_it_is_superseded() -> None:
    fleet = RegionalFleet()
    fleet.move()
    set_version(fleet.old, "v2-late")
    fleet.root.receive_from(fleet.old)
    fleet.root.submit(lambda p: copy_late_writes(p, NODE))
    set_version(fleet.root, "v6", NEW)

    carried = fleet.root.submit(lambda p: copy_late_writes(p, NODE))

    assert carried == 0
    assert versions(fleet.root, NEW) == {"v6"}


def test_late_deletion_reaches_the_node_in_its_new_domain() -> None:
    fleet = RegionalFleet()
    fleet.move()
    fleet.old.submit(lambda p: p.write(OLD, NODE, EXISTENCE, records_pb2.Existence(exists=False), principal="user:bob"))
    fleet.root.receive_from(fleet.old)

    fleet.root.submit(lambda p: copy_late_writes(p, NODE))

    winner = fleet.root.state.winner(Key(NEW, NODE, EXISTENCE))
    assert winner is not None
    assert not winner.body().exists


def test_only_the_controller_that_moved_the_node_copies_late_writes() -> None:
    fleet = RegionalFleet()
    fleet.move()
    fleet.old.receive_from(fleet.root)
    set_version(fleet.old, "v2-late")

    assert find_late_writes(fleet.old.state, fleet.old.name, NODE) == []


def test_late_write_follows_a_node_that_moved_again() -> None:
    fleet = RegionalFleet()
    fleet.move()
    fleet.root.declare("edge-a3", REGION)
    fleet.root.submit(lambda p: move_node(p, NODE, NEW, "edge-a3", principal="user:alice"))
    set_version(fleet.old, "v2-late")
    fleet.root.receive_from(fleet.old)

    while find_late_writes(fleet.root.state, fleet.root.name, NODE):
        fleet.root.submit(lambda p: copy_late_writes(p, NODE))

    assert versions(fleet.root, "edge-a3") == {"v2-late"}


def test_move_known_only_to_the_new_domain_is_completed_with_later_writes() -> None:
    whole, fleet = RegionalFleet(), RegionalFleet()
    placement = whole.move()
    assert not find_partial_moves(whole.root.state, whole.root.name, NODE)
    fleet.root.submit(lambda p: p.write(NEW, NODE, PLACEMENT, placement, principal="user:alice"))
    fleet.old.now_ms += 100
    set_version(fleet.old, "v2-late")
    fleet.root.receive_from(fleet.old)

    fleet.root.submit(lambda p: finish_partial_moves(p, NODE))

    assert PLACEMENT.read(fleet.root.state, OLD, NODE) == placement
    assert versions(fleet.root, NEW) == {"v2-late"}
    assert not find_partial_moves(fleet.root.state, fleet.root.name, NODE)
    assert not find_late_writes(fleet.root.state, fleet.root.name, NODE)


def place(controller: MemoryController, target: str, epoch: int, chain_id: str = "") -> None:
    """Overwrites the old domain's placement."""
    claim = records_pb2.Placement(domain=target, epoch=epoch, chain_id=chain_id, moved_from_domain=NEW)
    controller.submit(lambda p: p.write(OLD, NODE, PLACEMENT, claim, principal="user:alice"))


def list_homes(controller: MemoryController) -> list[str | None]:
    state = controller.state
    chains = find_placement_chains(state, state, NODE, state.domains_of_subject[NODE])
    return [chain.home_domain for chain in chains]


def test_a_zones_late_write_is_not_copied_to_its_sibling() -> None:
    fleet = Fleet()
    fleet.move()
    assert not list(find_rejected_writes(fleet.root.state, NODE))
    set_version(fleet.old, "v2-late")
    fleet.root.receive_from(fleet.old)

    assert fleet.root.submit(lambda p: copy_late_writes(p, NODE)) == 0
    [(_, rejected)] = find_rejected_writes(fleet.root.state, NODE)
    assert rejected.request_id == "set-v2-late"


def test_a_second_move_does_not_take_a_late_write_out_of_its_writers_subtree() -> None:
    fleet = RegionalFleet()
    fleet.move()
    fleet.root.declare("outside", ROOT)
    fleet.root.submit(lambda p: move_node(p, NODE, NEW, "outside", principal="user:alice"))
    set_version(fleet.old, "v2-late")
    fleet.root.receive_from(fleet.old)

    assert [fleet.root.submit(lambda p: copy_late_writes(p, NODE)) for _ in range(2)] == [1, 0]
    assert versions(fleet.root, "outside") == {"v1"}


def test_a_zone_cannot_get_a_write_copied_by_faking_a_partial_move() -> None:
    fleet = Fleet()
    placement = fleet.move()
    fleet.old.receive_from(fleet.root)
    place(fleet.old, OLD, 1, placement.chain_id)
    set_version(fleet.old, "v2-late")
    fleet.root.receive_from(fleet.old)
    assert find_partial_moves(fleet.root.state, fleet.root.name, NODE)

    fleet.root.submit(lambda p: finish_partial_moves(p, NODE))

    assert versions(fleet.root, NEW) == {"v1"}


@pytest.mark.parametrize("target", [OLD, NEW, "nowhere"])
@pytest.mark.parametrize("home", [NEW, "hall"])
def test_a_former_controller_can_neither_reclaim_nor_hide_a_node(target: str, home: str) -> None:
    fleet = Fleet()
    fleet.move()
    if home != NEW:
        fleet.new.receive_from(fleet.root)
        fleet.new.declare(home, NEW)
        fleet.new.submit(lambda p: move_node(p, NODE, NEW, home, principal="user:alice"))
        fleet.root.receive_from(fleet.new)
    fleet.old.receive_from(fleet.root)

    place(fleet.old, target, 99)
    fleet.root.receive_from(fleet.old)

    assert list_homes(fleet.root)[0] == home


def test_a_zone_can_move_a_node_that_has_returned_to_it() -> None:
    fleet = Fleet()
    fleet.move()
    fleet.root.submit(lambda p: move_node(p, NODE, NEW, OLD, principal="user:alice"))
    fleet.old.receive_from(fleet.root)
    fleet.old.declare("hall", OLD)

    fleet.old.submit(lambda p: move_node(p, NODE, OLD, "hall", principal="user:alice"))
    fleet.root.receive_from(fleet.old)

    assert list_homes(fleet.root) == list_homes(fleet.old) == ["hall"]


@pytest.mark.parametrize("is_reconfigured", [False, True])
def test_a_repeated_arrival_copies_no_late_write_of_the_old_zone(is_reconfigured: bool) -> None:
    fleet = Fleet()
    root, backup = fleet.root, len(fleet.root.commits)
    root.now_ms += 60_000  # The zone's writes appear to predate the move.
    fleet.move()
    [departure] = (batch for batch in root.commits[-1].batches if batch.stream.domain == OLD)
    fleet.old.submit(lambda p: p.write(OLD, NODE, ACTUAL_STATE, node_pb2.ActualState(), principal=""))
    if is_reconfigured:
        set_version(fleet.old, "forged")
    root.set_back(backup)
    root.continue_after_incarnation("1")
    root.receive_from(fleet.old)
    root.receive(fleet.old.name, departure)

    root.submit(lambda p: repeat_lost_arrival(p, NODE))

    placement = find_node_placement(root.state, NODE)
    assert placement is not None
    assert placement.domain == (OLD if is_reconfigured else NEW)
    assert versions(root, NEW) == (set() if is_reconfigured else {"v1"})
    assert not root.state.siblings(Key(NEW, NODE, ACTUAL_STATE))


def claim_future(thief: MemoryController, cited: MemoryController, domain: str) -> None:
    context = (Dot(cited.identity.origin, 10**9),)
    body = node_pb2.DesiredState(components=app("forged"))
    thief.submit(lambda p: p.write(domain, NODE, DESIRED_STATE, body, principal="", context=context))
    cited.receive_from(thief)


def test_a_claim_in_the_new_domain_does_not_make_copies_supersede_each_other() -> None:
    fleet = RegionalFleet()
    set_version(fleet.root, "root")
    set_version(fleet.old, "region")
    claim_future(fleet.root, fleet.old, NEW)

    fleet.old.submit(lambda p: move_node(p, NODE, OLD, NEW, principal="user:alice"))

    assert versions(fleet.old, NEW) == {"root", "region"}


def test_a_late_write_with_an_inherited_claim_does_not_supersede_an_unseen_copy() -> None:
    fleet = RegionalFleet()
    claim_future(fleet.root, fleet.old, OLD)
    set_version(fleet.old, "region")
    fleet.old.submit(lambda p: move_node(p, NODE, OLD, NEW, principal="user:alice"))
    set_version(fleet.root, "late")
    fleet.old.receive_from(fleet.root)

    fleet.old.submit(lambda p: copy_late_writes(p, NODE))

    assert versions(fleet.old, NEW) == {"late", "region"}


@pytest.mark.parametrize("recovered", [(OLD,), (NEW,), (OLD, NEW)])
def test_half_of_a_move_is_completed_at_the_last_epoch(recovered: tuple[str, ...]) -> None:
    fleet = Fleet()
    root, claim = fleet.root, records_pb2.Placement(domain=OLD, epoch=LAST_EPOCH)
    fleet.old.submit(lambda p: p.write(OLD, NODE, PLACEMENT, claim, principal="user:thief"))
    root.receive_from(fleet.old)
    fleet.move()
    root.now_ms += 1_000
    root.submit(lambda p: move_node(p, NODE, NEW, OLD, principal="user:alice"))
    set_version(root, "v2")
    backup = len(root.commits)
    root.now_ms += 1_000
    fleet.move()
    batches = [batch for batch in root.commits[-1].batches if batch.stream.domain in recovered]
    root.set_back(backup)
    root.continue_after_incarnation("1")
    for batch in batches:
        root.receive("a peer", batch)

    root.submit(lambda p: finish_partial_moves(p, NODE))
    root.submit(lambda p: repeat_lost_arrival(p, NODE))

    assert {PLACEMENT.require(root.state, domain, NODE).domain for domain in (OLD, NEW)} == {NEW}
    assert versions(root, NEW) == {"v2"}
    assert find_lost_arrival(root.state, NODE) is None
    assert not find_partial_moves(root.state, root.name, NODE)
