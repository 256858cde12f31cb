"""Tests what a pause holds of a policy without a strategy, and which failures count towards its brake."""

import pytest

from controller.fleet.assignment.attempts import EarlierHealth, has_failed_widely, iter_attempts
from controller.fleet.assignment.report import LatestReport
from controller.fleet.revisions.brakes import draft_brake
from controller.fleet.state_view import timestamp
from federation.events.aspects import LINK_STATE
from souverix.v1 import connectivity_pb2, node_pb2
from tests.unit.controller.fleet.assignment.assigned_node import (
    DOWN,
    NODE,
    OK,
    V1,
    V2,
    V3,
    AssignmentHarness,
    component_spec,
)

HOUR_MS = 3_600_000


@pytest.fixture
def site() -> AssignmentHarness:
    """A site whose node runs 1.0, and is assigned 2.0."""
    site = AssignmentHarness()
    site.edit(V1, strategy=None)
    site.join()
    site.report(V1)
    site.edit(V2, strategy=None)
    return site


def report_update(site: AssignmentHarness, state: str, *, age_ms: int = 0, clock_ahead_ms: int = 0) -> None:
    now_ms = site.root.now_ms + clock_ahead_ms
    update = {"version": "2.0", "state": f"UPDATE_STATE_{state}", "update_time": timestamp(now_ms - age_ms)}
    component = {"name": "sip", "version": "1.0", "health": OK, "updates": [update]}
    site.write_report(node_pb2.ActualState(components=[component], report_time=timestamp(now_ms)))


def test_a_pause_holds_the_later_revisions_that_retain_its_change(site: AssignmentHarness) -> None:
    site.control("PAUSE")
    site.edit({**V2, "exporter": component_spec("1.0")}, strategy=None)
    assert "sip" not in site.delivered()

    site.control("RESUME")
    assert site.delivered()["sip"] == V2["sip"]


def test_a_revision_that_replaces_the_paused_change_is_delivered(site: AssignmentHarness) -> None:
    site.control("PAUSE")
    site.edit(V3, strategy=None)

    assert site.delivered() == V3


def test_a_pause_holds_an_override_unless_it_hides_the_change(site: AssignmentHarness) -> None:
    site.control("PAUSE")
    site.override(sip=component_spec(port=1))
    assert not site.delivered()

    site.override(**V3)
    assert site.delivered() == V3


def test_a_node_that_runs_a_paused_revision_gets_other_edits(site: AssignmentHarness) -> None:
    site.report(V2)
    site.control("PAUSE")
    site.override(sip=component_spec(port=1))

    assert site.delivered() == {"sip": component_spec("2.0", port=1)}


@pytest.mark.parametrize(("state", "expected"), [("STAGING", {}), ("VERIFYING", V2), ("ROLLING_BACK", V2)])
def test_a_pause_does_not_withdraw_an_update_that_has_started(
    site: AssignmentHarness, state: str, expected: object
) -> None:
    report_update(site, state)
    site.control("PAUSE")

    assert site.delivered() == expected


@pytest.mark.parametrize("clock_ahead_ms", [-HOUR_MS, 0, HOUR_MS])
@pytest.mark.parametrize(("age_ms", "expected"), [(1_000, [True]), (120_000, [])])
def test_only_a_failure_since_the_revision_counts(
    site: AssignmentHarness, clock_ahead_ms: int, age_ms: int, expected: list[bool]
) -> None:
    site.root.now_ms += 60_000
    report_update(site, "STUCK", age_ms=age_ms, clock_ahead_ms=clock_ahead_ms)

    assert [attempt.has_failed for attempt in iter_attempts(site.node, ())] == expected


@pytest.mark.parametrize(("is_replayed", "expected"), [(False, [True]), (True, [])])
def test_after_a_retry_only_a_replayed_report_can_be_old(
    site: AssignmentHarness, is_replayed: bool, expected: list[bool]
) -> None:
    """The report is dated an hour ago, because the node's clock is behind, or because the node was offline."""
    key, record = draft_brake(site.node.assignments.brakes[site.history().name], "it fails", "controller:global", 0)
    site.submit(lambda proposal: proposal.write(*key, record, principal="controller:global"))
    site.control("RETRY")
    site.connect("DISCONNECTED" if is_replayed else "LIVE")
    site.root.now_ms += 60_000
    report_update(site, "STUCK", clock_ahead_ms=-HOUR_MS)
    if is_replayed:
        site.root.now_ms += 1_000
        site.write(
            LINK_STATE, connectivity_pb2.LinkState(mode="CONNECTIVITY_MODE_LIVE", since=timestamp(site.root.now_ms))
        )

    assert [attempt.has_failed for attempt in iter_attempts(site.node, ())] == expected


@pytest.mark.parametrize(("failed", "others", "expected"), [(1, 0, False), (2, 1, True), (2, 2, False), (3, 2, True)])
def test_a_brake_needs_two_failures_and_a_majority(failed: int, others: int, expected: bool) -> None:
    assert has_failed_widely(failed, others) is expected


def test_the_health_before_an_update_is_remembered_until_the_next_update() -> None:
    earlier = EarlierHealth()

    def observe(health: int, state: str, start_ms: int) -> list[str]:
        update = {"state": f"UPDATE_STATE_{state}", "start_time": timestamp(start_ms)}
        actual = node_pb2.ActualState(components=[{"name": "sip", "health": health, "updates": [update]}])
        earlier.observe(NODE, LatestReport(actual))
        return earlier.list_down_before(NODE)

    assert observe(DOWN, "VERIFYING", 1) == observe(DOWN, "STUCK", 1) == []
    assert observe(DOWN, "VERIFYING", 2) == observe(OK, "ROLLED_BACK", 2) == ["sip"]
    assert observe(DOWN, "STUCK", 3) == []
