"""Compares a node's assigned spec with what it runs, and with what its steps expect."""

from collections.abc import Iterable

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.states import StepPhase
from controller.fleet.supply.config_files import file_drifts
from souverix.internal.v1.assignment_pb2 import StepComponent


def comparable_specs(components: Iterable[StepComponent]) -> list[tuple[str, ...]]:
    """Returns the expected specs of components in a comparable form, without their recorded health."""
    return [(component.name, component.version, component.config_hash, component.updater) for component in components]


def is_still_assigned(node: AssignedNode, component: StepComponent) -> bool:
    """Returns whether a step's spec for a component is still the node's assigned spec."""
    expected_components = node.expected_components(node.rendered, [component.name])
    return comparable_specs(expected_components) == comparable_specs([component])


def find_differing_components(node: AssignedNode, names: Iterable[str]) -> set[str]:
    """Returns those of the named components that the node would change if it received their specs."""
    if not (names := set(names)):
        return set()
    drifts = file_drifts(
        node.assignments.supply_policy, node.domain, node.subject, node.effective.desired, node.report.actual
    )
    return {name for name, _ in drifts if name in names} | {
        expected.name for expected in node.expected_components(node.rendered, names) if not node.is_running(expected)
    }


def find_failed_components(node: AssignedNode) -> dict[str, str]:
    """Maps each component that lacks its assigned spec, because a step has failed to apply it, to the step's policy."""
    sources = {
        component.name: step.source
        for step in node.record.steps
        if step.state == StepPhase.FAILED.value
        for component in step.components
        if is_still_assigned(node, component)
    }
    return {name: sources[name] for name in find_differing_components(node, sources)}
