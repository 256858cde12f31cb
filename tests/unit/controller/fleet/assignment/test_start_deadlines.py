"""A spec's deadline is the time at which the gate would withdraw it."""

import pytest

from controller.fleet.desired.change_rules import DEFAULT_UPDATE_S
from controller.fleet.state_view import timestamp
from tests.support.waits import read_maintained_state
from tests.unit.controller.fleet.assignment.assigned_node import AssignmentHarness, site_during_update

HOUR_MS = 3_600_000


def freeze(site: AssignmentHarness, after_ms: int) -> int:
    """Declares a freeze of a day, and returns the deadline that it implies."""
    start_ms = site.root.now_ms + after_ms
    site.configure(freezes=[{"start_time": timestamp(start_ms), "end_time": timestamp(start_ms + 24 * HOUR_MS)}])
    return start_ms - DEFAULT_UPDATE_S * 1000 + 1


def read_deadline_ms(site: AssignmentHarness, at_ms: int = 0) -> int | None:
    state = read_maintained_state(site.root.state, site.domain, "n1", at_ms or site.root.now_ms)
    assert "sip" in state.apply.components
    return state.start_deadlines_ms.get("sip")


def test_there_is_no_deadline_without_a_window_or_a_future_freeze() -> None:
    site = site_during_update()
    assert read_deadline_ms(site) is None
    freeze(site, -48 * HOUR_MS)
    assert read_deadline_ms(site) is None


def test_a_step_is_offered_until_its_deadline() -> None:
    site = site_during_update()
    deadline_ms = freeze(site, HOUR_MS)
    assert read_deadline_ms(site) == read_deadline_ms(site, deadline_ms - 1) == deadline_ms
    assert not read_maintained_state(site.root.state, site.domain, "n1", deadline_ms).apply.components


@pytest.mark.parametrize("ttl_h", [1, 3, 30])
def test_the_end_of_an_exception_is_a_deadline_only_during_a_freeze(ttl_h: int) -> None:
    site = site_during_update()
    deadline_ms, exception_end_ms = freeze(site, 2 * HOUR_MS), site.root.now_ms + ttl_h * HOUR_MS
    site.grant_exception(ttl_h * HOUR_MS)
    assert read_deadline_ms(site) == {1: deadline_ms, 3: exception_end_ms, 30: None}[ttl_h]


def test_an_urgent_rollback_has_no_deadline() -> None:
    site = site_during_update()
    freeze(site, HOUR_MS)
    site.control("ABORT")
    site.step()
    assert site.delivered()["sip"].target_version == "1.0"
    assert read_deadline_ms(site) is None
