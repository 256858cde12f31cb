"""The conflict strategy last-write-wins, and changes of a domain's strategy."""

import itertools

import pytest

from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, PLACEMENT
from federation.events.identifiers import Key
from federation.fields.values import conflicting_writes
from federation.state.conflicts import build_conflict_values, get_recorded_win_reason
from federation.writes.placement import copy_late_writes, move_node
from federation.writes.transfers import authority_key, plan_transfer
from souverix.internal.v1 import records_pb2
from souverix.v1 import conflict_pb2, domain_pb2, node_pb2
from tests.support.builders.components import app
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller

LAST_WRITE_WINS = domain_pb2.CONFLICT_STRATEGY_LAST_WRITE_WINS
MASTER_WINS = domain_pb2.CONFLICT_STRATEGY_MASTER_WINS

REGION, ZONE, OTHER, NODE = "region-a", "edge-a1", "edge-a2", "nodes/n1"
DESIRED = Key(ZONE, NODE, DESIRED_STATE)


class Fleet:
    """A root, a region, and two new zones below it. A node lives in the first."""

    def __init__(self) -> None:
        self.root = root_controller()
        self.region = child_controller(self.root, "region", REGION)
        self.zone = child_controller(self.region, "zone", ZONE)
        self.other = child_controller(self.region, "other", OTHER)
        self.all = (self.root, self.region, self.zone, self.other)
        placement = records_pb2.Placement(domain=ZONE, epoch=1)
        self.zone.submit(lambda p: p.write(ZONE, NODE, PLACEMENT, placement, principal="user:a"))
        self.sync()

    def sync(self) -> None:
        """Replicates all events to all controllers."""
        for one, another in itertools.permutations(self.all, 2):
            one.receive_from(another)

    def write(self, *writers: MemoryController, domain: str = ZONE) -> None:
        """Makes each controller set the node's version to its own name, one second apart."""
        for writer in writers:
            for controller in self.all:
                controller.now_ms += 1000
            body = node_pb2.DesiredState(components=app(writer.name))
            in_place = not writer.state.authority.is_master_of_record(writer.name, domain)
            writer.submit(
                lambda p, body=body, in_place=in_place: p.write(
                    domain, NODE, DESIRED.aspect, body, principal="user:a", unconfirmed=in_place
                )
            )

    def transfer(self, domain: str) -> None:
        """Forces the authority over a domain up to its parent."""
        by = self.root if domain == REGION else self.region
        record = plan_transfer(by.state, by.name, domain, by.name, force=True, reason="a test")
        by.submit(lambda p: p.write(*authority_key(domain), record, principal="user:a"))

    def move(self) -> None:
        """Moves the node to the other zone."""
        self.region.submit(lambda p: move_node(p, NODE, ZONE, OTHER, principal="user:a"))

    def outcome(self, domain: str = ZONE) -> tuple[str, str]:
        """Returns the winning version and why it wins, once all agree on them."""
        self.sync()
        key, found = DESIRED._replace(domain=domain), set()
        branch = (self.root, self.region, self.zone if domain == ZONE else self.other)
        for state in (*(controller.state for controller in branch), self.root.replayed()):
            winner = state.winner(key)
            assert winner is not None
            writes = conflicting_writes(key, state.siblings(key), state.rank)
            reason = get_recorded_win_reason(build_conflict_values(key, writes, state.rank))
            why = conflict_pb2.WinReason.Name(reason).removeprefix("WIN_REASON_")
            found.add((winner.body().components["app"].target_version, why))
        [agreed] = found
        return agreed


@pytest.fixture
def fleet() -> Fleet:
    return Fleet()


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_the_last_write_wins_in_a_new_domain(fleet: Fleet, order: tuple[int, ...]) -> None:
    writers = [fleet.all[number] for number in order]
    fleet.write(*writers)
    assert fleet.outcome() == (writers[-1].name, "LATER_WRITE")


@pytest.mark.parametrize(
    ("first", "then", "outcome"),
    [
        (LAST_WRITE_WINS, MASTER_WINS, ("region", "LATER_WRITE")),
        (MASTER_WINS, LAST_WRITE_WINS, ("zone", "MASTER_WINS")),
    ],
)
def test_changing_the_strategy_does_not_affect_existing_winners(
    fleet: Fleet, first: domain_pb2.ConflictStrategy, then: domain_pb2.ConflictStrategy, outcome: tuple[str, str]
) -> None:
    fleet.zone.set_strategy(ZONE, first)
    fleet.sync()
    fleet.write(fleet.zone, fleet.region)
    assert fleet.outcome() == outcome
    fleet.zone.set_strategy(ZONE, then)
    assert fleet.outcome() == outcome


@pytest.mark.parametrize(("knows_master_wins", "why"), [("zone", "MASTER_WINS"), ("region", "OTHER_RANKS_LAST")])
def test_master_wins_unless_both_writers_used_last_write_wins(fleet: Fleet, knows_master_wins: str, why: str) -> None:
    getattr(fleet, knows_master_wins).set_strategy(ZONE, MASTER_WINS)
    fleet.write(fleet.zone, fleet.region)
    assert fleet.outcome() == ("zone", why)


def test_a_later_term_wins_against_a_later_write(fleet: Fleet) -> None:
    fleet.transfer(ZONE)
    fleet.write(fleet.region, fleet.zone, fleet.root)
    assert fleet.outcome() == ("region", "LATER_TERM")


def test_upstream_transfer_does_not_rank_the_masters_value_above_a_later_write(fleet: Fleet) -> None:
    fleet.write(fleet.zone, fleet.region)
    assert fleet.outcome() == ("region", "LATER_WRITE")
    fleet.transfer(REGION)
    assert fleet.outcome() == ("region", "LATER_WRITE")


def test_a_master_that_a_deposed_parent_appointed_does_not_win_by_writing_later(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.region
    fleet.transfer(ZONE)
    fleet.transfer(REGION)
    stays = plan_transfer(root.state, root.name, ZONE, fleet.zone.name, force=True, reason="it stays")
    root.submit(lambda p: p.write(*authority_key(ZONE), stays, principal="user:a"))
    fleet.write(fleet.zone, region)
    assert fleet.outcome() == ("zone", "LATER_TERM")


@pytest.mark.parametrize(("strategy", "winner"), [(LAST_WRITE_WINS, "region"), (MASTER_WINS, "zone")])
def test_winner_is_unchanged_by_a_move_and_an_upstream_transfer(
    fleet: Fleet, strategy: domain_pb2.ConflictStrategy, winner: str
) -> None:
    fleet.zone.set_strategy(ZONE, strategy)
    fleet.write(fleet.zone, fleet.region)
    assert fleet.outcome()[0] == winner
    fleet.move()
    assert fleet.outcome(OTHER)[0] == winner
    fleet.transfer(REGION)
    assert fleet.outcome(OTHER)[0] == winner


def test_a_late_write_in_the_old_domain_is_demoted(fleet: Fleet) -> None:
    fleet.move()
    fleet.other.receive_from(fleet.region)
    fleet.write(fleet.other, domain=OTHER)
    fleet.write(fleet.root)
    fleet.region.receive_from(fleet.root)
    assert fleet.region.submit(lambda p: copy_late_writes(p, NODE)) == 1
    assert fleet.outcome(OTHER) == ("other", "OTHER_RANKS_LAST")


def test_authority_records_and_reports_are_not_marked(fleet: Fleet) -> None:
    fleet.transfer(ZONE)
    key, report = Key(*DESIRED[:2], ACTUAL_STATE), node_pb2.ActualState()
    fleet.region.submit(lambda p: p.write(*key, report, principal="node:n1"))
    keys: list[Key] = [key, authority_key(ZONE)]
    for unmarked in keys:
        [write] = fleet.region.state.siblings(unmarked)
        assert not write.event().last_write_wins


def test_record_without_a_strategy_still_reports_its_win_reason() -> None:
    master = records_pb2.RecordedValue(term=[1], effective_hlc=1)
    in_place = records_pb2.RecordedValue(term=[1], effective_hlc=2, unconfirmed=True)
    assert get_recorded_win_reason([master, in_place]) == conflict_pb2.WIN_REASON_MASTER_WINS
    assert not get_recorded_win_reason([master, records_pb2.RecordedValue(controller="replaced")])
