"""Begins the attempt of a rollout for one node: lays its layer, or says why the node is left out."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from controller.fleet.facts import Facts, set_time, state_of
from controller.fleet.layers.attempts import Attempt, attempts_in, belongs_to, rank_of
from controller.fleet.rollout.attempts import UNAVAILABLE, UNSUCCESSFUL, Observation, State
from controller.fleet.rollout.demands import Declaration
from controller.fleet.rollout.history import in_progress, last_of, undone_by
from controller.fleet.rollout.undoing import (
    is_downgrade,
    layer_before,
    layer_undoing,
    why_no_way_back,
    with_earlier,
)
from controller.fleet.rollout.wanted import Report, Wanted, report_of, steps_of, wanted_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.applications import why_impossible
from controller.fleet.twin.domain_rules import approval_domain_of
from controller.fleet.twin.drift_waivers import UPDATER_FIELD
from controller.fleet.twin.effective import (
    EffectiveState,
    declared_in,
    effective_state,
    policies_along,
    versions_in,
)
from controller.fleet.twin.software import releases_in, uncovered_purge
from federation.events.aspects import PLACEMENT, ROLLOUT
from souverix.internal.v1 import facts_pb2
from souverix.v1 import node_pb2

#: Attempts that a node keeps although they decide nothing. Each transition writes them all.
MAX_ATTEMPTS: Final = 16

#: Size of a node's attempts above which it keeps fewer, and above which it gets no further layer: they are one event.
USUAL_BYTES: Final = 64 * 1024
MAX_BYTES: Final = 224 * 1024

_TOO_LARGE: Final = f"the layers of its rollouts would be larger than {MAX_BYTES} bytes; declare the values in a policy"


class Laying:
    """Begins the attempts of one rollout in one domain. It caches what the nodes share, so use it for one decision."""

    def __init__(self, facts: Facts, domain: str, rollout: Declaration, now_ms: int) -> None:
        self._facts, self._domain, self._rollout, self._now_ms = facts, domain, rollout, now_ms
        self._target = rollout.target
        self._policies = policies_along(facts, domain)
        self._demanding = approval_domain_of(facts, domain)
        self._supply_policy = AdmissionPolicy(facts, 0)

    def begin(self, subject: str, wave: int, command_id: str = "") -> facts_pb2.NodeAttempts | None:
        """Returns the attempts of a node ("nodes/{id}") with the new one last; None if it cannot begin now.

        The new one is UPDATING, SKIPPED or SUPERSEDED. A rollout of a command gives its `command_id`. If the node's
        former domain has sent that command, its attempt is the new one.
        """
        rollout = self._rollout
        record = attempts_in(self._facts, self._domain, subject)
        report = report_of(self._facts, self._domain, subject)
        earlier, undone = last_of(record.attempts, rollout), undone_by(record.attempts, rollout)
        if in_progress(record.attempts) not in (None, earlier, undone):
            return None
        if (rollout.spec.undoes and undone is None) or not is_due(earlier, rollout):
            return None
        if command_id and earlier is None and (sent := self._sent_by_former_domain(subject)):
            record.attempts.append(sent)
            record.count += 1
            return record
        waves = rollout.spec.waves
        attempt = Attempt(
            rollout=rollout.name,
            target=self._target,
            first_rank=rollout.order.first_rank,
            round=rollout.order.round,
            update_round=rollout.order.round,
            wave=wave,
            is_wave_by_id=wave == len(waves) or not waves[wave].node_filter,
            state=facts_pb2.ROLLOUT_ATTEMPT_STATE_UPDATING,
            known_health=report.actual.runtime.health,
            command_id=command_id,
        )
        set_time(attempt.begin_time, self._now_ms)
        set_time(attempt.update_time, self._now_ms)
        # Not only the last ones: after a target that has failed or was skipped, the one before it is in force.
        replaced = [
            each
            for each in record.attempts
            if int(each.state) in UNAVAILABLE
            and (each == undone or belongs_to(each, rollout.name, attempt.first_rank))
        ]
        old = self._effective(subject, record.attempts)
        for each in replaced:
            attempt.known_health = each.known_health
            # A layer that the node never got is no state to fall back to.
            if not (each.has_succeeded or report.has(each.wanted, each.wanted_policy)):
                each.ClearField("layer")
            each.state = facts_pb2.ROLLOUT_ATTEMPT_STATE_SUPERSEDED
            each.reason = Observation.OVERRULED.value
            set_time(each.update_time, self._now_ms)
        if not command_id:
            self._lay(attempt, subject, record, old, report)
        self._forget_oldest(subject, record)
        if attempt.HasField("layer") and record.ByteSize() + attempt.ByteSize() > MAX_BYTES:
            _skip(attempt, _TOO_LARGE)
        if attempt.state == facts_pb2.ROLLOUT_ATTEMPT_STATE_SKIPPED:
            # The node stays as it is, so nothing is replaced.
            record = attempts_in(self._facts, self._domain, subject)
            self._forget_oldest(subject, record)
        record.attempts.append(attempt)
        record.count += 1
        return record

    def _sent_by_former_domain(self, subject: str) -> Attempt | None:
        """Returns an attempt from a domain that had not heard of the node's move. The mover will copy it only later."""
        placement = PLACEMENT.read(self._facts, self._domain, subject)
        former = placement.moved_from_domain if placement else ""
        if former not in state_of(self._facts).authority.records:
            return None
        last = last_of(attempts_in(self._facts, former, subject).attempts, self._rollout)
        return None if is_due(last, self._rollout) else last

    def _lay(
        self,
        attempt: Attempt,
        subject: str,
        record: facts_pb2.NodeAttempts,
        old: EffectiveState,
        report: Report,
    ) -> None:
        """Gives an attempt its layer, its way back, and what it wants of the node."""
        rollout = self._rollout
        if (undone := undone_by(record.attempts, rollout)) is not None:
            attempt.layer.CopyFrom(layer_undoing(undone, self._effective(subject, record.attempts)))
        else:
            attempt.layer.state.CopyFrom(rollout.spec.target)
        new = self._effective(subject, [*record.attempts, attempt])
        attempt.before.CopyFrom(layer_before(attempt, old, new, report))
        own = (e for e in record.attempts if belongs_to(e, rollout.name, attempt.first_rank))
        if first := next((each for each in own if each.HasField("before")), None):
            with_earlier(attempt.before, first.before)
        wanted, attempt.wanted_policy = wanted_of(new, attempt, report)
        attempt.wanted.extend(self._in_order(wanted, report))
        reason = next(filter(None, self._obstacles(attempt, record, old, new, report)), "")
        if reason := reason or self._why_unapproved(old, new, report):
            _skip(attempt, reason)
        elif not (wanted or attempt.wanted_policy):
            # It is laid all the same: it ends older declarations, so that the later ones count.
            attempt.ClearField("before")
            attempt.state = facts_pb2.ROLLOUT_ATTEMPT_STATE_SUPERSEDED
            deciding = sorted({new.steps[field][-1].source for field, _ in steps_of(new, attempt)})
            attempt.reason = f"{', '.join(deciding) or subject} was written later, and decides"
        elif old.desired != new.desired or not report.has(wanted, attempt.wanted_policy):
            # Otherwise nothing changes, so the next report can take minutes.
            attempt.known_report_time.SetInParent()
            attempt.known_report_time.MergeFrom(report.actual.report_time)

    def _obstacles(
        self,
        attempt: Attempt,
        record: facts_pb2.NodeAttempts,
        old: EffectiveState,
        new: EffectiveState,
        report: Report,
    ) -> Iterator[str]:
        """Yields why a node is left out, for people. Empty texts are no reasons."""
        layer = attempt.layer
        for field, version in versions_in(layer.state).items():
            if (attempt.rollout, field) in new.held_back:
                yield f"domain {self._domain} admits no version without a verified artifact, and {version} has none"
        for part in attempt.wanted:
            spec = new.desired.components.get(part.name, node_pb2.ComponentSpec())
            if part.updater or (spec.updater and report.component(part.name) is None):
                yield why_impossible(report.actual, part.name, spec.updater)
        steps = list(steps_of(new, attempt))
        yield uncovered_purge(old, new, {step.source for _, step in steps})
        if not (attempt.wanted or attempt.wanted_policy or layer.clears_policy):
            for field in sorted(set(declared_in(layer.state)) - {each for each, _ in steps}):
                if field.name == UPDATER_FIELD:
                    yield f"an enforced policy declares {field.component}"
                elif removal := new.steps.get(field._replace(name=UPDATER_FIELD)):
                    yield f"{removal[-1].source} removes {field.component}"
            if not steps and layer.restores:
                yield "it is not known what it had before"
            for field, _ in steps:
                if report.lacks(field.component):
                    yield f"it has no component {field.component}"
                if getattr((decider := new.steps[field][-1]).level, "enforced", False):
                    yield f"{decider.source} is enforced, and decides {field}"
        wanted, had = {e.name for e in attempt.wanted if e.version}, versions_in(old.desired)
        for field, version in versions_in(new.desired).items():
            # The end of the rollout's earlier layer can bring back a version that this one does not name.
            if field.component in wanted or version != had.get(field):
                yield self._why_not_back(attempt, record, report, field.component, version)

    def _why_unapproved(self, old: EffectiveState, new: EffectiveState, report: Report) -> str:
        """A target without versions needs no approval. But it ends the rollout's earlier layer, which may have some."""
        if self._rollout.revision.is_approved or not self._demanding:
            return ""
        had, has = (releases_in(each.desired, report.own_component) for each in (old, new))
        if added := has - had:
            return f"it would get {min(added)}, and domains/{self._demanding} demands approval for that"
        return ""

    def _why_not_back(
        self,
        attempt: Attempt,
        record: facts_pb2.NodeAttempts,
        report: Report,
        name: str,
        version: str,
    ) -> str:
        """Returns why a component must not go back to a version; empty if it may, or if that is no way back."""
        spec, running = self._rollout.spec, report.release(name)[0]
        is_earlier = is_downgrade(running, version)
        if not (is_earlier or (attempt.layer.restores and running != version)):
            return ""
        left, is_own, is_since_undone = [running], False, False
        for each in record.attempts:
            is_since_undone = is_since_undone or each.rollout == spec.undoes
            got = next((part.version for part in each.wanted if part.name == name), "")
            if got and (each.has_succeeded or each.HasField("layer")):
                is_own |= got == running and belongs_to(each, attempt.rollout, attempt.first_rank)
                if is_since_undone or (is_downgrade(got, version) and is_downgrade(running, got)):
                    left.append(got)
        component = name or report.own_component
        releases = ((component, e) for e in left if e != version and not is_downgrade(version, e))
        if reason := why_no_way_back(self._supply_policy, self._domain, releases):
            return reason
        if spec.allow_downgrade or attempt.layer.restores:
            return ""
        # What this rollout has brought is no reason against its next target.
        if is_own and not is_downgrade(_version_in(attempt.before.state, name), version):
            return ""
        return (
            f"{name or 'it'} runs the later version {running}, and the rollout allows no downgrade"
        )

    def _in_order(self, wanted: Wanted, report: Report) -> Wanted:
        """Returns the components in the order in which they change, each with its present health."""
        spec = self._rollout.spec
        order = list(spec.component_order)
        is_reversed = bool(spec.undoes) and not order
        if is_reversed:
            undone = ROLLOUT.read(self._facts, *spec.undoes.split("/", 2)[1:])
            order = list(undone.component_order) if undone is not None else []

        def place(part: facts_pb2.WantedComponent) -> tuple[int, str]:
            name = part.name or report.own_component
            return order.index(name) if name in order else len(order), part.name

        for part in wanted:
            part.known_health = (report.component(part.name) or node_pb2.ComponentState()).health
        return sorted(wanted, key=place, reverse=is_reversed)

    def _forget_oldest(self, subject: str, record: facts_pb2.NodeAttempts) -> None:
        """Makes room for one more attempt."""
        number = 0
        while number < len(record.attempts) - 1 and (
            len(record.attempts) >= MAX_ATTEMPTS or record.ByteSize() > USUAL_BYTES
        ):
            attempts = list(record.attempts)
            if self._is_needed(subject, attempts, oldest := attempts[number]):
                number += 1
                continue
            kind = "forgotten_command_rank" if oldest.command_id else "forgotten_target_rank"
            setattr(record, kind, max(getattr(record, kind), rank_of(oldest)))
            del record.attempts[number]

    def _is_needed(self, subject: str, attempts: Sequence[Attempt], attempt: Attempt) -> bool:
        """Tells whether an attempt takes a slot, decides something, or keeps its target from being tried again."""
        own = [each for each in attempts if each.rollout == attempt.rollout]
        if int(attempt.state) in UNAVAILABLE or (len(own) > 1 and attempt is own[-1]):
            return True
        # An attempt that can still fail covers nothing for good.
        settled = [e for e in attempts if e.has_succeeded or int(e.state) not in UNAVAILABLE]
        others = [each for each in settled if each is not attempt]
        return attempt.HasField("layer") and (
            self._effective(subject, others).desired != self._effective(subject, settled).desired
        )

    def _effective(self, subject: str, attempts: Sequence[Attempt]) -> EffectiveState:
        return effective_state(
            self._facts, self._domain, subject, self._policies, self._supply_policy, attempts
        )


def is_due(last: Attempt | None, rollout: Declaration) -> bool:
    """Tells whether a node is still to get the target of a rollout. `last` is from `last_of`."""
    if last is None or last.target != rollout.target:
        return True
    if last.state == State.SKIPPED.value:
        return last.update_round < rollout.order.round
    return int(last.state) in UNSUCCESSFUL and last.update_round < rollout.order.retry_round


def _skip(attempt: Attempt, reason: str) -> None:
    for name in ("layer", "before", "wanted", "wanted_policy"):
        attempt.ClearField(name)
    attempt.state, attempt.reason = facts_pb2.ROLLOUT_ATTEMPT_STATE_SKIPPED, reason


def _version_in(state: node_pb2.DesiredState, component: str) -> str:
    holder = state.components.get(component, node_pb2.ComponentSpec()) if component else state
    return holder.target_version
