"""Tests that a node's transitions stay in order even if a clock runs ahead."""

from controller.fleet.twin.history import Histories
from federation.events.aspects import LIFECYCLE
from federation.writes.pending_records import find_pending_timestamp_caps
from federation.writes.proposal import Proposal
from souverix.v1 import lifecycle_pb2
from tests.support.fakes.memory_controller import ROOT, root_controller

DAY_MS = 86_400_000


def test_future_dated_transition_is_ordered_correctly() -> None:
    root = root_controller()
    histories = Histories(root.state)

    def enter(state: str) -> None:
        body = lifecycle_pb2.LifecycleState(state=state)
        root.submit(lambda p: p.write(ROOT, "nodes/n1", LIFECYCLE, body, principal="user:a"))
        assert root.last_applied is not None
        histories.record_commit(root.last_applied)

    def admit(proposal: Proposal) -> None:
        for key, record in find_pending_timestamp_caps(root.state, ROOT, root.now_ms):
            proposal.write(*key, record, principal="controller:test")

    enter("first")
    root.now_ms += DAY_MS
    enter("ahead")
    root.now_ms -= DAY_MS - 1_000
    enter("right again")
    root.submit(admit)
    entered = [write.body().state for write in histories.get_transitions("nodes/n1", LIFECYCLE)]
    assert entered == ["first", "ahead", "right again"]
