"""Advances a node's steps based on its latest report."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, cast

from controller.fleet.assignment import evidence
from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.record import Assignment, Step, in_progress
from controller.fleet.assignment.states import (
    TRANSITIONS,
    UNAVAILABLE,
    UNSUCCESSFUL,
    Observation,
    State,
)
from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import command_facts, get_delivery
from controller.fleet.connectivity.schedule import max_connection_gap_ms
from controller.fleet.facts import Facts, set_time
from controller.fleet.rollouts.jobs import job_of
from controller.fleet.rollouts.runs import Run
from controller.fleet.rollouts.strategy import Limits, limits_of
from controller.fleet.supply.config_files import OTHER_LABELS, file_drifts
from federation.events.aspects import LINK_STATE
from federation.events.clock import MAX_AHEAD_MS
from souverix.internal.v1.assignment_pb2 import StepComponent, StepState
from souverix.v1 import connectivity_pb2, node_pb2, rollout_pb2

#: The maximum length of a node's own explanation in a step's reason.
MAX_DETAIL_LENGTH: Final = 400

#: How soon to look again for the heartbeat that completes a soak. Heartbeats cause no events.
HEARTBEAT_RECHECK_MS: Final = 2_000

#: The modes in which a node's report is up to date.
_CONNECTED = (connectivity_pb2.CONNECTIVITY_MODE_LIVE, connectivity_pb2.CONNECTIVITY_MODE_DELAYED)

_STARTS_SOAK = (Observation.TARGET_RUNNING, Observation.DONE)


class Followed(NamedTuple):
    """The result of `follow`."""

    record: Assignment
    #: Whether `record` must be written. Follow the node again after that.
    is_changed: bool
    #: When time alone can change the result, in milliseconds since the epoch. None: never.
    deadline_ms: int | None


def follow(
    facts: Facts,
    domain: str,
    subject: str,
    now_ms: int,
    was_just_heard: Callable[[], bool],
    assignments: Assignments | None = None,
) -> Followed:
    """Makes at most one transition in each step of a node ("nodes/{id}").

    `was_just_heard` returns whether the node's last heartbeat is recent. `assignments`, if given, must read the same
    facts and domain.
    """
    node = (assignments or Assignments(facts, domain)).of(subject)
    return _Follower(node, now_ms, was_just_heard).follow()


def needs_following(outline: bytes, assignments: Assignments) -> bool:
    """Returns whether a report can change a node's assignment, given the result of `record.outline_of`."""
    record = Assignment.FromString(outline)
    return bool(record.pending_components) or any(_is_active(e, assignments) for e in record.steps)


def limits_for(step: Step, assignments: Assignments) -> Limits:
    """Returns the soak time and timeout of a step. The defaults apply if its policy or job is unknown."""
    if history := assignments.histories.get(step.source):
        return limits_of(history.strategy)
    job = job_of(assignments.facts, step.source) if step.command_id else None
    return limits_of(job.spec.strategy if job else rollout_pb2.RolloutStrategy())


def _is_active(step: Step, assignments: Assignments) -> bool:
    """Returns whether a step can still change. After a rollout's completion, a new failure is only a health alert."""
    if step.state in UNAVAILABLE or step.state == State.EXCUSED.value:
        return True
    is_success = step.state == State.SUCCEEDED.value
    if step.HasField("expire_time"):
        job = job_of(assignments.facts, step.source) if is_success else None
        return job is not None and job.marks.stable_ms is None and not job.marks.has_abort
    history = assignments.staged.get(step.source)
    target = history.target if history else None
    if history is None or target is None or target.id != step.revision:
        return False
    if not (is_success and target.is_stable):
        return is_success or step.state in UNSUCCESSFUL
    owner = history.owner
    run = Run(owner, owner, history.subject).key_in(owner).read(assignments.facts)
    return run is None or run.target != target.id or not run.has_completed


class _Follower:
    """Follows one node at one point in time."""

    def __init__(self, node: AssignedNode, now_ms: int, was_just_heard: Callable[[], bool]) -> None:
        self._node, self._report = node, node.report
        self._now_ms, self._was_just_heard = now_ms, was_just_heard
        self._is_changed = False
        self._deadlines_ms: list[int] = []

    def follow(self) -> Followed:
        record = self._node.record
        for step in record.steps:
            if not _is_active(step, self._node.assignments):
                continue
            if step.state in (State.FAILED.value, State.EXCUSED.value):
                self._advance(step, self._observe_failed(step))
            elif step.has_succeeded:
                self._advance(step, self._observe_succeeded(step))
            else:
                self._advance(step, self._observe_open(step))
        if record.pending_components and not self._node.blocker:
            self._clear_applied_components()
        deadline_ms = min((ms for ms in self._deadlines_ms if ms > self._now_ms), default=None)
        return Followed(record, self._is_changed, deadline_ms)

    def _clear_applied_components(self) -> None:
        node, pending = self._node, self._node.record.pending_components
        remaining = [e.name for e in node.expected(node.rendered, pending) if not node.runs(e)]
        if len(remaining) < len(pending) and not evidence.is_changing(self._report):
            pending[:] = remaining
            self._is_changed = True

    def _advance(self, step: Step, observation: Observation | None) -> None:
        transition = observation and TRANSITIONS.get((State(step.state), observation))
        if not (observation and transition):
            return
        self._is_changed = True
        step.state = cast("StepState", transition.to.value)
        step.reason = observation.value
        set_time(step.update_time, self._now_ms)
        if transition.to is State.SUCCEEDED:
            step.has_succeeded = True
            step.ClearField("reason")
        elif transition.to in UNSUCCESSFUL and (details := self._details(step, observation)):
            step.reason += f": {details[:MAX_DETAIL_LENGTH]}"

    def _observe_open(self, step: Step) -> Observation | None:
        """Observes a step that holds a slot and has not succeeded yet."""
        node, report, now_ms = self._node, self._report, self._now_ms
        for time in (step.start_time, step.update_time):
            # The writer's clock was ahead. The step would neither soak nor time out until then.
            if time.ToMilliseconds() > now_ms + MAX_AHEAD_MS:
                set_time(time, now_ms)
                self._is_changed = True
        start_ms = step.start_time.ToMilliseconds()
        link = (
            LINK_STATE.read(node.facts, node.domain, node.subject) or connectivity_pb2.LinkState()
        )
        live_since_ms = link.since.ToMilliseconds() if link.mode in _CONNECTED else None
        if live_since_ms is not None:
            if live_since_ms > now_ms + MAX_AHEAD_MS:
                live_since_ms = start_ms
            self._deadlines_ms.append(max(live_since_ms, start_ms) + evidence.REACTION_MS)
        if not (step.command_id or self._refresh(step)):
            as_of = evidence.last_visit(step, link) or (now_ms, live_since_ms)
            if evidence.is_at_rest(step, report, *as_of):
                return Observation.OVERRIDDEN
        observed = self._observe_report(step, link, live_since_ms)
        is_live = live_since_ms is not None
        if step.command_id:
            observed = self._observe_command(step, observed, is_live=is_live)
        if step.state == State.SILENT.value and observed in _STARTS_SOAK and not is_live:
            # A report from before the node went silent does not show that it is back.
            is_back = link.last_seen_time.ToMilliseconds() > step.update_time.ToMilliseconds()
            return observed if is_back else None
        return observed

    def _observe_report(
        self, step: Step, link: connectivity_pb2.LinkState, live_since_ms: int | None
    ) -> Observation | None:
        report, now_ms = self._report, self._now_ms
        limits, differs = limits_for(step, self._node.assignments), self._has_other_content(step)
        if link.HasField("sync_interval"):
            # One visit delivers the update, and another shows that the node is healthy.
            limits = limits._replace(timeout_ms=limits.timeout_ms + 2 * max_connection_gap_ms(link))
            observed = evidence.observe_visits(
                step, report, limits, now_ms, link, has_other_content=differs
            )
        else:
            observed = evidence.observe(
                step, report, limits, now_ms, live_since_ms, has_other_content=differs
            )
            if observed is Observation.SOAKED and not self._was_just_heard():
                self._deadlines_ms.append(now_ms + HEARTBEAT_RECHECK_MS)
                observed = None
        self._deadlines_ms.append(evidence.overdue_at_ms(step, limits))
        if step.state == State.SOAKING.value:
            self._deadlines_ms.append(step.update_time.ToMilliseconds() + limits.soak_ms)
        return observed

    def _observe_command(
        self, step: Step, observed: Observation | None, *, is_live: bool
    ) -> Observation | None:
        """Observes a job's command. It stays in the domain that issued it, which the node may have left."""
        node = self._node
        domains = [domain for domain, _ in command_facts(node.facts, step.command_id)]
        domain = node.domain if node.domain in domains or not domains else domains[0]
        target = DeliveryTarget(domain, step.command_id, node.subject.partition("/")[2])
        delivery = get_delivery(node.facts, target)
        observed = evidence.observe_command(step, delivery, observed, is_live=is_live)
        is_open = step.state != State.SOAKING.value and observed in (None, Observation.OVERDUE)
        if is_open and is_live and node.domain not in domains:
            lost_ms = (
                step.start_time.ToMilliseconds() + limits_for(step, node.assignments).timeout_ms
            )
            if self._now_ms >= lost_ms:
                return Observation.RESULT_LOST
            self._deadlines_ms.append(lost_ms)
        return observed

    def _observe_succeeded(self, step: Step) -> Observation | None:
        """Looks for a late failure or a recovery. Degraded health is tolerated once the soak time has passed."""
        report, record = self._report, self._node.record
        if step.command_id and step != record.steps[-1]:
            return Observation.RECOVERED  # The node's health now reflects a later step.
        if evidence.is_changing(report) or in_progress(record) or not self._is_inspected(step):
            return None
        if not report.has(step.components):
            expected = self._node.expected(self._node.rendered, _names(step))
            if specs_of(expected) == specs_of(step.components):
                return Observation.TARGET_LOST
            # Another source has changed the spec since, so a new failure is not this step's.
            if evidence.has_failed(step, report):
                return None
            return Observation.RECOVERED if self._has_effect(step) else Observation.OVERRIDDEN
        if evidence.has_failed(step, report):
            return Observation.UNHEALTHY
        return Observation.TARGET_LOST if self._has_other_content(step) else Observation.RECOVERED

    def _observe_failed(self, step: Step) -> Observation | None:
        """Looks for a repair by another source, such as an override of the bad value."""
        node = self._node
        is_repaired = all(map(node.runs, node.expected(node.rendered, _names(step))))
        if not is_repaired or evidence.is_changing(self._report) or self._differing_files(step):
            return None
        return None if evidence.has_failed(step, self._report) else Observation.RECOVERED

    def _refresh(self, step: Step) -> bool:
        """Updates what a step expects after other sources changed its components.

        Returns False if the step's revision no longer has any effect on them, or if the step has taken the node down:
        a recovery with other values must not count in the revision's favor.
        """
        node = self._node
        expected = node.expected(node.rendered, _names(step))
        if specs_of(expected) == specs_of(step.components) or node.blocker:
            return True
        if step.state == State.STUCK.value or not (expected and self._has_effect(step)):
            return False
        earlier = {each.name: each for each in step.components}
        for each in expected:
            each.known_health = earlier[each.name].known_health
            each.had_failed = earlier[each.name].had_failed
        del step.components[:]
        step.components.extend(expected)
        self._is_changed = True
        return True

    def _has_effect(self, step: Step) -> bool:
        """Returns whether a step's revision still makes a difference to one of the step's components."""
        node, policy = self._node, step.source
        if policy not in node.assignments.staged or not node.holds(policy, step.revision):
            return False
        if step.revision == step.previous_revision:
            return True  # The step rolls back an unfinished update.
        before = node.render_with(policy, step.previous_revision).components
        after = node.rendered.components
        return any(name in after and after[name] != before.get(name) for name in _names(step))

    def _is_inspected(self, step: Step) -> bool:
        healths = [self._report.state_of(name).health for name in _names(step)]
        reported = [health for health in healths if health] or [self._report.actual.runtime.health]
        return node_pb2.RUNTIME_HEALTH_UNKNOWN not in reported

    def _has_other_content(self, step: Step) -> bool:
        return not all(map(self._node.runs, step.components)) or bool(self._differing_files(step))

    def _differing_files(self, step: Step) -> str:
        """Describes configuration files that differ from the target. A changed label is not the step's fault."""
        node, names = self._node, _names(step)
        if not (names and self._report.has(step.components)):
            return ""
        supply_policy, desired = node.assignments.supply_policy, node.effective.desired
        drifts = file_drifts(supply_policy, node.domain, node.subject, desired, self._report.actual)
        return "; ".join(
            f"{drift.field}: {drift.impact} ({drift.actual})"
            for name, drift in drifts
            if name in names and drift.impact != OTHER_LABELS
        )

    def _details(self, step: Step, observation: Observation) -> str:
        if observation is not Observation.TARGET_LOST:
            return evidence.reported_reason(step, self._report) or self._differing_files(step)
        for each in step.components:
            version = self._report.state_of(each.name).version
            if each.version not in ("", version):
                return f"{each.name} runs {version or 'no version'}"
        return self._differing_files(step) or "see its drift"


def _names(step: Step) -> list[str]:
    return [each.name for each in step.components]


def specs_of(components: Iterable[StepComponent]) -> list[tuple[str, ...]]:
    """Returns what components are expected to run, without their earlier health, for comparison."""
    return [(each.name, each.version, each.config_hash, each.updater) for each in components]
