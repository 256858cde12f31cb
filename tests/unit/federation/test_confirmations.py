"""Tests that an autonomous write is confirmed everywhere once the master-of-record has received it."""

import itertools

import pytest

from federation.events import aspects
from federation.events.aspects import CONFIRMATION
from federation.events.identifiers import Key
from federation.writes.pending_records import pending_confirmations
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller

ZONE = "edge-a1"
POLICY = Key(ZONE, "policies/p1", aspects.POLICY)


@pytest.fixture
def pair() -> tuple[MemoryController, MemoryController]:
    root = root_controller()
    return root, child_controller(root, "edge-a1-control", ZONE)


def confirm(controller: MemoryController) -> int:
    """Writes all pending confirmations, and returns their number."""

    def decide(proposal: Proposal) -> int:
        due = list(pending_confirmations(controller.state, controller.name))
        for key, body in due:
            proposal.write(*key, body, principal="controller:test")
        return len(due)

    return controller.submit(decide)


def is_marked(controller: MemoryController) -> bool:
    write = controller.state.winner(POLICY)
    assert write is not None
    return not controller.state.confirmations.is_confirmed(ZONE, write)


def test_write_is_confirmed_once_the_master_receives_it(pair: tuple[MemoryController, MemoryController]) -> None:
    root, zone = pair
    root.write_policy(ZONE, "in its place", unconfirmed=True)
    assert (confirm(root), confirm(zone)) == (0, 0)
    zone.receive_from(root)
    assert is_marked(root)
    assert is_marked(zone)
    assert (confirm(zone), confirm(zone)) == (1, 0)
    root.receive_from(zone)
    assert not is_marked(root)
    assert not is_marked(zone)
    assert root.last_applied is not None
    assert POLICY in root.last_applied.keys
    root.write_policy(ZONE, "once more", unconfirmed=True)
    assert is_marked(root)


def test_confirmation_can_arrive_before_the_write(pair: tuple[MemoryController, MemoryController]) -> None:
    root, zone = pair
    root.write_policy(ZONE, "in its place", unconfirmed=True)
    zone.receive_from(root)
    confirm(zone)
    batches = [batch for commit in zone.commits for batch in commit.batches]
    other = MemoryController("other-control", "other", root.root_signer)
    own = [batch for batch in batches if batch.stream.controller == zone.name]
    for batch in itertools.chain((r for r in batches if r not in own and r.stream.domain != ZONE), own):
        other.receive(root.name, batch)
    for batch in (r for r in batches if r not in own and r.stream.domain == ZONE):
        other.receive(root.name, batch)
    assert not is_marked(other)
    assert not other.state.confirmations.unconfirmed


def test_confirmation_for_an_invalid_lane_is_ignored(pair: tuple[MemoryController, MemoryController]) -> None:
    _, zone = pair
    body = records_pb2.Confirmation(controller="x", incarnation="1", lane=99, sequence=1)
    zone.submit(lambda p: p.write(ZONE, "streams/x.1.99", CONFIRMATION, body, principal="x"))
    assert not zone.state.confirmations.confirmed_sequences
