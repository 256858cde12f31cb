"""A node's policy statuses tell a component that needs a user from one that only needs time."""

from controller.fleet.assignment.policy_statuses import serialize_policy_statuses
from souverix.internal.v1.assignment_pb2 import NodePolicyStatuses
from souverix.v1.node_pb2 import RUNTIME_HEALTH_UNKNOWN, ComponentSpec
from tests.unit.controller.fleet.assignment.assigned_node import AssignmentHarness


def test_a_component_that_awaits_its_first_inspection_is_pending_and_not_blocked() -> None:
    site = AssignmentHarness()
    site.edit({"sip": ComponentSpec(configuration={"port": 5060})}, strategy=None)
    site.join()
    site.report({"sip": ComponentSpec()}, RUNTIME_HEALTH_UNKNOWN, declared=False)
    assert "not been inspected" in site.node.rendered.guarded["sip"]

    statuses = NodePolicyStatuses.FromString(serialize_policy_statuses(site.node))

    assert statuses.pending_unstaged_policies
    assert not statuses.blocked_components
