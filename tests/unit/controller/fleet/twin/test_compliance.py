"""Tests a node's policy compliance and pending changes."""

import pytest

from controller.fleet.sync_debt import pending_updates
from controller.fleet.twin.drift import DriftAnalyzer, NodeDrift
from controller.fleet.twin.drift_onset import find_drift_onset
from controller.fleet.twin.node import find_node
from souverix.v1 import drift_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController
from tests.unit.controller.fleet.twin.drift_steps import (
    NODE,
    drift_message,
    put_policy,
    tree_with_node,
    write_override,
    write_report,
)


@pytest.fixture
def tree() -> MemoryController:
    return tree_with_node()


def compute_node_drift(tree: MemoryController) -> NodeDrift:
    node_at = find_node(tree.state, NODE)
    assert node_at is not None
    return DriftAnalyzer(tree.state, tree.now_ms).compute_drift(node_at)


def compliance(tree: MemoryController) -> tuple[str, float | None]:
    found = drift_message(tree).compliance
    state = drift_pb2.ComplianceState.Name(found.state).removeprefix("COMPLIANCE_STATE_")
    return state, found.score if found.HasField("score") else None


def test_compliance_is_unknown_only_while_no_violation_is_known_and_a_rule_is_unchecked(tree: MemoryController) -> None:
    assert compliance(tree) == ("NO_RULES", None)
    put_policy(tree, ROOT, config={"a": 1, "b": 1}, target_version="2.0")
    assert compliance(tree) == ("UNKNOWN", None)
    write_report(tree, {"a": 1, "b": 1})
    assert compliance(tree) == ("UNKNOWN", None)
    write_report(tree, {"a": 1, "b": 2})
    assert compliance(tree) == ("VIOLATING", 0.5)
    write_report(tree, {"a": 1, "b": 1}, reported_version="2.0")
    assert compliance(tree) == ("COMPLIANT", 1)


def test_changed_files_violate_the_policy_that_declares_their_component(tree: MemoryController) -> None:
    put_policy(tree, ROOT, components={"web": {"target_version": "1"}})
    write_report(tree, components=[{"name": "web", "version": "1", "files": {}}])
    assert compliance(tree) == ("COMPLIANT", 1)
    write_report(tree, components=[{"name": "web", "version": "1", "files": {"changed_paths": ["a"]}}])
    assert compliance(tree) == ("VIOLATING", 0.5)
    assert pending_updates(compute_node_drift(tree)) == (0, 1, 0)
    assert find_drift_onset(compute_node_drift(tree)) == (tree.now_ms, False)

    write_override(tree, components={"web": {"target_version": "1"}})
    assert compliance(tree) == ("NO_RULES", None)
    assert find_drift_onset(compute_node_drift(tree)) == (None, True)


def test_hash_alone_cannot_show_whether_a_policy_key_differs(tree: MemoryController) -> None:
    put_policy(tree, ROOT, components={"web": {"configuration": {"a": 1}}})
    write_report(tree, components=[{"name": "web", "version": "1", "config_hash": "other"}])
    assert compliance(tree) == ("VIOLATING", 0)
    own = {"web": {"configuration": {"b": 1}}}
    write_override(tree, components=own, configuration_mode="CONFIGURATION_MODE_MERGE")
    assert compliance(tree) == ("UNKNOWN", None)


def test_pending_policy_changes_are_counted_once_per_component(tree: MemoryController) -> None:
    web = {"web": {"target_version": "2", "updater": "files", "configuration": {"a": 1}}}
    put_policy(tree, ROOT, config={"a": 1, "b": 1}, target_version="2.0", components=web)
    write_report(tree, {}, reported_version="1.0", applications={})
    assert pending_updates(compute_node_drift(tree)) == (2, 2, 1)
    write_report(tree, {"a": "1", "b": 1}, reported_version="v2.0", policy="base", applications={})
    assert pending_updates(compute_node_drift(tree)) == (1, 1, 0)


@pytest.mark.parametrize(("reported", "count"), [("files", 1), ("removed", 0)])
def test_removal_is_pending_until_reported(tree: MemoryController, reported: str, count: int) -> None:
    write_override(tree, components={"web": {"updater": "removed"}})
    web = {"name": "web", "is_application": True, "updater": reported}
    write_report(tree, components=[web], applications={})
    assert pending_updates(compute_node_drift(tree)) == (count, 0, 0)
