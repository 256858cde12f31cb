"""Which changes wait for a soak, and which interrupt it."""

from collections.abc import Callable

import pytest

from controller.fleet.assignment.draining import undo_step
from controller.fleet.assignment.soaks import VOID_INTERRUPTS_MS
from controller.fleet.assignment.states import StepPhase
from controller.fleet.assignment.stepping import StartResult
from federation.events.aspects import ACTUAL_STATE, STREAM_REVOKED
from souverix.internal.v1.records_pb2 import StreamRevocation
from souverix.v1 import node_pb2
from tests.unit.controller.fleet.assignment.assigned_node import (
    SOAK_MS,
    V1,
    V2,
    V3,
    AssignmentHarness,
    component_spec,
    site_during_update,
    site_on_stable_revision,
)

DAY_MS = 86_400_000

Cause = Callable[[AssignmentHarness], object]


def report_soak(site: AssignmentHarness, attempt: str, version: str = "2.0") -> None:
    """Reports that the node is soaking a version."""
    site.report({"sip": component_spec(version)})
    actual = node_pb2.ActualState()
    actual.CopyFrom(site.node.report.actual)
    actual.components[0].updates.add(state="UPDATE_STATE_SOAKING", version=version, attempt=attempt)
    site.write(ACTUAL_STATE, actual)
    site.follow()


def soaking_site() -> tuple[AssignmentHarness, str]:
    """Returns a site whose node is soaking `V2`, and the ID of that step."""
    site = site_during_update()
    report_soak(site, attempt := site.sent().terms.attempt)
    assert site.state() is StepPhase.SOAKING
    return site, attempt


def void(site: AssignmentHarness, *, voids_writes: bool = True) -> None:
    revocation = StreamRevocation(
        controller="a-control", domain="a", incarnation=site.root.identity.incarnation, voids_writes=voids_writes
    )
    site.write(STREAM_REVOKED, revocation, "controllers/a-control")


def grant_exception(site: AssignmentHarness) -> None:
    site.grant_exception(DAY_MS)


def test_a_new_revision_waits_until_the_soak_has_passed() -> None:
    site, _ = soaking_site()
    site.edit(V3)
    assert (site.step(), site.delivered()) == (StartResult.NOTHING, V2)
    site.root.now_ms += SOAK_MS
    site.report(V2)
    assert (site.step(), site.delivered()) == (StartResult.TOOK_SLOT, V3)


def test_an_unstaged_edit_waits_but_other_components_do_not() -> None:
    site, _ = soaking_site()
    web = {"web": component_spec("1.0")}
    site.edit(V3 | web, "pin", strategy=None, priority=9)
    assert site.delivered() == web


@pytest.mark.parametrize("cause", [void, grant_exception])
@pytest.mark.parametrize("is_revision", [False, True])
def test_a_void_or_an_exception_lets_a_change_interrupt(cause: Cause, is_revision: bool) -> None:
    site, attempt = soaking_site()
    cause(site)
    assert not site.sent().components["sip"].interrupted_attempt, "there is no change yet"
    if is_revision:
        site.edit(V3)
        assert site.step() is StartResult.KEPT_SLOT
    else:
        site.override(**V3)
    assert (site.delivered(), site.sent().components["sip"].interrupted_attempt) == (V3, attempt)


def test_a_removal_interrupts_a_soak() -> None:
    site, attempt = soaking_site()
    site.override(sip=node_pb2.ComponentSpec(updater="removed"))
    assert site.sent().components["sip"].interrupted_attempt == attempt


def test_a_revision_that_follows_an_abort_at_once_still_interrupts() -> None:
    site, attempt = soaking_site()
    site.control("ABORT")
    site.step()
    site.edit(V3)
    site.step()
    assert (site.delivered(), site.sent().components["sip"].interrupted_attempt) == (V3, attempt)


def test_an_abort_does_not_interrupt_the_soak_of_a_later_revision() -> None:
    site, _ = soaking_site()
    site.control("ABORT")
    site.step()
    site.edit(V3)
    site.step()
    attempt = site.sent().terms.attempt
    site.edit({"sip": component_spec("4.0")})
    site.step()
    report_soak(site, attempt, "3.0")
    assert not site.sent().components["sip"].interrupted_attempt
    site.follow(10 * DAY_MS)
    assert site.state() is StepPhase.DRAINING


@pytest.mark.parametrize(("state", "is_redelivered"), [("INTERRUPTED", True), ("ROLLED_BACK", False)])
def test_an_edit_that_rolled_back_with_an_interrupted_soak_is_delivered_again(state: str, is_redelivered: bool) -> None:
    """The agent reported the edit as applied while it soaked, and no step covers the component."""
    site = site_on_stable_revision()
    site.override(**V2)
    site.report(V2)
    actual = node_pb2.ActualState()
    actual.CopyFrom(site.node.report.actual)
    actual.components[0].version = "1.0"
    actual.components[0].updates.add(state=f"UPDATE_STATE_{state}", version="2.0", attempt="superseded")
    site.write(ACTUAL_STATE, actual)
    assert site.delivered() == (V2 if is_redelivered else {})


def test_an_unknown_soak_is_awaited_unless_writes_were_voided_recently() -> None:
    site = site_on_stable_revision()
    report_soak(site, "forged")
    site.override(**V3)
    assert not site.delivered()
    void(site, voids_writes=False)
    assert not site.delivered()
    void(site)
    assert (site.delivered(), site.sent().components["sip"].interrupted_attempt) == (V3, "forged")
    site.root.now_ms += VOID_INTERRUPTS_MS + 1
    assert not site.delivered()


def test_a_step_that_waits_for_a_soak_does_not_time_out_and_obeys_a_pause() -> None:
    site = site_during_update()
    attempt = site.sent().terms.attempt
    site.edit(V3)
    site.step()
    report_soak(site, attempt)
    site.follow(10 * DAY_MS)
    assert site.state() is StepPhase.DRAINING
    site.control("PAUSE")
    for _ in range(3):
        site.follow(SOAK_MS)
    assert (site.state(), site.sent().terms.attempt, site.delivered()) == (StepPhase.SOAKING, attempt, V2)


@pytest.mark.parametrize("is_rollback", [False, True])
def test_an_urgent_fix_returns_another_policy_to_its_previous_revision_unless_that_was_aborted(
    is_rollback: bool,
) -> None:
    site, _ = soaking_site()
    if is_rollback:
        site.control("ABORT")
        site.step()
        site.report(V1)
    site.edit({"sip": component_spec(port=2)}, "fix", priority=9)
    assert site.step("fix") is StartResult.NOTHING
    site.grant_exception(DAY_MS, "fix")
    assert site.step("fix") is StartResult.TOOK_SLOT
    assert site.delivered() == {"sip": component_spec("1.0", port=2)}
    assert site.state() is StepPhase.SOAKING, "the step keeps its slot until the node has rolled back"


def test_a_withdrawn_urgent_step_leaves_the_overtaken_soak_as_it_was() -> None:
    site, _ = soaking_site()
    site.edit(V3, "fix", priority=9)
    site.grant_exception(DAY_MS, "fix")
    pins = dict(site.node.record.pins)
    site.step("fix")
    node = site.node
    undo_step(node, node.record.steps[-1], site.root.now_ms)
    assert dict(node.record.pins) == pins
