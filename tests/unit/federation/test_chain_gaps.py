"""Forged events that a collapsed batch connects to a revocation's chain hash are replaced by the parent's version."""

from copy import deepcopy
from functools import partial

import pytest

from federation.events.aspects import NODE_SPEC
from federation.events.chain import PRUNED_EVENT, build_placeholder
from federation.state.digests import Section
from federation.sync.settings import PeerRole
from federation.sync.verification import DigestHistory, PeerVerification, Verdict
from federation.writes.proposal import Proposal
from federation.writes.repair import truncate
from souverix.internal.v1.event_pb2 import EventBatch
from souverix.v1.node_pb2 import NodeSpec
from souverix.v1.verification_pb2 import MISMATCH_KIND_VALUES
from tests.support.fakes.memory_controller import MemoryController
from tests.unit.federation.revoked_tree import ZONE, CompromisedTree
from tests.unit.federation.session_wire import SessionEnd, exchange_frames, write_node

SECTION = Section(ZONE, NODE_SPEC.lane)


def forge(stolen: MemoryController, genuine_at: MemoryController, victim: MemoryController) -> None:
    """Gives two controllers different events that end in the same chain hash."""
    write_node(stolen, ZONE, size=1)
    theft = len(stolen.commits)
    for size in (2, 3):
        write_node(stolen, ZONE, size)
    genuine_at.receive_from(stolen)
    [last_batch] = stolen.commits[-1].batches
    del stolen.commits[theft:]
    stolen.state = stolen.replayed()
    write_node(stolen, ZONE, size=9)
    victim.receive_from(stolen)
    last_batch.events[0] = PRUNED_EVENT
    victim.receive(stolen.name, last_batch)


def verify(child: MemoryController, parent: MemoryController, verification: PeerVerification) -> SessionEnd:
    """Runs a session with state verification, and returns the child's side."""
    at_parent = new_verification(parent)
    child_end = SessionEnd(child, parent, PeerRole.PARENT, lambda _: verification)
    parent_end = SessionEnd(parent, child, PeerRole.CHILD, lambda _: at_parent)
    for side in (child_end, parent_end):
        side.execute_effects(side.session.on_open(side.now_ms, side.clock))
    exchange_frames(child_end, parent_end)
    return child_end


def new_verification(controller: MemoryController) -> PeerVerification:
    return PeerVerification(DigestHistory(controller.state), lambda: None)


@pytest.mark.parametrize("case", ["lagging child", "rolled-back parent"])
def test_a_mismatch_reveals_and_repairs_the_hidden_fork(case: str) -> None:
    tree = CompromisedTree()
    root = tree.root
    if case == "lagging child":
        stolen, victim = tree.region, tree.zone
        parent = MemoryController(stolen.name, stolen.identity.domain, root.root_signer, "2")
    else:
        stolen, victim, parent = tree.zone, tree.region, root
    forge(stolen, root, victim)
    root.revoke_controller(stolen.name)
    for controller in {parent, victim} - {root}:
        for batch in (batch for commit in root.commits for batch in commit.batches):
            controller.receive(root.name, batch)
    assert len(NODE_SPEC.require(victim.state, ZONE, "nodes/n1").display_name) == 9
    verification = new_verification(victim)

    assert verify(victim, parent, verification).closed
    found = verify(victim, parent, verification).comparison
    assert found is not None
    victim.submit(lambda p: truncate(p, found.local_truncations, parent.name, found.adopted_offset))

    assert len(NODE_SPEC.require(victim.state, ZONE, "nodes/n1").display_name) == 3
    assert victim.state.dropped.build_record(ZONE).count == 1
    verification = new_verification(victim)
    assert verify(victim, parent, verification).session.is_in_sync
    assert not verification.mismatches


def test_a_mismatch_without_a_fork_drops_nothing() -> None:
    tree = CompromisedTree()
    root, region = tree.root, tree.region
    forge(tree.zone, tree.observer(), region)
    root.receive_from(region)
    root.revoke_controller(tree.zone.name)
    region.receive_from(root)
    verification = new_verification(region)
    verification.verdicts[SECTION] = Verdict(1, MISMATCH_KIND_VALUES)
    verification.mismatches.add(SECTION)

    side = verify(region, root, verification)

    assert "find_fork" in side.kinds_sent()
    assert side.session.is_in_sync


def hide(batch: EventBatch, how: str) -> EventBatch:
    """Returns a batch in which nothing, the first event or everything is presented as pruned."""
    hidden = deepcopy(batch)
    if how == "first":
        hidden.events[0] = build_placeholder(batch.events[0])
    elif how == "all":
        hidden.events[:] = [PRUNED_EVENT] * len(batch.events)
    return hidden


@pytest.mark.parametrize("at_root", ["nothing", "first", "all"])
@pytest.mark.parametrize("at_region", ["nothing", "first", "all"])
def test_values_that_a_thief_has_hidden_from_one_peer_follow_the_parent(at_root: str, at_region: str) -> None:
    tree = CompromisedTree()
    root, region, zone = tree.root, tree.region, tree.zone

    def write_nodes(proposal: Proposal, subjects: list[str]) -> None:
        for subject in subjects:
            proposal.write(ZONE, subject, NODE_SPEC, NodeSpec(), principal="user:test")

    for subjects in (["nodes/before"], ["nodes/a", "nodes/b"], ["nodes/after"]):
        zone.submit(partial(write_nodes, subjects=subjects))
    before, batch, after = (commit.batches[0] for commit in zone.commits[-3:])
    for peer, how in ((root, at_root), (region, at_region)):
        for sent in (before, hide(batch, how), after):
            peer.receive(zone.name, sent)
    root.revoke_controller(zone.name)
    region.receive_from(root)
    had = set(region.state.iter_subjects(ZONE, "nodes"))
    wanted, verification = set(root.state.iter_subjects(ZONE, "nodes")), new_verification(region)

    assert bool(verify(region, root, verification).closed) == (at_root != at_region)
    if found := verify(region, root, verification).comparison:
        region.submit(lambda p: truncate(p, found.local_truncations, root.name, found.adopted_offset))

    assert set(region.state.iter_subjects(ZONE, "nodes")) == wanted
    assert {event.subject for event in region.state.dropped.missing.get(ZONE, ())} == had - wanted
    verification = new_verification(region)
    assert verify(region, root, verification).session.is_in_sync
    assert not verification.mismatches
