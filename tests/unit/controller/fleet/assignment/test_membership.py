"""New, retagged and moved nodes get stable revisions without a slot."""

from types import SimpleNamespace
from typing import Any

import pytest

from controller.fleet.assignment.membership import get_assignment_after_reparenting
from controller.fleet.assignment.policy_statuses import serialize_policy_statuses
from controller.fleet.assignment.record import needs_reassignment, read_assignment, read_recorded_tags
from controller.fleet.assignment.states import StepPhase
from controller.fleet.assignment.stepping import StartResult
from federation.events.aspects import NODE_ASSIGNMENT, NODE_SPEC
from federation.events.identifiers import Origin
from souverix.internal.v1 import assignment_pb2
from souverix.v1 import node_pb2
from tests.unit.controller.fleet.assignment.assigned_node import (
    NODE,
    SOAK_MS,
    V1,
    V2,
    V3,
    AssignmentHarness,
    component_spec,
    name_of,
    site_during_update,
    site_on_stable_revision,
)


def test_a_new_node_gets_the_stable_revision_during_a_pause() -> None:
    site = AssignmentHarness()
    site.edit(V1, strategy=None)
    site.edit(V2)
    site.promote()
    site.edit(V3)
    site.control("PAUSE")
    site.join()
    assert (site.delivered(), site.state()) == (V2, None)
    site.report(V2)
    site.report(V1)
    assert not site.delivered(), "drift correction is off"


def test_unstaged_and_unrelated_policies_need_no_write() -> None:
    site = AssignmentHarness()
    site.edit(V1, strategy=None)
    site.edit(V2, "trial", tags=["trial"])
    site.promote("trial")
    site.join()
    assert not site.node.record.generation
    site.report(V1)
    assert not serialize_policy_statuses(site.node)


@pytest.mark.parametrize("has_baseline", [False, True])
def test_a_running_node_joins_a_trial_in_a_step_and_leaves_it_at_once_if_it_has_a_slot(has_baseline: bool) -> None:
    site = site_on_stable_revision()
    if has_baseline:
        site.edit(V3, "trial", tags=["trial"], strategy=None)
    site.edit(V2, "trial", tags=["trial"])
    site.promote("trial")
    site.retag("trial")
    assert site.node.rendered.components == V1
    assert not site.node.blocker
    site.step("trial")
    assert site.delivered() == V2
    site.report(V2)
    site.retag()
    assert site.node.rendered.components == V1
    assert not site.node.is_leaving(name_of("trial"))


def test_an_unstaged_edit_reaches_a_node_that_waits_to_join_the_policy() -> None:
    site = site_on_stable_revision()
    site.edit(V2, "trial", tags=["trial"], strategy=None)
    site.edit(V3, "trial", tags=["trial"])
    site.retag("trial")
    site.edit(V3, "trial", tags=["trial"], strategy=None)
    site.promote("trial")
    site.edit(V2, "trial", tags=["trial"], strategy=None)
    site.edit(V3, "trial", tags=["trial"])
    assert site.node.rendered.components == V2


def test_a_node_that_has_not_reported_gets_a_new_tags_stable_revision() -> None:
    site = AssignmentHarness()
    site.edit(V2, "trial", tags=["trial"])
    site.promote("trial")
    site.edit(V3, "trial", tags=["trial"])
    site.join()
    site.retag("trial")
    assert site.delivered() == V2


def test_a_policy_that_replaces_another_assigns_its_stable_revision_at_once() -> None:
    site = AssignmentHarness()
    for policy, spec in (("silver", V1), ("gold", V2)):
        site.edit(spec, policy, tags=[policy])
        site.promote(policy)
    site.join("silver")
    site.report(V1)
    site.retag("gold")
    assert site.node.rendered.components == V2
    assert not site.delivered()
    assert site.node.is_leaving(name_of("silver"))


def test_an_unrelated_tag_keeps_the_pin() -> None:
    site = site_during_update()
    site.retag("rack-1")
    assert site.delivered() == V2


def set_tags(site: AssignmentHarness, *tags: str) -> None:
    """Retags the node, before the controller that manages its rollouts can react."""
    site.write(NODE_SPEC, node_pb2.NodeSpec(tags=tags))


def site_on_silver() -> AssignmentHarness:
    """Returns a site whose node has no assignment, and runs the unstaged policy "silver". "gold" is staged."""
    site = AssignmentHarness()
    site.join("silver")
    site.edit(V1, "silver", tags=["silver"], strategy=None)
    site.edit(V2, "gold", tags=["gold"])
    site.promote("gold")
    site.report(V1)
    assert not site.node.record.generation
    return site


def test_a_retagged_node_keeps_its_assigned_spec_until_it_is_reassigned() -> None:
    site = site_on_silver()
    set_tags(site, "gold")
    assert site.node.rendered.components == V1
    assert dict(site.node.desired.desired.components) == V2
    assert "tags have changed" in site.node.blocker
    assert not site.delivered()
    assert site.step("gold") is StartResult.NOTHING
    site.follow()
    assert site.step("gold") is StartResult.TOOK_SLOT
    assert site.delivered() == V2


def test_a_rollout_waits_for_a_node_that_is_about_to_join_it() -> None:
    site = site_on_silver()
    set_tags(site, "gold")
    assert needs_reassignment(serialize_policy_statuses(site.node))
    status = site.policy_status("gold")
    assert (status.holds_target, status.changes, status.blocker) == (False, True, site.node.blocker)
    site.follow()
    assert not needs_reassignment(serialize_policy_statuses(site.node))
    assert not site.policy_status("gold").blocker


def test_a_retag_that_is_reverted_before_the_reassignment_has_no_effect() -> None:
    site = site_on_silver()
    set_tags(site, "gold")
    set_tags(site, "silver")
    assert not site.follow().is_changed
    assert (site.node.rendered.components, site.node.blocker) == (V1, "")


def test_a_retag_that_affects_only_unstaged_policies_does_not_wait() -> None:
    site = site_on_silver()
    site.edit(V3, "bronze", tags=["bronze"], strategy=None)
    set_tags(site, "bronze")
    assert site.delivered() == V3


def test_staging_a_policy_does_not_bring_back_the_tags_before_a_retag() -> None:
    site = site_on_silver()
    site.edit(V3, "bronze", tags=["bronze"], strategy=None)
    site.retag("bronze")
    site.edit(V2, "bronze", tags=["bronze"])
    assert (site.node.rendered.components, site.node.blocker) == (V3, "")


@pytest.mark.parametrize("is_canary", [False, True])
def test_a_node_that_returns_to_a_policy_keeps_the_revision_that_it_still_runs(is_canary: bool) -> None:
    site = AssignmentHarness()
    site.edit(V1, strategy=None)
    site.edit(V2, "trial", tags=["trial"])
    site.promote("trial")
    site.join("trial")
    site.report(running := V2)
    if is_canary:
        site.edit(running := V3, "trial", tags=["trial"])
        site.step("trial")
        site.report(running)
        site.follow(SOAK_MS)
        assert site.state("trial") is StepPhase.SUCCEEDED
    site.retag()
    assert site.node.rendered.components == V1
    site.retag("trial")
    assert site.node.rendered.components == running


@pytest.mark.parametrize("winning_tag", ["silver", "gold"])
@pytest.mark.parametrize("reassignment_hlc", [1, 3])
def test_concurrent_assignments_are_merged_for_the_winning_tags(winning_tag: str, reassignment_hlc: int) -> None:
    site = site_on_silver()
    set_tags(site, winning_tag)
    records = {2: NODE_ASSIGNMENT.message(), reassignment_hlc: NODE_ASSIGNMENT.message(tags={"values": ["gold"]})}
    writes = [
        SimpleNamespace(origin=Origin("zone-control", "1"), hlc=hlc, dot=hlc, body=lambda record=record: record)
        for hlc, record in records.items()
    ]
    state_view: Any = SimpleNamespace(winner=site.root.state.winner, siblings=lambda _: writes)
    record = read_assignment(state_view, "a", NODE)
    assert read_recorded_tags(state_view, "a", NODE, record) == frozenset({winning_tag})


def test_a_move_reassigns_a_retagged_node() -> None:
    site = site_on_silver()
    site.edit({"db": component_spec("b")}, "site", "b", tags=["gold"])
    site.promote("site", "b")
    set_tags(site, "gold")
    site.move("b")
    assert (site.node.rendered.components, site.node.blocker) == (V2 | {"db": component_spec("b")}, "")


def test_a_node_that_moved_without_an_assignment_has_recorded_tags() -> None:
    site = site_on_silver()
    site.move("b")
    set_tags(site, "gold")
    assert site.node.recorded_tags == {"silver"}


def test_a_node_is_not_reassigned_while_its_assignment_is_in_transit() -> None:
    site = site_on_silver()
    site.retag("gold")
    site.move("b")
    site.write(NODE_ASSIGNMENT, assignment_pb2.NodeAssignment())
    assert not site.follow().is_changed


def with_zone_policies() -> AssignmentHarness:
    """Returns a site whose node holds a revision that is not stable yet, and the policy of its zone."""
    site = AssignmentHarness()
    for zone in ("a", "b"):
        site.edit({"db": component_spec(zone)}, "site", zone)
        site.promote("site", zone)
    site.join()
    site.report(V2 | {"db": component_spec("a")})
    site.edit(V2)
    site.step()
    return site


def test_a_move_keeps_shared_pins_and_swaps_the_zone_policies() -> None:
    site = with_zone_policies()
    site.report(V2 | {"db": component_spec("a")})
    site.move("b")
    assert site.node.rendered.components == V2 | {"db": component_spec("b")}
    assert site.delivered() == {"db": component_spec("b")}
    assert "domains/a/" not in str(site.node.record)


def test_the_destination_waits_for_the_assignment_and_the_sources_revisions() -> None:
    site = with_zone_policies()
    revision = site.edit(V3, strategy=None)
    site.move("b")
    record = site.node.record
    assert record.required_revisions == {name_of("base"): revision}
    site.write(NODE_ASSIGNMENT, assignment_pb2.NodeAssignment())
    assert "has moved" in site.node.blocker
    record.required_revisions[name_of("base")] = "9-00000000"
    site.write(NODE_ASSIGNMENT, record)
    assert "has not received revision 9-00000000" in site.node.blocker
    assert not site.delivered()


def test_reparenting_replaces_a_pin_that_the_old_parent_may_have_invented() -> None:
    site = AssignmentHarness()
    stable = site.edit(V1)
    site.promote()
    site.join()
    forged = assignment_pb2.NodeAssignment(pins={name_of("base"): "9-00000000"}, earlier_writers={"old-parent": "1"})
    site.write(NODE_ASSIGNMENT, forged)
    site.root.set_back(len(site.root.commits))
    site.root.continue_after_incarnation(site.root.identity.incarnation)
    site.root.declare("a2", "b")

    record = get_assignment_after_reparenting(site.root.state, NODE, "a", "a2")

    assert record is not None
    assert record.pins == {name_of("base"): stable}


def test_reparenting_keeps_the_zones_pins_and_adds_the_new_parents_policies() -> None:
    site = with_zone_policies()
    site.root.declare("a2", "b")
    pins = site.node.record.pins
    record = get_assignment_after_reparenting(site.root.state, NODE, "a", "a2")
    assert record is not None
    assert record.pins == {
        name_of("base"): pins[name_of("base")],
        name_of("site", "a2"): pins[name_of("site", "a")],
        name_of("site", "b"): site.history("site", "b").revisions[0].id,
    }
