"""Whether a node's report shows a component as added or removed."""

from typing import Any

import pytest

from controller.fleet.assignment.report import LatestReport
from controller.fleet.supply.applications import compare_updater
from souverix.internal.v1 import assignment_pb2
from souverix.v1 import drift_pb2, node_pb2


def report(**web: Any) -> node_pb2.ActualState:
    components = [{"name": "web", "is_application": True, **web}] if web else []
    return node_pb2.ActualState(applications={"updaters": ["files"]}, components=components)


@pytest.mark.parametrize(
    ("declared", "actual", "verdict"),
    [
        ("files", report(updater="files"), "done"),
        ("removed", report(), "done"),
        ("purged", report(updater="removed"), "drift"),
        ("removed", report(updater="files"), "drift"),
        ("files", report(updater="purged", updates=[{"reason": "unsigned"}]), "drift unsigned"),
        ("systemd", report(), "drift updater systemd is not allowed"),
        ("removed", report(is_application=False), "drift web is declared in the node's local configuration"),
        ("files", node_pb2.ActualState(), "unknown"),
        ("files", report(updater=""), "unknown"),
    ],
)
def test_drift_and_rollouts_agree(declared: str, actual: node_pb2.ActualState, verdict: str) -> None:
    drift = drift_pb2.ComponentDrift(desired=declared)
    component = next(iter(actual.components), node_pb2.ComponentState(name="web"))
    is_known = compare_updater(actual, component, drift)
    found = f"drift {drift.blocker}" if drift.severity else "done"
    assert (found if is_known else "unknown").startswith(verdict)
    wanted = assignment_pb2.StepComponent(name="web", updater=declared)
    assert LatestReport(actual).matches_all([wanted]) == (verdict == "done")
