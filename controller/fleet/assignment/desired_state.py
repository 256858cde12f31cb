"""Builds the spec that is sent to a node as the state that it maintains.

Only the node's assigned state is ever delivered, and only after it has passed the safety checks in `guard.py`.
"""

import contextlib
from collections.abc import Collection, Iterator, Mapping
from copy import deepcopy
from functools import cached_property
from typing import NamedTuple

from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.draining import check_may_start
from controller.fleet.assignment.evidence import is_changing
from controller.fleet.assignment.permits import Changes, restrict_to_permit
from controller.fleet.assignment.record import Step, is_withdrawable, open_steps
from controller.fleet.assignment.redundancy_groups import (
    FindLabelledNodes,
    GroupRule,
    find_group,
    find_group_rule,
    read_permit,
)
from controller.fleet.assignment.report import compute_spec_digest
from controller.fleet.assignment.resolution import resolve_approved_release
from controller.fleet.assignment.soaks import check_soaks, find_withheld_edits, is_taken_over
from controller.fleet.assignment.states import StepPhase
from controller.fleet.assignment.tracking import get_limits
from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.desired.change_rules import (
    ChangeVerdict,
    ConstraintLevel,
    check_change_allowed,
    check_levels,
    get_inherited_constraints,
)
from controller.fleet.desired.effective import EffectiveState, get_policy_to_follow
from controller.fleet.domain_rules import effective_drift_correction
from controller.fleet.lifecycle.transitions import accepts_desired_state
from controller.fleet.rollouts.exceptions import get_excepted_groups, get_exception_end_times, get_restrictions
from controller.fleet.state_view import StateView, committed_state
from controller.fleet.supply.platforms import read_node_platform
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.supply.releases import NodeRelease, release_message
from federation.errors import InvalidWrite
from federation.events.aspects import LIFECYCLE
from souverix.agent.v1 import action_pb2
from souverix.component_versions import is_downgrade
from souverix.settings.applications import REMOVALS
from souverix.v1 import artifact_pb2, attestation_pb2, command_pb2, domain_pb2

#: How often to recheck conditions that do not depend on the time, such as a node's battery charge.
RECHECK_INTERVAL_MS = 60_000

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


class _DomainCache(NamedTuple):
    """Cached data that is shared by all nodes in a domain."""

    assignments: Assignments
    corrects_drift: bool
    levels: list[ConstraintLevel]
    #: See `get_exception_end_times`.
    exception_end_times_ms: dict[str, int]
    group_rule: GroupRule | None


class DesiredStates:
    """Builds the specs to deliver to nodes.

    An instance caches data that is shared between nodes. Create a new instance when a policy, artifact or domain
    changes.
    """

    def __init__(self, state_view: StateView) -> None:
        self._state_view = state_view
        self._domains: dict[str, _DomainCache] = {}
        self._upcoming: dict[bytes, bytes] = {}

    @cached_property
    def _supply_policy(self) -> SupplyPolicyEvaluator:
        """Evaluated at time 0, so an expired verification result stays valid until the artifact is verified again."""
        return SupplyPolicyEvaluator(self._state_view, 0)

    def resolve_spec(self, domain: str, node: str) -> action_pb2.ResolvedConfig:
        """Returns a node's whole assigned spec with its releases. The result is empty if the spec is unknown."""
        assigned_node = self._read_node(domain, node)
        if assigned_node.blocker:
            return action_pb2.ResolvedConfig()
        return self._resolve(assigned_node, assigned_node.effective.desired.components, [])

    def action_for(self, domain: str, node: str, action: command_pb2.Action) -> action_pb2.ResolvedAction:
        """Returns a command's action as it is sent to a node.

        `apply_desired_state` only names the components to repair. Their specs follow through `maintained_state`.
        """
        # Both messages use the same field numbers. The deliverer withholds actions with unknown fields, which could
        # otherwise set a field that only the controller may set.
        resolved_action = action_pb2.ResolvedAction.FromString(action.SerializeToString())
        if action.HasField("apply_desired_state"):
            assigned_node = self._read_node(domain, node)
            names = set() if assigned_node.blocker else set(assigned_node.rendered.components)
            names -= _find_backlog_held_names(assigned_node)
            has_spec = bool(assigned_node.blocker or assigned_node.effective.desired.components)
            is_complete = action.apply_desired_state.lift_hold and not has_spec
            repair = action_pb2.ResolvedRepair(components=sorted(names), is_complete=is_complete)
            resolved_action.apply_desired_state.CopyFrom(repair)
        return resolved_action

    def maintained_state(self, domain: str, node: str, now_ms: int) -> MaintainedState:
        """Returns the state that a node should converge to automatically, without receiving a command.

        The state contains the components that a rollout step is changing, and those whose assigned spec the node has
        not applied yet. With drift correction, it is the whole assigned spec. The state is empty during a freeze or
        outside the maintenance window, but the node still completes an update in progress. A member of a redundancy
        group receives only the changes that a step or its permit covers. A change to a soaking component is withheld,
        unless it interrupts the soak. So is a change from an incomplete backlog.
        """
        assigned_node = self._read_node(domain, node)
        state = self._build_maintained_state(assigned_node, now_ms)
        if find_group(self._state_view, self._get_domain_cache(domain).group_rule, domain, node):
            changes = restrict_to_permit(assigned_node, state.apply)
            state = state._replace(awaits_report=True, group_changes=changes)
            if command_id := read_permit(self._state_view, domain, node).withdrawn_command_id:
                state = _with_postponed_command(state, command_id, is_withdrawn=True)
        for step in assigned_node.record.steps:
            if step.command_id and is_withdrawable(step):
                state = _with_postponed_command(state, step.command_id, is_withdrawn=bool(step.withdrawal_reason))
        return state

    def _build_maintained_state(self, assigned_node: AssignedNode, now_ms: int) -> MaintainedState:
        domain, names = assigned_node.domain, self._find_components_to_maintain(assigned_node)
        if names is None or assigned_node.blocker:
            return MaintainedState(_EMPTY_CONFIG)
        names -= _find_backlog_held_names(assigned_node)
        allowed_names, until_ms = self._decide_delivery(assigned_node, names, now_ms)
        if allowed_names is None:
            return self._waiting_state(assigned_node, names, now_ms, until_ms)
        soaks = check_soaks(assigned_node, now_ms)
        names = allowed_names - soaks.awaited.keys()
        config = self._resolve(assigned_node, names, open_steps(assigned_node.record))
        for name in soaks.interrupted.keys() & config.components.keys():
            config.components[name].interrupted_attempt = soaks.interrupted[name].attempt
        # A release has both a digest and a rejection only if it has no content for the node's platform.
        is_platform_unsupported = any(
            component.release.digest and component.release.rejection for component in config.components.values()
        )
        if (
            is_platform_unsupported
            and not read_node_platform(self._state_view, domain, assigned_node.subject).architecture
        ):
            return MaintainedState(_EMPTY_CONFIG, awaits_report=True)
        # The safety checks depend on the node's report, so their result can change with the next report.
        has_withheld_components = not names.isdisjoint(assigned_node.rendered.guarded)
        awaits_report = is_platform_unsupported or has_withheld_components or is_changing(assigned_node.report)
        may_meet_soak = any(soaks) or any(step.interrupts_soak for step in open_steps(assigned_node.record))
        return MaintainedState(config, until_ms, awaits_report or may_meet_soak)

    def is_backlog_held(self, domain: str, node: str) -> bool:
        """Returns whether `maintained_state` omits components because a sync backlog or bundle is incomplete."""
        has_holds = committed_state(self._state_view).backlog_holds
        return bool(has_holds and self._read_node(domain, node).find_backlog_held_components())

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

    def find_excepted_groups(self, domain: str, node: str, names: Collection[str], now_ms: int) -> set[str]:
        """Returns the redundancy groups whose limit is lifted for a policy that governs one of the named components."""
        assigned_node = self._read_node(domain, node)
        return {
            group
            for policy in self._get_domain_cache(domain).exception_end_times_ms
            if policy in assigned_node.assignments.histories
            and not _list_policy_components(assigned_node, policy).isdisjoint(names)
            for group in get_excepted_groups(self._state_view, domain, policy, now_ms)
        }

    def check_change(self, domain: str, node: str, now_ms: int) -> ChangeVerdict:
        """Returns whether freezes and constraints allow a node to start a change."""
        return self._check_change(self._read_node(domain, node), now_ms)

    def may_start_job_command(
        self, domain: str, node: str, command_id: str, now_ms: int, find_nodes: FindLabelledNodes
    ) -> bool:
        """Returns whether a job's command still belongs to one of the node's steps, and that step may start now."""
        assigned_node = self._read_node(domain, node)
        return any(
            step.command_id == command_id and not check_may_start(assigned_node, step, now_ms, find_nodes).reasons
            for step in assigned_node.record.steps
        )

    def planned_updates(
        self, domain: str, node: str, config: action_pb2.ResolvedConfig
    ) -> Iterator[attestation_pb2.PlannedUpdate]:
        """Yields the expected measurements of each component after a node has applied a spec."""
        assigned_node = self._read_node(domain, node)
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

    def _get_domain_cache(self, domain: str) -> _DomainCache:
        if domain not in self._domains:
            self._domains[domain] = _DomainCache(
                Assignments(self._state_view, domain, self._supply_policy),
                effective_drift_correction(self._state_view, domain) == domain_pb2.DRIFT_CORRECTION_CORRECT,
                get_inherited_constraints(self._state_view, domain),
                get_exception_end_times(self._state_view, domain),
                find_group_rule(self._state_view, domain),
            )
        return self._domains[domain]

    def _read_node(self, domain: str, node: str) -> AssignedNode:
        return self._get_domain_cache(domain).assignments.read_node(f"nodes/{node}")

    def _find_components_to_maintain(self, node: AssignedNode) -> set[str] | None:
        """Returns the names of the components to deliver to a node.

        An empty set means that only the policy name is delivered. None means that nothing is delivered.
        """
        names = {component.name for step in open_steps(node.record) for component in step.components}
        if not accepts_desired_state(LIFECYCLE.read(self._state_view, node.domain, node.subject)):
            return names or None
        withheld_names = find_withheld_edits(node).keys() - names
        if self._get_domain_cache(node.domain).corrects_drift:
            return set(node.effective.desired.components) - withheld_names
        names |= node.unapplied_components() - withheld_names
        return names if names or get_policy_to_follow(node.effective) else None

    def _decide_delivery(self, node: AssignedNode, names: set[str], now_ms: int) -> tuple[set[str] | None, int | None]:
        """Decides which of the components in `names` may be sent to a node now.

        This gate applies to every change that is not a rollout step: an unstaged policy edit, a node override, the
        first spec of a new node, and a drift repair, whether automatic or requested with `apply-desired`. A member of
        a redundancy group also needs a permit.

        Returns:
            The components to send, or None to withdraw the node's spec, and the time at which to decide again, in
            milliseconds since the epoch. The time is None if waiting alone cannot change the decision.
        """
        verdict = self._check_change(node, now_ms, has_started=bool(open_steps(node.record)))
        if not verdict.reasons:
            return names, verdict.until_ms
        exempt_names, until_ms = self._find_exempt_components(
            node, names, now_ms, verdict.until_ms or now_ms + RECHECK_INTERVAL_MS
        )
        return exempt_names or None, until_ms

    def _check_change(
        self, node: AssignedNode, now_ms: int, *, has_started: bool = False, obeys_windows: bool = True
    ) -> ChangeVerdict:
        # Constraints are not rolled out in waves, so read them from the desired state, not the assigned state.
        return check_change_allowed(
            self._state_view,
            node.domain,
            node.subject,
            node.desired,
            now_ms,
            self._get_domain_cache(node.domain).levels,
            has_started=has_started,
            obeys_windows=obeys_windows,
        )

    def _find_exempt_components(
        self, node: AssignedNode, names: set[str], now_ms: int, until_ms: int
    ) -> tuple[set[str], int]:
        """Returns the components among `names` that may change although a freeze or constraint blocks the node.

        These are the components of an urgent rollback, and of the policies that have an exception. The second value is
        `until_ms`, lowered to the time at which the result may change.
        """
        excepted_policies = set()
        for name, end_ms in self._get_domain_cache(node.domain).exception_end_times_ms.items():
            if now_ms >= end_ms or name not in node.assignments.histories:
                continue
            restrictions = get_restrictions(self._state_view, node.domain, name, now_ms)
            if restrictions.exception_end_ms is not None:
                verdict = check_levels(restrictions.levels, now_ms)
                until_ms = min(until_ms, restrictions.exception_end_ms, verdict.until_ms or until_ms)
                if not verdict.reasons:
                    excepted_policies.add(name)
        # An unstaged edit has no step.
        exempt_names = {
            component
            for policy in excepted_policies.difference(node.assignments.staged)
            for component in _list_policy_components(node, policy)
        }
        for step in open_steps(node.record)[-1:]:
            step_names = {component.name for component in step.components}
            if (step.is_urgent and step.state != StepPhase.SOAKING.value) or step.source in excepted_policies:
                exempt_names |= step_names
            elif not step_names <= exempt_names:
                exempt_names -= step_names  # A step's components change together.
        return exempt_names & names, until_ms

    def _waiting_state(
        self, node: AssignedNode, names: Collection[str], now_ms: int, until_ms: int | None
    ) -> MaintainedState:
        """Builds the state for a node that may not be changed yet.

        The spec is empty. If the node is only waiting for its maintenance window, the state lists the releases to
        prefetch.
        """
        empty_state, domain = MaintainedState(_EMPTY_CONFIG, until_ms), node.domain
        specs = node.rendered.components
        versions = {name: spec.target_version for name, spec in specs.items() if name in names}
        if not any(
            version and self._supply_policy.digests(domain, version, component)
            for component, version in versions.items()
        ):
            return empty_state
        if not node.report.actual.ByteSize():
            return empty_state._replace(awaits_report=True)
        upcoming = self.serialize_upcoming_releases(node, node.effective, versions)
        if upcoming and self._check_change(node, now_ms, obeys_windows=False).reasons:
            return empty_state
        is_platform_known = upcoming or read_node_platform(self._state_view, domain, node.subject).architecture
        return empty_state._replace(upcoming=upcoming, awaits_report=not is_platform_known)

    def _resolve(self, node: AssignedNode, names: Collection[str], steps: list[Step]) -> action_pb2.ResolvedConfig:
        """Builds the resolved spec for the named components, with the attempt ID and soak time of the latest step."""
        config = action_pb2.ResolvedConfig()
        # Without a target, the node cancels a postponed update, but completes one that has started.
        withdrawn_names = {component.name for step in steps if step.withdrawal_reason for component in step.components}
        for name, spec in node.rendered.components.items():
            if name in names and name not in withdrawn_names:
                resolved_component = config.components[name]
                resolved_component.target_version, resolved_component.updater = spec.target_version, spec.updater
                # The guard's changes to a spec depend on the node's report, and must not look like an edit.
                resolved_component.spec_digest = compute_spec_digest(node.effective.desired.components[name])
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


def _find_backlog_held_names(node: AssignedNode) -> set[str]:
    """Returns the components that an incomplete backlog holds, and those that are in a step with one of them."""
    names = node.find_backlog_held_components()
    held_steps = filter(node.is_step_held, open_steps(node.record)) if names else ()
    return names.union(component.name for step in held_steps for component in step.components)


def _resolve_assigned_release(node: AssignedNode, name: str, version: str) -> NodeRelease | None:
    return resolve_approved_release(node, node.effective, name, version) if version else None


def _with_postponed_command(state: MaintainedState, command_id: str, *, is_withdrawn: bool) -> MaintainedState:
    config = deepcopy(state.apply)
    config.postponed_command.command_id = command_id
    config.postponed_command.is_withdrawn = is_withdrawn
    return state._replace(apply=config)


def _list_policy_components(node: AssignedNode, policy: str) -> set[str]:
    """Returns the components that a policy can change on a node.

    Earlier revisions count, because withdrawing a value also changes the node.
    """
    return {
        component
        for revision in node.assignments.histories[policy].revisions
        if revision.is_approved and node.is_selected_by(policy, revision.id)
        for component in revision.spec.components
    }
