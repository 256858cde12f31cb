"""Separates an urgent rollback from the edits that a freeze or another restriction holds.

Invariant: a rollback that ignores a restriction delivers only what the component ran before the aborted change. The
exception is a node that stays down after the rollback, which an edit must be able to repair.

The assigned spec can have further edits. For example, sip 2.0 is soaking when a freeze begins, an unstaged policy adds
a route, and the rollout is aborted. The node must get sip 1.0 without the route. The first rule that applies wins:

1. Edits are left out, newest first, until the spec explains the node's last update. The step retains the node's earlier
   tags and override. An override that is large or has secrets is not retained, and can only be left out as a whole.
2. Only the version is delivered, if the node keeps or restores the right configuration by itself.
3. The rollback is not urgent, and waits like the edit.

The reported configuration is never sent back, because a node could then choose which secrets it receives.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.record import Step, find_step
from controller.fleet.assignment.report import matches
from controller.fleet.assignment.rules import id_or_empty
from controller.fleet.assignment.soaks import parse_attempt
from controller.fleet.desired.effective import GovernedField, NodeDeclaration
from controller.fleet.drift_waivers import VERSION_FIELD
from controller.fleet.supply.applications import get_reported_updater
from souverix.settings.applications import REMOVALS
from souverix.v1 import node_pb2
from souverix.v1.node_pb2 import ComponentSpec

#: The states of an aborted update in which the node has, or will restore, its earlier configuration.
_RESTORING_STATES: Final = (
    node_pb2.UPDATE_STATE_STAGING,
    node_pb2.UPDATE_STATE_SOAKING,
    node_pb2.UPDATE_STATE_INTERRUPTED,
    node_pb2.UPDATE_STATE_ROLLING_BACK,
    node_pb2.UPDATE_STATE_ROLLED_BACK,
    node_pb2.UPDATE_STATE_FAILED,
)


def find_rollback_specs(
    node: AssignedNode, policy: str, aborted_id: str, revision: str, names: Iterable[str]
) -> dict[str, ComponentSpec] | None:
    """Returns the spec without further edits for each named component that has such edits, or None if one is unknown.

    The node returns from the revision `aborted_id` of a staged policy to `revision`.
    """
    assigned_specs, specs = node.render_with(policy, revision).components, {}
    for name in assigned_specs.keys() & set(names):
        spec = _find_earlier_spec(node, policy, aborted_id, revision, name)
        if spec is None and (spec := _find_earlier_version(node, policy, aborted_id, revision, name)) is None:
            return None
        if spec != assigned_specs[name]:
            specs[name] = spec
    return specs


def _find_earlier_spec(
    node: AssignedNode, policy: str, aborted_id: str, revision: str, name: str
) -> ComponentSpec | None:
    step = find_step(node.record, policy) or Step()
    # The aborted step may have replaced the step that the node has received last.
    attempts = (update.attempt for update in node.report.get_component_state(name).updates[:1])
    sent_ids = (revision_id for source, revision_id in map(parse_attempt, attempts) if source == policy)
    pins = {aborted_id, revision, *(pin for pin in sent_ids if node.assignments.revision(policy, pin))}
    for declaration, revisions in _iter_earlier_inputs(node, step, name):
        states = {pin: node.merge_with(revisions | {policy: pin}, declaration) for pin in pins}
        specs = {pin: node.render(state).components.get(name) for pin, state in states.items()}
        if any(_was_last_sent(node, name, spec) for spec in specs.values()):
            # If the aborted change brought the first configuration, the values that it hid have never been run.
            spec = specs[revision]
            return None if spec and spec.configuration.fields and name in step.unconfigured_components else spec
    return None


def _iter_earlier_inputs(node: AssignedNode, step: Step, name: str) -> Iterator[tuple[NodeDeclaration, dict[str, str]]]:
    """Yields the node's declaration and the revisions of unstaged policies: as they are, then with fewer edits."""
    declarations = [node.declaration]
    if name in step.start_override.components:
        declarations.append(node.declaration._replace(override=step.start_override))
    if name in node.declaration.override.components:
        declarations.append(node.declaration._replace(override=node_pb2.DesiredState()))
    if step.HasField("start_tags"):
        declarations += [declaration._replace(tags=frozenset(step.start_tags.values)) for declaration in declarations]
    yield from ((declaration, {}) for declaration in declarations)
    edits = {
        policy: [revision for revision in history.revisions if revision.is_approved and not revision.is_loser]
        for policy, history in node.assignments.histories.items()
        if policy not in node.assignments.staged and name in node.list_policy_components(policy)
    }
    for cutoff_ms in sorted({edit.time_ms for revisions in edits.values() for edit in revisions}, reverse=True):
        earlier = {
            policy: id_or_empty(next((edit for edit in revisions if edit.time_ms < cutoff_ms), None))
            for policy, revisions in edits.items()
        }
        yield from ((declaration, earlier) for declaration in declarations)


def _was_last_sent(node: AssignedNode, name: str, spec: ComponentSpec | None) -> bool:
    """Returns whether a spec is the target of a component's last update, or else what the component runs."""
    report = node.report
    if spec is None or (expected := report.expected_state(name, spec)) is None:
        return False
    if spec.updater in REMOVALS:
        return get_reported_updater(report.actual, name) in REMOVALS
    state = report.get_component_state(name)
    update = state.updates[0] if state.updates else node_pb2.ComponentUpdate()
    return matches(expected, update.version or state.version, update.config_hash or state.config_hash)


def _find_earlier_version(
    node: AssignedNode, policy: str, aborted_id: str, revision: str, name: str
) -> ComponentSpec | None:
    """Returns a spec without a configuration, or None if that would not restore the component."""
    effective, state = node.effective_with(policy, revision), node.report.get_component_state(name)
    update = next((update for update in state.updates if parse_attempt(update.attempt) == (policy, aborted_id)), None)
    aborted_spec, rollback_spec = (
        stored.spec.components.get(name, ComponentSpec()) if stored else ComponentSpec()
        for stored in (node.assignments.revision(policy, pin) for pin in (aborted_id, revision))
    )
    if update and update.state not in _RESTORING_STATES and aborted_spec.configuration != rollback_spec.configuration:
        return None
    assigned = effective.desired.components[name]
    version = assigned.target_version
    if version and effective.decided_by.get(str(GovernedField(VERSION_FIELD, name))) != policy:
        version = update.previous_version if update else state.version
    spec = ComponentSpec(target_version=version, updater=assigned.updater)
    safe_specs = node.render(replace(effective, desired=node_pb2.DesiredState(components={name: spec}))).components
    return spec if name in safe_specs and safe_specs[name].target_version else None
