"""What a node is sent so that it has its desired state: with a command, or without one if its domain corrects drift."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from copy import deepcopy
from functools import partial
from typing import NamedTuple

from controller.fleet.attestation.baseline import CONFIGURATION, configuration_value
from controller.fleet.facts import Facts
from controller.fleet.layers.attempts import Attempt, attempts_in, id_of
from controller.fleet.lifecycle.transitions import takes_desired_state
from controller.fleet.rollout.attempts import limits_of
from controller.fleet.rollout.demands import emergency_of
from controller.fleet.rollout.history import delivering, spec_of
from controller.fleet.rollout.undoing import is_downgrade
from controller.fleet.rollout.wanted import report_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.admitted_content import (
    ResolvedPart,
    names_software,
    parts_of,
    why_not_admitted,
)
from controller.fleet.supply.platforms import platform_of
from controller.fleet.supply.releases import NodeRelease, release_message
from controller.fleet.twin.change_rules import (
    Level,
    Verdict,
    check_change_allowed,
    check_levels,
    levels_above,
)
from controller.fleet.twin.configuration_drift import configuration_hash
from controller.fleet.twin.domain_rules import drift_correction_in
from controller.fleet.twin.effective import (
    EffectiveState,
    PolicyAt,
    component_type_of,
    effective_state,
    policies_along,
    policy_to_follow,
    versions_in,
)
from controller.fleet.twin.resolution import resolved_release
from federation.errors import InvalidWrite
from federation.events.aspects import ACTUAL_STATE, LIFECYCLE
from federation.events.identifiers import Key
from souverix.agent.v1 import action_pb2
from souverix.v1 import artifact_pb2, attestation_pb2, command_pb2, domain_pb2, node_pb2

PlannedUpdate = attestation_pb2.PlannedUpdate

#: How often to check whether a node meets the conditions that do not depend on the time, such as its battery charge.
RECHECK_MS = 60_000

#: Nothing is sent to the node without a command.
_NOTHING = action_pb2.ResolvedConfig()


class MaintainedState(NamedTuple):
    """The state that a node maintains by itself, without a command."""

    #: Empty: the node is not to change by itself.
    apply: action_pb2.ResolvedConfig
    #: When to ask again, in milliseconds since the epoch. None: once a fact changes.
    until_ms: int | None = None
    #: The node's component or platform is not known, and so neither is its content. Ask again after each report.
    awaits_report: bool = False
    #: What the node can fetch while it waits only for its window, from `DesiredStates.upcoming`.
    upcoming: bytes = b""


class DesiredStates:
    """What nodes are sent to have their desired state, by the present facts.

    It caches what the nodes of a domain share, so make a new one once a policy, an artifact or a domain has changed.
    """

    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        #: Without the time: an expired verdict counts until the artifact is verified again, which is a change.
        self._supply_policy = AdmissionPolicy(facts, 0)
        self._policies: dict[str, list[PolicyAt]] = {}
        self._corrects: dict[str, bool] = {}
        self._levels: dict[str, list[Level]] = {}
        self._upcoming: dict[bytes, bytes] = {}

    def action_for(
        self, domain: str, node: str, action: command_pb2.Action
    ) -> action_pb2.ResolvedAction:
        """Returns the action to send to the node, with the release of each version.

        For `apply_desired_state` this is an `apply_config` action with the node's present effective desired state. If
        nothing is declared for the node, the action stays as it is, and the node rejects it.
        """
        if action.HasField("apply_desired_state") and (apply := self.of(domain, node)).ByteSize():
            return action_pb2.ResolvedAction(apply_config=apply)
        resolved = _copy_client_fields(action)
        if names_software(action):
            self._add_releases(resolved.apply_config, domain, f"nodes/{node}")
        return resolved

    def maintained_state(self, domain: str, node: str, now_ms: int) -> MaintainedState:
        """Returns the state that a node should maintain without a command.

        A node that a rollout is updating gets this state even if its domain does not correct drift. The state is empty
        while the node must not be changed; the node still completes a change in progress.
        """
        subject = f"nodes/{node}"
        attempt = self._attempt(domain, subject)
        if attempt is None and not self._is_corrected(domain, subject):
            return MaintainedState(_NOTHING)
        effective = self._effective(domain, subject)
        emergency = emergency_of(self._facts, attempt.rollout, domain) if attempt else None
        if emergency is None:
            verdict = self._check_change(
                domain, subject, effective, now_ms, has_begun=attempt is not None
            )
        else:
            verdict = check_levels(emergency, now_ms)
        if verdict.reasons:
            waiting = MaintainedState(_NOTHING, verdict.until_ms or now_ms + RECHECK_MS)
            return self._with_upcoming(waiting, domain, node, effective, now_ms)
        awaits = self._awaits_component(domain, subject, effective.desired.target_version)
        # A version without its content would fail, and the first report is about to name the component.
        if awaits and not self._facts.siblings(Key(domain, subject, ACTUAL_STATE)):
            return MaintainedState(_NOTHING, awaits_report=True)
        apply = self._apply(domain, subject, effective, attempt)
        if attempt is not None and not self._is_corrected(domain, subject):
            self._keep_later_versions(apply, domain, subject, attempt)
        # Only a release without a content for this node has both a digest and a refusal.
        is_unfit = any(p.release.digest and p.release.refusal for _, p in parts_of(apply, ""))
        if is_unfit and not platform_of(self._facts, domain, subject).architecture:
            return MaintainedState(_NOTHING, awaits_report=True)
        return MaintainedState(apply, verdict.until_ms, awaits or is_unfit)

    def _keep_later_versions(
        self, apply: action_pb2.ResolvedConfig, domain: str, subject: str, attempt: Attempt
    ) -> None:
        """Takes out the downgrades that an attempt does not want. This domain does not correct such drift."""
        wanted = {each.name for each in attempt.wanted if each.version}
        parts: dict[str, ResolvedPart] = {"": apply, **apply.components}
        for name, part in parts.items():
            if part.target_version and name not in wanted:
                running, _ = report_of(self._facts, domain, subject).release(name)
                if is_downgrade(running, part.target_version):
                    part.target_version = part.payload_digest = ""
                    part.ClearField("release")

    def upcoming(self, domain: str, node: str, versions: Mapping[str, str]) -> bytes:
        """Returns the frame `upcoming` for some versions by component, serialized: those with a content that the node
        does not run. Empty: there is none. Equal results are one object, because many nodes wait for the same.
        """
        subject, upcoming = f"nodes/{node}", action_pb2.ResolvedConfig()
        report = ACTUAL_STATE.read(self._facts, domain, subject) or node_pb2.ActualState()
        running = {"": report.reported_version} | {e.name: e.version for e in report.components}
        for name, version in versions.items():
            if version in ("", running.get(name)):
                continue
            component = name or component_type_of(self._facts, domain, subject)
            release = resolved_release(self._supply_policy, domain, subject, component, version)
            is_admitted = self._supply_policy.admits(domain, version, component)
            if release and release.content and release.content.digest and is_admitted:
                part = upcoming.components[name]
                part.target_version, part.payload_digest = version, release.content.digest
                part.release.content.CopyFrom(release.content)
                part.release.content.ClearField("sbom")
        serialized = upcoming.SerializeToString(deterministic=True)
        return self._upcoming.setdefault(serialized, serialized)

    def _with_upcoming(
        self,
        waiting: MaintainedState,
        domain: str,
        node: str,
        effective: EffectiveState,
        now_ms: int,
    ) -> MaintainedState:
        facts, subject = self._facts, f"nodes/{node}"
        versions = {field.component: v for field, v in versions_in(effective.desired).items()}
        if not any(self._supply_policy.digests(domain, v, name) for name, v in versions.items()):
            return waiting
        has_report = facts.siblings(Key(domain, subject, ACTUAL_STATE))
        is_known = has_report and platform_of(facts, domain, subject).architecture
        upcoming = self.upcoming(domain, node, versions) if has_report else b""
        check = partial(check_change_allowed, facts, domain, subject, obeys_windows=False)
        if upcoming and check(effective, now_ms).reasons:
            return waiting
        return waiting._replace(upcoming=upcoming, awaits_report=not (upcoming or is_known))

    def _awaits_component(self, domain: str, subject: str, version: str) -> bool:
        """Tells whether the node would get a content for its version, if its component were known."""
        if not version or self._supply_policy.artifact(domain, version) is not None:
            return False
        has_artifact = self._supply_policy.coverage(domain, version).artifact
        return bool(has_artifact) and not component_type_of(self._facts, domain, subject)

    def check_change(self, domain: str, node: str, now_ms: int) -> Verdict:
        """Returns whether a change of a node may begin."""
        subject = f"nodes/{node}"
        return self._check_change(domain, subject, self._effective(domain, subject), now_ms)

    def admits(self, domain: str, node: str, action: command_pb2.Action) -> bool:
        """Tells whether the versions and contents that an action names may be sent to a node."""
        if not names_software(action):
            return True
        own = component_type_of(self._facts, domain, f"nodes/{node}")
        return not why_not_admitted(self._supply_policy, domain, own, action.apply_config)

    def of(self, domain: str, node: str) -> action_pb2.ResolvedConfig:
        """Returns the effective desired state of a node and its components, with the content of each version."""
        subject = f"nodes/{node}"
        attempt = self._attempt(domain, subject)
        return self._apply(domain, subject, self._effective(domain, subject), attempt)

    def _attempt(self, domain: str, subject: str) -> Attempt | None:
        return delivering(attempts_in(self._facts, domain, subject).attempts)

    def _check_change(
        self,
        domain: str,
        subject: str,
        effective: EffectiveState,
        now_ms: int,
        *,
        has_begun: bool = False,
    ) -> Verdict:
        domain_levels = self._levels.get(domain)
        if domain_levels is None:
            domain_levels = self._levels[domain] = levels_above(self._facts, domain)
        return check_change_allowed(
            self._facts, domain, subject, effective, now_ms, domain_levels, has_begun=has_begun
        )

    def _apply(
        self, domain: str, subject: str, effective: EffectiveState, attempt: Attempt | None
    ) -> action_pb2.ResolvedConfig:
        desired, policy = effective.desired, policy_to_follow(effective)
        apply = action_pb2.ResolvedConfig()
        _fill(apply, desired)
        for name, spec in desired.components.items():
            _fill(apply.components[name], spec)
            apply.components[name].updater = spec.updater
        self._add_releases(apply, domain, subject)
        # All documents of a policy are stored under one name. Only a node's own document may have its own name.
        apply.config_name = effective.document_name
        if attempt is not None and attempt.wanted:
            apply.terms.attempt = id_of(attempt)
            apply.terms.soak_time.FromMilliseconds(limits_of(spec_of(self._facts, attempt)).soak_ms)
            apply.terms.components.extend(each.name for each in attempt.wanted)
        if policy is not None:
            apply.policy = policy.policy
            apply.policy_version = policy.spec.version
        return apply

    def _effective(self, domain: str, subject: str) -> EffectiveState:
        policies = self._policies.get(domain)
        if policies is None:
            policies = self._policies[domain] = policies_along(self._facts, domain)
        return effective_state(self._facts, domain, subject, policies, self._supply_policy)

    def _add_releases(self, apply: action_pb2.ResolvedConfig, domain: str, subject: str) -> None:
        supply_policy = self._supply_policy
        is_enforced = supply_policy.mode(domain) == artifact_pb2.ENFORCEMENT_MODE_ENFORCE
        for component, part in parts_of(apply, component_type_of(self._facts, domain, subject)):
            release = self._release(domain, subject, component, part)
            if release is None:
                if is_enforced and part.payload_digest:
                    part.release.digest = part.release.content.digest = part.payload_digest
                    part.release.content_required = True
                elif is_enforced and part.target_version:
                    part.release.refusal = "it is not known of which component this is a version"
            # A command may name another content where the version has no claim, or its release has several.
            elif (
                part.payload_digest in ("", release.spec.digest)
                or release.spec.platforms
                or release.refusal
            ):
                part.release.CopyFrom(release_message(supply_policy, domain, release))
                part.payload_digest = part.release.content.digest

    def _release(
        self, domain: str, subject: str, component: str, part: ResolvedPart
    ) -> NodeRelease | None:
        if not part.target_version:
            return None
        return resolved_release(
            self._supply_policy, domain, subject, component, part.target_version
        )

    def _is_corrected(self, domain: str, subject: str) -> bool:
        corrects = self._corrects.get(domain)
        if corrects is None:
            correct = domain_pb2.DRIFT_CORRECTION_CORRECT
            corrects = drift_correction_in(self._facts, domain) == correct
            self._corrects[domain] = corrects
        return corrects and takes_desired_state(LIFECYCLE.read(self._facts, domain, subject))

    def planned_updates(
        self, domain: str, node: str, apply: action_pb2.ResolvedConfig
    ) -> Iterator[PlannedUpdate]:
        """Yields what a node measures once it has applied something, as far as this is known: one update for the node
        itself, and one for each of its other components.
        """
        own_type = component_type_of(self._facts, domain, f"nodes/{node}")
        own = self._planned_update(domain, f"nodes/{node}", apply, own_type)
        if own.config_hash:
            value = configuration_value(own.config_hash)
            own.measurements.registers.add(register=CONFIGURATION, value=value)
        yield own
        for name, part in apply.components.items():
            update = self._planned_update(domain, f"nodes/{node}", part, name)
            update.component = name
            yield update

    def _planned_update(
        self, domain: str, subject: str, apply: ResolvedPart, component: str
    ) -> PlannedUpdate:
        """Returns the update with the measurements that the version's artifact declares."""
        update = PlannedUpdate(version=apply.target_version)
        release = self._release(domain, subject, component, apply)
        artifact = self._supply_policy.artifact(domain, apply.target_version, component)
        is_sent = release is not None and not release.refusal
        if is_sent and artifact and artifact[0].state != artifact_pb2.VERIFICATION_STATE_FAILED:
            coverage, spec, _ = artifact
            update.artifact = coverage.artifact
            if spec.HasField("measurements"):
                update.measurements.CopyFrom(spec.measurements)
        if apply.HasField("document"):
            # The node rejects a document that is not valid JSON.
            with contextlib.suppress(InvalidWrite):
                update.config_hash = configuration_hash(apply.document)
        return update


def _copy_client_fields(action: command_pb2.Action) -> action_pb2.ResolvedAction:
    """Converts an action to the agent's message, which uses the same field numbers."""
    known = deepcopy(action)
    # An unknown field could have the number of a field that only the controller may set.
    known.DiscardUnknownFields()
    return action_pb2.ResolvedAction.FromString(known.SerializeToString())


def _fill(part: ResolvedPart, spec: node_pb2.DesiredState | node_pb2.ComponentSpec) -> None:
    part.target_version = spec.target_version
    if spec.HasField("configuration"):
        part.document.CopyFrom(spec.configuration)
