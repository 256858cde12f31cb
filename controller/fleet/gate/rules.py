"""The table of reasons to wait, and the gate that applies it. The reference page "Waits" is generated from it."""

import enum
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.record import Step
from controller.fleet.assignment.redundancy_groups import FindLabelledNodes, GroupStatuses
from controller.fleet.gate import checks
from controller.fleet.gate.case import Case, Wait
from controller.fleet.gate.changes import PINS, ROLLBACKS, Change, ChangeKind, Stage, describe_step, find_urgent_specs
from controller.fleet.revisions.history import REVISION_ASPECTS
from controller.fleet.state_view import StateView
from federation.events import aspects
from federation.events.identifiers import Aspect
from souverix.v1 import drift_pb2
from souverix.v1.node_pb2 import ComponentSpec

#: How often to recheck a constraint on the battery charge or the connectivity, which can change without a commit.
CONSTRAINT_RECHECK_MS: Final = 60_000

#: Any upstream event can end a site's lag, so it is rechecked as often.
_POLLED_REASONS: Final = (drift_pb2.WAIT_REASON_CONSTRAINT, drift_pb2.WAIT_REASON_SITE_LAG)


class StepEffect(enum.Enum):
    """What a wait does to a recorded step. The values describe it in the reference."""

    WITHDRAWS = "is withdrawn"
    POSTPONES = "keeps its slot, and does not time out"
    NONE = "keeps its slot"


class Rule(NamedTuple):
    """One reason to wait."""

    check: Callable[[Case], Iterable[Wait]]
    #: The kinds of change that the reason stops, up to and including `last_stage`.
    stops: frozenset[ChangeKind]
    last_stage: Stage
    effect: StepEffect
    #: For the reference, when the reason applies, and what lifts it.
    cause: str
    lifted_by: str
    #: The records of the node, and those of its domains, that can start or end the wait.
    node_aspects: Sequence[Aspect] = ()
    domain_aspects: Sequence[Aspect] = ()


_K: Final = ChangeKind
_ALL: Final = frozenset(ChangeKind)
_POLICY_STEPS: Final = ROLLBACKS | {_K.STEP, _K.PIN}
#: The changes that no user has requested for this node in particular.
_AUTOMATIC: Final = frozenset({_K.STEP, _K.ROLLBACK, _K.EDIT, _K.JOB})
_ORDINARY: Final = _AUTOMATIC | {_K.REPAIR, _K.COMMAND}
_FORWARD: Final = frozenset({_K.STEP, _K.PIN, _K.JOB})

_RESTRICTIONS: Final[Sequence[Aspect]] = (aspects.DOMAIN_SPEC, aspects.ROLLOUT_EXCEPTION, *REVISION_ASPECTS)
_DECISIONS: Final[Sequence[Aspect]] = tuple(REVISION_ASPECTS)
_RELEASES: Final[Sequence[Aspect]] = (
    aspects.SUPPLY_POLICY,
    aspects.ARTIFACT,
    aspects.ARTIFACT_VERDICT,
    aspects.RELEASE_CLAIM,
)
_PROGRESS: Final[Sequence[Aspect]] = (aspects.NODE_ASSIGNMENT, aspects.ACTUAL_STATE)
_EXCEPTION: Final = "`rollout override`, or `--override-constraints` for a command"

#: The order is that in which statuses list the waits.
RULES: Final[dict[drift_pb2.WaitReason, Rule]] = {
    drift_pb2.WAIT_REASON_ASSIGNMENT: Rule(
        checks.check_assignment,
        _POLICY_STEPS | {_K.EDIT, _K.JOB},
        Stage.STARTED,
        StepEffect.NONE,
        "The controller cannot compute the node's spec, for example because a revision has not been replicated.",
        "the missing data, or a new revision",
        (aspects.NODE_ASSIGNMENT, aspects.PLACEMENT, aspects.NODE_SPEC, aspects.DESIRED_STATE),
        (aspects.STREAM_REVOKED, *REVISION_ASPECTS),
    ),
    drift_pb2.WAIT_REASON_APPROVAL: Rule(
        checks.check_approval,
        _FORWARD,
        Stage.PROPOSED,
        StepEffect.NONE,
        "The revision or job has no approval yet, or the certificate of the job's author is revoked.",
        "`rollout approve`",
        domain_aspects=_DECISIONS,
    ),
    drift_pb2.WAIT_REASON_ABORT: Rule(
        checks.check_abort,
        _FORWARD,
        Stage.RECORDED,
        StepEffect.WITHDRAWS,
        "The revision or job was aborted.",
        "`rollout retry`, or a new revision",
        domain_aspects=_DECISIONS,
    ),
    drift_pb2.WAIT_REASON_PAUSE: Rule(
        checks.check_pause,
        _FORWARD | {_K.EDIT},
        Stage.RECORDED,
        StepEffect.WITHDRAWS,
        "The rollout or unstaged policy is paused, or awaits the revision that merges concurrent edits.",
        "`rollout resume`, `rollout retry` after failures, or that revision",
        (aspects.DESIRED_STATE, aspects.ACTUAL_STATE),
        _DECISIONS,
    ),
    drift_pb2.WAIT_REASON_BRAKE: Rule(
        checks.check_brake,
        frozenset({_K.STEP, _K.EDIT}),
        Stage.RECORDED,
        StepEffect.WITHDRAWS,
        "The change of a policy without a strategy has failed on most of the controller's nodes that tried it.",
        "`rollout retry`, or a new revision",
        (aspects.DESIRED_STATE, aspects.ACTUAL_STATE),
        _DECISIONS,
    ),
    drift_pb2.WAIT_REASON_REPLACEMENT: Rule(
        checks.check_replacement,
        frozenset({_K.STEP, _K.EDIT, _K.JOB}),
        Stage.RECORDED,
        StepEffect.WITHDRAWS,
        "A newer revision gives the step's components another spec, the change would install values that an abort or "
        "an undo reverts, or the job has expired or was deleted.",
        "the node's next revision",
        (aspects.DESIRED_STATE, *_PROGRESS),
        _DECISIONS,
    ),
    drift_pb2.WAIT_REASON_RELEASE: Rule(
        checks.check_release,
        frozenset({_K.STEP, _K.PIN}),
        Stage.PROPOSED,
        StepEffect.NONE,
        "A release of the revision is missing or unverified, or has changed during the rollout.",
        "the release, or `rollout retry`",
        domain_aspects=_RELEASES,
    ),
    drift_pb2.WAIT_REASON_RESTORE_HOLD: Rule(
        checks.check_restore_hold,
        _POLICY_STEPS | {_K.EDIT},
        Stage.RECORDED,
        StepEffect.NONE,
        "The controller has lost the write that last changed the component.",
        "that write, or `command apply-desired --lift-hold`",
        (aspects.RESTORE_HOLD, aspects.NODE_SPEC, *_PROGRESS),
    ),
    drift_pb2.WAIT_REASON_BACKLOG_HOLD: Rule(
        checks.check_backlog_hold,
        _ALL,
        Stage.STARTED,
        StepEffect.POSTPONES,
        "The change has arrived with an incomplete sync backlog or bundle.",
        "the rest of it, or `command apply-desired --lift-hold`",
        (aspects.BACKLOG_LIFT,),
    ),
    drift_pb2.WAIT_REASON_SITE_LAG: Rule(
        checks.check_site_lag,
        frozenset({_K.STEP, _K.EDIT}),
        Stage.PROPOSED,
        StepEffect.NONE,
        "The node has arrived with a version or configuration that may come from a newer revision of its policy.",
        "that revision, newer data from the policy's domain, an override, or the site's own policy",
        (aspects.PLACEMENT, aspects.DESIRED_STATE, *_PROGRESS),
        (aspects.REPORT_STALL, *_DECISIONS),
    ),
    drift_pb2.WAIT_REASON_GUARD: Rule(
        checks.check_guard,
        _POLICY_STEPS | {_K.EDIT},
        Stage.RECORDED,
        StepEffect.NONE,
        "The spec is unsafe for the component. For example, it would undo an irreversible release.",
        "another spec, or a verified artifact",
        (aspects.DESIRED_STATE, *_PROGRESS),
        _RELEASES,
    ),
    drift_pb2.WAIT_REASON_QUARANTINE: Rule(
        checks.check_quarantine,
        _ORDINARY | {_K.EMERGENCY},
        Stage.STARTED,
        StepEffect.WITHDRAWS,
        "The node is quarantined, retired, or in an emergency decommissioning.",
        "`set lifecycle NODE release-from-quarantine`",
        (aspects.LIFECYCLE,),
    ),
    drift_pb2.WAIT_REASON_MAINTENANCE: Rule(
        checks.check_maintenance,
        _AUTOMATIC | {_K.REPAIR},
        Stage.STARTED,
        StepEffect.WITHDRAWS,
        "The node is in maintenance, or in a graceful decommissioning.",
        "the end of the maintenance",
        (aspects.LIFECYCLE,),
    ),
    drift_pb2.WAIT_REASON_OBSERVE_ONLY: Rule(
        checks.check_observe_only,
        _ORDINARY | PINS | {_K.EMERGENCY, _K.DECOMMISSIONING},
        Stage.STARTED,
        StepEffect.WITHDRAWS,
        "One of the node's domains is observe-only.",
        "`set domain --no-observe-only`",
        domain_aspects=(aspects.DOMAIN_SPEC,),
    ),
    drift_pb2.WAIT_REASON_FREEZE: Rule(
        checks.check_freezes,
        _ORDINARY | PINS | {_K.EMERGENCY, _K.DECOMMISSIONING},
        Stage.STARTED,
        StepEffect.WITHDRAWS,
        "One of the node's domains is frozen.",
        f"the end of the freeze, {_EXCEPTION}, if the user may lift that freeze",
        domain_aspects=_RESTRICTIONS,
    ),
    drift_pb2.WAIT_REASON_WINDOW: Rule(
        checks.check_windows,
        _ORDINARY,
        Stage.STARTED,
        StepEffect.WITHDRAWS,
        "A maintenance window is closed, or the change would not finish before a window ends or a freeze begins.",
        f"the next window, {_EXCEPTION}",
        (aspects.DESIRED_STATE, aspects.NODE_SPEC),
        _RESTRICTIONS,
    ),
    drift_pb2.WAIT_REASON_CONSTRAINT: Rule(
        checks.check_conditions,
        _ORDINARY,
        Stage.STARTED,
        StepEffect.WITHDRAWS,
        "The node lacks the battery charge or the connectivity that a constraint requires.",
        f"the node's recovery, {_EXCEPTION}",
        (aspects.DESIRED_STATE, aspects.NODE_SPEC, aspects.ACTUAL_STATE, aspects.LINK_STATE),
        _RESTRICTIONS,
    ),
    drift_pb2.WAIT_REASON_VERSION_SKEW: Rule(
        checks.check_version_skew,
        (_ORDINARY | {_K.PIN}) - {_K.ROLLBACK},
        Stage.RECORDED,
        StepEffect.WITHDRAWS,
        "A constraint, freeze, strategy or job has settings from a newer release.",
        f"an upgrade of the controller, {_EXCEPTION}",
        (aspects.DESIRED_STATE, aspects.NODE_SPEC),
        _RESTRICTIONS,
    ),
    drift_pb2.WAIT_REASON_OFFLINE: Rule(
        checks.check_offline,
        _ALL - PINS - {_K.URGENT_ROLLBACK},
        Stage.RECORDED,
        StepEffect.NONE,
        "The node is not connected, or has never reported.",
        "the node's next connection",
        (aspects.LINK_STATE, aspects.ACTUAL_STATE),
    ),
    drift_pb2.WAIT_REASON_OTHER_UPDATE: Rule(
        checks.check_other_updates,
        _POLICY_STEPS | {_K.JOB},
        Stage.PROPOSED,
        StepEffect.NONE,
        "Another policy or job is updating the node.",
        "the end of that update. A change that interrupts soaks does not wait for its soak time",
        (aspects.NODE_ASSIGNMENT,),
        _RESTRICTIONS,
    ),
    drift_pb2.WAIT_REASON_SOAK: Rule(
        checks.check_soak,
        (_POLICY_STEPS - PINS) | {_K.EDIT},
        Stage.STARTED,
        StepEffect.POSTPONES,
        "The component is soaking an earlier update.",
        "the end of the soak, an abort, an undo, or `rollout override`",
        _PROGRESS,
        (aspects.STREAM_REVOKED, *_RESTRICTIONS),
    ),
    drift_pb2.WAIT_REASON_FAILURE: Rule(
        checks.check_failure,
        frozenset({_K.EDIT}),
        Stage.PROPOSED,
        StepEffect.NONE,
        "The component's update has failed, during its soak time or before.",
        "`rollout retry`, `rollout abort`, or another spec",
        (aspects.DESIRED_STATE, *_PROGRESS),
        _DECISIONS,
    ),
    drift_pb2.WAIT_REASON_SLOT: Rule(
        checks.check_queue,
        frozenset({_K.EDIT}),
        Stage.PROPOSED,
        StepEffect.NONE,
        "A retag, or the end of observe-only mode, a restore hold or a block, changes a staged policy's component.",
        "the node's step in that policy's rollout, or an override of the version",
        (aspects.DESIRED_STATE, *_PROGRESS),
        (aspects.CONTROLLER_BUILD, *_DECISIONS),
    ),
    drift_pb2.WAIT_REASON_GROUP: Rule(
        checks.check_group,
        _ORDINARY | {_K.URGENT_ROLLBACK, _K.EMERGENCY},
        Stage.RECORDED,
        StepEffect.WITHDRAWS,
        "Too many other members of the node's redundancy group are unavailable.",
        "their return, or `rollout override --group`",
        (aspects.NODE_SPEC, aspects.ACTUAL_STATE),
        _RESTRICTIONS,
    ),
    drift_pb2.WAIT_REASON_WITHDRAWAL: Rule(
        checks.check_withdrawal,
        (_POLICY_STEPS - PINS) | {_K.JOB},
        Stage.RECORDED,
        StepEffect.NONE,
        "The step is being withdrawn for one of the other reasons.",
        "the node's confirmation, after which a new step can start",
        (aspects.NODE_ASSIGNMENT,),
    ),
}

#: The records after whose change a node, or all nodes of a subtree, must be judged again.
NODE_ASPECTS: Final = frozenset(aspect for rule in RULES.values() for aspect in rule.node_aspects)
DOMAIN_ASPECTS: Final = frozenset(aspect for rule in RULES.values() for aspect in rule.domain_aspects)

_CHECKS: Final = {
    (kind, stage): [rule.check for rule in RULES.values() if kind in rule.stops and stage <= rule.last_stage]
    for kind in ChangeKind
    for stage in Stage
}

#: The reasons whose checks do not read the change's revision or job, and so also work before that is written.
_PLANNED_REASONS: Final = (
    drift_pb2.WAIT_REASON_BACKLOG_HOLD,
    drift_pb2.WAIT_REASON_QUARANTINE,
    drift_pb2.WAIT_REASON_MAINTENANCE,
    drift_pb2.WAIT_REASON_OBSERVE_ONLY,
    drift_pb2.WAIT_REASON_FREEZE,
    drift_pb2.WAIT_REASON_WINDOW,
    drift_pb2.WAIT_REASON_CONSTRAINT,
    drift_pb2.WAIT_REASON_VERSION_SKEW,
    drift_pb2.WAIT_REASON_OFFLINE,
    drift_pb2.WAIT_REASON_GROUP,
)


class Verdict(NamedTuple):
    """The gate's answer for one change."""

    waits: list[Wait]
    #: When the answer can change although no record does, in milliseconds since the epoch, or None.
    recheck_ms: int | None


class Gate:
    """Judges changes as of `now_ms`. An instance caches the state of groups, so it must not outlive a commit.

    `has_links` is whether the caller is connected to the nodes that it asks about, which the log may not show yet.
    """

    def __init__(self, state_view: StateView, find_nodes: FindLabelledNodes, now_ms: int, *, has_links: bool = False):
        self.now_ms, self._has_links = now_ms, has_links
        self.groups = GroupStatuses(state_view, find_nodes)

    def find_waits(self, node: AssignedNode, change: Change) -> list[Wait]:
        """Returns every reason why a change may not start on a node now."""
        return _run_checks(Case(node, change, self.now_ms, self.groups, has_link=self._has_links))

    def find_planned_waits(self, node: AssignedNode, change: Change) -> list[Wait]:
        """Like `find_waits`, for a step of a revision or job that does not exist yet. See `_PLANNED_REASONS`."""
        case = Case(node, change, self.now_ms, self.groups, has_link=self._has_links)
        rules = (RULES[reason] for reason in _PLANNED_REASONS)
        return [wait for rule in rules if change.kind in rule.stops for wait in rule.check(case)]

    def find_limited_specs(self, node: AssignedNode, step: Step) -> dict[str, ComponentSpec]:
        """Returns the specs that a step delivers instead of the assigned ones, because only a rollback may start."""
        if not (specs := find_urgent_specs(node, step)):
            return {}
        waits = self.find_waits(node, describe_step(node, step)._replace(kind=ChangeKind.ROLLBACK))
        rules = (RULES[wait.reason] for wait in waits if wait.reason != drift_pb2.WAIT_REASON_OFFLINE)
        return specs if any(ChangeKind.URGENT_ROLLBACK not in rule.stops for rule in rules) else {}

    def judge(self, node: AssignedNode, change: Change) -> Verdict:
        """Like `find_waits`, but also says when to ask again."""
        case = Case(node, change, self.now_ms, self.groups, has_link=self._has_links)
        waits = _run_checks(case)
        times_ms = [wait.end_ms for wait in waits]
        if any(wait.reason in _POLLED_REASONS for wait in waits):
            times_ms.append(self.now_ms + CONSTRAINT_RECHECK_MS)
        if change.kind in RULES[drift_pb2.WAIT_REASON_FREEZE].stops:
            times_ms += (case.restrictions.exception_end_ms, change.job.expire_ms if change.job else None)
            times_ms.append(case.closing_ms)
        return Verdict(waits, min((ms for ms in times_ms if ms is not None and ms > self.now_ms), default=None))

    def find_deadline_ms(self, node: AssignedNode, change: Change) -> int | None:
        """Returns the time from which a window or a known freeze stops a change, or None if none ever does.

        The change carries this time, so that a node without a link drops it when the gate would have withdrawn it.
        The end of an exception is a deadline only if the restrictions that return then stop the change.
        """
        at_ms = self.now_ms
        while change.kind in RULES[drift_pb2.WAIT_REASON_FREEZE].stops:
            case = Case(node, change, at_ms, self.groups, has_link=self._has_links)
            if case.restrictions.levels and (case.next_period is None or case.next_period.start_ms > at_ms):
                return at_ms
            closing_ms, exception_end_ms = case.closing_ms, case.restrictions.exception_end_ms
            if exception_end_ms is None or (closing_ms is not None and closing_ms <= exception_end_ms):
                return closing_ms
            at_ms = exception_end_ms
        return None


def _run_checks(case: Case) -> list[Wait]:
    return [wait for check in _CHECKS[case.change.kind, case.change.stage] for wait in check(case)]
