"""Builds the spec that is sent to a node, either in a command or as the state that the node maintains.

Only the node's assigned state is ever delivered, and only after it has passed the safety checks in `guard.py`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping
from copy import deepcopy
from typing import NamedTuple

from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.evidence import is_changing
from controller.fleet.assignment.record import Step, open_steps
from controller.fleet.assignment.report import read_latest_report
from controller.fleet.assignment.resolution import resolve_node_release
from controller.fleet.assignment.states import StepPhase
from controller.fleet.assignment.tracking import comparable_specs, limits_for
from controller.fleet.configuration_drift import configuration_hash
from controller.fleet.desired.change_rules import (
    ChangeVerdict,
    ConstraintLevel,
    check_change_allowed,
    check_levels,
    inherited_constraints,
    inherited_freezes,
)
from controller.fleet.desired.effective import policy_to_follow
from controller.fleet.domain_rules import effective_drift_correction
from controller.fleet.facts import Facts
from controller.fleet.lifecycle.transitions import accepts_desired_state
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.admitted_content import admission_rejection_reason, specifies_software
from controller.fleet.supply.platforms import read_node_platform
from controller.fleet.supply.releases import NodeRelease, release_message
from federation.errors import InvalidWrite
from federation.events.aspects import LIFECYCLE
from souverix.agent.v1 import action_pb2
from souverix.settings.applications import REMOVALS
from souverix.v1 import artifact_pb2, attestation_pb2, command_pb2, domain_pb2
from souverix.versions import is_downgrade

#: How often to recheck conditions that do not depend on the time, such as a node's battery charge.
RECHECK_MS = 60_000

_EMPTY_CONFIG = action_pb2.ResolvedConfig()


class MaintainedState(NamedTuple):
    """The state that a node maintains automatically, without a command."""

    #: The spec to apply. If it is empty, the node must not start any change.
    apply: action_pb2.ResolvedConfig
    #: When to recompute the state, in milliseconds since the epoch, or None if the state does not depend on the time.
    until_ms: int | None = None
    #: Whether to recompute the state after the node's next report.
    awaits_report: bool = False
    #: The releases that the node can prefetch while it waits for its maintenance window. See `DesiredStates.upcoming`.
    upcoming: bytes = b""


class _DomainCache(NamedTuple):
    """Cached data that is shared by all nodes in a domain."""

    assignments: Assignments
    corrects_drift: bool
    levels: list[ConstraintLevel]


class DesiredStates:
    """Builds the specs to deliver to nodes.

    An instance caches data that is shared between nodes. Create a new instance when a policy, artifact or domain
    changes.
    """

    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        #: Evaluated at time 0, so an expired verification result stays valid until the artifact is verified again.
        self._supply_policy = AdmissionPolicy(facts, 0)
        self._domains: dict[str, _DomainCache] = {}
        self._upcoming: dict[bytes, bytes] = {}

    def resolve_spec(self, domain: str, node: str) -> action_pb2.ResolvedConfig:
        """Returns a node's whole assigned spec with its releases. The result is empty if the spec is unknown."""
        assigned = self._node(domain, node)
        if assigned.blocker:
            return action_pb2.ResolvedConfig()
        # A failed step keeps its pin. Sending its attempt ID stops the agent from repeating the failed update.
        steps = open_steps(assigned.record) or _failed_steps(assigned)
        return self._resolve(assigned, assigned.effective.desired.components, steps)

    def action_for(
        self, domain: str, node: str, action: command_pb2.Action
    ) -> action_pb2.ResolvedAction:
        """Returns a command's action as it is sent to a node, with the release of each version.

        `apply_desired_state` becomes an `apply_config` action with the assigned spec. If there is nothing to deliver,
        the action is unchanged, and the node rejects it.
        """
        if (
            action.HasField("apply_desired_state")
            and (apply := self.resolve_spec(domain, node)).ByteSize()
        ):
            apply.is_desired_state = True
            return action_pb2.ResolvedAction(apply_config=apply)
        resolved = _copy_client_fields(action)
        if specifies_software(action):
            self._add_releases(resolved.apply_config, domain, f"nodes/{node}")
        return resolved

    def maintained_state(self, domain: str, node: str, now_ms: int) -> MaintainedState:
        """Returns the state that a node should maintain without a command.

        With drift correction, this is the whole assigned spec. Without it, this is only the components that staged
        policies are changing. The state is empty during a freeze or outside the maintenance window, but the node still
        completes an update in progress.
        """
        assigned = self._node(domain, node)
        names = self._components_to_maintain(assigned)
        if names is None or assigned.blocker:
            return MaintainedState(_EMPTY_CONFIG)
        steps = open_steps(assigned.record)
        verdict = self._check_change(assigned, now_ms, has_started=bool(steps))
        until_ms = verdict.until_ms
        if verdict.reasons:
            until_ms = until_ms or now_ms + RECHECK_MS
            exemption = self._check_exemption(assigned, steps[-1], now_ms) if steps else None
            if exemption is not None:
                until_ms = min(until_ms, exemption.until_ms or until_ms)
            if exemption is None or exemption.reasons:
                return self._waiting_state(assigned, names, now_ms, until_ms)
            names = {component.name for component in steps[-1].components}
        apply = self._resolve(assigned, names, steps)
        # A release has both a digest and a rejection only if it has no content for the node's platform.
        is_platform_unsupported = any(
            component.release.digest and component.release.rejection
            for component in apply.components.values()
        )
        if (
            is_platform_unsupported
            and not read_node_platform(self._facts, domain, assigned.subject).architecture
        ):
            return MaintainedState(_EMPTY_CONFIG, awaits_report=True)
        # The guard depends on the node's report, so its result can change with the next report.
        is_guarded = not names.isdisjoint(assigned.rendered.guarded)
        return MaintainedState(
            apply, until_ms, is_platform_unsupported or is_guarded or is_changing(assigned.report)
        )

    def upcoming(self, domain: str, node: str, versions: Mapping[str, str]) -> bytes:
        """Returns the serialized `upcoming` frame that tells a node which releases to prefetch.

        `versions` maps component names to versions. The result is empty if the node has nothing to download. Results
        are interned, because many nodes wait for the same releases.
        """
        subject, upcoming = f"nodes/{node}", action_pb2.ResolvedConfig()
        report = read_latest_report(self._facts, domain, subject)
        for name, version in versions.items():
            if version in ("", report.component_state(name).version):
                continue
            release = self._release(domain, subject, name, version)
            is_admitted = self._supply_policy.admits(domain, version, name)
            if release and release.content and release.content.digest and is_admitted:
                part = upcoming.components[name]
                part.target_version, part.payload_digest = version, release.content.digest
                part.release.content.CopyFrom(release.content)
                part.release.content.ClearField("sbom")
        serialized = upcoming.SerializeToString(deterministic=True)
        return self._upcoming.setdefault(serialized, serialized)

    def check_change(self, domain: str, node: str, now_ms: int) -> ChangeVerdict:
        """Returns whether freezes and constraints allow a node to start a change."""
        return self._check_change(self._node(domain, node), now_ms)

    def admits(self, domain: str, action: command_pb2.Action) -> bool:
        """Returns whether the versions and payloads in an action may be sent to a domain's nodes."""
        if not specifies_software(action):
            return True
        return not admission_rejection_reason(self._supply_policy, domain, action.apply_config)

    def planned_updates(
        self, domain: str, node: str, apply: action_pb2.ResolvedConfig
    ) -> Iterator[attestation_pb2.PlannedUpdate]:
        """Yields the expected measurements of each component after a node has applied a spec."""
        for name, part in sorted(apply.components.items()):
            version = part.target_version
            update = attestation_pb2.PlannedUpdate(
                component=name, version=version, is_removal=part.updater in REMOVALS
            )
            release = self._release(domain, f"nodes/{node}", name, version)
            artifact = self._supply_policy.artifact(domain, version, name)
            is_sent = release is not None and not release.rejection
            if is_sent and artifact and artifact[0].state != artifact_pb2.VERIFICATION_STATE_FAILED:
                coverage, spec, _ = artifact
                update.artifact = coverage.artifact
                if spec.HasField("measurements"):
                    update.measurements.CopyFrom(spec.measurements)
            if part.HasField("document"):
                # The node rejects a document that is not valid JSON.
                with contextlib.suppress(InvalidWrite):
                    update.config_hash = configuration_hash(part.document)
            yield update

    def _domain(self, domain: str) -> _DomainCache:
        if domain not in self._domains:
            self._domains[domain] = _DomainCache(
                Assignments(self._facts, domain, self._supply_policy),
                effective_drift_correction(self._facts, domain)
                == domain_pb2.DRIFT_CORRECTION_CORRECT,
                inherited_constraints(self._facts, domain),
            )
        return self._domains[domain]

    def _node(self, domain: str, node: str) -> AssignedNode:
        return self._domain(domain).assignments.read_node(f"nodes/{node}")

    def _components_to_maintain(self, node: AssignedNode) -> set[str] | None:
        """Returns the components to deliver, an empty set to deliver only the policy name, or None to deliver
        nothing.
        """
        record, corrects_drift = node.record, self._domain(node.domain).corrects_drift
        updating_names = {
            component.name for step in open_steps(record) for component in step.components
        }
        is_managed = corrects_drift or record.pins or record.pending_components
        if not (
            is_managed
            and accepts_desired_state(LIFECYCLE.read(self._facts, node.domain, node.subject))
        ):
            return updating_names or None
        if corrects_drift:
            return set(node.effective.desired.components)
        names, policy = (
            updating_names.union(record.pending_components),
            policy_to_follow(node.effective),
        )
        return names if names or (policy and policy.name in node.assignments.staged) else None

    def _check_change(
        self,
        node: AssignedNode,
        now_ms: int,
        *,
        has_started: bool = False,
        obeys_windows: bool = True,
    ) -> ChangeVerdict:
        # Constraints apply immediately, so they come from the desired state.
        return check_change_allowed(
            self._facts,
            node.domain,
            node.subject,
            node.desired,
            now_ms,
            self._domain(node.domain).levels,
            has_started=has_started,
            obeys_windows=obeys_windows,
        )

    def _check_exemption(self, node: AssignedNode, step: Step, now_ms: int) -> ChangeVerdict | None:
        """Checks whether an urgent rollback or an emergency update may proceed. Returns None for any other step."""
        if step.is_urgent:
            return ChangeVerdict((), None)
        revision = node.assignments.revision(step.source, step.revision)
        if revision is None or revision.emergency is None:
            return None
        return check_levels(
            inherited_freezes(self._facts, node.domain, revision.emergency.domain), now_ms
        )

    def _waiting_state(
        self, node: AssignedNode, names: Collection[str], now_ms: int, until_ms: int
    ) -> MaintainedState:
        """Returns an empty state, with the content to prefetch if the node waits only for its window."""
        waiting, domain = MaintainedState(_EMPTY_CONFIG, until_ms), node.domain
        specs = node.rendered.components
        versions = {name: spec.target_version for name, spec in specs.items() if name in names}
        if not any(v and self._supply_policy.digests(domain, v, n) for n, v in versions.items()):
            return waiting
        if not node.report.actual.ByteSize():
            return waiting._replace(awaits_report=True)
        upcoming = self.upcoming(domain, node.subject.partition("/")[2], versions)
        if upcoming and self._check_change(node, now_ms, obeys_windows=False).reasons:
            return waiting
        is_known = upcoming or read_node_platform(self._facts, domain, node.subject).architecture
        return waiting._replace(upcoming=upcoming, awaits_report=not is_known)

    def _resolve(
        self, node: AssignedNode, names: Collection[str], steps: list[Step]
    ) -> action_pb2.ResolvedConfig:
        """Resolves the named components of a node's spec to releases, and attaches the last step's update terms."""
        apply = action_pb2.ResolvedConfig()
        for name, spec in node.rendered.components.items():
            if name in names:
                part = apply.components[name]
                part.target_version, part.updater = spec.target_version, spec.updater
                if spec.HasField("configuration"):
                    part.document.SetInParent()
                    part.document.MergeFrom(spec.configuration)
        self._add_releases(apply, node.domain, node.subject)
        for step in steps[-1:]:
            if group := [
                component.name
                for component in step.components
                if component.name in apply.components
            ]:
                apply.terms.attempt = step.id
                apply.terms.soak_time.FromMilliseconds(limits_for(step, node.assignments).soak_ms)
                apply.terms.components.extend(group)
        if (policy := policy_to_follow(node.effective)) is not None:
            apply.policy, apply.policy_version = policy.policy, policy.spec.version
        return apply

    def _add_releases(self, apply: action_pb2.ResolvedConfig, domain: str, subject: str) -> None:
        supply_policy = self._supply_policy
        is_enforced = supply_policy.mode(domain) == artifact_pb2.ENFORCEMENT_MODE_ENFORCE
        for name, component in apply.components.items():
            version = component.target_version
            # The agent repeats the irreversibleReason check, because its last report may be out of date.
            for irreversible_version, reason in supply_policy.index.irreversible_versions(
                domain, name
            ).items():
                if version not in ("", irreversible_version) and not is_downgrade(
                    version, irreversible_version
                ):
                    component.irreversible_versions[irreversible_version] = reason
            release = self._release(domain, subject, name, version)
            if release is None:
                if is_enforced and component.payload_digest:
                    component.release.digest = component.release.content.digest = (
                        component.payload_digest
                    )
                    component.release.content_required = True
                elif is_enforced and version:
                    component.release.rejection = f"{name} {version} has no artifact"
            # Keep a command's explicit payload digest, unless the release is rejected or has per-platform content.
            elif (
                component.payload_digest in ("", release.spec.digest)
                or release.spec.platforms
                or release.rejection
            ):
                component.release.CopyFrom(release_message(supply_policy, domain, release))
                component.payload_digest = component.release.content.digest

    def _release(self, domain: str, subject: str, name: str, version: str) -> NodeRelease | None:
        if not version:
            return None
        return resolve_node_release(self._supply_policy, domain, subject, name, version)


def _failed_steps(node: AssignedNode) -> list[Step]:
    """Returns the failed steps whose spec is still assigned to a node."""

    def is_assigned(step: Step) -> bool:
        expected = node.expected_components(
            node.rendered, [component.name for component in step.components]
        )
        return bool(expected) and comparable_specs(expected) == comparable_specs(step.components)

    return [
        step
        for step in node.record.steps
        if step.state == StepPhase.FAILED.value and is_assigned(step)
    ]


def _copy_client_fields(action: command_pb2.Action) -> action_pb2.ResolvedAction:
    """Converts an action to the agent's message, which uses the same field numbers."""
    sanitized = deepcopy(action)
    # An unknown field could have the number of a field that only the controller may set.
    sanitized.DiscardUnknownFields()
    return action_pb2.ResolvedAction.FromString(sanitized.SerializeToString())
