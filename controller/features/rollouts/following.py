"""Moves the attempts of a node on, by its newest report."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from controller.fleet.command.delivery import Target
from controller.fleet.command.messages import command_facts, delivery_to
from controller.fleet.facts import Facts, set_time
from controller.fleet.layers.attempts import Attempt, attempts_in, belongs_to
from controller.fleet.rollout.attempts import (
    IN_PROGRESS,
    TRANSITIONS,
    UNAVAILABLE,
    UNSUCCESSFUL,
    Observation,
    State,
    limits_of,
)
from controller.fleet.rollout.evidence import (
    HEALTHS,
    is_at_rest,
    is_changing,
    last_visit,
    observe,
    observe_command,
    observe_visits,
    reported_reason,
)
from controller.fleet.rollout.history import place_of, spec_of
from controller.fleet.rollout.orders import strictest_order
from controller.fleet.rollout.wanted import Wanted, keeps_values, report_of, wanted_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.config_files import OTHER_LABELS, file_drifts, may_have_files
from controller.fleet.supply.installed import has_other_content
from controller.fleet.twin.effective import EffectiveState, effective_state
from federation.events.aspects import LINK_STATE, ROLLOUT_ORDER
from federation.events.clock import MAX_AHEAD_MS
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2
from souverix.v1 import connectivity_pb2, node_pb2

#: Most characters of a node's own explanation in a reason. A node keeps many attempts in one event.
MAX_DETAIL_LENGTH = 400

#: Modes in which what a node reports is current.
_LINKED = (connectivity_pb2.CONNECTIVITY_MODE_LIVE, connectivity_pb2.CONNECTIVITY_MODE_DELAYED)

#: Observations with which a soak time begins.
_PROMISING = (Observation.TARGET_IN_FORCE, Observation.DONE)

_WITHOUT_EFFECT = (State.FAILED, State.SKIPPED)


def follow(
    facts: Facts, domain: str, subject: str, now_ms: int, was_just_heard: Callable[[], bool]
) -> tuple[facts_pb2.NodeAttempts, bool]:
    """Returns the attempts of a node after at most one transition of each, and whether they differ from the recorded
    ones. `was_just_heard` tells whether a linked node has given a sign of life now.
    """
    record = attempts_in(facts, domain, subject)
    if not record.attempts:
        return record, False
    node = _Node(facts, domain, subject, record, now_ms)
    # The newest first: if it withdraws its layer, those before it decide again.
    attempts, seen = list(record.attempts), set[str]()
    for number in reversed(range(len(attempts))):
        attempt, later = attempts[number], attempts[number + 1 :]
        is_replaced = attempt.rollout in seen and any(
            belongs_to(attempt, each.rollout, each.first_rank) for each in _kept(later)
        )
        seen.add(attempt.rollout)
        if is_replaced and int(attempt.state) in UNAVAILABLE:
            # It is from a concurrent record, of which the writer of the later attempt did not know.
            node.move(attempt, Observation.OVERRULED)
        if is_replaced or int(attempt.state) in _WITHOUT_EFFECT:
            continue
        if attempt.has_succeeded:
            node.move(attempt, node.observe_succeeded(attempt, later))
        elif int(attempt.state) in UNAVAILABLE:
            node.move(attempt, node.observe_open(attempt, was_just_heard))
        elif node.has_surfaced(attempt):
            # No slot was taken for it, and no wave has counted it. Its rollout begins it like any other.
            del record.attempts[number], attempts[number]
            node.is_changed = True
    return record, node.is_changed


def _kept(attempts: Sequence[Attempt]) -> list[Attempt]:
    return [each for each in attempts if int(each.state) not in _WITHOUT_EFFECT]


class _Node:
    """What is known of one node now."""

    def __init__(
        self, facts: Facts, domain: str, subject: str, record: facts_pb2.NodeAttempts, now_ms: int
    ) -> None:
        self._facts, self._domain, self._subject = facts, domain, subject
        self._record, self._now_ms = record, now_ms
        self._report = report_of(facts, domain, subject)
        self.is_changed = False

    def move(self, attempt: Attempt, observation: Observation | None) -> None:
        """Makes the transition that an observation causes, if any."""
        transition = observation and TRANSITIONS.get((State(attempt.state), observation))
        if not (observation and transition):
            return
        self.is_changed = True
        attempt.state = transition.to.value  # type: ignore[assignment]
        attempt.reason = observation.value
        set_time(attempt.update_time, self._now_ms)
        if transition.to in UNSUCCESSFUL:
            order = strictest_order(self._facts, Key(*place_of(attempt), ROLLOUT_ORDER))
            attempt.update_round = max(attempt.round, order.round)
            if details := self._details(attempt, observation):
                attempt.reason += f": {details[:MAX_DETAIL_LENGTH]}"
        elif transition.to is State.SUCCEEDED:
            attempt.has_succeeded = True
            attempt.ClearField("reason")
        if transition.to is State.FAILED:
            attempt.ClearField("layer")
            attempt.ClearField("before")

    def observe_open(
        self, attempt: Attempt, was_just_heard: Callable[[], bool]
    ) -> Observation | None:
        """Returns what is new about an attempt that has not succeeded yet."""
        facts, report, now_ms = self._facts, self._report, self._now_ms
        for time in (attempt.begin_time, attempt.update_time):
            # A clock was ahead. The attempt would neither soak nor time out until that time has come.
            if time.ToMilliseconds() > now_ms + MAX_AHEAD_MS:
                set_time(time, now_ms)
                self.is_changed = True
        link = LINK_STATE.read(facts, self._domain, self._subject)
        live_since_ms = link.since.ToMilliseconds() if link and link.mode in _LINKED else None
        if live_since_ms is not None and live_since_ms > now_ms + MAX_AHEAD_MS:
            live_since_ms = attempt.begin_time.ToMilliseconds()
        # Later declarations can change other keys of a document, and then the node is sent those too.
        is_moot = not (attempt.command_id or self._has_target(attempt) or self._refresh(attempt))
        if is_moot:
            known = (link and last_visit(attempt, link)) or (now_ms, live_since_ms)
            if is_at_rest(attempt, report, *known):
                return Observation.OVERRULED
        limits, differs = limits_of(spec_of(facts, attempt)), self._has_other_content(attempt)
        if link is not None and link.HasField("sync_interval"):
            observed = observe_visits(
                attempt, report, limits, now_ms, link, has_other_content=differs
            )
        else:
            observed = observe(
                attempt, report, limits, now_ms, live_since_ms, has_other_content=differs
            )
            if observed is Observation.SOAKED and not was_just_heard():
                observed = None
        is_live = live_since_ms is not None
        if attempt.command_id:
            observed = self._observe_command(attempt, observed, is_live=is_live)
        if attempt.state == State.SILENT.value and observed in _PROMISING and not is_live:
            # What was known when it fell silent does not show that it is back.
            seen_ms = link.last_seen_time.ToMilliseconds() if link else 0
            return observed if seen_ms > attempt.update_time.ToMilliseconds() else None
        return observed

    def observe_succeeded(self, attempt: Attempt, later: Sequence[Attempt]) -> Observation | None:
        """Returns what is new about an attempt that has succeeded once. `later` are the attempts after it."""
        if attempt.command_id:
            if _kept(later):
                return Observation.RECOVERED
        elif not self._has_target(attempt):
            if attempt.state == State.SUPERSEDED.value or not self._is_inspected(attempt):
                return None
            effective = self._effective()
            wanted, policy = wanted_of(effective, attempt, self._report)
            if not (wanted or policy):
                return Observation.OVERRULED
            for part in wanted:
                # Other keys may lag behind, or have drifted. That says nothing about this rollout.
                is_own = part.config_hash and not part.name
                if is_own and keeps_values(effective, attempt, self._report):
                    part.config_hash = self._report.actual.config_hash
            if not self._report.has(wanted, policy):
                return None if self._is_disturbed(later) else Observation.TARGET_LOST
            self._note(attempt, wanted, policy)
        if self._is_disturbed(later) or not self._is_inspected(attempt):
            return None
        components = (self._report.component(each.name) for each in attempt.wanted)
        healths = [each.health for each in components if each and each.health in HEALTHS]
        # A lasting rollout outlives many passing troubles. So only a failure counts against it.
        if node_pb2.RUNTIME_HEALTH_FAILED in (healths or [self._report.actual.runtime.health]):
            return Observation.UNHEALTHY
        return (
            Observation.TARGET_LOST if self._has_other_content(attempt) else Observation.RECOVERED
        )

    def has_surfaced(self, attempt: Attempt) -> bool:
        """Tells whether a layer decides something now that was covered from its beginning."""
        if attempt.wanted or attempt.wanted_policy or not attempt.HasField("layer"):
            return False
        return any(wanted_of(self._effective(), attempt, self._report))

    def _is_disturbed(self, later: Sequence[Attempt]) -> bool:
        return is_changing(self._report) or any(int(each.state) in IN_PROGRESS for each in later)

    def _observe_command(
        self, attempt: Attempt, observed: Observation | None, *, is_live: bool
    ) -> Observation | None:
        """A command stays in the domain that has issued it. A node can leave that one before its result is known."""
        node = self._subject.partition("/")[2]
        domains = [domain for domain, _ in command_facts(self._facts, attempt.command_id)]
        domain = self._domain if self._domain in domains or not domains else domains[0]
        delivery = delivery_to(self._facts, Target(domain, attempt.command_id, node))
        observed = observe_command(attempt, delivery, observed, is_live=is_live)
        is_open = attempt.state != State.SOAKING.value and observed in (None, Observation.OVERDUE)
        if is_open and is_live and self._domain not in domains:
            waited_ms = self._now_ms - attempt.begin_time.ToMilliseconds()
            if waited_ms >= limits_of(spec_of(self._facts, attempt)).timeout_ms:
                return Observation.RESULT_LOST
        return observed

    def _has_target(self, attempt: Attempt) -> bool:
        return self._report.has(attempt.wanted, attempt.wanted_policy)

    def _is_inspected(self, attempt: Attempt) -> bool:
        components = [self._report.component(each.name) for each in attempt.wanted]
        healths = [each.health for each in components if each] or [
            self._report.actual.runtime.health
        ]
        return node_pb2.RUNTIME_HEALTH_UNKNOWN not in healths

    def _refresh(self, attempt: Attempt) -> bool:
        """Notes what the attempt wants by the present declarations. Returns False if that is nothing."""
        return self._note(attempt, *wanted_of(self._effective(), attempt, self._report))

    def _note(self, attempt: Attempt, wanted: Wanted, policy: str) -> bool:
        if (wanted or policy) and (wanted, policy) != (list(attempt.wanted), attempt.wanted_policy):
            del attempt.wanted[:]
            attempt.wanted.extend(wanted)
            attempt.wanted_policy, self.is_changed = policy, True
        return bool(wanted or policy)

    def _effective(self) -> EffectiveState:
        return effective_state(
            self._facts, self._domain, self._subject, attempts=self._record.attempts
        )

    def _has_other_content(self, attempt: Attempt) -> bool:
        own = self._report.own_component
        versions = {each.name or own: each.version for each in attempt.wanted if each.version}
        is_other = has_other_content(self._facts, self._domain, self._report.actual, versions)
        return is_other or bool(self._other_files(attempt))

    def _other_files(self, attempt: Attempt) -> str:
        """Says which files are not those of the target; empty if all are. A later label is no fault of a rollout."""
        actual, own = self._report
        if not (may_have_files(actual) and self._report.has(attempt.wanted, "")):
            return ""
        wanted = {each.name or own for each in attempt.wanted}
        supply_policy, desired = AdmissionPolicy(self._facts, 0), self._effective().desired
        return "; ".join(
            f"{drift.field}: {drift.impact} ({drift.actual})"
            for name, drift in file_drifts(
                supply_policy, self._domain, self._subject, desired, actual
            )
            if name in wanted and drift.impact != OTHER_LABELS
        )

    def _details(self, attempt: Attempt, observation: Observation) -> str:
        if observation is not Observation.TARGET_LOST:
            return reported_reason(attempt, self._report) or self._other_files(attempt)
        if files := self._other_files(attempt):
            return files
        for each in attempt.wanted:
            version, _ = self._report.release(each.name)
            if each.version not in ("", version):
                return f"{each.name or 'it'} runs {version or 'no version'}"
        return "see its drift"
