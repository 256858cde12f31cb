"""Finds the changes that policies without a rollout strategy have yet to make on a node.

Such a policy has no steps or pins, so only the node's report shows whether a revision has arrived. A component *lacks*
a policy's change if it does not run a value that the policy sets or has withdrawn. For example, a policy sets sip 2.0:

    the node                                          lacks the change
    runs 1.0                                          Yes, also if another source edits the configuration of sip.
    runs 2.0, and another source edits sip            No.
    runs 1.0, and an override sets sip 2.1            No, because the override hides the change.
    had reached its spec, and has drifted to 1.0      No.
"""

from collections.abc import Collection, Mapping

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.evidence import is_applying
from controller.fleet.assignment.guard import is_configuration_withdrawn
from controller.fleet.assignment.report import compute_spec_digest, matches
from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.documents import changed_paths, get_value
from souverix.v1.node_pb2 import ComponentSpec, ComponentState


def find_lacking_components(
    node: AssignedNode, policy: str, names: Collection[str], pins: Mapping[str, str]
) -> set[str]:
    """Returns those of the named components that lack a policy's change, and have not started to apply it.

    `pins` are the revisions that the node is about to get instead of its pinned ones.
    """
    specs, lacking_names = node.merge_with(pins).desired.components, set()
    for name in names:
        if name not in specs:
            continue
        spec, state = specs[name], node.report.get_component_state(name)
        if (expected := node.report.expected_state(name, spec)) is None:
            continue
        if is_configuration_withdrawn(spec, state):
            expected.config_hash = compute_configuration_hash(spec.configuration)
        has_started = is_applying(node.report, name) and matches(
            expected, state.updates[0].version, state.updates[0].config_hash
        )
        if has_started or state.applied_spec_digest == compute_spec_digest(spec) or node.is_running(expected):
            continue
        if any(_lacks_difference(state, other, spec) for other in list_other_specs(node, policy, name, pins)):
            lacking_names.add(name)
    return lacking_names


def list_other_specs(node: AssignedNode, policy: str, name: str, pins: Mapping[str, str]) -> list[ComponentSpec]:
    """Returns the other specs that a component would have without a policy, or with one of its earlier revisions.

    The result is empty if the policy has no effect on the component. A node can have missed any number of revisions.
    """
    history = node.assignments.histories[policy]
    if not any(name in revision.spec.components for revision in history.revisions):
        return []
    assigned = node.assignments.revision(policy, node.pinned_revision(policy))
    earlier_ids = (other.id for other in history.revisions if assigned and history.is_older(other, assigned))
    spec, *other_specs = (
        node.merge_with(other_pins).desired.components.get(name, ComponentSpec())
        for other_pins in (pins, *({**pins, policy: revision_id} for revision_id in ("", *earlier_ids)))
    )
    return [other for other in other_specs if other != spec]


def _lacks_difference(state: ComponentState, old: ComponentSpec, new: ComponentSpec) -> bool:
    """Returns whether a component does not run one of the values in which `new` differs from `old`."""
    if new.target_version not in ("", old.target_version, state.version):
        return True
    if new.updater not in ("", old.updater, state.updater):
        return True
    paths = [*changed_paths(old.configuration, new.configuration), *changed_paths(new.configuration, old.configuration)]
    if state.config_hash and not state.HasField("configuration"):  # The configuration was too large for the report.
        return bool(paths)
    return any(get_value(state.configuration, keys) != get_value(new.configuration, keys) for keys in paths)
