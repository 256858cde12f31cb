"""Builds the spec that is sent to a node as the state that it maintains.

Only the node's assigned state is ever delivered, and only after it has passed the safety checks in `guard.py`.
"""

import contextlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from copy import deepcopy
from functools import cached_property
from types import MappingProxyType
from typing import NamedTuple

from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.evidence import is_changing
from controller.fleet.assignment.record import Step, is_withdrawable
from controller.fleet.assignment.redundancy_groups import find_group
from controller.fleet.assignment.report import compute_spec_digest
from controller.fleet.assignment.resolution import resolve_approved_release
from controller.fleet.assignment.soaks import check_soaks, is_taken_over
from controller.fleet.assignment.states import StepPhase
from controller.fleet.commands.unfinished import find_postponed_command
from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.desired.effective import EffectiveState, get_policy_to_follow
from controller.fleet.dispatch.permits import Changes, restrict_to_permit
from controller.fleet.dispatch.tracking import get_limits
from controller.fleet.gate.case import Wait
from controller.fleet.gate.changes import Change, Stage, describe_command, iter_spec_changes
from controller.fleet.gate.rules import RULES, Gate
from controller.fleet.state_view import StateView
from controller.fleet.supply.platforms import read_node_platform
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.supply.releases import NodeRelease, release_message
from federation.errors import InvalidWrite
from federation.events.aspects import ACTUAL_STATE
from souverix.agent.v1 import action_pb2
from souverix.component_versions import is_downgrade
from souverix.settings.applications import REMOVALS
from souverix.v1 import artifact_pb2, attestation_pb2, command_pb2, drift_pb2
from souverix.v1.node_pb2 import ComponentSpec

#: The waits during which a node downloads the releases of a change, if it waits for its maintenance window.
_PREFETCH_REASONS = (drift_pb2.WAIT_REASON_WINDOW, drift_pb2.WAIT_REASON_GROUP)

#: The year 9000. It replaces the deadline of a postponed command whose freeze or window was removed.
_NO_DEADLINE_MS = 221_845_392_000_000

_EMPTY_CONFIG = action_pb2.ResolvedConfig()

_APPLYING_PHASES = frozenset[int]({StepPhase.DRAINING, StepPhase.UPDATING})


class MaintainedState(NamedTuple):
    """The state that a node maintains automatically, without a command."""

    #: The spec to apply. If it is empty, the node must not start any change.
    apply: action_pb2.ResolvedConfig
    #: When to recompute the state, in milliseconds since the epoch, or None if the state does not depend on the time.
    until_ms: int | None = None
    #: Whether to recompute the state after the node's next report.
    awaits_report: bool = False
    #: The releases that the node can prefetch while it waits for its maintenance window, as a serialized frame.
    upcoming: bytes = b""
    #: The changes that the node has yet to make and that need a permit. None if the node has no redundancy group.
    group_changes: Changes | None = None
    #: Why changes are missing from `apply`.
    waits: Sequence[Wait] = ()
    #: The results of `Gate.find_deadline_ms` for the components in `apply`, and by ID for a postponed command.
    start_deadlines_ms: Mapping[str, int] = MappingProxyType({})
    command_deadlines_ms: Mapping[str, int] = MappingProxyType({})


class DesiredStates:
    """Builds the specs to deliver to nodes.

    An instance caches data that is shared between nodes. Create a new instance when a policy, artifact or domain
    changes.
    """

    def __init__(self, state_view: StateView) -> None:
        self._state_view = state_view
        self._assignments: dict[str, Assignments] = {}
        self._upcoming: dict[bytes, bytes] = {}

    @cached_property
    def _supply_policy(self) -> SupplyPolicyEvaluator:
        """Evaluated at time 0, so an expired verification result stays valid until the artifact is verified again."""
        return SupplyPolicyEvaluator(self._state_view, 0)

    def resolve_spec(self, domain: str, node: str) -> action_pb2.ResolvedConfig:
        """Returns a node's whole assigned spec with its releases. The result is empty if the spec is unknown."""
        assigned_node = self.read_node(domain, node)
        if assigned_node.blocker:
            return action_pb2.ResolvedConfig()
        return self._resolve(assigned_node, assigned_node.effective.desired.components, [], {})

    def action_for(self, domain: str, node: str, action: command_pb2.Action) -> action_pb2.ResolvedAction:
        """Returns a command's action as it is sent to a node.

        `apply_desired_state` only names the components to repair. Their specs follow through `maintained_state`. A
        queued component is left to its step, which can be hours away.
        """
        # Both messages use the same field numbers. The deliverer withholds actions with unknown fields, which could
        # otherwise set a field that only the controller may set.
        resolved_action = action_pb2.ResolvedAction.FromString(action.SerializeToString())
        if action.HasField("apply_desired_state"):
            assigned_node = self.read_node(domain, node)
            names = set() if assigned_node.blocker else set(assigned_node.rendered.components)
            names -= assigned_node.find_backlog_held_components()
            has_spec = bool(assigned_node.blocker or assigned_node.effective.desired.components)
            queued_names = set().union(*map(assigned_node.find_queued_components, assigned_node.assignments.staged))
            is_left_to_steps = bool(names) and names <= queued_names
            is_complete = action.apply_desired_state.lift_hold and (is_left_to_steps or not has_spec)
            repair = action_pb2.ResolvedRepair(components=sorted(names - queued_names), is_complete=is_complete)
            resolved_action.apply_desired_state.CopyFrom(repair)
        return resolved_action

    def maintained_state(self, domain: str, node: str, gate: Gate) -> MaintainedState:
        """Returns the state that a node should converge to automatically, without receiving a command.

        The state has the changes of `iter_spec_changes` that the gate allows, and in a redundancy group only those
        with a permit. Without a spec, the node cancels a postponed update, but completes one that has started.
        """
        assigned_node = self.read_node(domain, node)
        offers, waits, times_ms = list[Change](), list[Wait](), list[int | None]()
        for change in (changes := list(iter_spec_changes(assigned_node, gate.now_ms))):
            verdict = gate.judge(assigned_node, change)
            waits += verdict.waits
            times_ms.append(verdict.recheck_ms)
            if all(wait.components is not None for wait in verdict.waits):
                waiting_names = {name for wait in verdict.waits for name in wait.components or ()}
                offers.append(change._replace(components=tuple(set(change.components or ()) - waiting_names)))
        if offers:
            state = self._build_offer(assigned_node, offers, gate)
        else:
            state = self._build_waiting_state(assigned_node, changes, waits)
        if find_group(self._state_view, assigned_node.assignments.group_rule, domain, node):
            group_changes = restrict_to_permit(assigned_node, state.apply, offers) if state.apply.components else {}
            state = state._replace(awaits_report=True, group_changes=group_changes)
        for step in assigned_node.record.steps:
            if step.command_id and is_withdrawable(step):
                state = _with_postponed_command(state, step.command_id, is_withdrawn=bool(step.withdrawal_reason))
        if command := find_postponed_command(self._state_view, domain, node, assigned_node.report.actual):
            verdict = gate.judge(assigned_node, change := describe_command(assigned_node, command, Stage.RECORDED))
            times_ms.append(verdict.recheck_ms)
            if verdict.waits:
                state = _with_postponed_command(state, command.command_id, is_withdrawn=True)
            else:
                latest_start_ms = gate.find_deadline_ms(assigned_node, change) or _NO_DEADLINE_MS
                state = state._replace(command_deadlines_ms={command.command_id: latest_start_ms})
        for offer in offers:
            names = state.apply.components.keys() & set(offer.components or ())
            if names and (deadline_ms := gate.find_deadline_ms(assigned_node, offer)):
                deadlines_ms = {**state.start_deadlines_ms, **dict.fromkeys(names, deadline_ms)}
                state = state._replace(start_deadlines_ms=deadlines_ms)
        awaits_report = state.awaits_report or any(ACTUAL_STATE in RULES[wait.reason].node_aspects for wait in waits)
        return state._replace(
            until_ms=min(filter(None, times_ms), default=None), awaits_report=awaits_report, waits=waits
        )

    def _build_offer(self, node: AssignedNode, offers: Sequence[Change], gate: Gate) -> MaintainedState:
        """Builds the state that delivers the changes which the gate allows."""
        names = {name for offer in offers for name in offer.components or () if not _is_unchecked(node, name)}
        steps = [offer.step for offer in reversed(offers) if offer.step is not None]
        limited_specs = {
            name: spec
            for offer in offers
            if offer.step is not None
            for name, spec in gate.find_limited_specs(node, offer.step).items()
            if name in (offer.components or ())
        }
        config, soaks = self._resolve(node, names, steps, limited_specs), check_soaks(node, gate.now_ms)
        for name in soaks.interrupted.keys() & config.components.keys():
            config.components[name].interrupted_attempt = soaks.interrupted[name].attempt
        # A release has both a digest and a rejection only if it has no content for the node's platform.
        is_platform_unsupported = any(
            component.release.digest and component.release.rejection for component in config.components.values()
        )
        if is_platform_unsupported and not read_node_platform(self._state_view, node.domain, node.subject).architecture:
            return MaintainedState(_EMPTY_CONFIG, awaits_report=True)
        # The safety checks depend on the node's report, so their result can change with the next report.
        has_withheld_components = not names.isdisjoint(node.rendered.guarded)
        awaits_report = is_platform_unsupported or has_withheld_components or is_changing(node.report)
        may_meet_soak = any(soaks) or any(step.interrupts_soak or step.is_urgent for step in steps)
        return MaintainedState(config, awaits_report=awaits_report or may_meet_soak)

    def serialize_upcoming_releases(
        self, node: AssignedNode, state: EffectiveState, versions: Mapping[str, str]
    ) -> bytes:
        """Returns the serialized `serialize_upcoming_releases` frame that tells a node which releases to prefetch.

        `versions` maps component names to their versions in `state`. The result is empty if the node has nothing to
        download. Results are interned, because many nodes wait for the same releases.
        """
        upcoming_config = action_pb2.ResolvedConfig()
        for name, version in versions.items():
            if version in ("", node.report.get_component_state(name).version):
                continue
            release = resolve_approved_release(node, state, name, version)
            is_admitted = self._supply_policy.admits(node.domain, version, name)
            if release and release.content and release.content.digest and is_admitted:
                component = upcoming_config.components[name]
                component.target_version, component.payload_digest = version, release.content.digest
                component.release.content.CopyFrom(release.content)
                component.release.content.ClearField("sbom")
        serialized = upcoming_config.SerializeToString(deterministic=True)
        return self._upcoming.setdefault(serialized, serialized)

    def planned_updates(
        self, domain: str, node: str, config: action_pb2.ResolvedConfig
    ) -> Iterator[attestation_pb2.PlannedUpdate]:
        """Yields the expected measurements of each component after a node has applied a spec."""
        assigned_node = self.read_node(domain, node)
        for name, component in sorted(config.components.items()):
            version = component.target_version
            update = attestation_pb2.PlannedUpdate(
                component=name, version=version, is_removal=component.updater in REMOVALS
            )
            release = _resolve_assigned_release(assigned_node, name, version)
            artifact = self._supply_policy.artifact(domain, version, name)
            is_deliverable = release is not None and not release.rejection
            if is_deliverable and artifact and artifact[0].state != artifact_pb2.VERIFICATION_STATE_FAILED:
                coverage, spec, _ = artifact
                update.artifact = coverage.artifact
                if spec.HasField("measurements"):
                    update.measurements.CopyFrom(spec.measurements)
            if component.HasField("document"):
                # The node rejects a document that is not valid JSON.
                with contextlib.suppress(InvalidWrite):
                    update.config_hash = compute_configuration_hash(component.document)
            yield update

    def read_node(self, domain: str, node: str) -> AssignedNode:
        """Reads the assignment of the node with the ID `node`."""
        if domain not in self._assignments:
            self._assignments[domain] = Assignments(self._state_view, domain, self._supply_policy)
        return self._assignments[domain].read_node(f"nodes/{node}")

    def _build_waiting_state(
        self, node: AssignedNode, changes: Sequence[Change], waits: Sequence[Wait]
    ) -> MaintainedState:
        """Builds an empty state. If the node only waits for its window, it lists the releases to prefetch."""
        state = MaintainedState(_EMPTY_CONFIG)
        reasons = {wait.reason for wait in waits if wait.components is None}
        if drift_pb2.WAIT_REASON_WINDOW not in reasons or not reasons.issubset(_PREFETCH_REASONS):
            return state
        names = {name for change in changes for name in change.components or ()}
        names.difference_update(*(wait.components or () for wait in waits if wait.reason not in _PREFETCH_REASONS))
        domain = node.domain
        specs = node.rendered.components
        versions = {name: spec.target_version for name, spec in specs.items() if name in names}
        if not any(
            version and self._supply_policy.digests(domain, version, component)
            for component, version in versions.items()
        ):
            return state
        if not node.report.actual.ByteSize():
            return state._replace(awaits_report=True)
        upcoming = self.serialize_upcoming_releases(node, node.effective, versions)
        is_platform_known = upcoming or read_node_platform(self._state_view, domain, node.subject).architecture
        return state._replace(upcoming=upcoming, awaits_report=not is_platform_known)

    def _resolve(
        self, node: AssignedNode, names: Collection[str], steps: list[Step], limited_specs: Mapping[str, ComponentSpec]
    ) -> action_pb2.ResolvedConfig:
        """Builds the resolved spec for the named components, with the attempt ID and soak time of the latest step.

        `limited_specs` replace the assigned specs.
        """
        config = action_pb2.ResolvedConfig()
        for name, assigned_spec in node.rendered.components.items():
            if name in names:
                spec = limited_specs.get(name, assigned_spec)
                resolved_component = config.components[name]
                resolved_component.target_version, resolved_component.updater = spec.target_version, spec.updater
                # The guard's changes to a spec depend on the node's report, and must not look like an edit.
                resolved_component.spec_digest = compute_spec_digest(
                    limited_specs.get(name, node.effective.desired.components[name])
                )
                if spec.HasField("configuration"):
                    resolved_component.document.SetInParent()
                    resolved_component.document.MergeFrom(spec.configuration)
        self._add_releases(config, node)
        # Only one step's terms are sent. An overtaken step needs them again if its soak is interrupted.
        applying_steps = [
            step for step in steps if step.state in _APPLYING_PHASES and not is_taken_over(node.record, step)
        ]
        for step in (applying_steps or steps)[-1:]:
            if step_component_names := [
                component.name for component in step.components if component.name in config.components
            ]:
                config.terms.attempt = step.id
                config.terms.soak_time.FromMilliseconds(get_limits(step, node.assignments).soak_ms)
                config.terms.components.extend(step_component_names)
        if (policy := get_policy_to_follow(node.effective)) is not None:
            config.policy, config.policy_version = policy.policy, policy.spec.version
        return config

    def _add_releases(self, config: action_pb2.ResolvedConfig, node: AssignedNode) -> None:
        """Adds the resolved release and payload digest to each component in `config`."""
        supply_policy, domain = self._supply_policy, node.domain
        is_enforced = supply_policy.mode(domain) == artifact_pb2.ENFORCEMENT_MODE_ENFORCE
        for name, component in config.components.items():
            version = component.target_version
            # The agent repeats the irreversibleReason check, because its last report may be out of date.
            for irreversible_version, reason in supply_policy.index.irreversible_versions(domain, name).items():
                if version not in ("", irreversible_version) and not is_downgrade(version, irreversible_version):
                    component.irreversible_versions[irreversible_version] = reason
            release = _resolve_assigned_release(node, name, version)
            if release is not None:
                component.release.CopyFrom(release_message(supply_policy, domain, release))
                component.payload_digest = component.release.content.digest
            elif is_enforced and version:
                component.release.rejection = f"{name} {version} has no artifact"


def _is_unchecked(node: AssignedNode, name: str) -> bool:
    """Returns whether a component's configuration could take effect only on a component that the guard has not seen.

    The node that wrote the report would ignore it. But its agent may have restarted since, with a new component.
    """
    spec, actual = node.rendered.components.get(name), node.report.actual
    if spec is None or spec.updater or not spec.HasField("configuration") or actual.stores_documents:
        return False
    return node.report.component(name) is None and node.report.is_missing(name)


def _resolve_assigned_release(node: AssignedNode, name: str, version: str) -> NodeRelease | None:
    return resolve_approved_release(node, node.effective, name, version) if version else None


def _with_postponed_command(state: MaintainedState, command_id: str, *, is_withdrawn: bool) -> MaintainedState:
    config = deepcopy(state.apply)
    config.postponed_command.command_id = command_id
    config.postponed_command.is_withdrawn = is_withdrawn
    return state._replace(apply=config)
