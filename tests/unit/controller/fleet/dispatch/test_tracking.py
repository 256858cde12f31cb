"""How reports, other declarations and time advance a step."""

import pytest

from controller.fleet.assignment.record import serialize_outline
from controller.fleet.assignment.states import StepPhase
from controller.fleet.assignment.stepping import StartResult, start_job_step
from controller.fleet.connectivity.spectrum import VISIT_COMPLETE
from controller.fleet.dispatch.tracking import HEARTBEAT_RECHECK_MS, needs_tracking
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.state_view import timestamp
from federation.events.aspects import ACTUAL_STATE, DELIVERY, LINK_STATE, NODE_ASSIGNMENT
from souverix.internal.v1.records_pb2 import DomainRolloutRecord
from souverix.v1 import command_pb2, connectivity_pb2, node_pb2
from souverix.v1.connectivity_pb2 import LinkState
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.fleet.assignment.assigned_node import (
    DOWN,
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

DAY_MS = 86_400_000


def site_after_soak() -> AssignmentHarness:
    site = site_during_update()
    site.report(V2)
    site.follow(SOAK_MS)
    assert site.state() is StepPhase.SUCCEEDED
    return site


def test_soak_ends_at_its_deadline_and_requires_a_heartbeat() -> None:
    site = site_during_update()
    site.report(V2)
    soak_end_ms = site.node.record.steps[0].update_time.ToMilliseconds() + SOAK_MS
    assert site.follow(SOAK_MS // 2).deadline_ms == soak_end_ms
    assert site.follow(SOAK_MS, is_heard=False).deadline_ms == site.root.now_ms + HEARTBEAT_RECHECK_MS
    site.follow()
    assert (site.state(), site.follow().deadline_ms) == (StepPhase.SUCCEEDED, None)


@pytest.mark.parametrize("has_completed", [False, True])
def test_a_late_failure_counts_only_until_the_rollout_has_completed(has_completed: bool) -> None:
    site = site_after_soak()
    site.promote()
    record = DomainRolloutRecord(target=site.node.record.steps[0].revision, has_completed=has_completed)
    key = DomainRollout(ROOT, ROOT, "policies/base").key_in(ROOT)
    site.submit(lambda proposal: proposal.write(*key, record, principal="controller:root"))
    assert needs_tracking(serialize_outline(site.node.record), site.node.assignments) != has_completed
    site.report(V2, DOWN)
    assert site.state() is (StepPhase.SUCCEEDED if has_completed else StepPhase.STUCK)


def test_a_late_failure_counts_only_against_the_policy_of_its_component() -> None:
    site, modem = site_after_soak(), {"modem": component_spec("3.1")}
    site.report(V2 | {"modem": component_spec("3.0")})
    site.edit(modem, "modem")
    site.step("modem")
    site.report(V2 | modem)
    site.follow(SOAK_MS)
    actual = ACTUAL_STATE.message()
    actual.CopyFrom(site.node.report.actual)
    actual.components[1].health = actual.runtime.health = DOWN
    site.write(ACTUAL_STATE, actual)
    site.follow()
    assert (site.state(), site.state("modem")) == (StepPhase.SUCCEEDED, StepPhase.STUCK)


def test_a_node_that_loses_the_target_no_longer_counts_as_updated() -> None:
    site = site_after_soak()
    site.report(V1)
    assert site.state() is StepPhase.DRIFTED


def test_a_node_that_has_yet_to_receive_its_spec_again_has_not_drifted() -> None:
    site = site_after_soak()
    site.report(V1, was_delivered=True)
    assert site.state() is StepPhase.SUCCEEDED


def test_lagging_behind_another_source_is_not_a_failure() -> None:
    site = site_after_soak()
    site.override(sip=component_spec(port=1))
    site.report(V2)
    assert site.state() is StepPhase.SUCCEEDED


def test_a_step_also_waits_for_values_that_another_source_adds() -> None:
    site = site_during_update()
    site.override(sip=component_spec(port=1))
    site.report(V2)
    assert site.state() is StepPhase.UPDATING
    site.report({"sip": component_spec("2.0", port=1)})
    assert site.state() is StepPhase.SOAKING


def test_repair_by_override_frees_the_slot_but_is_not_a_success() -> None:
    site = site_during_update()
    site.report(V2, DOWN)
    site.override(sip=component_spec("3.0"))
    site.follow()
    assert site.state() is StepPhase.STUCK
    site.report(V3)
    assert site.state() is StepPhase.INCONCLUSIVE


def test_overridden_step_keeps_its_slot_while_the_agent_can_still_roll_back() -> None:
    site = site_during_update()
    site.report(V2)
    actual = ACTUAL_STATE.message()
    actual.CopyFrom(site.node.report.actual)
    actual.components[0].updates.add(state="UPDATE_STATE_SOAKING", attempt=site.sent().terms.attempt)
    site.write(ACTUAL_STATE, actual)
    site.override(sip=component_spec("3.0"))
    site.follow()
    assert site.state() is StepPhase.SOAKING
    assert not site.sent().components


def test_a_failed_step_keeps_its_pin() -> None:
    site = site_during_update()
    site.report(V1, fell_back=True)
    site.follow(DAY_MS)
    assert (site.state(), site.node.rendered.components) == (StepPhase.FAILED, V2)


def test_a_failed_repair_keeps_the_slot() -> None:
    site = site_during_update()
    site.report(V2, DOWN)
    site.edit(V3)
    assert site.step(has_free_slot=False) is StartResult.KEPT_SLOT
    site.report(V2, DOWN, fell_back=True)
    assert site.state() is StepPhase.STUCK


def test_already_failed_component_is_not_blamed_on_the_revision() -> None:
    site = site_on_stable_revision()
    site.report(V1, DOWN)
    site.edit(V2)
    site.step()
    site.report(V2, DOWN)
    assert site.state() is StepPhase.FAILURE_IGNORED


@pytest.mark.parametrize("goes_down", [False, True])
def test_bad_value_from_another_policy_excuses_a_rollback_but_not_an_outage(goes_down: bool) -> None:
    site = site_during_update()
    site.report(V1, fell_back=True)
    site.edit({"sip": component_spec(port=1)}, "site")
    site.step("site")
    if goes_down:
        site.report({"sip": component_spec("2.0", port=1)}, DOWN)
    else:
        site.report(V1, fell_back=True)
    assert site.state("site") is (StepPhase.STUCK if goes_down else StepPhase.FAILURE_IGNORED)


def test_node_that_disconnects_while_soaking_is_silent_until_it_reconnects() -> None:
    site = site_during_update()
    site.report(V2)
    site.connect("AUTONOMOUS")
    site.follow(DAY_MS)
    assert (site.state(), site.follow().is_changed) == (StepPhase.SILENT, False)
    site.connect()
    site.follow()
    assert site.state() is StepPhase.SOAKING


def test_a_soak_that_started_in_the_future_restarts_now() -> None:
    site = site_during_update()
    site.report(V2)
    site.follow(-DAY_MS)
    site.follow(SOAK_MS)
    assert site.state() is StepPhase.SUCCEEDED


def start_job(site: AssignmentHarness, revision: str = "1") -> StartResult:
    node = site.node
    started = start_job_step(
        node, "domains/global/jobs/restart", revision, "c1",
        wave=0, is_wave_by_id=True, expire_ms=1, now_ms=site.root.now_ms,
    )  # fmt: skip
    site.write(NODE_ASSIGNMENT, node.record)
    return started


def test_a_command_with_a_lost_result_frees_its_slot_and_is_repeated_only_by_a_retry() -> None:
    site = site_on_stable_revision()
    start_job(site)
    assert StepPhase(site.follow(DAY_MS).record.steps[0].state) is StepPhase.FAILED
    assert start_job(site) is StartResult.NOTHING
    assert start_job(site, revision="2") is StartResult.TOOK_SLOT


@pytest.mark.parametrize(("result", "expected"), [("FAILED", StepPhase.FAILED), ("SUCCEEDED", StepPhase.SOAKING)])
def test_recovered_node_is_evaluated_by_its_command_result(result: str, expected: StepPhase) -> None:
    site = site_on_stable_revision()
    start_job(site)
    delivery = command_pb2.Delivery(command_id="c1", node="n1", state=f"DELIVERY_STATE_{result}")
    site.write(DELIVERY, delivery, "commands/c1/n1")
    site.report(V1, DOWN)
    assert StepPhase(site.node.record.steps[0].state) is StepPhase.STUCK
    site.report(V1)
    assert StepPhase(site.node.record.steps[0].state) is expected


def test_excused_failure_blocks_promotion_without_a_canary_until_the_node_recovers() -> None:
    site = site_on_stable_revision()
    site.report(V1, DOWN)
    site.edit(V2)
    site.step()
    site.report(V2, DOWN)
    site.follow()
    assert site.policy_status().has_failed
    site.report(V2)
    assert (site.state(), site.policy_status().has_failed) == (StepPhase.INCONCLUSIVE, False)


def test_an_override_ends_the_step_of_a_node_that_connects_at_intervals() -> None:
    site = site_during_update()
    site.override(sip=component_spec("1.0"))
    link = LinkState(mode="CONNECTIVITY_MODE_EDGE_CACHED", sync_interval={"seconds": 3600})
    site.write(LINK_STATE, link)
    site.follow(SOAK_MS)
    assert site.state() is StepPhase.UPDATING
    link.MergeFrom(LinkState(reason=VISIT_COMPLETE, last_seen_time=timestamp(site.root.now_ms)))
    site.write(LINK_STATE, link)
    site.follow()
    assert site.state() is StepPhase.INCONCLUSIVE


def test_hiding_only_the_value_that_broke_a_node_does_not_make_it_a_successful_canary() -> None:
    site = site_on_stable_revision()
    site.edit({"sip": component_spec("2.0", port=0)})
    site.step()
    site.report({"sip": component_spec("2.0", port=0)}, DOWN)
    site.override(sip=component_spec(port=1))
    site.report({"sip": component_spec("2.0", port=1)})
    assert site.state() is StepPhase.INCONCLUSIVE


def test_overridden_step_ends_even_if_the_link_timestamp_is_wrong() -> None:
    site = site_during_update()
    link = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE)
    link.since.FromMilliseconds(site.root.now_ms + DAY_MS)
    site.write(LINK_STATE, link)
    site.override(sip=component_spec("1.0"))
    site.follow(SOAK_MS)
    assert site.state() is StepPhase.INCONCLUSIVE


def test_a_new_leader_waits_for_a_full_timeout_before_it_calls_a_node_silent() -> None:
    site, timeout_ms = site_during_update(), 3_600_000
    site.leader_since_ms = site.root.now_ms + 2 * timeout_ms
    assert site.follow(2 * timeout_ms).deadline_ms == site.leader_since_ms + timeout_ms
    assert site.state() is StepPhase.UPDATING
    site.follow(timeout_ms)
    assert site.state() is StepPhase.SILENT


def test_an_unstarted_step_frees_its_slot_when_its_revision_is_lost() -> None:
    site = site_during_update()
    record = site.node.record
    record.pins[name_of("base")] = record.steps[0].revision = "1-00000000"
    site.write(NODE_ASSIGNMENT, record)
    site.follow(DAY_MS)
    assert site.state() is StepPhase.INCONCLUSIVE


@pytest.mark.parametrize(("health", "needs_step"), [(node_pb2.RUNTIME_HEALTH_OK, True), (DOWN, False)])
def test_a_component_that_rolled_back_with_another_waits_until_that_one_works(
    health: node_pb2.RuntimeHealth, *, needs_step: bool
) -> None:
    old_db, new_db = {"db": component_spec("5.0")}, {"db": component_spec("6.0")}
    site = site_on_stable_revision(V1 | old_db)
    site.edit(V2 | new_db)
    site.step()
    site.report(V1 | old_db, fell_back=True)
    site.override(**V3)
    site.report(V3 | old_db)
    actual = site.node.report.actual
    sip, db = actual.components
    sip.health = health
    db.updates.add(state=node_pb2.UPDATE_STATE_ROLLED_BACK, version="6.0", failed_component="sip")
    site.write_report(actual)

    assert site.node.awaits_retry(name_of("base")) is needs_step


def test_a_draining_node_times_out_although_a_clock_that_was_ahead_has_recorded_its_disconnect() -> None:
    site = site_during_update()
    actual = node_pb2.ActualState()
    actual.CopyFrom(site.node.report.actual)
    actual.components[0].drain.reason = "2 calls"
    actual.components[0].updates.add(state=node_pb2.UPDATE_STATE_STAGING, attempt=site.sent().terms.attempt)
    site.write_report(actual)
    site.follow()
    assert site.state() is StepPhase.DRAINING

    since = timestamp(site.root.now_ms + 10 * DAY_MS)
    site.write(LINK_STATE, connectivity_pb2.LinkState(mode="CONNECTIVITY_MODE_DISCONNECTED", since=since))
    site.follow(DAY_MS)

    assert site.state() is StepPhase.SILENT
