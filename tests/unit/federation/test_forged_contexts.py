"""Whatever causal contexts claim, a key's values depend only on the set of its writes."""

from itertools import permutations
from random import Random
from unittest import mock

import pytest

from federation.events.aspects import DESIRED_STATE
from federation.events.codec import Write
from federation.events.identifiers import Dot, Key, Origin
from federation.events.merge import Siblings, merge
from federation.state.state import FederationState
from federation.storage.retention import SupersededEventFinder, prune_commits
from souverix.trust.keys import Ed25519Verifier
from souverix.v1.node_pb2 import DesiredState
from tests.support.fakes.memory_controller import MemoryController
from tests.support.fakes.memory_store import MemoryStore, state_contents
from tests.unit.federation.revoked_tree import ZONE, CompromisedTree, records

KEY = Key(ZONE, "nodes/n1", DESIRED_STATE)


def write(controller: MemoryController) -> Write:
    return controller.submit(lambda p: p.write(*KEY, DesiredState(), principal=""))


def forge(thief: MemoryController, *context: Dot) -> Write:
    with mock.patch("federation.writes.proposal.Proposal._build_context", return_value=context):
        return write(thief)


def test_writes_that_cite_each_other_conflict_in_any_order() -> None:
    tree = CompromisedTree()
    first, second = tree.zone.identity.origin, Origin(tree.zone.name, "1-7")
    forge(tree.zone, Dot(second, 1))
    tree.zone.start_incarnation(second.incarnation)
    forge(tree.zone, Dot(first, 1))

    tree.region.receive_from(tree.zone)
    for commit in reversed(tree.zone.commits[-2:]):
        tree.root.receive(tree.region.name, commit.batches[0])

    assert records(tree.root.state) == records(tree.region.state)
    assert len(tree.root.state.siblings(KEY)) == 2
    resolution = write(tree.root)
    assert tree.root.state.siblings(KEY) == (resolution,)
    assert not tree.root.state.orphaned_writes


def test_arbitrary_contexts_give_the_same_values_in_any_order() -> None:
    zone, rng = CompromisedTree().zone, Random(0)
    template, orphans = write(zone), zone.state.orphaned_writes
    dots = [Dot(Origin(name, "1"), sequence) for name in "abc" for sequence in (1, 2)]
    citable = [*dots, *(Dot(Origin("a", "+1+" + "0" * 16), sequence) for sequence in (1, 2))]
    for _ in range(500):
        writes = [
            template._replace(origin=origin, sequence=sequence, context=tuple(rng.sample(citable, rng.randrange(5))))
            for origin, sequence in rng.sample(dots, 4)
        ]
        outcomes = set()
        for first, *others in permutations(writes):
            values: Siblings = (first,)
            for other_write in others:
                values = orphans.complete_merge(KEY, values, other_write, merge(values, other_write))
                assert values
            outcomes.add((frozenset(values), orphans.pop(KEY, ())))
        assert len(outcomes) == 1


@pytest.mark.parametrize("omitted", ["a citation", "an alias", "a claim"])
def test_pruning_keeps_a_write_whose_successor_omits_its_context(omitted: str) -> None:
    tree = CompromisedTree()
    region, zone = tree.region, tree.zone
    citations = {
        "a citation": write(region).dot,
        "an alias": Dot(Origin(zone.name, "+1+" + "0" * 16), 1),
        "a claim": Dot(zone.identity.origin, 9),
    }
    second = forge(zone, forge(zone, citations[omitted]).dot)
    forge(zone, second.dot)
    region.receive_from(zone)

    finder = SupersededEventFinder(lambda stream: stream.lane is KEY.aspect.lane, lambda *_: True)
    for commit in reversed(region.commits):
        finder.scan(commit)
    region.commits = prune_commits(region.commits, finder.events)

    assert records(region.replayed()) == records(region.state)
    assert list(finder.events.values()) == [{second.sequence}]


def test_a_checkpoint_stores_each_orphaned_write_once_and_until_it_is_subsumed() -> None:
    zone, store = CompromisedTree().zone, MemoryStore()
    invented = [Dot(Origin(name, "1"), 1) for name in "ab"]
    last = forge(zone, invented[0])
    last = forge(zone, invented[1], last.dot)
    last = forge(zone, last.dot)
    forge(zone, *invented, last.dot)
    arguments = zone.name, Ed25519Verifier(), zone.root_signer.public_key
    state, parts = FederationState(*arguments), []
    store.follow(state)

    for commit in zone.commits:
        store.record_commit(state.apply(commit.offset, commit))
        store.store()
        parts.append([part for name, part in store.parts.items() if name.startswith("orphan/")])
        expected, state = state_contents(state), store.restored(FederationState(*arguments))
        assert state_contents(state) == expected

    assert [len(part) for part in parts[-3:]] == [1, 2, 0]
    assert parts[-3][0] is parts[-2][0]
