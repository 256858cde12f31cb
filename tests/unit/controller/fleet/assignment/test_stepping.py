"""Tests revision selection, slot usage and delivery for a node's steps."""

import pytest

from controller.fleet.assignment.rules import choose_revision
from controller.fleet.assignment.states import StepPhase
from controller.fleet.assignment.stepping import StartResult
from controller.fleet.state_view import timestamp
from federation.events.aspects import ACTUAL_STATE, NODE_ASSIGNMENT, SUPPLY_POLICY
from souverix.internal.v1 import assignment_pb2
from souverix.v1 import artifact_pb2, domain_pb2, node_pb2
from tests.support.waits import read_maintained_state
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

DAY_MS = 24 * 3_600_000


def test_revision_choice_depends_on_pin_wave_and_rollout_state() -> None:
    site = site_on_stable_revision()
    stable, second = site.policy_status().pinned, site.edit(V2)

    def chosen(pinned: str, is_wave_open: bool = False, needs_repair: bool = False) -> str:
        own = site.history().find(pinned)
        return choose_revision(
            site.history(),
            pinned,
            is_pin_aborted=bool(own and own.is_aborted),
            is_wave_open=is_wave_open,
            needs_repair=needs_repair,
        )

    assert chosen(stable) == stable
    assert chosen(stable, is_wave_open=True) == chosen(stable, needs_repair=True) == second
    site.control("PAUSE")
    assert chosen(stable, is_wave_open=True, needs_repair=True) == stable
    assert chosen(second) == second
    site.control("ABORT")
    assert chosen(second) == chosen("") == stable
    site.edit(V3)
    site.control("PAUSE")
    assert chosen(second, is_wave_open=True) == stable


def test_drift_correction_delivers_the_assigned_revision() -> None:
    site = site_on_stable_revision()
    site.configure(drift_correction=domain_pb2.DRIFT_CORRECTION_CORRECT)
    site.edit(V2)
    assert site.step(has_free_slot=False) is StartResult.NOTHING
    assert site.delivered() == V1
    assert site.step() is StartResult.TOOK_SLOT
    assert site.delivered() == V2


def test_without_drift_correction_a_step_delivers_only_what_it_changes() -> None:
    site = site_on_stable_revision(V1 | {"db": component_spec("5.0")})
    site.report(V1 | {"db": component_spec("6.0")})
    site.edit(V2 | {"db": component_spec("5.0")})
    site.step()
    assert site.delivered() == V2


def test_an_unstaged_revision_replaces_older_pins() -> None:
    site = site_on_stable_revision()
    site.edit(V2, strategy=None)
    assert site.node.rendered.components == V2
    site.edit(V3)
    assert site.node.rendered.components == V2


def test_overridden_node_needs_no_slot_and_reports_the_source() -> None:
    site = site_on_stable_revision()
    site.edit(V1, "trial", priority=1, strategy=None)
    site.edit(V2)
    assert (site.policy_status().changes, site.policy_status().overridden_by) == (False, name_of("trial"))
    assert site.step(has_free_slot=False) is StartResult.PINNED


def test_a_node_that_already_runs_the_revision_needs_no_slot() -> None:
    site = site_on_stable_revision()
    site.report(V2)
    site.edit(V2, version="v2")
    assert site.step() is StartResult.PINNED
    site.report(V2)
    assert (site.delivered(), site.sent().policy_version) == ({}, "v2")


def test_a_node_takes_one_step_at_a_time_unless_it_is_stuck() -> None:
    site = site_during_update()
    site.edit({"sip": component_spec(port=1)}, "site")
    assert site.step("site") is StartResult.NOTHING
    site.report(V2, DOWN)
    assert site.step("site") is StartResult.TOOK_SLOT


def test_a_failed_spec_is_tried_again_only_after_a_retry() -> None:
    site = site_during_update()
    first_attempt = site.sent().terms.attempt
    site.report(V1, fell_back=True)
    site.edit(V2, priority=1)
    assert site.step() is StartResult.PINNED
    assert site.policy_status().has_failed
    site.control("RETRY")
    assert site.policy_status().changes
    assert site.step() is StartResult.TOOK_SLOT
    assert site.sent().terms.attempt not in ("", first_attempt)


def test_fix_also_delivers_the_components_that_rolled_back_with_the_failed_one() -> None:
    site = site_on_stable_revision(V1 | {"db": component_spec("5.0")})
    site.edit(V2 | {"db": component_spec("6.0")})
    site.step()
    site.report(V1 | {"db": component_spec("5.0")}, fell_back=True)
    site.edit(V3 | {"db": component_spec("6.0")})
    site.step()
    assert site.delivered() == V3 | {"db": component_spec("6.0")}


@pytest.mark.parametrize(("action", "expected"), [("ABORT", V1), ("OVERRIDE", V2)])
def test_urgent_rollback_or_exception_bypasses_a_freeze_only_for_its_own_changes(action: str, expected: object) -> None:
    site = site_during_update()
    site.override(db=component_spec("6.0"))
    freeze = domain_pb2.ChangeFreeze(end_time=timestamp(site.root.now_ms + SOAK_MS))
    site.configure(freezes=[freeze], drift_correction=domain_pb2.DRIFT_CORRECTION_CORRECT)
    assert not site.delivered()
    if action == "OVERRIDE":
        site.grant_exception(SOAK_MS)
    else:
        site.control(action)
    site.step(has_free_slot=False)
    assert site.delivered() == expected


def site_soaking_in_freeze(*, is_rollback: bool) -> AssignmentHarness:
    """Returns a site whose node is soaking an update or an urgent rollback, in a freeze that lasts for a day."""
    site = site_during_update()
    site.report(V2)
    site.configure(freezes=[domain_pb2.ChangeFreeze(end_time=timestamp(site.root.now_ms + DAY_MS))])
    if is_rollback:
        site.control("ABORT")
        site.step(has_free_slot=False)
        assert site.delivered() == V1
        site.report(V1)
    assert site.state() is StepPhase.SOAKING
    return site


@pytest.mark.parametrize("is_rollback", [True, False])
@pytest.mark.parametrize("source", ["override", "unstaged"])
def test_an_edit_during_a_soak_waits_for_the_freeze_and_does_not_stall_the_step(source: str, is_rollback: bool) -> None:
    site = site_soaking_in_freeze(is_rollback=is_rollback)
    edit = {"sip": component_spec(port=1)}
    if source == "override":
        site.override(sip=edit["sip"])
    else:
        site.edit(edit, "site", strategy=None)
    site.follow()
    assert not site.delivered()
    site.follow(SOAK_MS)
    assert (site.state(), site.delivered()) == (StepPhase.SUCCEEDED, {})
    site.follow(DAY_MS)
    assert site.delivered() == {"sip": component_spec("1.0" if is_rollback else "2.0", port=1)}


def test_a_node_that_fails_while_soaking_an_urgent_rollback_can_be_repaired_during_a_freeze() -> None:
    site = site_soaking_in_freeze(is_rollback=True)
    site.override(sip=component_spec(port=1))
    site.report(V1, DOWN)
    assert site.delivered() == {"sip": component_spec("1.0", port=1)}


def test_a_retry_does_not_use_an_undelivered_override_as_its_canary() -> None:
    site = site_on_stable_revision()
    site.override(sip=component_spec("1.5"))
    site.edit(V2)
    site.control("RETRY")
    assert site.step() is StartResult.PINNED


def test_a_retry_does_not_deliver_an_overriding_version_with_its_configuration() -> None:
    site = site_on_stable_revision({"sip": component_spec("1.0", port=1)})
    site.override(sip=component_spec("1.5"))
    site.edit({"sip": component_spec("2.0", port=1)})
    site.control("RETRY")
    assert site.step() is StartResult.PINNED


def test_a_retry_does_not_use_overriding_configuration_keys_as_its_canary() -> None:
    site = site_on_stable_revision({"sip": component_spec("1.0", port=1, expires=1)})
    site.override(sip=component_spec(port=9))
    site.edit({"sip": component_spec("1.0", port=2, expires=1)})
    site.control("RETRY")
    assert site.step() is StartResult.PINNED


def test_an_edit_is_delivered_until_it_is_applied_but_drift_is_not_repaired() -> None:
    site = site_on_stable_revision()
    site.edit(V2, strategy=None)
    assert site.delivered() == V2
    site.report(V1)
    assert site.delivered() == V2
    site.report(V2)
    assert not site.delivered()
    site.report(V1)
    assert not site.delivered()


def test_a_started_step_can_use_the_window_until_it_closes() -> None:
    site = site_during_update()
    site.configure(constraints={"maintenance_window": "Sun 02:00-04:00"})
    closes_ms = 1_772_337_600_000
    assert not read_maintained_state(site.root.state, "a", "n1", closes_ms - 60_000).apply.components
    actual = site.node.report.actual
    actual.components[0].updates.add(attempt=site.node.record.steps[0].id, state="UPDATE_STATE_APPLYING")
    site.write_report(actual)
    assert read_maintained_state(site.root.state, "a", "n1", closes_ms - 60_000).apply.components
    assert not read_maintained_state(site.root.state, "a", "n1", closes_ms).apply.components


def test_an_unverified_version_blocks_the_step() -> None:
    site = site_on_stable_revision()
    site.edit(V2)
    enforced = artifact_pb2.SupplyPolicySpec(enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE)
    site.write(SUPPLY_POLICY, enforced, "domains/a")
    assert "sip 2.0 has none" in site.policy_status().blocker
    assert site.step() is StartResult.NOTHING


def test_step_does_not_reactivate_another_policys_purge() -> None:
    site = site_on_stable_revision({"sip": node_pb2.ComponentSpec(target_version="1.0", updater="systemd")})
    site.edit({"sip": node_pb2.ComponentSpec(updater="purged")}, "old", priority=-1, strategy=None)
    site.edit(None)
    assert "delete the data of sip" in site.policy_status().blocker
    assert site.step() is StartResult.NOTHING


def test_a_pin_on_a_lost_revision_stops_delivery_until_the_next_revision() -> None:
    site = site_on_stable_revision()
    site.configure(drift_correction=domain_pb2.DRIFT_CORRECTION_CORRECT)
    site.edit({"sip": component_spec("0.1")}, "old", priority=-1, strategy=None)
    site.write(NODE_ASSIGNMENT, assignment_pb2.NodeAssignment(pins={name_of("base"): "2-00000000"}))
    assert (site.step(), site.delivered()) == (StartResult.NOTHING, {})
    assert "edit or retry the policy to replace it" in site.node.blocker
    site.edit(V3)
    assert not site.delivered()
    assert (site.step(), site.delivered()) == (StartResult.TOOK_SLOT, V3)


@pytest.mark.parametrize("has_moved", [False, True])
def test_one_edit_replaces_several_lost_revisions(has_moved: bool) -> None:
    site = site_on_stable_revision()
    site.root.now_ms += 60_000  # A fast clock must not make an earlier revision look like a replacement.
    site.edit({"sip": component_spec("1.1")})
    site.root.now_ms -= 60_000
    backup_offset = len(site.root.commits)
    for version in ("1.2", "1.3", "1.4"):
        site.edit({"sip": component_spec(version)})
    site.step()
    if has_moved:
        site.move("b")
    record, site.domain = site.node.record, "a"
    del record.steps[:]
    site.root.set_back(backup_offset)
    site.write(NODE_ASSIGNMENT, record)
    assert site.step() is StartResult.NOTHING

    site.root.now_ms += 120_000
    site.edit(V3)

    assert (site.step(), site.delivered()) == (StartResult.TOOK_SLOT, V3)
    assert not site.node.blocker


def test_a_concurrent_record_does_not_undo_a_later_step() -> None:
    site = site_during_update()
    earlier = site.node.record
    site.control("ABORT")
    assert site.step() is StartResult.KEPT_SLOT
    rolled_back = site.node.record
    site.write(NODE_ASSIGNMENT, earlier, context=())
    assert site.node.record == rolled_back


@pytest.mark.parametrize("stored", [[], [{"name": "sip", "is_unmanaged": True}]])
@pytest.mark.parametrize(("version", "started"), [("2.0", StartResult.PINNED), ("", StartResult.TOOK_SLOT)])
def test_a_node_that_only_stores_configuration_takes_no_slot_for_a_version(
    stored: list[dict[str, object]], version: str, started: StartResult
) -> None:
    """Such a step would never finish, or would pass as a canary without running the version."""
    site = AssignmentHarness()
    site.join()
    site.write(ACTUAL_STATE, node_pb2.ActualState(stores_documents=True, components=stored))
    site.edit({"sip": component_spec(version, port=5060)})
    assert site.step() is started


def test_a_node_with_a_lost_revision_takes_only_the_step_that_replaces_it() -> None:
    site = site_on_stable_revision()
    site.edit({"db": component_spec("9")}, "database")
    record = site.node.record
    record.pins[name_of("base")] = "1-00000000"
    site.write(NODE_ASSIGNMENT, record)
    assert site.step("database") is StartResult.NOTHING, "the node would receive nothing, and the step would time out"
    site.edit(V2)
    assert site.step() is StartResult.TOOK_SLOT
