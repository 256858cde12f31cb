"""Restore holds, which keep a controller that has lost writes from undoing them on its nodes.

Invariant: after a loss, a component is *held* while it runs declared content that is neither assigned nor in the last
report from before the loss. Only a lost write can have put that content there. The guard withholds a held component.

For example, a zone is restored from a backup in which a node is assigned version 1.0 and reports 1.0:

    the node now runs  result
    1.0                Managed as usual, even if 2.0 has been assigned since the restore.
    3.0                Held. It stays held when the zone recovers only the assignment of 2.0.

The node's first report replaces the last one from before the loss, so a `RestoreHold` record keeps the content of the
components in doubt. This module reads the record, and `restore_review.py` writes it.

This design is specific to Souverix.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from controller.fleet.assignment.report import LatestReport, compute_spec_digest
from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.state_view import StateView
from controller.fleet.supply.applications import get_reported_updater
from controller.fleet.supply.config_files import get_node_labels
from federation.events.aspects import NODE_SPEC, RESTORE_HOLD
from federation.events.identifiers import as_key
from souverix.internal.v1.assignment_pb2 import RestoreHold, StepComponent
from souverix.settings.applications import PURGED, REMOVALS, is_updater_satisfied
from souverix.settings.config_files import select_labels
from souverix.v1 import node_pb2

#: The states of an update whose target the component does not report yet.
_STARTED_STATES: Final = (node_pb2.UPDATE_STATE_STAGING, node_pb2.UPDATE_STATE_APPLYING)


class DeclaredContent(NamedTuple):
    """The values that a component received from a desired state. A value is None if it came from elsewhere."""

    version: str | None
    config_hash: str | None
    #: "removed" or "purged", if the application was uninstalled.
    removal: str | None

    def matches_report(self, known: StepComponent) -> bool:
        """Returns whether an earlier report already showed these values."""
        return (
            self.version in (None, known.version)
            and self.config_hash in (None, known.config_hash)
            and self.removal in (None, known.updater)
        )

    def matches_spec(self, spec: node_pb2.ComponentSpec) -> bool:
        """Returns whether delivering a spec would keep these values."""
        if self.removal or spec.updater in REMOVALS:
            return bool(self.removal) and (not spec.updater or is_updater_satisfied(spec.updater, self.removal or ""))
        return self.version in (None, spec.target_version) and self.config_hash in (
            None,
            compute_configuration_hash(spec.configuration),
        )


def is_update_started(state: node_pb2.ComponentState) -> bool:
    """Returns whether a component is on its way to a target that it does not run yet."""
    return any(update.state in _STARTED_STATES for update in state.updates[:1])


def get_declared_content(state: node_pb2.ComponentState) -> DeclaredContent:
    """Returns the declared content that a component runs, or will run when its current update has been applied."""
    version = state.version if state.version_was_declared else None
    config_hash = state.config_hash if state.configuration_was_declared else None
    if is_update_started(state):
        return DeclaredContent(state.updates[0].version or version, state.updates[0].config_hash or config_hash, None)
    return DeclaredContent(version, config_hash, state.updater if state.updater in REMOVALS else None)


def read_restore_hold(state_view: StateView, domain: str, subject: str) -> dict[str, RestoreHold.Component]:
    """Returns the components in the record of a node ("nodes/{id}"), by name.

    A record that is recovered after a second restore is concurrent with the new one. The earlier entry then applies,
    because the later one may be based on a report that was already held.
    """
    components: dict[str, RestoreHold.Component] = {}
    for write in state_view.siblings(as_key((domain, subject, RESTORE_HOLD))):
        for component in write.body().components:
            other = components.get(component.known.name)
            if other is None or (component.incarnation, component.start_hlc) < (other.incarnation, other.start_hlc):
                components[component.known.name] = component
    return components


def get_component_state(actual: node_pb2.ActualState, name: str) -> node_pb2.ComponentState:
    """Returns a component's state in a report. An agent forgets a purged application, so its state is implied."""
    state = LatestReport(actual).component(name)
    return node_pb2.ComponentState(name=name, updater=get_reported_updater(actual, name)) if state is None else state


class UnexplainedComponent(NamedTuple):
    """A component whose content differs from the reports from before a loss."""

    state: node_pb2.ComponentState
    #: Whether its version, configuration or removal differs.
    has_other_values: bool
    #: The labels that its files were rendered with, but whose values are neither current nor in those reports.
    lost_labels: tuple[str, ...]

    def is_held(self, spec: node_pb2.ComponentSpec | None) -> bool:
        """Returns whether the component is held with the assigned `spec`, which is None if nothing is assigned."""
        return bool(self.lost_labels) or (self.has_other_values and not is_assigned(self.state, spec))

    def describe_change(self, spec: node_pb2.ComponentSpec | None) -> str:
        """Describes what lifting the hold would change, as in "sip from version 3.0 to 1.0"."""
        if self.lost_labels and is_assigned(self.state, spec):
            return f"the files of {self.state.name} that use the label {' or '.join(self.lost_labels)}"
        return describe_spec_change(self.state, spec)

    def explain_hold(self, spec: node_pb2.ComponentSpec | None) -> str:
        """Returns the reason that users see if the component is held with the assigned `spec`."""
        return (
            f"{self.state.name} is held, because its controller has lost the write that last changed it; "
            f"lifting the hold would change {self.describe_change(spec)}"
        )


def compare_with_known(
    state: node_pb2.ComponentState, known_entries: Sequence[RestoreHold.Component], labels: Mapping[str, str]
) -> UnexplainedComponent | None:
    """Compares a component with its content in reports from before a loss. Returns None if they explain it.

    `labels` are the current labels for the node's templates.
    """
    has_other_values = not any(get_declared_content(state).matches_report(entry.known) for entry in known_entries)
    rendered_labels = state.files.labels
    explained_labels = (labels, *(entry.known_labels for entry in known_entries))
    lost_labels = tuple(
        name
        for name in sorted({*rendered_labels, *select_labels(state.files.label_names, labels)})
        if all(rendered_labels.get(name) != values.get(name) for values in explained_labels)
    )
    return UnexplainedComponent(state, has_other_values, lost_labels) if has_other_values or lost_labels else None


def read_template_labels(state_view: StateView, domain: str, subject: str) -> Mapping[str, str]:
    """Returns the current labels for the templates of a node ("nodes/{id}")."""
    return get_node_labels(domain, subject, NODE_SPEC.read(state_view, domain, subject))


def find_unexplained_components(
    state_view: StateView, domain: str, subject: str, actual: node_pb2.ActualState
) -> dict[str, UnexplainedComponent]:
    """Returns the components that a node's report `actual` shows to have changed during a loss, by name."""
    if not (entries := read_restore_hold(state_view, domain, subject)):
        return {}
    labels = read_template_labels(state_view, domain, subject)
    return {
        name: component
        for name, entry in sorted(entries.items())
        if (component := compare_with_known(get_component_state(actual, name), [entry], labels))
    }


def is_assigned(state: node_pb2.ComponentState, spec: node_pb2.ComponentSpec | None) -> bool:
    """Returns whether a component runs `spec`, or has only drifted from it. `spec` is None if nothing is assigned."""
    if spec is None:
        return state.updater == PURGED
    return state.applied_spec_digest == compute_spec_digest(spec) or get_declared_content(state).matches_spec(spec)


def describe_spec_change(state: node_pb2.ComponentState, spec: node_pb2.ComponentSpec | None) -> str:
    """Describes what delivering `spec` would change in a component, as in "sip from version 3.0 to 1.0"."""
    content, name = get_declared_content(state), state.name
    version = content.version or state.version or "unknown"
    if spec is not None and spec.updater in REMOVALS:
        return f"{name} from {content.removal or f'version {version}'} to {spec.updater}"
    if spec is None or not (spec.target_version or content.version is None):
        return f"nothing in {name}, which has no assigned version"
    if content.removal:
        return f"{name} from {content.removal} to version {spec.target_version}"
    has_configuration = content.config_hash is not None or spec.HasField("configuration")
    config_hash = content.config_hash or state.config_hash
    changes_configuration = has_configuration and config_hash != compute_configuration_hash(spec.configuration)
    if spec.target_version in ("", version):
        return f"the configuration of {name}"
    suffix = " with another configuration" if changes_configuration else ""
    return f"{name} from version {version} to {spec.target_version}{suffix}"
