"""No permit is granted while the log may lack the work of a partner, or soon after a change was not made."""

import pytest

from controller.fleet.assignment.redundancy_groups import permit_key, read_permit
from controller.fleet.dispatch.permits import RETRY_AFTER_MS, PermitDrafter, is_permit_outdated
from controller.fleet.gate.rules import Gate
from controller.replica.node_rules import draft_node
from controller.replica.writes import WriteContext
from federation.events.aspects import ACTUAL_STATE, LINK_STATE
from federation.writes.proposal import Proposal
from souverix.internal.v1.assignment_pb2 import ChangePermit
from souverix.v1 import connectivity_pb2, node_pb2
from tests.unit.controller.fleet.assignment.assigned_node import OK, USER, AssignmentHarness


@pytest.mark.parametrize(
    ("is_restored", "partner_work", "is_granted"),
    [(True, None, False), (True, ["lost"], False), (True, [], True), (False, None, True)],
    ids=["not reconnected", "permit not recorded yet", "idle", "nothing was lost"],
)
def test_a_partner_that_looks_idle_must_be_known_to_be_idle(
    monkeypatch: pytest.MonkeyPatch, is_restored: bool, partner_work: list[str] | None, is_granted: bool
) -> None:
    if is_restored:
        monkeypatch.setattr("federation.state.recovery.FIRST_INCARNATION", "earlier")
    site, spec = AssignmentHarness(), node_pb2.NodeSpec(labels={"pair": "oslo"})
    site.configure(redundancy_groups={"label": "pair"})

    def add_member(subject: str) -> None:
        site.submit(lambda proposal: draft_node(WriteContext(proposal, USER, False), site.domain, subject, spec, None))
        site.write(LINK_STATE, connectivity_pb2.LinkState(mode="CONNECTIVITY_MODE_LIVE"), subject)
        site.write(ACTUAL_STATE, node_pb2.ActualState(runtime={"health": OK}), subject)

    def request_permit(proposal: Proposal) -> None:
        gate = Gate(proposal, lambda *_: ("n1", "n2"), site.root.now_ms, has_links=True)
        PermitDrafter(proposal, gate, {"n1": [], "n2": partner_work}.get).update(site.domain, "n1", {"sip": "digest"})

    add_member("nodes/n1")
    add_member("nodes/n2")
    site.submit(request_permit)

    assert read_permit(site.root.state, site.domain, "n1").HasField("grant_time") == is_granted


@pytest.mark.parametrize(("ahead_ms", "is_due"), [(0, False), (5, False), (86_400_000, True)])
def test_a_change_that_was_not_made_waits_unless_the_writers_clock_was_far_ahead(ahead_ms: int, is_due: bool) -> None:
    site, changes = AssignmentHarness(), {"sip": "digest"}
    now_ms, permit = site.root.now_ms, ChangePermit(failed_components=changes)
    permit.retry_time.FromMilliseconds(now_ms + ahead_ms + RETRY_AFTER_MS)
    site.submit(lambda proposal: proposal.write(*permit_key(site.domain, "n1"), permit, principal=USER))

    assert is_permit_outdated(site.root.state, site.domain, "n1", changes, now_ms) == is_due
