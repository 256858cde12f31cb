"""Forged events that a collapsed batch connects to a revocation's chain hash are replaced by the parent's version."""

import pytest

from federation.events.aspects import NODE_SPEC
from federation.events.chain import PRUNED_EVENT
from federation.state.digests import Section
from federation.sync.settings import PeerRole
from federation.sync.verification import DigestHistory, PeerVerification, Verdict
from federation.writes.repair import truncate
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
