"""Computes a node's spec from its pins, and what changing one pin would do.

A node without a pin for a policy holds the policy's baseline: its latest unstaged revision, if any. A pin that is older
than the baseline is ignored. Unstaged policies therefore need no write per node.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cache, cached_property

from controller.fleet.assignment.evidence import is_down
from controller.fleet.assignment.guard import OVERRIDE, Rendered, render
from controller.fleet.assignment.record import (
    ON_TRACK,
    assignment_of,
    is_in_transit,
    owner_of,
    step_of,
)
from controller.fleet.assignment.report import Report, report_of
from controller.fleet.assignment.rules import id_of
from controller.fleet.assignment.states import BROKEN, UNSUCCESSFUL, State
from controller.fleet.desired.effective import (
    EffectiveState,
    NodeDeclaration,
    PolicyAtRevision,
    get_declared_versions,
    list_declared_fields,
    node_declaration,
    policies_at_revisions,
)
from controller.fleet.desired.software import describe_exposed_purge
from controller.fleet.desired.sources import winning_contributions
from controller.fleet.documents import value_at
from controller.fleet.domain_rules import effective_drift_correction, path_to
from controller.fleet.drift_waivers import UPDATER_FIELD
from controller.fleet.facts import Facts
from controller.fleet.revisions.history import Revision, generation_of, histories_along, revision_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.applications import find_application_blocker
from controller.fleet.supply.installed import ContentMatch, compare_content, to_installed_component
from federation.events.aspects import PLACEMENT
from souverix.internal.v1.assignment_pb2 import Standing, Standings, StepComponent
from souverix.v1.domain_pb2 import DRIFT_CORRECTION_CORRECT


class Assignments:
    """Reads the assignments of one domain's nodes.

    An instance caches what the nodes share. Create a new one when a policy, an artifact or a domain changes.
    """

    def __init__(
        self, facts: Facts, domain: str, supply_policy: AdmissionPolicy | None = None
    ) -> None:
        self.facts, self.domain = facts, domain
        self.supply_policy = supply_policy or AdmissionPolicy(facts, 0)
        #: The policies on the domain's path by resource name, from the root down, including deleted ones.
        self.histories = {each.name: each for each in histories_along(facts, domain)}
        #: The policies whose revision can differ between nodes.
        self.staged = {name: each for name, each in self.histories.items() if each.is_staged}
        self._policies: dict[frozenset[tuple[str, str]], list[PolicyAtRevision]] = {}
        self._merged: dict[tuple[tuple[str, str, str], ...], EffectiveState] = {}

    def of(self, subject: str) -> AssignedNode:
        """Reads the assignment of a node ("nodes/{id}")."""
        return AssignedNode(self, subject)

    def revision(self, policy: str, revision_id: str) -> Revision | None:
        """Returns a revision of a policy, or None if the ID is empty or unknown."""
        history = self.histories.get(policy)
        return revision_of(self.facts, history, revision_id) if history and revision_id else None

    def is_awaited(self, policy: str, revision_id: str) -> bool:
        """Returns whether a revision has yet to be replicated to this controller.

        A revision that was lost in a restore never arrives, so the wait ends when the policy has moved past it.
        """
        if self.revision(policy, revision_id) is not None:
            return False
        history = self.histories.get(policy)
        if history is None or history.latest is None:
            return owner_of(policy) in path_to(self.facts, self.domain)
        return history.latest.generation < generation_of(revision_id)

    def merge(self, node: NodeDeclaration, pins: Mapping[str, str]) -> EffectiveState:
        """Merges a node's override with the revisions in `pins`, and with the current revision of other policies.

        The result is shared between nodes and must not be modified.
        """
        if (pins_key := frozenset(pins.items())) not in self._policies:
            self._policies[pins_key] = policies_at_revisions(
                (history, self.revision(name, pins[name]) if name in pins else history.current)
                for name, history in self.histories.items()
            )
        policies = node.select(self._policies[pins_key])
        if node.override.ByteSize():
            return node.merge(policies, self.supply_policy)
        key = tuple((each.domain, each.policy, each.revision) for each in policies)
        if key not in self._merged:
            self._merged[key] = node.merge(policies, self.supply_policy)
        return self._merged[key]


class AssignedNode:
    """One node's assignment. Policies are identified by resource name, and revisions by ID (empty for none)."""

    def __init__(self, assignments: Assignments, subject: str) -> None:
        self.assignments, self.subject = assignments, subject
        self.facts, self.domain = assignments.facts, assignments.domain
        #: A copy of the fact, which the caller may modify and write.
        self.record = assignment_of(self.facts, self.domain, subject)
        self._merged: dict[tuple[str, ...], EffectiveState] = {}
        #: The revision of each staged policy, by serialized `record`.
        self._pins: dict[bytes, dict[str, str]] = {}

    @cached_property
    def declaration(self) -> NodeDeclaration:
        """The node's tags and override."""
        return node_declaration(self.facts, self.domain, self.subject)

    @cached_property
    def report(self) -> Report:
        """The node's latest report."""
        return report_of(self.facts, self.domain, self.subject)

    # Pins.

    def pinned(self, policy: str) -> str:
        """Returns the revision of a policy that the node holds."""
        history = self.assignments.histories[policy]
        pin, baseline = self.record.pins.get(policy, ""), history.baseline
        if not (pin and history.is_staged):
            return id_of(baseline)
        revision = self.assignments.revision(policy, pin)
        return (
            baseline.id if baseline and revision and history.is_older(revision, baseline) else pin
        )

    def pin(self, policy: str, revision: str) -> None:
        """Pins a revision in `record`. No pin is stored if the baseline has the same effect."""
        baseline = id_of(self.assignments.histories[policy].baseline)
        if self._is_equivalent(policy, revision, baseline):
            self.record.pins.pop(policy, None)
        else:
            self.record.pins[policy] = revision

    def is_selected_by(self, policy: str, revision: str) -> bool:
        """Returns whether a revision selects the node. An unknown revision is assumed to."""
        found = self.assignments.revision(policy, revision)
        if found is None:
            return bool(revision)
        node = self.declaration
        is_match = found.policy == node.override.policy or node.matches(found.spec)
        return is_match and not found.is_deletion

    def holds(self, policy: str, revision: str) -> bool:
        """Returns whether the node needs no step to reach a revision."""
        return self._is_equivalent(policy, revision, self.pinned(policy))

    def behind(self) -> list[str]:
        """Returns the policies whose current revision the node does not hold."""
        staged = self.assignments.staged
        return [name for name, each in staged.items() if not self.holds(name, id_of(each.current))]

    def _is_equivalent(self, policy: str, one: str, other: str) -> bool:
        return one == other or not any(self.is_selected_by(policy, each) for each in (one, other))

    # The spec.

    @property
    def desired(self) -> EffectiveState:
        """The merge of the current revisions and the override."""
        return self._merge({name: id_of(e.current) for name, e in self.assignments.staged.items()})

    @property
    def effective(self) -> EffectiveState:
        """The merge of the pinned revisions and the override."""
        return self._merge({})

    @property
    def rendered(self) -> Rendered:
        """The spec to deliver."""
        return self._render(self.effective)

    def render_with(self, policy: str, revision: str) -> Rendered:
        """Returns the spec that the node would have with another revision of one policy."""
        return self._render(self._merge({policy: revision}))

    @property
    def blocker(self) -> str:
        """Why this controller cannot compute the node's spec, or an empty string."""
        for policy in self.assignments.staged:
            if (pin := self.pinned(policy)) and self.assignments.revision(policy, pin) is None:
                return _not_received(policy, pin)
        return self._why_waiting()

    def releases(self) -> set[tuple[str, str]]:
        """Returns the component and version of each release in the present and the previous assignment."""
        steps = (step for step in self.record.steps if step.source in self.assignments.staged)
        previous = (self._merge({step.source: step.previous_revision}) for step in steps)
        return {
            (field.component, version)
            for state in (self.effective, *previous)
            for field, version in get_declared_versions(state.desired).items()
        }

    def _merge(self, replaced: Mapping[str, str]) -> EffectiveState:
        staged = self.assignments.staged
        if (record := self.record.SerializeToString()) not in self._pins:
            self._pins[record] = {name: self.pinned(name) for name in staged}
        pins = {name: replaced.get(name, pin) for name, pin in self._pins[record].items()}
        if (key := tuple(pins.values())) not in self._merged:
            self._merged[key] = self.assignments.merge(self.declaration, pins)
        return self._merged[key]

    def _render(self, effective: EffectiveState) -> Rendered:
        return render(effective, self.report.actual, self.assignments.supply_policy, self.domain)

    def _why_waiting(self) -> str:
        record = self.record
        if is_in_transit(record, PLACEMENT.read(self.facts, self.domain, self.subject)):
            return "the node has moved, and its assignment has not been replicated yet"
        for policy, revision in sorted((*record.pins.items(), *record.required_revisions.items())):
            if self.assignments.is_awaited(policy, revision):
                return _not_received(policy, revision)
        return ""

    # Steps.

    def expected(self, rendered: Rendered, names: Iterable[str]) -> list[StepComponent]:
        """Returns what the node will report for the named components of a spec, omitting those it will not apply."""
        specs = rendered.components
        expected = (self.report.expectation(name, specs[name]) for name in names if name in specs)
        return [each for each in expected if each is not None]

    def runs(self, expected: StepComponent) -> bool:
        """Returns whether the node reports a component as expected, and with the content of its release."""
        if not self.report.has([expected]):
            return False
        installed = to_installed_component(self.report.state_of(expected.name))
        if not (expected.version and installed.digest):
            return True
        content = compare_content(self.assignments.supply_policy, self.domain, installed)
        return content.match is not ContentMatch.OTHER

    def differing(self, policy: str, revision: str) -> set[str]:
        """Returns the components that would be delivered with a different spec under another revision."""
        before, after = self.rendered.components, self.render_with(policy, revision).components
        return {name for name, spec in after.items() if before.get(name) != spec}

    def changes(
        self, policy: str, revision: str, in_flight: Iterable[str] = ()
    ) -> list[StepComponent]:
        """Returns the components that a step to a revision would update. If there are none, the step needs no slot.

        A component that already runs as specified is not updated. That can only be trusted if the component is neither
        broken nor `in_flight`, which means that a step is updating it now.
        """
        names = self.differing(policy, revision) | self._retried(policy, revision)
        if revision != id_of(self.assignments.histories[policy].baseline):
            names |= self.undelivered(policy, self._merge({policy: revision}))
        if not names:
            return []
        unsettled = set(in_flight)
        names |= unsettled
        last = step_of(self.record, policy)
        if last is not None and last.state not in ON_TRACK:
            # The components of a step roll back together, so fixing one must deliver the others again.
            names.update(each.name for each in last.components)
        for step in self.record.steps:
            if step.state in BROKEN:
                group = {each.name for each in step.components}
                unsettled |= group
                # The same applies to another policy's step, if this one changes everything that it took down.
                down = {name for name in group if is_down(self.report, name)}
                if down and down <= self.differing(policy, revision):
                    names |= group
        expected = self.expected(self.render_with(policy, revision), sorted(names))
        return [each for each in expected if each.name in unsettled or not self.runs(each)]

    def undelivered(self, policy: str, after: EffectiveState) -> set[str]:
        """Returns the components that a policy's first staged step must deliver even if `after` does not change them.

        Without drift correction, a node may never have received the unstaged revision that it holds. An overridden node
        is skipped, because it would pass as a canary without having tested the policy's values.
        """
        history = self.assignments.histories.get(policy)
        if (
            history is None
            or history.baseline is None
            or self.pinned(policy) != history.baseline.id
            or effective_drift_correction(self.facts, self.domain) == DRIFT_CORRECTION_CORRECT
            or _Outcome(after, guarded={}).overriding_source(policy)
        ):
            return set()
        return {
            name for each in after.policies if each.name == policy for name in each.spec.components
        }

    def why_blocked(self, policy: str, revision: str) -> str:
        """Returns why the node cannot step to a revision, or an empty string."""
        if reason := self._why_waiting():
            return reason
        before, after = self.effective, self._merge({policy: revision})
        for (source, field), version in after.held_back.items():
            if source == policy:
                return f"domain {self.domain} requires a verified artifact, and {field.component} {version} has none"
        for field, contributions in after.contributions.items():
            source, _, updater, _ = contributions[-1]
            if (field.name, source) == (UPDATER_FIELD, policy) and (
                reason := find_application_blocker(self.report.actual, field.component, updater)
            ):
                return reason
        return describe_exposed_purge(before, after, {policy}).replace(self.subject, OVERRIDE)

    def failed_components(self) -> dict[str, str]:
        """Returns the components that have not recovered from a failed step, each with the policy at fault, if any."""
        failed: dict[str, str] = {}
        for step in self.record.steps:
            names = [each.name for each in step.components]
            if step.state in BROKEN:
                failed |= dict.fromkeys(names, step.source)
            elif step.state == State.EXCUSED.value:
                failed = dict.fromkeys(names, "") | failed
            elif step.state in UNSUCCESSFUL:
                expected = self.expected(self.rendered, names)
                failed |= {each.name: step.source for each in expected if not self.runs(each)}
        return failed

    def _retried(self, policy: str, revision: str) -> set[str]:
        """Returns a revision's components if the rollout was retried since the node's pin, or if that pin is lost."""
        history, pinned = self.assignments.histories[policy], self.pinned(policy)
        old, new = (self.assignments.revision(policy, each) for each in (pinned, revision))
        if new is None or not pinned or not self.is_selected_by(policy, revision):
            return set()
        is_retried = old is None or any(
            each.is_retry and history.is_older(old, each) and not history.is_older(new, each)
            for each in history.revisions
        )
        if not is_retried:
            return set()
        failed = {name for name, source in self.failed_components().items() if source == policy}
        # Another component whose values all come from other sources would prove nothing as a canary.
        after = self._merge({policy: revision})
        supplied = {
            field.component
            for field, values in after.contributions.items()
            if field.component
            and any(
                each.source == policy
                for each in (values[-1], *winning_contributions(values).values())
            )
        }
        # Neither would an update to a version that overrides the revision's own.
        own = get_declared_versions(new.spec)
        overridden = {
            field.component
            for field, version in get_declared_versions(after.desired).items()
            if field in own
            and version not in (own[field], self.report.state_of(field.component).version)
        }
        return failed | (supplied - overridden)

    # Standings.

    def standings(self) -> bytes:
        """Returns the node's serialized `Standings`, from which rollouts count nodes without reading them."""
        if not self.assignments.staged:
            return b""
        standings, failed = Standings(), self.failed_components()
        assigned = _Outcome(self.effective, self.rendered.guarded)
        for policy, history in self.assignments.staged.items():
            revisions = (self.pinned(policy), id_of(history.current), id_of(history.stable))
            if any(self.is_selected_by(policy, each) for each in revisions):
                standings.policies[policy].CopyFrom(self._standing(policy, assigned, failed))
        return standings.SerializeToString(deterministic=True)

    def _standing(self, policy: str, assigned: _Outcome, failed: Iterable[str]) -> Standing:
        history, pinned = self.assignments.histories[policy], self.pinned(policy)
        own, target = self.assignments.revision(policy, pinned), id_of(history.target)
        standing = Standing(pinned=pinned, target=target, holds_target=self.holds(policy, target))
        if not standing.holds_target:
            standing.changes = bool(self.changes(policy, target))
            standing.blocker = self.why_blocked(policy, target)
        if own is not None and own.is_aborted:
            standing.stable_changes = bool(self.changes(policy, id_of(history.stable)))
        if history.target is not None and self.is_selected_by(policy, target):
            outcome, declared = assigned, history.target.spec.components
            if pinned != target:
                effective = self._merge({policy: target})
                outcome = _Outcome(effective, self._render(effective).guarded)
            standing.guarded = next(
                (why for name, why in outcome.guarded.items() if name in declared), ""
            )
            standing.has_failed = any(name in declared for name in failed)
            source = outcome.overriding_source(policy)
            standing.overridden_by = OVERRIDE if source == self.subject else source
        return standing


class _Outcome:
    """The result of one set of pins, indexed once for all of the node's policies."""

    def __init__(self, effective: EffectiveState, guarded: Mapping[str, str]) -> None:
        self._effective, self.guarded = effective, guarded
        self._specs = {each.name: each.spec for each in effective.policies}
        self._deciding = cache(
            lambda field, keys: winning_contributions(effective.contributions[field], keys)
        )

    def overriding_source(self, policy: str) -> str:
        """Returns a source that replaces one of a policy's values with another value, or an empty string."""
        effective = self._effective
        for field in list_declared_fields(self._specs[policy]) if policy in self._specs else ():
            if not field.component or (policy, field) in effective.held_back:
                continue
            contributions = effective.contributions.get(field, ())
            own = next((each for each in contributions if each.source == policy), None)
            if own is None:  # Another source removes the component, or prevents its removal.
                related = (
                    c for f, c in effective.contributions.items() if f.component == field.component
                )
                return next((each[-1].source for each in related), "")
            merged = getattr(field.holder_in(effective.desired), field.name)
            if own is contributions[-1] or own.value == merged:
                continue
            for keys in own.key_paths():
                if not keys or value_at(merged, keys) != value_at(own.value, keys):
                    sources: set[str] = {
                        each.source for each in self._deciding(field, keys).values()
                    }
                    if others := sources - {policy}:
                        return min(others)
        return ""


def _not_received(policy: str, revision: str) -> str:
    return (
        f"this controller has not received revision {revision} of {policy}; if it was lost in a restore or a "
        f"revocation, edit or retry the policy until it has revision number {generation_of(revision)}"
    )
