from collections.abc import Sequence

import pytest

from controller.fleet.commands.targets import resolve_targets
from controller.fleet.node_flags import HAS_BLOBS, HAS_LEFT, IS_HOME, compute_flags, list_flagged, may_have_flags
from controller.fleet.twin.domain import nodes_in
from federation.events.aspects import EXISTENCE, PLACEMENT
from federation.state.state import FederationState
from federation.state.table import Aspects, ColdSubjects
from federation.storage.stored_writes import pack_aspects, unpack_aspects
from souverix.internal.v1 import records_pb2
from souverix.v1 import command_pb2
from tests.support.fakes.memory_controller import ROOT, root_controller


class CountingStore(ColdSubjects):
    """A store in memory that counts its reads."""

    def __init__(self, state: FederationState) -> None:
        self.state = state
        self._held: dict[tuple[str, str], bytes] = {}
        self.reads = 0

    def cool(self, subject: str, mark: int) -> None:
        self._held[ROOT, subject] = pack_aspects(self.state.table.peek(ROOT, subject))
        assert self.state.table.evict(ROOT, subject, mark)

    def load(self, domain: str, subject: str) -> Aspects:
        raise AssertionError(f"{subject} was made hot")

    def peek(self, domain: str, subjects: Sequence[str]) -> dict[str, Aspects]:
        self.reads += len(subjects)
        decoder = self.state.decoder
        return {subject: unpack_aspects(self._held[domain, subject], decoder) for subject in subjects}


@pytest.fixture
def shelf() -> CountingStore:
    """Ten evicted nodes, of which every other one is deleted."""
    root = root_controller()

    def create(proposal: object) -> None:
        for number in range(10):
            for aspect, body in (
                (PLACEMENT, records_pb2.Placement(domain=ROOT, epoch=1)),
                (EXISTENCE, records_pb2.Existence(exists=number % 2 == 0)),
            ):
                proposal.write(ROOT, f"nodes/n{number}", aspect, body, principal="a")

    root.submit(create)
    shelf = CountingStore(root.state)
    root.state.table.attach(shelf)
    for number in range(10):
        shelf.cool(f"nodes/n{number}", IS_HOME if number % 2 == 0 else 0)
    return shelf


def test_domain_targets_are_identified_by_their_flags(shelf: CountingStore) -> None:
    placed = resolve_targets(shelf.state, ROOT, command_pb2.Targets(domain=ROOT))
    assert placed == {ROOT: ("n0", "n2", "n4", "n6", "n8")}
    assert shelf.reads == 0


def test_nodes_of_a_domain_are_read_once_each_and_stay_cold(shelf: CountingStore) -> None:
    assert [at.node_id for at in nodes_in(shelf.state, ROOT)] == ["n0", "n2", "n4", "n6", "n8"]
    assert shelf.reads == 5


def test_hot_node_is_a_candidate_for_every_flag(shelf: CountingStore) -> None:
    assert not may_have_flags(shelf.state, ROOT, "nodes/n0", HAS_BLOBS)
    assert may_have_flags(shelf.state, ROOT, "nodes/n0", IS_HOME | HAS_BLOBS)
    assert may_have_flags(shelf.state, ROOT, "nodes/never-met", HAS_BLOBS)


def test_flagged_nodes_are_listed_without_reads(shelf: CountingStore) -> None:
    assert list_flagged(shelf.state, ROOT, IS_HOME) == [f"nodes/n{n}" for n in range(0, 10, 2)]
    assert shelf.reads == 0


def test_moved_node_is_flagged_only_in_its_former_domain() -> None:
    root, move = root_controller(), records_pb2.Placement(domain="new", moved_from_domain=ROOT, epoch=2)
    root.submit(lambda p: p.write(ROOT, "nodes/n", PLACEMENT, move, principal="a"))
    aspects = root.state.table.peek(ROOT, "nodes/n")
    assert compute_flags(ROOT, aspects) & HAS_LEFT
    assert not compute_flags("new", aspects) & HAS_LEFT
