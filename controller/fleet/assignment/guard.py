"""The guard: safety checks that run before any desired state is delivered to a node.

A component that fails a check is *guarded*: it is omitted from the node's spec and keeps running unchanged. Other
components are not affected.
"""

from collections.abc import Mapping
from copy import deepcopy
from typing import NamedTuple

from controller.fleet.assignment.restore_holds import UnexplainedComponent
from controller.fleet.desired.effective import EffectiveState
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from souverix.component_versions import explain_irreversible
from souverix.settings.applications import REMOVALS
from souverix.v1 import artifact_pb2, node_pb2

#: Used as the source name instead of the node's own name, so that equivalent nodes can share cached results.
OVERRIDE = "the node's override"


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
        if reason:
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


def is_configuration_withdrawn(spec: node_pb2.ComponentSpec, state: node_pb2.ComponentState) -> bool:
    """Returns whether a component must get an empty configuration because only its version is still declared."""
    has_only_version = bool(spec.target_version) and not spec.HasField("configuration")
    return has_only_version and state.configuration_was_declared
