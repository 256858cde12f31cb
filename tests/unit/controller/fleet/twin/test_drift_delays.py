"""Tests that a difference awaiting assignment has the correct reason and does not add to the drift score."""

import pytest

from controller.fleet.assignment.report import compute_spec_digest
from controller.fleet.state_view import timestamp
from federation.events.aspects import ACTUAL_STATE, DOMAIN_SPEC, NODE_ASSIGNMENT
from souverix.formatting import enum_field_name
from souverix.v1 import drift_pb2
from tests.support.builders.components import APP, app, running_app
from tests.support.fakes.memory_controller import ROOT, MemoryController
from tests.support.waits import list_delays
from tests.unit.controller.fleet.twin.drift_steps import (
    ZONE,
    compute_drift,
    drift_message,
    put_policy,
    stop_rollout,
    tree_with_node,
    write_record,
    write_report,
)

VERSION, PORT = "components.app.target_version", "components.app.configuration.port"
CONFIGURATION = "components.app.configuration"


@pytest.fixture
def tree() -> MemoryController:
    """A node runs 1.0, and waits for the rollout of 2.0."""
    tree = tree_with_node()
    put_policy(tree, ROOT, config={"port": 1}, target_version="1.0")
    write_report(tree, {"port": 1}, reported_version="1.0")
    put_policy(tree, ROOT, config={"port": 1}, target_version="2.0", strategy={})
    return tree


def delays(tree: MemoryController) -> list[tuple[str, list[str]]]:
    return [(enum_field_name(delay, "reason"), [*delay.fields]) for delay in list_delays(compute_drift(tree))]


def test_difference_adds_to_the_score_once_assigned(tree: MemoryController) -> None:
    found = drift_message(tree)
    assert (found.state, found.unassigned_object_count, found.score, found.severity) == (
        drift_pb2.DRIFT_STATE_OUT_OF_DATE,
        1,
        0,
        0,
    )
    assert delays(tree) == [("ROLLOUT", [VERSION])]

    (delay,) = list_delays(compute_drift(tree))
    write_record(tree, NODE_ASSIGNMENT, NODE_ASSIGNMENT.message(pins={delay.policy: delay.revision}))
    assert (compute_drift(tree).score, delays(tree)) == (5, [])


def test_waiting_does_not_hide_drift_from_the_assigned_spec(tree: MemoryController) -> None:
    write_report(tree, {"port": 2}, reported_version="1.0")
    assert [drifted.field for drifted in compute_drift(tree).assigned_objects] == [PORT]
    write_report(tree, {"port": 1}, reported_version="0.9")
    assert [drifted.field for drifted in compute_drift(tree).assigned_objects] == [VERSION]


@pytest.mark.parametrize("domain", [ROOT, ZONE])
@pytest.mark.parametrize("reason", ["PAUSED", "ABORTED"])
def test_each_difference_has_the_reason_of_its_own_policy(tree: MemoryController, domain: str, reason: str) -> None:
    put_policy(tree, ZONE, "port", {"port": 2}, strategy={})
    stop_rollout(tree, abort=reason == "ABORTED", domain=domain)
    assert delays(tree) == [(reason, [VERSION]), ("ROLLOUT", [PORT])]
    assert "n9" not in str(list_delays(compute_drift(tree)))


def test_a_withdrawn_key_waits_for_the_policy_that_withdraws_it(tree: MemoryController) -> None:
    put_policy(tree, ZONE, "extra", {"debug": 1})
    write_report(tree, {"port": 1, "debug": 1}, reported_version="1.0")
    put_policy(tree, ZONE, "extra", strategy={})
    stop_rollout(tree, abort=False)
    assert delays(tree) == [("PAUSED", [VERSION]), ("ROLLOUT", ["components.app.configuration.debug"])]


def test_a_freeze_is_the_reason_until_it_ends(tree: MemoryController) -> None:
    freeze = {"reason": "election", "end_time": timestamp(tree.now_ms + 1000)}
    write_record(tree, DOMAIN_SPEC, DOMAIN_SPEC.message(freezes=[freeze]), f"domains/{ZONE}")
    assert delays(tree) == [("BLOCKED", [VERSION])]
    assert "election" in list_delays(compute_drift(tree))[0].message
    tree.now_ms += 1000
    assert delays(tree) == [("ROLLOUT", [VERSION])]


def test_an_edit_that_returns_to_a_failed_version_is_drift_and_not_undelivered() -> None:
    """The node does not repeat the failed update, so it never reports that it has received the edit."""
    tree = tree_with_node()
    write_record(tree, DOMAIN_SPEC, DOMAIN_SPEC.message(constraints={"min_battery_pct": 20}), f"domains/{ZONE}")
    put_policy(tree, ROOT, target_version="1.0")
    digest = compute_spec_digest(app("1.0")[APP])
    components = running_app("1.0", applied_spec_digest=digest, version_was_declared=True)
    write_report(tree, components=components)
    put_policy(tree, ROOT, target_version="2.0")
    assert drift_message(tree).state == drift_pb2.DRIFT_STATE_OUT_OF_DATE

    put_policy(tree, ROOT, target_version="1.0")
    components[0].updates.add(previous_version="1.0", version="2.0", state="UPDATE_STATE_ROLLED_BACK")
    write_report(tree, components=components)
    put_policy(tree, ROOT, target_version="2.0")

    assert drift_message(tree).state == drift_pb2.DRIFT_STATE_DRIFTING


def test_the_guard_explains_values_without_a_version(tree: MemoryController) -> None:
    put_policy(tree, ROOT, config={"port": 2})
    write_report(tree, components=running_app("1.0", {"port": 1}, version_was_declared=True))
    assert delays(tree) == [("GUARDED", [PORT])]


def test_a_waiting_node_is_compliant_until_the_rollout_is_aborted(tree: MemoryController) -> None:
    assert enum_field_name(drift_message(tree).compliance, "state") == "COMPLIANT"
    stop_rollout(tree, abort=True)
    assert enum_field_name(drift_message(tree).compliance, "state") == "VIOLATING"


@pytest.mark.parametrize(
    ("version", "stores_documents", "fields"),
    [("", False, [CONFIGURATION]), ("1.0", False, [CONFIGURATION, VERSION]), ("1.0", True, [VERSION]), ("", True, [])],
)
def test_a_component_without_an_updater_is_explained(version: str, stores_documents: bool, fields: list[str]) -> None:
    tree = tree_with_node()
    put_policy(tree, ROOT, config={"port": 1}, target_version=version)
    assert not delays(tree)  # The node has not reported which components it has.

    report = ACTUAL_STATE.message(components=[{"name": "other", "version": "1.0"}], stores_documents=stores_documents)
    write_record(tree, ACTUAL_STATE, report)
    assert delays(tree) == ([("BLOCKED", fields)] if fields else [])
