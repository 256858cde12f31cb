"""Finds the problems of a node. `twin_signals.py` reads the data from the facts."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from controller.fleet.attention.conditions import CheckResult, Condition, Kind, Severity
from controller.fleet.attention.rules import Limits
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.facts import some_of
from controller.fleet.lifecycle.stages import MAINTENANCE, Stage
from controller.fleet.twin.node import DROPS_MATTER_S
from souverix.formatting import format_exact_duration
from souverix.v1 import node_pb2, observation_pb2

_DECOMMISSIONING: Final = (Stage.DECOMMISSIONING_GRACEFUL, Stage.DECOMMISSIONING_EMERGENCY)

#: Stages in which somebody works on the node, or the node has left. Drift and lost connectivity are then expected.
NOT_IN_SERVICE: Final = frozenset({*MAINTENANCE, *_DECOMMISSIONING, Stage.UPDATE, Stage.RETIRED})

#: How many fields a text names.
NAMED_FIELDS = 3

#: How an update can end without success, and what this means for the component.
UNSUCCESSFUL_UPDATES: Final = {
    node_pb2.UPDATE_STATE_STUCK: "did not work with {}, and the previous state could not be put back",
    node_pb2.UPDATE_STATE_ROLLED_BACK: "did not work with {}, and it was rolled back",
    node_pb2.UPDATE_STATE_FAILED: "did not get {}",
    node_pb2.UPDATE_STATE_UNDONE: "does not keep {}",
}


@dataclass(frozen=True, slots=True)
class DriftSignal:
    """The drift of a node."""

    severity: Severity
    #: Sum of the weights of all differences, and the weight of the worst.
    score: float
    worst_weight: float
    #: The differing fields, the worst first.
    fields: tuple[str, ...]
    #: When the governing declarations were written, or when the node last applied something, whichever is later.
    since_ms: int


@dataclass(frozen=True, slots=True)
class WaiverSignal:
    """A waiver whose drift still exists."""

    expire_ms: int
    field: str
    reason: str


@dataclass(frozen=True, slots=True)
class UpdateSignal:
    """A component whose last update is not in force."""

    #: How the update ended.
    state: node_pb2.UpdateState
    since_ms: int
    component: str
    #: The version to install; empty if only the configuration was to change.
    version: str
    reason: str


@dataclass(frozen=True, slots=True)
class AttestationSignal:
    """A node that must attest, but is not verified. `failed`: its measurements contradict the expected ones."""

    failed: bool
    since_ms: int
    message: str


@dataclass(frozen=True, slots=True)
class NodeSignals:
    """The data about one node. Times are milliseconds since the epoch; `..._since_ms`: when a mode or stage began."""

    subject: str
    domain: str
    mode: Mode = Mode.UNKNOWN
    mode_since_ms: int = 0
    #: Why it has this mode.
    mode_reason: str = ""
    #: Number of reports that waited at the node when it entered the mode.
    backlog: int = 0
    #: Times of recent mode changes, in order.
    mode_changes_ms: Sequence[int] = ()
    stage: Stage = Stage.PROVISIONING
    stage_since_ms: int = 0
    stage_reason: str = ""
    exit_condition: str = ""
    #: It has not confirmed that it has wiped itself.
    wipe_not_confirmed: bool = False
    #: When the maintenance ends.
    stage_end_ms: int | None = None
    #: The node itself reports that it is degraded, or has failed.
    degraded: bool = False
    failed: bool = False
    health_reason: str = ""
    #: When the last report took effect, and when the node made it, by the node's clock. None: it never reported.
    report_ms: int | None = None
    node_clock_ms: int | None = None
    drift: DriftSignal | None = None
    #: When time alone can change the drift. None: never.
    drift_until_ms: int | None = None
    waiver: WaiverSignal | None = None
    #: None: no update has failed, or the node is as desired without it.
    update: UpdateSignal | None = None
    #: When a second domain claimed the node. None: there is no such claim.
    claimed_twice_ms: int | None = None
    #: When an agent was refused that claimed to be this node's, and why. None: no such incident is open.
    refused_ms: int | None = None
    refusal_reason: str = ""
    #: None: all of its reports were recorded as they came.
    dropped: observation_pb2.DroppedReports | None = None
    #: None: the node is verified, nothing is expected of it, or its domain does not ask for attention on failure.
    attestation: AttestationSignal | None = None
    #: The version that it runs, and the one that it should run, if no verified artifact covers them. Empty: they are
    #: verified, or the domain's admission policy is off.
    runs_unverified: str = ""
    wants_unverified: str = ""


def check_node(node: NodeSignals, limits: Limits, now_ms: int) -> CheckResult:
    """Returns the problems of a node."""
    evaluator = _NodeEvaluator(node, limits, now_ms)
    evaluator.lifecycle()
    if node.stage not in NOT_IN_SERVICE:
        evaluator.connectivity()
        if node.stage is not Stage.QUARANTINED:
            evaluator.health()
            evaluator.drift()
            evaluator.update()
        evaluator.supply_chain()
        evaluator.waiver()
        evaluator.clock()
    evaluator.identity()
    evaluator.reports()
    evaluator.attestation()
    return CheckResult(
        tuple(evaluator.found), min((at for at in evaluator.later if at > now_ms), default=None)
    )


class _NodeEvaluator:
    """Collects the problems of one node. `later` holds the times at which others may begin."""

    def __init__(self, node: NodeSignals, limits: Limits, now_ms: int) -> None:
        self._node, self._limits, self._now_ms = node, limits, now_ms
        self._id = node.subject.partition("/")[2]
        reports = "report" if node.backlog == 1 else "reports"
        self._waiting = f"; {node.backlog} {reports} waited at it" if node.backlog else ""
        self.found: list[Condition] = []
        self.later: list[int] = []

    def _add(
        self,
        kind: Kind,
        since_ms: int,
        message: str,
        command: str = "",
        severity: Severity = Severity.MEDIUM,
        extent: float = 1.0,
    ) -> None:
        """Adds a problem. `command` is the next step; without it, this is to look at the node."""
        node, step = self._node, f"souverixctl {command or f'describe node {self._id}'}"
        self.found.append(
            Condition(kind, node.domain, node.subject, severity, since_ms, message, step, extent, 1)
        )

    def _lasts_too_long(self, since_ms: int, longest_s: float) -> bool:
        end_ms = since_ms + _ms(longest_s)
        self.later.append(end_ms)
        return self._now_ms >= end_ms

    def lifecycle(self) -> None:
        node, limits, since_ms = self._node, self._limits, self._node.stage_since_ms
        if node.stage is Stage.QUARANTINED:
            message = f"in quarantine: {node.stage_reason or 'no reason was given'}"
            message += f"; to leave it: {node.exit_condition}" if node.exit_condition else ""
            step = f"lifecycle {self._id} release-from-quarantine --reason TEXT"
            self._add(Kind.NODE_QUARANTINED, since_ms, message, step, Severity.HIGH)
        elif node.stage in MAINTENANCE and node.stage_end_ms is not None:
            if self._lasts_too_long(node.stage_end_ms, 0):
                message = "its maintenance is over by its time, and its controller has not ended it"
                step = f"lifecycle {self._id} leave-maintenance"
                self._add(Kind.MAINTENANCE_OVERDUE, node.stage_end_ms, message, step)
        elif node.stage is Stage.UPDATE:
            longest_s = limits.update_stuck_after_s
            if self._lasts_too_long(since_ms, longest_s):
                self._add(
                    Kind.UPDATE_STUCK,
                    since_ms,
                    f"updating for longer than {format_exact_duration(longest_s)}",
                )
        elif node.stage in _DECOMMISSIONING and node.wipe_not_confirmed:
            message = f"wipe not confirmed, after an emergency: {node.stage_reason}"
            self._add(Kind.WIPE_NOT_CONFIRMED, since_ms, message, severity=Severity.HIGH)
        elif node.stage in _DECOMMISSIONING:
            longest_s = limits.decommission_stuck_after_s
            if self._lasts_too_long(since_ms, longest_s):
                message = f"leaving service for longer than {format_exact_duration(longest_s)}"
                step = f"history {self._id} --lifecycle"
                self._add(Kind.DECOMMISSION_STUCK, since_ms, message, step, Severity.LOW)

    def connectivity(self) -> None:
        node, limits, since_ms = self._node, self._limits, self._node.mode_since_ms
        history = f"history {self._id} --connectivity"
        why = f"{node.mode_reason or 'no reason was recorded'}{self._waiting}"
        if node.mode is Mode.AUTONOMOUS:
            message = f"cut off, working on by itself: {why}"
            self._add(Kind.NODE_AUTONOMOUS, since_ms, message, history)
        elif node.mode is Mode.DISCONNECTED:
            message = f"disconnected: {why}"
            self._add(Kind.NODE_DISCONNECTED, since_ms, message, history, Severity.HIGH)
        elif node.mode in (Mode.RETURNING, Mode.REPLAYING):
            longest_s = limits.return_stuck_after_s
            if self._lasts_too_long(since_ms, longest_s):
                message = f"{node.mode.name} for longer than {format_exact_duration(longest_s)}{self._waiting}"
                extent = float(max(1, node.backlog))
                self._add(Kind.NODE_RETURN_STUCK, since_ms, message, extent=extent)
        window_ms = _ms(limits.flap_window_s)
        lately = [at for at in node.mode_changes_ms if self._now_ms - window_ms < at]
        if len(lately) >= limits.flaps:
            self.later.append(lately[-limits.flaps] + window_ms)
            often = (
                f"{limits.flaps} times or more within {format_exact_duration(limits.flap_window_s)}"
            )
            message = f"its connectivity has changed {often}"
            self._add(Kind.NODE_FLAPPING, lately[0], message, history)

    def health(self) -> None:
        node = self._node
        by_lifecycle = node.stage is Stage.DEGRADED
        if not (node.degraded or node.failed or by_lifecycle):
            return
        detail = node.health_reason if node.degraded or node.failed else node.stage_reason
        message = (
            f"health {'FAILED' if node.failed else 'DEGRADED'}: {detail or 'no reason was given'}"
        )
        since_ms = node.report_ms if node.report_ms is not None else node.stage_since_ms
        if by_lifecycle:
            since_ms = min(since_ms, node.stage_since_ms)
        severity = Severity.HIGH if node.failed else Severity.MEDIUM
        self._add(Kind.NODE_UNHEALTHY, since_ms, message, severity=severity)

    def drift(self) -> None:
        drift = self._node.drift
        if self._node.drift_until_ms is not None:
            self.later.append(self._node.drift_until_ms)
        if drift is None:
            return
        fields = some_of(drift.fields, NAMED_FIELDS)
        message = f"differs from what is desired in {fields}; drift score {drift.score:g}"
        # With the prefix "nodes/", because a bare name is first looked up among the domains.
        step = f"drift {self._node.subject}"
        extent = max(1.0, drift.score / drift.worst_weight) if drift.worst_weight else 1.0
        self._add(Kind.NODE_DRIFT, drift.since_ms, message, step, drift.severity, extent)

    def update(self) -> None:
        update = self._node.update
        if update is None:
            return
        what = f"version {update.version}" if update.version else "the new configuration"
        message = f"{update.component} {UNSUCCESSFUL_UPDATES[update.state].format(what)}"
        message += f": {update.reason}" if update.reason else ""
        is_stuck = update.state == node_pb2.UPDATE_STATE_STUCK
        severity = Severity.HIGH if is_stuck else Severity.MEDIUM
        self._add(Kind.UPDATE_FAILED, update.since_ms, message, severity=severity)

    def waiver(self) -> None:
        waiver, notice_s = self._node.waiver, self._limits.waiver_notice_s
        if waiver is None:
            return
        notice_ms = waiver.expire_ms - _ms(notice_s)
        self.later += [notice_ms, waiver.expire_ms]
        if notice_ms <= self._now_ms < waiver.expire_ms:
            message = (
                f"the waiver of {waiver.field} ({waiver.reason}) ends within {format_exact_duration(notice_s)}, "
                "and the drift it accepts stands"
            )
            step = f"drift waive {self._id} {waiver.field} --reason TEXT --for 30d"
            self._add(Kind.WAIVER_EXPIRING, notice_ms, message, step, Severity.LOW)

    def supply_chain(self) -> None:
        """An unverified version that runs is more severe than one that is only declared."""
        runs, wants = self._node.runs_unverified, self._node.wants_unverified
        detail = [f"runs: {runs}"] * bool(runs) + [f"is to run: {wants}"] * bool(wants)
        if detail:
            severity = Severity.HIGH if runs else Severity.MEDIUM
            message, step = f"what it {'; '.join(detail)}", "artifact list"
            self._add(Kind.SUPPLY_CHAIN_VIOLATION, self._now_ms, message, step, severity)

    def clock(self) -> None:
        node, limits = self._node, self._limits
        if node.report_ms is None or node.node_clock_ms is None:
            return
        ahead_s = (node.node_clock_ms - node.report_ms) / 1000
        if not -limits.node_clock_behind_s <= ahead_s <= limits.node_clock_ahead_s:
            message = f"its clock is far {'ahead of' if ahead_s > 0 else 'behind'} its controller's"
            step = f"get observations {self._id}"
            self._add(Kind.NODE_CLOCK_OFF, node.report_ms, message, step, Severity.LOW)

    def identity(self) -> None:
        node, severity = self._node, Severity.HIGH
        if node.claimed_twice_ms is not None:
            message = "two domains claim it: controllers that were cut off from each other have both moved it"
            self._add(Kind.NODE_CLAIMED_TWICE, node.claimed_twice_ms, message, severity=severity)
        if node.refused_ms is not None:
            message = f"an agent that spoke for it was refused: {node.refusal_reason}"
            self._add(Kind.NODE_AGENT_REFUSED, node.refused_ms, message, severity=severity)

    def reports(self) -> None:
        dropped = self._node.dropped
        if dropped is None or self._lasts_too_long(
            dropped.last_time.ToMilliseconds(), DROPS_MATTER_S
        ):
            return
        counts = {
            "dropped over its budget": dropped.over_budget,
            "dropped as too large": dropped.invalid,
            "recorded without their invalid values": dropped.repaired,
        }
        detail = ", ".join(f"{count} {what}" for what, count in counts.items() if count)
        message = f"its agent sends too many or invalid reports: {detail}"
        self._add(Kind.NODE_REPORTS_DROPPED, dropped.first_time.ToMilliseconds(), message)

    def attestation(self) -> None:
        """Failures count during maintenance, too, because somebody who works on a node may have changed it."""
        node, signal = self._node, self._node.attestation
        if signal is None or node.stage is Stage.RETIRED:
            return
        if signal.failed:
            message = f"its measurements contradict what is expected: {signal.message}"
            step = f"attestation show {self._id}"
            self._add(Kind.ATTESTATION_FAILED, signal.since_ms, message, step, Severity.HIGH)
        elif node.stage not in NOT_IN_SERVICE:
            message = f"it must attest, and is not verified: {signal.message}"
            step = f"attestation attest {self._id} --wait"
            self._add(Kind.ATTESTATION_MISSING, signal.since_ms, message, step)


def _ms(seconds: float) -> int:
    return int(seconds * 1000)
