"""The sources of conditions that follow from facts in the log: which of them a commit touches, and their evaluation.

A source is "nodes/{id}", or a kind of source and its place, such as "hop/{domain}" or "command/{domain}/{id}".
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import Final, NamedTuple

from controller.features.attention.nodes import check_node
from controller.features.attention.twin_signals import History, TwinSignals
from controller.fleet.attention.conditions import CheckResult, Condition, Kind, Severity
from controller.fleet.attention.controllers import check_drops, check_hop, check_set_back
from controller.fleet.attention.names import check_clash
from controller.fleet.attention.rules import Limits
from controller.fleet.enrollment.enrollments import Record
from controller.fleet.enrollment.stages import Stage, stage_at
from controller.fleet.facts import (
    Facts,
    authority_in,
    conflicts_in,
    effective_ms,
    exists,
    optional_ms,
    some_of,
    state_of,
)
from controller.fleet.pending_audit import SUPERSEDED_WRITE
from controller.fleet.twin.node import HISTORY_ASPECTS
from federation.events.aspects import (
    AUTHORITY,
    CONFLICT,
    DELIVERY,
    DESIRED_STATE,
    DROPPED_EVENTS,
    ENROLLMENT,
    EXISTENCE,
    INVENTORY,
    LIFECYCLE,
    LOG_SET_BACK,
    NAME_CLASH,
    PEER_LINK,
    PLACEMENT,
    POLICY,
    ROLLOUT_RUN,
)
from federation.events.clock import wall_ms_of
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.state import names
from federation.state.state import Applied, AuditItem
from souverix.formatting import enum_name
from souverix.internal.v1 import facts_pb2
from souverix.v1 import audit_pb2, command_pb2, rollout_pb2


def check_enrollment(facts: Facts, domain: str, subject: str, now_ms: int) -> CheckResult:
    """Judges whether an enrollment waits for a decision. It ends when the enrollment expires."""
    record: Record | None = ENROLLMENT.read(facts, domain, subject)
    if record is None or stage_at(record, now_ms) is not Stage.PENDING:
        return CheckResult()
    node = subject.partition("/")[2]
    condition = Condition(
        Kind.ENROLLMENT_PENDING,
        domain,
        subject,
        Severity.MEDIUM,
        record.request_time.ToMilliseconds(),
        f"{node} came from {record.source} with token {record.token}, and waits to be let in",
        f"souverixctl enrollment show {domain}/{node}",
        nodes=1,
    )
    return CheckResult((condition,), record.expire_time.ToMilliseconds())


#: Severity of a conflict by aspect. These aspects decide more than one value: where a node lives, or what governs many
#: nodes. Conflicts in all others are of low severity.
CONFLICT_SEVERITIES: Final = {
    PLACEMENT: Severity.HIGH,
    EXISTENCE: Severity.HIGH,
    POLICY: Severity.MEDIUM,
    DESIRED_STATE: Severity.MEDIUM,
    LIFECYCLE: Severity.MEDIUM,
}


def check_conflict(facts: Facts, key: Key) -> CheckResult:
    """Judges whether a key has a conflict. Only recorded conflicts count: others have no id to refer to yet."""
    conflicts = conflicts_in(facts)
    conflict_id = conflicts.open_keys.get(key)
    recorded = conflicts.recorded.get(conflict_id) if conflict_id is not None else None
    if conflict_id is None or recorded is None:
        return CheckResult()
    writers = sorted({write.origin.controller for write in facts.siblings(key)})
    kind, severity = Kind.CONFLICT_OPEN, CONFLICT_SEVERITIES.get(key.aspect, Severity.LOW)
    step = f"souverixctl conflicts show {conflict_id}"
    message = (
        f"{' and '.join(writers)} wrote {key.aspect} of {key.subject} without seeing each other; "
        "one value is in force"
    )
    if key.aspect == EXISTENCE:
        outcome = "it exists" if exists(facts, key.domain, key.subject) else "it is deleted"
        message = f"{key.subject} was deleted, and changed or created at the same time; {outcome}"
    elif key.aspect == AUTHORITY:
        kind, severity = Kind.AUTHORITY_MISMATCH, Severity.CRITICAL
        masters = sorted({write.body().master_of_record for write in facts.siblings(key)})
        winner = facts.winner(key)
        ruling = winner.body().master_of_record if winner is not None else ""
        message = f"{' and '.join(masters)} were each declared master-of-record; {ruling} rules"
        step = f"souverixctl describe domain {key.domain}"
    since_ms, subject = wall_ms_of(recorded[1].stamp), f"conflicts/{conflict_id}"
    nodes = int(key.subject.startswith("nodes/"))
    condition = Condition(kind, key.domain, subject, severity, since_ms, message, step, nodes=nodes)
    return CheckResult((condition,))


def check_transfer(facts: Facts, domain: str, limits: Limits, now_ms: int) -> CheckResult:
    """Judges whether a planned transfer of a domain's authority is stuck."""
    record = authority_in(facts).records.get(domain)
    key = Key(domain, f"domains/{domain}", AUTHORITY)
    write = facts.winner(key)
    if record is None or write is None or not record.next_master:
        return CheckResult()
    since_ms = effective_ms(facts, key, write)
    due_ms = since_ms + int(limits.transfer_pending_after_s * 1000)
    if now_ms < due_ms:
        return CheckResult(look_again_ms=due_ms)
    condition = Condition(
        Kind.AUTHORITY_TRANSFER_PENDING,
        domain,
        key.subject,
        Severity.MEDIUM,
        since_ms,
        f"{record.master_of_record} has not handed over to {record.next_master}; meanwhile nobody writes",
        f"souverixctl authority transfer {domain} --to {record.next_master} --force --reason TEXT",
    )
    return CheckResult((condition,))


def check_late_write(domain: str, write: Write, limits: Limits, now_ms: int) -> CheckResult:
    """Judges an audit entry about a superseded master that went on writing. Only time ends the item."""
    record: audit_pb2.AuditRecord = write.body()
    since_ms = wall_ms_of(write.stamp)
    end_ms = since_ms + int(limits.outcome_shown_for_s * 1000)
    controller = record.details["controller"]
    if record.action != SUPERSEDED_WRITE or not controller or now_ms >= end_ms:
        return CheckResult()
    if now_ms < since_ms:  # The clock of its writer is ahead, or this is about a past time.
        return CheckResult(look_again_ms=since_ms)
    at = record.details["domain"] or domain
    condition = Condition(
        Kind.AUTHORITY_MISMATCH,
        at,
        f"controllers/{controller}",
        Severity.MEDIUM,
        since_ms,
        f"{controller} wrote under a term that was over, last {record.details['last']}: it took itself for the master",
        f"souverixctl describe domain {at}",
    )
    return CheckResult((condition,), end_ms)


def check_rollout(facts: Facts, domain: str, subject: str) -> CheckResult:
    """Judges whether a rollout waits for a person, or for nodes that are away. A person who pauses it without a reason
    needs no reminder.
    """
    run: facts_pb2.RolloutRun | None = ROLLOUT_RUN.read(facts, domain, subject)
    if run is None or not exists(facts, domain, subject) or not run.reason:
        return CheckResult()
    is_going_on = any(wave.ready or wave.updating or wave.soaking for wave in run.waves)
    if run.state == rollout_pb2.ROLLOUT_STATE_RUNNING and is_going_on:
        return CheckResult()
    name = f"{domain}/{subject.partition('/')[2]}"
    condition = Condition(
        Kind.ROLLOUT_HELD,
        domain,
        subject,
        Severity.MEDIUM,
        run.state_time.ToMilliseconds(),
        f"the rollout does not continue: {run.reason}",
        f"souverixctl rollout status {name}",
    )
    return CheckResult((condition,))


#: Severity by final state. An unknown outcome is the worst, because nobody knows what the node did.
SEVERITIES: Final = {
    command_pb2.DELIVERY_STATE_INDETERMINATE: Severity.HIGH,
    command_pb2.DELIVERY_STATE_FAILED: Severity.MEDIUM,
    command_pb2.DELIVERY_STATE_EXPIRED: Severity.LOW,
    command_pb2.DELIVERY_STATE_REJECTED: Severity.LOW,
}

#: How many nodes a text names.
NAMED_NODES = 3


class CommandAt(NamedTuple):
    """The part of a command that concerns one domain."""

    domain: str
    command_id: str


@dataclass(slots=True)
class _Outcome:
    """The nodes at which a command ended badly, with the final state."""

    nodes: dict[str, command_pb2.DeliveryState] = field(default_factory=dict)
    first_ms: int = 0
    last_ms: int = 0


class CommandOutcomes:
    """The commands that ended badly recently."""

    def __init__(self) -> None:
        self._bad: dict[CommandAt, _Outcome] = {}

    def take_note(
        self, at: CommandAt, node: str, delivery: command_pb2.Delivery, written_ms: int
    ) -> None:
        """Records the current delivery state of a command at a node."""
        if delivery.state not in SEVERITIES:
            held = self._bad.get(at)
            if held is not None:
                held.nodes.pop(node, None)
            return
        ended_ms = optional_ms(delivery, "update_time") or written_ms
        outcome = self._bad.setdefault(at, _Outcome(first_ms=ended_ms, last_ms=ended_ms))
        outcome.nodes[node] = delivery.state
        outcome.first_ms = min(outcome.first_ms, ended_ms)
        outcome.last_ms = max(outcome.last_ms, ended_ms)

    def evaluate(self, at: CommandAt, limits: Limits, now_ms: int) -> CheckResult:
        """Judges a command. The item disappears after a fixed time, because nothing else ends it."""
        outcome = self._bad.get(at)
        if outcome is None:
            return CheckResult()
        end_ms = outcome.last_ms + int(limits.outcome_shown_for_s * 1000)
        if now_ms >= end_ms or not outcome.nodes:
            del self._bad[at]
            return CheckResult()
        counts = Counter(outcome.nodes.values())
        states = ", ".join(
            f"{enum_name(command_pb2.DeliveryState.DESCRIPTOR, state)} at {counts[state]}"
            for state in sorted(counts, key=lambda s: (-SEVERITIES[s], s))
        )
        condition = Condition(
            Kind.COMMAND_UNSUCCESSFUL,
            at.domain,
            f"commands/{at.command_id}",
            max(SEVERITIES[state] for state in counts),
            outcome.first_ms,
            f"{states} of its nodes: {some_of(sorted(outcome.nodes), NAMED_NODES)}",
            f"souverixctl describe command {at.command_id}",
            nodes=len(outcome.nodes),
        )
        return CheckResult((condition,), end_ms)


#: Aspects of a node that cause no condition.
SILENT_ASPECTS = frozenset({INVENTORY, *HISTORY_ASPECTS})

#: This text is in every audit entry about a late write of a superseded master.
_SUPERSEDED = SUPERSEDED_WRITE.encode()

#: Late writes that are evaluated. The audit log has all of them.
MAX_LATE_WRITES = 1024


class FactSources:
    """The sources in the facts of one log, present or past. Call `begin` before each slice of work, with the time."""

    def __init__(self, facts: Facts, history: History, limits: Limits, own_domain: str) -> None:
        self._facts = facts
        self._history = history
        self._limits = limits
        self._own_domain = own_domain
        self._outcomes = CommandOutcomes()
        self._shown_conflicts: set[Key] = set()
        #: The last audit entry about the late writes of each master, by source.
        self._late: dict[str, AuditItem] = {}
        self.begin(0)

    def begin(self, now_ms: int) -> None:
        """Begins a slice of work, in which nothing is written."""
        self._now_ms = now_ms
        self._twins = TwinSignals(self._facts, self._history, self._limits.flap_window_s, now_ms)

    # Finding sources.

    def touched(self, applied: Applied) -> Iterator[str]:
        """Yields the sources that a commit touched. Runs within the handling of the commit, so it reads nothing."""
        conflicts = conflicts_in(self._facts)
        yield from applied.nodes(without=SILENT_ASPECTS)
        for domain, subject, aspect in applied.except_nodes():
            if subject.startswith("rollouts/"):
                yield f"rollout/{domain}/{subject}"
            elif aspect in (DELIVERY, ENROLLMENT):
                yield f"{aspect}/{domain}/{subject}"
            elif aspect == PEER_LINK:
                yield f"hop/{domain}"
            elif aspect == LOG_SET_BACK:
                yield f"log/{domain}"
            elif aspect == DROPPED_EVENTS:
                yield f"drops/{domain}/{subject}"
            elif aspect == CONFLICT:
                recorded = conflicts.recorded.get(subject.partition("/")[2])
                if recorded is not None:
                    yield _conflict(recorded[0])
        for key in applied.of(NAME_CLASH, EXISTENCE, PLACEMENT):
            yield from self._clashes(key.subject.removeprefix(f"{names.COLLECTION}/"))
        if conflicts.open_keys or self._shown_conflicts:
            for key in applied.keys:
                if key in conflicts.open_keys or key in self._shown_conflicts:
                    yield _conflict(key)
        yield from filter(None, map(self._late_writes, applied.audits))

    def everything(self) -> Iterator[str]:
        """Yields all sources except nodes and those of `of_authority`."""
        yield from map(_conflict, list(conflicts_in(self._facts).open_keys))
        state = state_of(self._facts)
        yield from filter(None, map(self._late_writes, list(state.audits)))
        for domain in list(authority_in(self._facts).records):
            for subject in state.subjects_of(domain, "commands"):
                if subject.count("/") == 2:
                    yield f"delivery/{domain}/{subject}"
            for subject in state.subjects_of(domain, "enrollments"):
                yield f"enrollment/{domain}/{subject}"
            for subject in state.subjects_of(domain, "rollouts"):
                yield f"rollout/{domain}/{subject}"
            for subject in state.subjects_of(domain, "drops"):
                yield f"drops/{domain}/{subject}"
            for subject in state.subjects_of(domain, names.COLLECTION):
                yield f"clash/{domain}/{subject.partition('/')[2]}"

    def _clashes(self, subject: str) -> Iterator[str]:
        """Yields the sources about the id of a domain or a node."""
        return (f"clash/{at}/{subject}" for at in names.lost_in(state_of(self._facts), subject))

    def of_authority(self) -> Iterator[str]:
        """Yields the sources that depend on the domain tree and the authority in it."""
        return chain.from_iterable(
            (f"transfer/{domain}", f"hop/{domain}", f"log/{domain}")
            for domain in list(authority_in(self._facts).records)
        )

    def _late_writes(self, item: AuditItem) -> str | None:
        """Returns the source that an audit entry is about, if it is about late writes of a superseded master."""
        if _SUPERSEDED not in item.raw:
            return None
        details = item.write.body().details
        source = f"late/{details['domain'] or item.stream.domain}/{details['controller']}"
        if source not in self._late and len(self._late) >= MAX_LATE_WRITES:
            return None
        self._late[source] = item
        return source

    # Evaluating sources.

    def evaluate(self, source: str) -> tuple[str, CheckResult]:
        """Evaluates a source. Returns the source whose conditions this changes: for a delivery, this is its command."""
        kind, _, name = source.partition("/")
        domain, _, subject = name.partition("/")
        facts, limits, now_ms = self._facts, self._limits, self._now_ms
        match kind:
            case "nodes":
                signals = self._twins.signals(source)
                result = check_node(signals, limits, now_ms) if signals else CheckResult()
            case "delivery":
                at = self._note_delivery(Key(domain, subject, kind))
                source = f"command/{at.domain}/{at.command_id}"
                result = self._outcomes.evaluate(at, limits, now_ms)
            case "command":
                result = self._outcomes.evaluate(CommandAt(domain, subject), limits, now_ms)
            case "conflict":
                result = self._check_conflict(Key(*name.split("\0")))
            case "enrollment":
                result = check_enrollment(facts, domain, subject, now_ms)
            case "rollout":
                result = check_rollout(facts, domain, subject)
            case "clash":
                result = check_clash(facts, self._own_domain, domain, subject)
            case "transfer":
                result = check_transfer(facts, domain, limits, now_ms)
            case "hop":
                result = check_hop(facts, self._own_domain, domain, now_ms)
            case "log":
                result = check_set_back(facts, domain, limits, now_ms)
            case "drops":
                result = check_drops(facts, Key(domain, subject, DROPPED_EVENTS), now_ms)
            case _:
                result = self._check_late_writes(source)
        return source, result

    def _note_delivery(self, key: Key) -> CommandAt:
        _, command_id, node = key.subject.split("/", 2)
        at = CommandAt(key.domain, command_id)
        write = self._facts.winner(key)
        if write is not None:
            self._outcomes.take_note(at, node, write.body(), wall_ms_of(write.stamp))
        return at

    def _check_late_writes(self, source: str) -> CheckResult:
        item = self._late.get(source)
        if item is None:
            return CheckResult()
        result = check_late_write(item.stream.domain, item.write, self._limits, self._now_ms)
        if not result.conditions:
            del self._late[source]
        return result

    def _check_conflict(self, key: Key) -> CheckResult:
        if key in conflicts_in(self._facts).open_keys:
            self._shown_conflicts.add(key)
        else:
            self._shown_conflicts.discard(key)
        return check_conflict(self._facts, key)


def _conflict(key: Key) -> str:
    return "conflict/" + "\0".join(key)
