"""Tests the master-wins strategy, in which the newest master-of-record's value beats autonomous writes regardless of
time.
"""

import itertools
from typing import Any

import pytest

from federation.events import aspects
from federation.events.aspects import DESIRED_STATE, EXISTENCE, PLACEMENT
from federation.events.identifiers import Key
from federation.state.state import FederationState
from federation.writes.placement import copy_late_writes, move_node
from federation.writes.proposal import Proposal
from federation.writes.transfers import authority_key, plan_transfer
from souverix.internal.v1 import records_pb2
from souverix.v1 import domain_pb2, node_pb2
from tests.support.builders.components import app
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller
from tests.support.fakes.memory_store import MemoryStore

ZONE, OTHER = "edge-a1", "edge-a2"
POLICY = Key(ZONE, "policies/p1", aspects.POLICY)
NODE = "nodes/n1"


class Fleet:
    """A root, and two zones below it that are masters-of-record of themselves."""

    def __init__(self, strategy: domain_pb2.ConflictStrategy = domain_pb2.CONFLICT_STRATEGY_UNSPECIFIED) -> None:
        self.root = root_controller()
        self.zone = child_controller(self.root, "edge-a1-control", ZONE)
        self.other = child_controller(self.root, "edge-a2-control", OTHER)
        self.zone.set_strategy(ZONE, strategy)
        self.other.set_strategy(OTHER, strategy)
        self.sync()

    def sync(self) -> None:
        """Replicates all events to all controllers."""
        for _ in range(2):
            for one, another in itertools.permutations((self.root, self.zone, self.other), 2):
                one.receive_from(another)

    def winners(self) -> set[str]:
        """The policy's value at the root and at the zone."""
        found = [controller.state.winner(POLICY) for controller in (self.root, self.zone)]
        return {write.body().version for write in found if write is not None}

    def transfer(self, to: MemoryController) -> None:
        """Transfers authority over the zone's domain, at the root."""

        def decide(proposal: Proposal) -> None:
            record = plan_transfer(self.root.state, self.root.name, ZONE, to.name, force=True, reason="a test")
            proposal.write(*authority_key(ZONE), record, principal="user:test")

        self.root.submit(decide)


@pytest.fixture
def fleet() -> Fleet:
    return Fleet()


@pytest.mark.parametrize("later", ["zone", "root"])
def test_masters_value_wins_after_a_partition_regardless_of_write_order(fleet: Fleet, later: str) -> None:
    fleet.zone.now_ms += 60_000 if later == "zone" else 0
    fleet.root.now_ms += 60_000 if later == "root" else 0
    fleet.zone.write_policy(ZONE, "the master's")
    fleet.root.write_policy(ZONE, "in its place", unconfirmed=True)
    assert fleet.winners() == {"the master's", "in its place"}
    fleet.sync()
    assert fleet.winners() == {"the master's"}
    assert len(fleet.root.state.siblings(POLICY)) == 2
    assert list(fleet.root.state.conflicts.open_keys) == [POLICY]


def test_autonomous_write_wins_if_the_master_wrote_nothing(fleet: Fleet) -> None:
    fleet.zone.write_policy(ZONE, "before")
    fleet.sync()
    fleet.root.write_policy(ZONE, "in its place", unconfirmed=True)
    fleet.sync()
    assert fleet.winners() == {"in its place"}
    assert not fleet.root.state.conflicts.open_keys


def test_old_master_beats_autonomous_writes_and_new_master_beats_both(fleet: Fleet) -> None:
    fleet.zone.write_policy(ZONE, "the old master's")
    fleet.root.now_ms += 60_000
    fleet.root.write_policy(ZONE, "in its place", unconfirmed=True)
    fleet.transfer(fleet.root)
    fleet.sync()
    assert fleet.winners() == {"the old master's"}

    fleet = Fleet()
    fleet.transfer(fleet.root)
    fleet.root.write_policy(ZONE, "the new master's")
    fleet.zone.now_ms += 60_000
    fleet.zone.write_policy(ZONE, "the old master's")
    fleet.sync()
    assert fleet.winners() == {"the new master's"}


def test_slow_master_clock_and_timestamp_caps_do_not_change_the_winner(fleet: Fleet) -> None:
    fleet.root.now_ms += 24 * 3_600_000
    fleet.root.write_policy(ZONE, "in its place", unconfirmed=True)
    fleet.root.now_ms -= 24 * 3_600_000
    fleet.zone.now_ms -= 3_600_000
    fleet.zone.write_policy(ZONE, "the master's")
    fleet.sync()
    assert fleet.winners() == {"the master's"}


def test_restored_checkpoint_has_the_same_winner(fleet: Fleet) -> None:
    fleet.zone.write_policy(ZONE, "the master's")
    fleet.root.now_ms += 60_000
    fleet.root.write_policy(ZONE, "in its place", unconfirmed=True)
    fleet.root.receive_from(fleet.zone)

    def fresh() -> FederationState:
        root = fleet.root
        return FederationState(root.name, root.state.keys.verifier, root.root_signer.public_key)

    store, state = MemoryStore(), fresh()
    store.follow(state)
    for commit in fleet.root.commits:
        store.record_commit(state.apply(commit.offset, commit))
    store.store(lambda: True)
    winner = store.restored(fresh()).winner(POLICY)
    assert winner is not None
    assert winner.body().version == "the master's"


def set_version(controller: MemoryController, domain: str, version: str, **claims: Any) -> None:
    """Sets the target version of a node."""
    controller.submit(
        lambda p: p.write(
            domain, NODE, DESIRED_STATE, node_pb2.DesiredState(components=app(version)), principal="user:test", **claims
        )
    )


def move(fleet: Fleet) -> None:
    """Moves the node to the other zone, at the root."""
    fleet.root.submit(lambda p: move_node(p, NODE, ZONE, OTHER, principal="user:test"))


@pytest.fixture
def with_node(fleet: Fleet) -> Fleet:
    """A fleet with a node in the zone, replicated to all controllers."""

    def create(proposal: Proposal) -> None:
        placement = records_pb2.Placement(domain=ZONE, epoch=1)
        existence = records_pb2.Existence(exists=True)
        proposal.write(ZONE, NODE, PLACEMENT, placement, principal="user:test")
        proposal.write(ZONE, NODE, EXISTENCE, existence, principal="user:test")

    fleet.zone.submit(create)
    fleet.sync()
    return fleet


def version_at(controller: MemoryController, domain: str) -> str:
    """Returns the effective target version."""
    winner = controller.state.winner(Key(domain, NODE, DESIRED_STATE))
    assert winner is not None
    return str(winner.body().components["app"].target_version)


@pytest.mark.parametrize("transferred", [False, True])
def test_winner_is_unchanged_by_a_move(with_node: Fleet, transferred: bool) -> None:
    fleet = with_node
    if transferred:
        fleet.transfer(fleet.root)
        set_version(fleet.root, ZONE, "the master's")
        fleet.zone.now_ms += 60_000
        set_version(fleet.zone, ZONE, "the old master's")
    else:
        set_version(fleet.zone, ZONE, "the master's")
        fleet.root.now_ms += 60_000
        set_version(fleet.root, ZONE, "in its place", unconfirmed=True)
    fleet.sync()
    assert version_at(fleet.root, ZONE) == "the master's"
    move(fleet)
    fleet.sync()
    for controller in (fleet.root, fleet.other):
        assert version_at(controller, OTHER) == "the master's"
        assert len(controller.state.siblings(Key(OTHER, NODE, DESIRED_STATE))) == 2


def test_late_write_to_a_moved_node_loses_to_its_new_master(with_node: Fleet) -> None:
    fleet = with_node
    move(fleet)
    fleet.other.receive_from(fleet.root)
    set_version(fleet.other, OTHER, "the new master's")
    fleet.root.now_ms += 60_000
    set_version(fleet.root, ZONE, "late")
    assert fleet.root.submit(lambda p: copy_late_writes(p, NODE)) == 1
    fleet.sync()
    for controller in (fleet.root, fleet.other):
        assert version_at(controller, OTHER) == "the new master's"
