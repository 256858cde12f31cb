"""Nodes share a cached drift comparison only if their drift is the same."""

from typing import Any

from controller.fleet.assignment.assigned import Assignments
from controller.fleet.twin.value_limits import LimitResults
from controller.readmodel.drift_cache import digest_node_inputs
from federation.events.aspects import ACTUAL_STATE
from federation.events.identifiers import Aspect
from tests.support.builders.components import running_app
from tests.unit.controller.fleet.twin.drift_steps import NODE, ZONE, tree_with_node


def test_a_failed_update_changes_the_cache_key() -> None:
    """An edit to a version that has failed is drift, but an edit to any other version may still be undelivered."""
    node = Assignments(tree_with_node().state, ZONE).read_node(NODE)

    def digest(state: str) -> bytes:
        components = running_app("1.0", updates=[{"previous_version": "1.0", "version": "2.0", "state": state}])
        bodies: dict[Aspect, Any] = {ACTUAL_STATE: ACTUAL_STATE.message(components=components)}
        return digest_node_inputs(ZONE, NODE, bodies, LimitResults(), lambda: node)

    assert digest("UPDATE_STATE_SUCCEEDED") != digest("UPDATE_STATE_ROLLED_BACK")
