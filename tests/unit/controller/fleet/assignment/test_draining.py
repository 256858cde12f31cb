"""An update that has not started is withdrawn once its revision is superseded."""

import pytest

from controller.fleet.assignment.evidence import REACTION_MS
from controller.fleet.assignment.states import StepPhase
from controller.fleet.assignment.stepping import StartResult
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


def supersede(site: AssignmentHarness, change: str) -> None:
    if change == "edit":
        site.edit(V3)
    else:
        site.control(change)
    site.follow()


@pytest.mark.parametrize("change", ["UNDO", "ABORT", "edit"])
def test_a_superseded_update_keeps_its_slot_until_the_node_has_had_time_to_cancel_it(change: str) -> None:
    site = site_during_update()

    supersede(site, change)
    assert (site.delivered(), site.state()) == ({}, StepPhase.UPDATING)

    site.follow(REACTION_MS)
    assert (dict(site.node.effective.desired.components), site.state()) == (V1, None)


def test_an_offline_node_is_not_sent_an_undone_update_when_it_returns() -> None:
    site = site_during_update()
    site.connect("DISCONNECTED")

    supersede(site, "UNDO")
    site.follow(REACTION_MS)
    assert site.state() is StepPhase.UPDATING

    site.connect()
    assert site.delivered() == {}


def test_an_update_that_started_before_the_withdrawal_arrived_continues() -> None:
    site = site_during_update()
    supersede(site, "UNDO")

    site.report(V2)

    assert (site.delivered(), site.state()) == (V2, StepPhase.SOAKING)


def test_an_edit_of_another_component_does_not_withdraw_an_update() -> None:
    site = site_during_update()

    site.edit(V2 | {"exporter": component_spec("1.0")})
    site.follow()

    assert site.delivered() == V2


@pytest.mark.parametrize(("change", "is_withdrawn"), [("UNDO", True), ("edit", False)])
def test_only_an_undo_withdraws_an_update_to_a_stable_revision(change: str, is_withdrawn: bool) -> None:
    site = site_during_update()
    site.promote()

    supersede(site, change)

    assert site.delivered() == ({} if is_withdrawn else V2)


@pytest.mark.parametrize("action", ["UNDO", "ABORT"])
def test_an_edit_does_not_withdraw_a_rollback(action: str) -> None:
    site = site_during_update()
    site.report(V2)
    site.follow(SOAK_MS)
    site.control(action)
    assert site.step() is StartResult.TOOK_SLOT

    supersede(site, "edit")

    assert site.delivered() == V1


def test_a_withdrawal_does_not_deliver_the_superseded_update_that_it_restores() -> None:
    site = site_on_stable_revision()
    for components in (V2, V3):
        site.edit(components)
        site.step()
    site.edit(V1)
    site.follow()

    site.follow(REACTION_MS)
    assert (site.delivered(), site.state()) == ({}, StepPhase.UPDATING)

    site.follow(REACTION_MS)
    assert (dict(site.node.effective.desired.components), site.state()) == (V1, None)


def test_a_withdrawal_does_not_undo_a_replaced_update_that_had_started_after_all() -> None:
    site = site_during_update()
    attempt = site.sent().terms.attempt
    site.edit(V3)
    site.follow()
    site.step()
    site.report(V2)
    actual = site.node.report.actual
    actual.components[0].updates.add(attempt=attempt, state="UPDATE_STATE_SUCCEEDED")
    site.write_report(actual)

    supersede(site, "PAUSE")
    site.follow(REACTION_MS)

    assert (dict(site.node.effective.desired.components), site.state()) == (V2, None)
