"""The guard: safety checks that run before any desired state is delivered to a node.

A component that fails a check is *guarded*: it is omitted from the node's spec and keeps running unchanged. Other
components are not affected.
"""

from collections.abc import Mapping
from copy import deepcopy
from typing import NamedTuple

from controller.fleet.assignment.report import compute_spec_digest
from controller.fleet.assignment.restore_holds import UnexplainedComponent
from controller.fleet.audit.changes import truncate_value
from controller.fleet.configuration_drift import compute_configuration_hash, flatten_document, format_path
from controller.fleet.desired.effective import EffectiveState, GovernedField
from controller.fleet.documents import get_value, leaf_paths
from controller.fleet.drift_waivers import CONFIGURATION_FIELD
from controller.fleet.skew.builds import is_lagging, read_build
from controller.fleet.state_view import StateView, committed_state, summarize_names
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from souverix.component_versions import explain_irreversible
from souverix.settings.applications import REMOVALS
from souverix.v1 import artifact_pb2, node_pb2

#: Used as the source name instead of the node's own name, so that equivalent nodes can share cached results.
OVERRIDE = "the node's override"

#: Maximum number of configuration keys that a reason names.
MAX_NAMED_KEYS = 10

#: The first feature level at which a controller applies `why_keys_erased`.
KEY_GUARD_LEVEL = 2

#: The states of an update that leaves, or may leave, the previous configuration in place.
_UNDONE_STATES = (
    node_pb2.UPDATE_STATE_ROLLING_BACK,
    node_pb2.UPDATE_STATE_ROLLED_BACK,
    node_pb2.UPDATE_STATE_INTERRUPTED,
    node_pb2.UPDATE_STATE_FAILED,
    node_pb2.UPDATE_STATE_STUCK,
)


class RenderedSpec(NamedTuple):
    """A node's spec as it is delivered."""

    #: The components to deliver, by name. The messages are shared and must not be modified.
    components: Mapping[str, node_pb2.ComponentSpec]
    #: Why each of the remaining components is withheld, by name.
    guarded: Mapping[str, str]
    #: The guarded components that are held after a restore. They need not have a spec.
    held: frozenset[str] = frozenset()

    def withhold(self, reasons: Mapping[str, str]) -> RenderedSpec:
        """Returns the spec with more guarded components. A component that is already guarded keeps its reason."""
        if not reasons:
            return self
        components = {name: spec for name, spec in self.components.items() if name not in reasons}
        return self._replace(components=components, guarded={**reasons, **self.guarded})


def render(
    effective: EffectiveState,
    actual: node_pb2.ActualState,
    supply_policy: SupplyPolicyEvaluator,
    domain: str,
    unexplained: Mapping[str, UnexplainedComponent],
) -> RenderedSpec:
    """Builds the spec to deliver to a node in `domain`, withholding any component that fails a safety check.

    `effective` is the node's merged state, and `actual` is its latest report. `unexplained` is the result of
    `find_unexplained_components`.
    """
    components, guarded_components = dict(effective.desired.components), {}
    for name, component in unexplained.items():
        if component.is_held(components.get(name)):
            guarded_components[name] = component.explain_hold(components.pop(name, None))
    held_names = frozenset(guarded_components)
    for state in actual.components:
        spec = components.get(state.name)
        if spec is None or spec.updater in REMOVALS:
            continue
        if spec.target_version:
            reason = why_version_blocked(spec.target_version, state, supply_policy, domain)
        else:
            reason = why_values_orphaned(effective, state)
        if reason := reason or why_keys_erased(effective, state):
            guarded_components[state.name] = reason
            del components[state.name]
        elif is_configuration_withdrawn(spec, state):
            components[state.name] = node_pb2.ComponentSpec(
                target_version=spec.target_version, updater=spec.updater, configuration={}
            )
    if supply_policy.mode(domain) == artifact_pb2.ENFORCEMENT_MODE_ENFORCE:
        running_versions = {state.name: state.version for state in actual.components}
        for name, spec in list(components.items()):
            if not (reason := why_version_unverified(name, spec.target_version, supply_policy, domain)):
                continue
            if running_versions.get(name) == spec.target_version:
                # The configuration was written for the running version, so it is still safe to deliver.
                components[name] = deepcopy(spec)
                components[name].ClearField("target_version")
            else:
                guarded_components[name] = reason
                del components[name]
    return RenderedSpec(components, guarded_components, held_names)


def why_version_unverified(component: str, version: str, supply_policy: SupplyPolicyEvaluator, domain: str) -> str:
    """Returns an explanation if the supply policy of `domain` blocks a version, or else an empty string."""
    if supply_policy.admits(domain, version, component):
        return ""
    owner = supply_policy.find_enforcing_domain(domain)
    return f"domain {owner} requires a verified artifact, and {component} {version} has none"


def why_version_blocked(
    version: str, state: node_pb2.ComponentState, supply_policy: SupplyPolicyEvaluator, domain: str
) -> str:
    """Returns an explanation if installing `version` would undo an irreversible release, or else an empty string."""
    if state.version in ("", version):
        return ""
    irreversible = supply_policy.index.irreversible_versions(domain, state.name)
    if not irreversible:
        return ""
    # A report has only the last few updates, so the order of registration also orders versions such as Git hashes.
    successions = supply_policy.index.list_successions(domain, state.name, (state.version, version, *irreversible))
    successions += [(update.previous_version, update.version) for update in state.updates]
    return explain_irreversible(state.version, version, irreversible, successions)


def why_values_orphaned(effective: EffectiveState, state: node_pb2.ComponentState) -> str:
    """Returns an explanation if a component still has configuration values but no longer has a declared version.

    For example, one policy declares a version and a password, and another declares a port. If the first policy is
    deleted, delivering the port alone would restart the component without its password. Returns an empty string if the
    values are safe to deliver.
    """
    if not state.version_was_declared:
        return ""
    sources = {
        OVERRIDE if isinstance(contribution.level, node_pb2.DesiredState) else contribution.source
        for field, contributions in effective.contributions.items()
        if field.component == state.name
        for contribution in contributions
    }
    return (
        f"the version of {state.name} is no longer declared, but other settings for the component "
        f"remain in {', '.join(sorted(sources))}; declare a version or remove those settings"
    )


def why_keys_erased(effective: EffectiveState, state: node_pb2.ComponentState) -> str:
    """Returns an explanation if a component's first declared configuration may erase keys, or else an empty string.

    The declared document replaces the node's file, and no revision could restore the keys that only this file has. The
    declarations must therefore set or remove every existing key, or one of them must have the mode REPLACE.
    """
    spec = effective.desired.components.get(state.name)
    if spec is None or not spec.HasField("configuration") or not may_have_own_configuration(state):
        return ""
    if state.applied_spec_digest == compute_spec_digest(spec):
        return ""  # The component has matched this spec without an update, so any other key is drift.
    contributions = effective.contributions[GovernedField(CONFIGURATION_FIELD, state.name)]
    if not all(contribution.is_patch for contribution in contributions):
        return ""
    if not state.config_hash:
        return f"{state.name} has not been inspected, so its first declared configuration might erase existing keys"
    if not state.HasField("configuration"):
        if state.config_hash == compute_configuration_hash(spec.configuration):
            return ""
        return (
            f"the existing configuration of {state.name} is too large to report, so its first declared configuration "
            "might erase keys; replace it with --config-mode replace"
        )
    declared_paths = {
        path
        for contribution in contributions
        for path in leaf_paths(contribution.value)
        if not get_value(contribution.value, path).HasField("struct_value")  # Merging an empty object sets nothing.
    }
    declared_objects = {path[:length] for path in declared_paths for length in range(len(path))}
    erased_keys = [
        truncate_value(format_path(path))
        for path in sorted(flatten_document(state.configuration).keys() - declared_objects)
        if not any(path[: length + 1] in declared_paths for length in range(len(path)))
    ]
    if not erased_keys:
        return ""
    return (
        f"the first declared configuration of {state.name} would erase its existing keys "
        f"{summarize_names(erased_keys, MAX_NAMED_KEYS)}; declare these keys, set them to null, or replace the "
        "configuration with --config-mode replace"
    )


def find_unguarding_controller(state_view: StateView, domain: str) -> str:
    """Returns the controller that serves a domain's nodes if it may be too old to hold them for `why_keys_erased`."""
    state = committed_state(state_view)
    controller = next(iter(state.authority.controllers_on_path(domain)), state.controller)
    own_domain = state.authority.find_domain_served_by(controller)
    if controller == state.controller or own_domain is None:
        return ""
    return controller if is_lagging(read_build(state_view, own_domain), KEY_GUARD_LEVEL) else ""


def may_have_own_configuration(state: node_pb2.ComponentState) -> bool:
    """Returns whether a component may run a configuration that no desired state has supplied or overwritten yet."""
    # Only the agent writes the configuration of a component that has no updater.
    if state.configuration_was_declared or state.configuration_was_declared_earlier or state.is_unmanaged:
        return False
    if any(update.config_hash and update.state not in _UNDONE_STATES for update in state.updates):
        return False
    # A new agent connects before its first inspection. A new application is inspected only after it has been declared.
    is_uninspected = state.health == node_pb2.RUNTIME_HEALTH_UNKNOWN and not (state.version or state.is_application)
    return bool(state.config_hash) or is_uninspected or state.is_uninspected_installation


def is_configuration_withdrawn(spec: node_pb2.ComponentSpec, state: node_pb2.ComponentState) -> bool:
    """Returns whether a component must get an empty configuration because only its version is still declared."""
    has_only_version = bool(spec.target_version) and not spec.HasField("configuration")
    return has_only_version and state.configuration_was_declared
