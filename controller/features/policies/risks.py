"""Finds the risks of applying a policy edit to one node. Warnings include configuration keys, but never values."""

from collections.abc import Callable, Collection, Iterator, Mapping

from google.protobuf.struct_pb2 import Struct

from controller.features.rollouts.plan import format_name_list
from controller.features.rollouts.waves import Rows
from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.guard import find_unguarding_controller, render, why_keys_erased
from controller.fleet.assignment.resolution import find_bypassed_approval
from controller.fleet.configuration_drift import format_path
from controller.fleet.desired.effective import EffectiveState
from controller.fleet.documents import Keys, changed_paths, get_value
from controller.fleet.supply.applications import find_application_blocker
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.readmodel.columns import NodeColumns
from controller.readmodel.held_nodes import has_report_from_before_loss
from federation.state.state import FederationState
from souverix.component_versions import is_downgrade, is_order_ambiguous
from souverix.internal.v1.assignment_pb2 import StepComponent


class NodeUpdate:
    """The hypothetical update of a node from the state `before` to the state `after`.

    `can_read` returns whether the caller may read a domain. If the update also changes the artifacts, the node's own
    supply policy has the new ones, and `previous_supply_policy` has those that `before` was delivered with.
    `redelivered` names the components that are delivered even if their spec does not change, as in a retry. `held` has
    the reason for each further component that is not delivered at all.
    """

    def __init__(
        self,
        node: AssignedNode,
        before: EffectiveState,
        after: EffectiveState,
        can_read: Callable[[str], bool],
        previous_supply_policy: SupplyPolicyEvaluator | None = None,
        redelivered: Collection[str] = (),
        held: Mapping[str, str] | None = None,
    ) -> None:
        self._node, self._can_read, self._supply_policy = node, can_read, node.assignments.supply_policy
        self._previous_state, self._new_state = before, after
        self._previously_declared, self._declared = before.desired.components, after.desired.components
        self._before = render(
            before,
            node.report.actual,
            previous_supply_policy or self._supply_policy,
            node.domain,
            node.unexplained_components,
        )
        rendered = render(after, node.report.actual, self._supply_policy, node.domain, node.unexplained_components)
        self._after = rendered.withhold(held or {})
        self._changed_names = sorted(
            name
            for name, spec in self._after.components.items()
            if self._before.components.get(name) != spec or name in redelivered
        )
        expected_components = node.expected_components(self._after, self._changed_names)
        #: The specs that the node would receive, by component.
        self.specs = self._after.components
        #: The components that the node would update.
        self.components = [component for component in expected_components if not node.is_running(component)]
        #: The changed components that the node ignores, because they are not installed and have no updater.
        self.ignored = set(self._changed_names) - {component.name for component in expected_components}

    def find_warnings(self, state: FederationState, columns: NodeColumns, rows: Rows) -> dict[str, Rows]:
        """Returns the warnings for the equivalent nodes in `rows`, with the nodes to which each warning applies."""
        if not (warnings := list(self.warnings())):
            return {}
        is_outdated = has_report_from_before_loss(state, columns, rows)
        groups = {"": rows[~is_outdated], "if unchanged since the controller lost writes, ": rows[is_outdated]}
        return {prefix + warning: group for prefix, group in groups.items() if len(group) for warning in warnings}

    def warnings(self) -> Iterator[str]:
        """Yields warnings about changes that cannot be applied or could not be rolled back."""
        report = self._node.report
        for name, reason in self._after.guarded.items():
            if self._previously_declared.get(name) == self._declared.get(name):
                continue
            if name in self._after.held:
                # `reason` assumes that the new spec is assigned, but lifting the hold can deliver an earlier revision.
                yield f"{name} is held after a restore, and will not be updated until the hold ends"
            elif reason == why_keys_erased(self._new_state, report.get_component_state(name)) and (
                controller := find_unguarding_controller(self._node.state_view, self._node.domain)
            ):
                yield f"{controller} may be too old to hold {name}: {reason}"
            else:
                yield f"{name} will not be updated: {reason}"
        for name in self._changed_names:
            spec = self._after.components[name]
            if name in self.ignored:
                yield f"{name} is not installed, and no updater is declared for it"
            elif spec.updater and (reason := find_application_blocker(report.actual, name, spec.updater)):
                yield f"{name} will not be updated: {reason}"
        for component in self.components:
            state = report.get_component_state(component.name)
            if component.version not in ("", state.version):
                yield from self._iter_version_warnings(component)
            if component.config_hash not in ("", state.config_hash):
                yield from self._iter_configuration_warnings(component.name)

    def _iter_version_warnings(self, component: StepComponent) -> Iterator[str]:
        """Yields warnings about a missing artifact, a downgrade, or a version change that cannot be rolled back."""
        supply_policy, domain = self._supply_policy, self._node.domain
        name, version = component.name, component.version
        state = self._node.report.get_component_state(name)
        if supply_policy.artifact(domain, version, name) is None:
            yield (
                f"no artifact is registered for {name} {version}, so the updater must fetch that version "
                f"itself; {self._list_known_versions(name)}"
            )
        if reason := supply_policy.index.irreversible_versions(domain, name).get(version):
            yield f"cannot roll back from {name} {version}: {reason}"
        if not state.version:
            return
        if is_downgrade(state.version, version):
            yield f"{name} will be downgraded from {state.version} to {version}"
        elif is_order_ambiguous(state.version, version):
            yield (
                f"cannot tell whether {name} {version} is newer than {state.version}: Semantic Versioning "
                "and package managers order them differently"
            )
        previous_component, no_rollback = (
            self._before.components.get(name),
            f"cannot roll back to {name} {state.version}",
        )
        if not supply_policy.admits(domain, state.version, name):
            yield f"{no_rollback}: it has no verified artifact, and the enforcement mode is ENFORCE"
        elif state.verification.pinned and supply_policy.artifact(domain, state.version, name) is None:
            yield f"{no_rollback}: it has no artifact, and the node has pinned signers"
        elif not (previous_component and previous_component.target_version) and name not in self._before.guarded:
            yield f"{no_rollback}: no policy or override declares that version"
        elif previous_component and self._is_unapproved(name, version := previous_component.target_version):
            yield f"a rollback to {name} {version} will not use its artifact, which no approval covers"

    def _is_unapproved(self, name: str, version: str) -> bool:
        """Returns whether a component's previous version has an artifact that its approval does not cover."""
        artifacts = self._supply_policy.release_artifacts(self._node.domain, version, name) if version else []
        return any(
            find_bypassed_approval(self._node, self._previous_state, name, artifact.claim.digest)
            for artifact in artifacts
        )

    def _iter_configuration_warnings(self, name: str) -> Iterator[str]:
        state, previous_component = self._node.report.get_component_state(name), self._before.components.get(name)
        if previous_component and previous_component.HasField("configuration"):
            old_config = previous_component.configuration
        else:
            old_config = state.configuration
            if state.config_hash and not state.HasField("configuration"):
                yield f"the existing unmanaged configuration of {name} will be replaced entirely"
        new_config = self._after.components[name].configuration
        if removed_paths := sorted(
            key_path
            for key_path in changed_paths(new_config, old_config)
            if _has_value(old_config, key_path) and not _has_value(new_config, key_path)
        ):
            yield f"configuration keys of {name} will be removed: {format_name_list(map(format_path, removed_paths))}"

    def _list_known_versions(self, component: str) -> str:
        """Lists the newest versions of a component, to help the user spot a typo."""
        index = self._supply_policy.index
        artifacts = [
            artifact
            for domain in filter(self._can_read, index.path(self._node.domain))
            for artifact in index.all_artifacts(domain)
            if artifact.exists and artifact.claim.component == component
        ]
        artifacts.sort(key=lambda artifact: artifact.write.hlc, reverse=True)
        versions = format_name_list(artifact.claim.version for artifact in artifacts)
        return f"artifacts exist for {versions}" if versions else "see `get artifacts`"


def _has_value(document: Struct, keys: Keys) -> bool:
    return not get_value(document, keys).HasField("null_value")
