"""Decides the next step of every command delivery: record it, send it, ask the node to end it, or wait.

Invariant: a command is never sent before its dispatch is durably recorded. The deliverer only returns effects. The
dispatcher in `controller/nodelink` commits all `RecordDelivery` effects of a batch before it performs the others.

For example, suppose that the leader records DISPATCHED and then crashes. The next leader cannot know whether the
command was sent. When the agent reconnects, it lists the commands that it holds. If the command is missing, the leader
resends an at-least-once command, and cancels an at-most-once command. Either way, the agent's answer decides the state.

The deliverer is also the node's queue. It sends a command only when the command may start, and its lane has room (see
`souverix/command_lanes.py`). Most inputs only enqueue the affected nodes. When a node gets its turn (see `window.py`),
all of its deliveries advance, oldest first. A command with few targets can therefore overtake a command with many
targets without changing the order at any node. This design is specific to Souverix.
"""

import enum
import heapq
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from controller.fleet.commands.delivery import (
    ANSWER_TRIGGERS,
    MUST_NOT_CHANGE,
    CommandAnswer,
    Delivery,
    DeliveryState,
    DeliveryTarget,
    DeliveryTrigger,
    Semantics,
    advance,
    record_attempt,
)
from controller.fleet.commands.messages import CommandForNodes
from controller.fleet.commands.window import CommandKey, DeliveryWindow
from controller.fleet.gate.case import Wait
from federation.events.clock import hlc_to_ms
from souverix.command_lanes import LANE_LIMITS, Lane, get_lane
from souverix.scripts import MAX_TIMEOUT_S
from souverix.v1 import drift_pb2

#: The longest timeout that a script can declare. It applies until the node reports the script's own timeout.
MAX_SCRIPT_TIMEOUT_MS: Final = int(MAX_TIMEOUT_S * 1000)

#: The timeouts of the read-only actions other than scripts.
READ_TIMEOUTS_MS: Final = {Lane.PING: 0, Lane.INSPECTION: 240_000}

#: The timeout of restarts, repairs and decommissioning steps. Hooks can prolong these indefinitely, so it counts only
#: while the node is disconnected.
DISCONNECTED_TIMEOUT_MS: Final = 600_000

#: Added to every timeout, for the transit of the command and its result, or for the node to find a new leader.
RESULT_GRACE_MS: Final = 60_000

#: Reason code for a delivery whose lane has no room.
WAITS_FOR_EARLIER: Final = "WAITS_FOR_EARLIER_COMMANDS"

#: Reason code for a delivery whose command has arrived with an incomplete sync backlog or bundle.
WAITS_FOR_BACKLOG: Final = "WAITS_FOR_BACKLOG"

#: Maximum number of node turns or effects per tick. Keeps commits small, so that other writes are not delayed.
MAX_WORK_PER_TICK = 256

#: Minimum interval between resends to a node whose link is flapping.
RESEND_AFTER_RELINK_MS = 2_000

#: Average interval at which a blocked command rechecks whether changes to its node are allowed. The node's owner can
#: allow changes at any time.
PERMISSION_RECHECK_MS = 20_000

#: Stale timers are purged when the timer count exceeds `MAX_TIMERS_IDLE` plus `TIMERS_PER_DELIVERY` per open delivery.
#: A delivery has one current timer, and possibly a few stale ones.
TIMERS_PER_DELIVERY = 4
MAX_TIMERS_IDLE = 10_000


@dataclass(frozen=True, slots=True)
class RecordedDelivery:
    """A delivery from the event log, and whether the current incarnation of this controller wrote it.

    `link_id` identifies the link over which the command was last sent, if known.
    """

    delivery: Delivery
    by_this_incarnation: bool
    link_id: bytes | None = None


@dataclass(frozen=True, slots=True)
class CommandSeen:
    """Input: a command for nodes that this controller serves, with the recorded deliveries by node."""

    command: CommandForNodes
    recorded: Mapping[str, RecordedDelivery]
    cancel_requested: bool = False
    #: The nodes whose deliveries were cancelled individually.
    cancelled_nodes: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class CancelSeen:
    """Input: a client requested the cancellation of a command in a domain, on `nodes` or else on all targets."""

    domain: str
    command_id: str
    nodes: frozenset[str] | None = None


@dataclass(frozen=True, slots=True)
class LinkOpened:
    """Input: a node has become reachable. `held_commands` contains the IDs of commands that its agent already has."""

    node: str
    domain: str
    link_id: bytes
    agent_instance_id: str
    held_commands: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class LinkClosed:
    """Input: a node can no longer be reached."""

    node: str


@dataclass(frozen=True, slots=True)
class Answered:
    """Input: a node reported the result of a command. `recorded` is the delivery in the log, or None."""

    target: DeliveryTarget
    answer: CommandAnswer
    recorded: Delivery | None
    reason: str = ""


@dataclass(frozen=True, slots=True)
class ScriptStarted:
    """Input: a node has started a script with the given timeout."""

    target: DeliveryTarget
    timeout_ms: int


@dataclass(frozen=True, slots=True)
class Interrupted:
    """Input: a command was interrupted or could not start at once. Its node waits for it to be resent or cancelled."""

    target: DeliveryTarget


@dataclass(frozen=True, slots=True)
class OutcomeRecovered:
    """Input: an outcome that was lost in a restore has come back from another controller."""

    delivery: Delivery


@dataclass(frozen=True, slots=True)
class ChangeAllowed:
    """Input: a command that had to wait may now change its node."""

    target: DeliveryTarget


NodeMessage = Answered | ScriptStarted | Interrupted
DelivererInput = CommandSeen | CancelSeen | LinkOpened | LinkClosed | NodeMessage | OutcomeRecovered | ChangeAllowed


@dataclass(frozen=True, slots=True)
class RecordDelivery:
    """Effect: write the current delivery state to the event log."""

    delivery: Delivery


@dataclass(frozen=True, slots=True)
class SendCommand:
    """Effect: send a command to a node, but only over the link identified by `link_id`."""

    target: DeliveryTarget
    link_id: bytes
    command: CommandForNodes
    attempt: int
    may_have_started: bool


class CancelCause(enum.IntEnum):
    """Why a node is asked to cancel a command. Values match the protobuf enum."""

    REQUESTED = 1
    EXPIRED = 2
    NOT_RESENT = 3
    OTHERS_WAITING = 4


@dataclass(frozen=True, slots=True)
class SendCancel:
    """Effect: ask a node to cancel a command, but only over the link identified by `link_id`."""

    target: DeliveryTarget
    link_id: bytes
    cause: CancelCause
    may_have_started: bool


@dataclass(frozen=True, slots=True)
class RequestPermit:
    """Effect: request a permit from the node's redundancy group, and report a grant as `ChangeAllowed`."""

    target: DeliveryTarget


@dataclass(frozen=True, slots=True)
class AcknowledgeAnswer:
    """Effect: confirm to a node that its answer is durable."""

    target: DeliveryTarget


Effect = RecordDelivery | SendCommand | SendCancel | RequestPermit | AcknowledgeAnswer


@dataclass(slots=True)
class _OpenDelivery:
    """A delivery that has not reached a terminal state."""

    command: CommandForNodes
    lane: Lane
    delivery: Delivery
    is_recorded: bool
    cancel_requested: bool
    #: The delivery does not become overdue before this time.
    grace_until_ms: int
    #: The link over which the node's answer is expected. While that link is open, the command occupies its lane.
    link_id: bytes | None = None
    #: The link and the cause of the last cancellation that was sent.
    last_cancel: tuple[bytes, CancelCause] | None = None
    #: When to try again to send the command.
    retry_ms: int = 0
    #: When the delivery's current timer fires.
    timer_ms: int = 0

    @property
    def is_resendable(self) -> bool:
        """Whether the command's semantics and its issuer allow another attempt."""
        return self.command.semantics is Semantics.AT_LEAST_ONCE and not self.cancel_requested

    @property
    def has_open_end(self) -> bool:
        """Whether the command can run for any length of time."""
        return self.lane.changes_node and not self.command.action.HasField("run_script")

    def get_overdue_ms(self) -> int:
        """Returns when a DISPATCHED delivery becomes INDETERMINATE. That is never while it can still be resent."""
        delivery = self.delivery
        if self.has_open_end:
            timeout_ms = DISCONNECTED_TIMEOUT_MS
        else:
            timeout_ms = READ_TIMEOUTS_MS.get(self.lane, delivery.timeout_ms or MAX_SCRIPT_TIMEOUT_MS)
        end_ms = max(delivery.update_ms + timeout_ms, self.command.expire_ms if self.is_resendable else 0)
        return max(end_ms + RESULT_GRACE_MS, self.grace_until_ms)


@dataclass(slots=True)
class _Turn:
    """The facts about a connected node that its commands share during one turn."""

    link: LinkOpened
    #: The deliveries that occupy a lane.
    in_flight: list[_OpenDelivery]
    #: The number of commands in each lane, including an older command that is about to be sent.
    occupancy: Counter[Lane]
    has_recheck: bool = False
    #: The controllers that have issued a held change. Their later changes wait too, to keep their order.
    held_issuers: set[str] = field(default_factory=set)

    def has_room(self, lane: Lane) -> bool:
        """Returns whether another command may start in a lane."""
        lanes = (lane, Lane.CHANGE) if lane.changes_node else (lane,)
        return all(self.occupancy[needed_lane] < LANE_LIMITS[needed_lane] for needed_lane in lanes)


class Deliverer:
    """Tracks the open deliveries during one leadership term.

    Args:
        fencing_token: Identifies the leadership term.
        rewound_ms: When the event log restarted after a rollback, or None if it was never rolled back. Older commands
            may have lost their dispatch records.
        random_fraction: Returns a random number in [0, 1), for jitter.
        find_rejection: Returns the reason code why a command must not be sent to a node, or an empty string. It is
            called before every attempt, and when a new command has to wait.
        is_returning: Returns whether a node is connected, but locked until its backlog is reconciled.
        find_waits: Returns the gate's reasons why a command may not start on a node. Report the end of a backlog hold
            as `ChangeAllowed`.
        awaits_permit: Returns whether a command lacks a permit from the node's redundancy group.
        has_recovered: False while a rolled-back log may still recover lost events. Until then, only a node's answer can
            finish a delivery. Create a new deliverer when this value changes.
    """

    def __init__(
        self,
        fencing_token: int,
        rewound_ms: int | None,
        random_fraction: Callable[[], float],
        find_rejection: Callable[[CommandForNodes, str], str] = lambda command, node: "",
        is_returning: Callable[[str], bool] = lambda node: False,
        find_waits: Callable[[CommandForNodes, str], Sequence[Wait]] = lambda command, node: (),
        awaits_permit: Callable[[CommandForNodes, str], bool] = lambda command, node: False,
        *,
        has_recovered: bool = True,
    ) -> None:
        self._has_recovered = has_recovered
        self._find_rejection = find_rejection
        self._is_returning = is_returning
        self._find_waits = find_waits
        self._awaits_permit = awaits_permit
        self._fencing_token = fencing_token
        self._rewound_ms = rewound_ms
        self._random = random_fraction
        self._open_deliveries: dict[DeliveryTarget, _OpenDelivery] = {}
        self._by_node: dict[str, dict[DeliveryTarget, _OpenDelivery]] = {}
        self._by_command: dict[CommandKey, dict[str, _OpenDelivery]] = {}
        #: The nodes with an older change that is not tracked until the log has recovered.
        self._nodes_in_doubt: set[str] = set()
        self._links: dict[str, LinkOpened] = {}
        self._window = DeliveryWindow()
        self._finished_deliveries: dict[DeliveryTarget, Delivery] = {}
        self._timers: list[tuple[int, DeliveryTarget]] = []

    def mark_committed(self) -> None:
        """Marks all emitted records as committed. Subsequent inputs must reflect those records."""
        self._finished_deliveries.clear()

    def retract(self, commands: Collection[CommandKey], effects: Iterable[Effect]) -> list[Effect]:
        """Forgets new commands whose commit has failed, and returns the effects that do not depend on them.

        `effects` are all effects since the commands were seen, of which none may have been performed.
        """
        for command in commands:
            for open_delivery in list(self._by_command.get(command, {}).values()):
                self._untrack(open_delivery.delivery.target)
                self._enqueue(open_delivery.delivery.target.node)
        remaining: list[Effect] = []
        for effect in effects:
            target = effect.delivery.target if isinstance(effect, RecordDelivery) else effect.target
            if target[:2] in commands:
                continue
            if isinstance(effect, SendCancel) and effect.cause is CancelCause.OTHERS_WAITING:
                # The node's next turn repeats the announcement if a change still waits.
                self._open_deliveries[target].last_cancel = None
                self._window.enqueue(target)
            else:
                remaining.append(effect)
        return remaining

    def open_count(self) -> int:
        """Returns the number of deliveries that are not terminal."""
        return len(self._open_deliveries)

    def is_open(self, target: DeliveryTarget) -> bool:
        """Returns whether a delivery is tracked and not terminal. If so, `Answered.recorded` may be None."""
        return target in self._open_deliveries

    def link_ids(self) -> dict[DeliveryTarget, bytes | None]:
        """Returns the link over which each open delivery's answer is expected, for use by a replacement deliverer."""
        return {target: open_delivery.link_id for target, open_delivery in self._open_deliveries.items()}

    def has_served(self, node: str, link_id: bytes, now_ms: int) -> bool:
        """Returns whether the node's commands have been processed on the given link, with no resend about to follow."""
        link = self._links.get(node)
        if link is None or link.link_id != link_id or self._window.is_waiting(node):
            return False
        return not any(
            open_delivery.link_id != link_id and _is_resend_too_soon(open_delivery.delivery, now_ms)
            for open_delivery in self._by_node.get(node, {}).values()
        )

    def next_due_ms(self) -> int | None:
        """Returns when `tick` must be called next, in milliseconds since the epoch; None if no timer is set."""
        times_ms = (self._window.next_turn_ms(), self._timers[0][0] if self._timers else None)
        return min((time_ms for time_ms in times_ms if time_ms is not None), default=None)

    def step(self, event: DelivererInput, now_ms: int) -> list[Effect]:
        """Handles an input and returns its immediate effects. The caller must call `tick` afterwards."""
        match event:
            case Answered():
                return list(self._on_answer(event, now_ms))
            case CommandSeen():
                return list(self._on_command_seen(event, now_ms))
            case CancelSeen():
                deliveries = self._by_command.get((event.domain, event.command_id), {})
                for node in deliveries if event.nodes is None else sorted(event.nodes & deliveries.keys()):
                    open_delivery = deliveries[node]
                    open_delivery.cancel_requested = True
                    open_delivery.grace_until_ms = max(open_delivery.grace_until_ms, now_ms + RESULT_GRACE_MS)
                    self._window.enqueue(open_delivery.delivery.target)
            case LinkOpened():
                self._on_link_opened(event)
            case LinkClosed():
                self._on_link_closed(event.node, now_ms)
            case ChangeAllowed():
                self._enqueue(event.target.node)
            case ScriptStarted():
                return list(self._on_script_started(event, now_ms))
            case Interrupted():
                return list(self._on_interrupted(event.target))
            case OutcomeRecovered():
                return list(self._on_outcome_recovered(event.delivery))
        return []

    def tick(self, now_ms: int) -> list[Effect]:
        """Processes as many queued nodes as the delivery window allows, and returns the resulting effects."""
        while self._timers and self._timers[0][0] <= now_ms:
            due_ms, target = heapq.heappop(self._timers)
            open_delivery = self._open_deliveries.get(target)
            if open_delivery is not None and open_delivery.timer_ms == due_ms:
                open_delivery.timer_ms = 0
                self._window.enqueue(target)
        effects: list[Effect] = []
        for processed_count, node in enumerate(self._window.dequeue_nodes(now_ms), 1):
            effects += self._take_turn(node, now_ms)
            if max(processed_count, len(effects)) >= MAX_WORK_PER_TICK:
                break
        return effects

    # Inputs.

    def _on_command_seen(self, command_seen: CommandSeen, now_ms: int) -> Iterator[Effect]:
        """Starts tracking the unfinished deliveries of a command."""
        command = command_seen.command
        lane = get_lane(command.action)
        for node in command.nodes:
            target = DeliveryTarget(command.domain, command.command_id, node)
            record = command_seen.recorded.get(node)
            has_ended = target in self._finished_deliveries or (record and record.delivery.is_terminal)
            if has_ended or target in self._open_deliveries:
                continue
            is_unconfirmed = self._may_have_lost_records(command, record)
            if is_unconfirmed and not self._has_recovered:
                if lane is Lane.CHANGE:
                    self._nodes_in_doubt.add(node)
                continue
            open_delivery = _OpenDelivery(
                command,
                lane,
                record.delivery if record else Delivery(target, update_ms=now_ms),
                is_recorded=record is not None,
                cancel_requested=command_seen.cancel_requested or node in command_seen.cancelled_nodes,
                grace_until_ms=now_ms + RESULT_GRACE_MS,
                link_id=record.link_id if record else None,
            )
            self._track(open_delivery)
            if is_unconfirmed:
                yield from self._transition(open_delivery, DeliveryTrigger.DISPATCH_UNCONFIRMED, now_ms)
            self._window.enqueue(target)

    def _may_have_lost_records(self, command: CommandForNodes, record: RecordedDelivery | None) -> bool:
        """Returns whether an earlier incarnation or another controller may have sent the command without a trace."""
        if record is not None:
            return not record.by_this_incarnation
        return self._rewound_ms is not None and hlc_to_ms(command.hlc) < self._rewound_ms

    def _on_link_opened(self, link: LinkOpened) -> None:
        self._links[link.node] = link
        for command_id in link.held_commands:
            open_delivery = self._open_deliveries.get(DeliveryTarget(link.domain, command_id, link.node))
            if open_delivery is not None and open_delivery.delivery.state is DeliveryState.DISPATCHED:
                open_delivery.link_id = link.link_id
        self._enqueue(link.node)

    def _on_link_closed(self, node: str, now_ms: int) -> None:
        link = self._links.pop(node, None)
        for open_delivery in self._by_node.get(node, {}).values():
            _extend_if_running(open_delivery, link, now_ms)

    def _enqueue(self, node: str) -> None:
        """Queues a node that has unfinished deliveries. Each command has its own queue, and the shortest is used."""
        if targets := self._by_node.get(node):
            self._window.enqueue(min(targets, key=self._window.queue_length))

    def _on_answer(self, event: Answered, now_ms: int) -> Iterator[Effect]:
        """Records and acknowledges a command result from a node.

        The command is unknown if a restore has lost it, or if the node has moved. Its result is then acknowledged only
        once the log has recovered. A node on a schedule does not disconnect without that acknowledgement.
        """
        trigger = ANSWER_TRIGGERS.get(event.answer.state)
        open_delivery = self._open_deliveries.get(event.target)
        delivery = open_delivery.delivery if open_delivery else self._finished_deliveries.get(event.target)
        delivery = delivery or event.recorded
        if trigger is None or (delivery is None and not self._has_recovered):
            return
        if delivery and (updated := advance(delivery, trigger, now_ms, reason=event.reason, answer=event.answer)):
            yield self._finish(updated)
        yield AcknowledgeAnswer(event.target)
        self._enqueue(event.target.node)

    def _on_script_started(self, event: ScriptStarted, now_ms: int) -> Iterator[Effect]:
        """Records a script's timeout, once per attempt, so that a node cannot prolong a command."""
        open_delivery = self._open_deliveries.get(event.target)
        if open_delivery is None or open_delivery.delivery.timeout_ms:
            return
        if delivery := advance(open_delivery.delivery, DeliveryTrigger.NODE_STARTED, now_ms):
            timeout_ms = min(max(event.timeout_ms, 1), MAX_SCRIPT_TIMEOUT_MS)
            yield self._record(open_delivery, replace(delivery, timeout_ms=timeout_ms))
            self._set_timer(open_delivery, now_ms)

    def _on_interrupted(self, target: DeliveryTarget) -> Iterator[Effect]:
        if open_delivery := self._open_deliveries.get(target):
            open_delivery.link_id = None
            self._window.enqueue(target)
        elif self._has_recovered and (link := self._links.get(target.node)):
            yield SendCancel(target, link.link_id, CancelCause.NOT_RESENT, may_have_started=True)

    def _on_outcome_recovered(self, delivery: Delivery) -> Iterator[Effect]:
        """Adopts an outcome from before a restore, unless the command has been sent again since."""
        open_delivery = self._open_deliveries.get(delivery.target)
        if open_delivery is not None and not open_delivery.delivery.fencing_token:
            yield self._finish(delivery)
            self._enqueue(delivery.target.node)

    # A node's turn.

    def _take_turn(self, node: str, now_ms: int) -> Iterator[Effect]:
        """Advances all deliveries of a node, oldest first."""
        link = self._links.get(node)
        for open_delivery in list(self._by_node.get(node, {}).values()):
            yield from self._end_if_due(open_delivery, link, now_ms)
        deliveries = sorted(self._by_node.get(node, {}).values(), key=_get_order)
        reachable = []
        for open_delivery in deliveries:
            if link is not None and link.domain == open_delivery.command.domain:
                reachable.append(open_delivery)
                yield from self._cancel_if_due(open_delivery, link, now_ms)
            elif not (open_delivery.is_recorded or open_delivery.cancel_requested):
                yield from self._record_unreachable(open_delivery, now_ms)
        if link is not None:
            in_flight = [open_delivery for open_delivery in reachable if open_delivery.link_id == link.link_id]
            turn = _Turn(link, in_flight, Counter(open_delivery.lane for open_delivery in in_flight))
            turn.occupancy[Lane.CHANGE] += node in self._nodes_in_doubt
            for open_delivery in reachable:
                if open_delivery.link_id != link.link_id:
                    yield from self._send_if_allowed(open_delivery, turn, now_ms)
        for open_delivery in self._by_node.get(node, {}).values():
            self._set_timer(open_delivery, now_ms)

    def _end_if_due(self, open_delivery: _OpenDelivery, link: LinkOpened | None, now_ms: int) -> Iterator[Effect]:
        """Ends a delivery that is overdue, or that has expired or was cancelled without having been sent."""
        delivery = open_delivery.delivery
        if delivery.state is DeliveryState.DISPATCHED:
            _extend_if_running(open_delivery, link, now_ms)
            if now_ms >= open_delivery.get_overdue_ms():
                yield from self._transition(open_delivery, DeliveryTrigger.OVERDUE, now_ms)
        elif now_ms >= open_delivery.command.expire_ms:
            is_forbidden = delivery.reason == MUST_NOT_CHANGE
            trigger = DeliveryTrigger.EXPIRY_FORBIDDEN if is_forbidden else DeliveryTrigger.EXPIRY
            yield from self._transition(open_delivery, trigger, now_ms)
        elif open_delivery.cancel_requested:
            yield from self._transition(open_delivery, DeliveryTrigger.CANCEL, now_ms)

    def _record_unreachable(self, open_delivery: _OpenDelivery, now_ms: int) -> Iterator[Effect]:
        """Records why a new command cannot be sent yet, so that the issuer can see the reason."""
        node = open_delivery.delivery.target.node
        if reason := self._find_rejection(open_delivery.command, node):
            yield from self._transition(open_delivery, DeliveryTrigger.REJECT, now_ms, reason)
        else:
            yield from self._wait(open_delivery, "NODE_RETURNING" if self._is_returning(node) else "NODE_NOT_LINKED")

    def _cancel_if_due(self, open_delivery: _OpenDelivery, link: LinkOpened, now_ms: int) -> Iterator[Effect]:
        """Asks the node to end a dispatched command that was cancelled, or that it lacks and will not get again."""
        if open_delivery.delivery.state is not DeliveryState.DISPATCHED:
            return
        if open_delivery.cancel_requested:
            yield from self._send_cancel(open_delivery, link, CancelCause.REQUESTED)
        elif open_delivery.link_id == link.link_id:
            return
        elif now_ms >= open_delivery.command.expire_ms:
            yield from self._send_cancel(open_delivery, link, CancelCause.EXPIRED)
        elif not open_delivery.is_resendable or self._find_rejection(open_delivery.command, link.node):
            yield from self._send_cancel(open_delivery, link, CancelCause.NOT_RESENT)

    def _send_cancel(self, open_delivery: _OpenDelivery, link: LinkOpened, cause: CancelCause) -> Iterator[Effect]:
        if open_delivery.link_id != link.link_id or open_delivery.last_cancel != (link.link_id, cause):
            open_delivery.link_id, open_delivery.last_cancel = link.link_id, (link.link_id, cause)
            may_have_started = open_delivery.delivery.may_have_started_elsewhere(link.agent_instance_id)
            yield SendCancel(open_delivery.delivery.target, link.link_id, cause, may_have_started)

    def _send_if_allowed(self, open_delivery: _OpenDelivery, turn: _Turn, now_ms: int) -> Iterator[Effect]:
        """Sends a command that may start now. Otherwise, rejects it or records what it waits for."""
        command, delivery, lane = open_delivery.command, open_delivery.delivery, open_delivery.lane
        node = turn.link.node
        if now_ms >= command.expire_ms or open_delivery.cancel_requested:
            return  # The delivery ends when the log has recovered.
        # Every result gives the node a turn, so a long queue must not be checked again each time.
        if delivery.reason == WAITS_FOR_EARLIER and not turn.has_room(lane):
            yield from self._announce_waiting_change(turn) if lane.changes_node else ()
            return
        if delivery.state is DeliveryState.PENDING and (reason := self._find_rejection(command, node)):
            yield from self._transition(open_delivery, DeliveryTrigger.REJECT, now_ms, reason)
            return
        waits = self._find_waits(command, node)
        is_held = any(wait.reason == drift_pb2.WAIT_REASON_BACKLOG_HOLD for wait in waits)
        # The node's own earlier command is the better explanation, if its group is the only other one.
        is_queued = not turn.has_room(lane) and all(wait.group for wait in waits)
        if is_held or (lane.changes_node and command.issuing_controller in turn.held_issuers):
            if lane.changes_node:
                turn.held_issuers.add(command.issuing_controller)
            yield from self._wait(open_delivery, WAITS_FOR_BACKLOG)
        elif not command.is_supported:
            yield from self._wait(open_delivery, "CONTROLLER_TOO_OLD")
        elif waits and command.job:
            if delivery.state is DeliveryState.PENDING:
                yield from self._transition(open_delivery, DeliveryTrigger.WITHDRAW, now_ms)
            else:
                yield from self._send_cancel(open_delivery, turn.link, CancelCause.NOT_RESENT)
        elif is_queued:
            yield from self._wait(open_delivery, WAITS_FOR_EARLIER)
            if lane.changes_node:
                yield from self._announce_waiting_change(turn)
        elif waits:
            self._recheck_later(open_delivery, turn, now_ms)
            yield from self._wait(open_delivery, MUST_NOT_CHANGE, waits[0].group.group.name if waits[0].group else "")
        elif _is_resend_too_soon(delivery, now_ms):
            open_delivery.retry_ms = delivery.update_ms + RESEND_AFTER_RELINK_MS
            turn.occupancy[Lane.CHANGE if lane.changes_node else lane] += 1
        elif lane.changes_node and self._awaits_permit(command, node):
            turn.occupancy[Lane.CHANGE] += 1  # The permit is about to be granted, and later changes must not overtake.
            self._recheck_later(open_delivery, turn, now_ms)
            yield RequestPermit(open_delivery.delivery.target)
            yield from self._wait(open_delivery, MUST_NOT_CHANGE)
        else:
            turn.occupancy[lane] += 1
            turn.in_flight.append(open_delivery)
            yield from self._send(open_delivery, turn.link, now_ms)

    def _recheck_later(self, open_delivery: _OpenDelivery, turn: _Turn, now_ms: int) -> None:
        """Schedules another turn for the node. The jitter spreads the rechecks of a command's targets."""
        if not turn.has_recheck and open_delivery.retry_ms <= now_ms:
            open_delivery.retry_ms = now_ms + int(PERMISSION_RECHECK_MS * (0.5 + self._random()))
        turn.has_recheck = True

    def _announce_waiting_change(self, turn: _Turn) -> Iterator[Effect]:
        """Tells the node that a job's restart blocks other work. Until then, a hook may postpone it indefinitely."""
        for running in turn.in_flight:
            if running.command.job and running.has_open_end and not running.cancel_requested:
                yield from self._send_cancel(running, turn.link, CancelCause.OTHERS_WAITING)

    def _send(self, open_delivery: _OpenDelivery, link: LinkOpened, now_ms: int) -> Iterator[Effect]:
        may_have_started = open_delivery.delivery.may_have_started_elsewhere(link.agent_instance_id)
        delivery = record_attempt(open_delivery.delivery, now_ms, self._fencing_token, link.agent_instance_id)
        open_delivery.link_id = link.link_id
        self._window.acquire(delivery.target, now_ms)
        yield self._record(open_delivery, delivery)
        yield SendCommand(delivery.target, link.link_id, open_delivery.command, delivery.attempts, may_have_started)

    # Bookkeeping.

    def _wait(self, open_delivery: _OpenDelivery, reason: str, blocking_group: str = "") -> Iterator[Effect]:
        """Records what a delivery is waiting for, if that has changed."""
        delivery = open_delivery.delivery
        if (reason, blocking_group) != (delivery.reason, delivery.blocking_group):
            yield self._record(open_delivery, replace(delivery, reason=reason, blocking_group=blocking_group))

    def _transition(
        self, open_delivery: _OpenDelivery, trigger: DeliveryTrigger, now_ms: int, reason: str = ""
    ) -> Iterator[Effect]:
        delivery = advance(open_delivery.delivery, trigger, now_ms, reason=reason)
        if delivery is not None and not delivery.is_terminal:
            yield self._record(open_delivery, delivery)
        elif delivery is not None and self._has_recovered:
            yield self._finish(delivery)

    def _record(self, open_delivery: _OpenDelivery, delivery: Delivery) -> RecordDelivery:
        open_delivery.delivery, open_delivery.is_recorded = delivery, True
        return RecordDelivery(delivery)

    def _finish(self, delivery: Delivery) -> RecordDelivery:
        if delivery.target in self._open_deliveries:
            self._untrack(delivery.target)
        self._finished_deliveries[delivery.target] = delivery
        return RecordDelivery(delivery)

    def _track(self, open_delivery: _OpenDelivery) -> None:
        target = open_delivery.delivery.target
        self._open_deliveries[target] = open_delivery
        self._by_node.setdefault(target.node, {})[target] = open_delivery
        self._by_command.setdefault((target.domain, target.command_id), {})[target.node] = open_delivery

    def _untrack(self, target: DeliveryTarget) -> None:
        command = (target.domain, target.command_id)
        self._window.release(target)
        del self._open_deliveries[target]
        del self._by_node[target.node][target]
        if not self._by_node[target.node]:
            del self._by_node[target.node]
        del self._by_command[command][target.node]
        if not self._by_command[command]:
            del self._by_command[command]

    def _set_timer(self, open_delivery: _OpenDelivery, now_ms: int) -> None:
        """Ensures that the node gets a turn at the delivery's next deadline. Purges stale timers if there are many."""
        deadlines_ms = [open_delivery.retry_ms, open_delivery.command.expire_ms]
        if open_delivery.delivery.state is DeliveryState.DISPATCHED:
            deadlines_ms.append(open_delivery.get_overdue_ms())
        due_ms = min((deadline_ms for deadline_ms in deadlines_ms if deadline_ms > now_ms), default=None)
        if due_ms is None or 0 < open_delivery.timer_ms <= due_ms:
            return
        if len(self._timers) > MAX_TIMERS_IDLE + TIMERS_PER_DELIVERY * len(self._open_deliveries):
            self._timers = [
                (other.timer_ms, target) for target, other in self._open_deliveries.items() if other.timer_ms
            ]
            heapq.heapify(self._timers)
        open_delivery.timer_ms = due_ms
        heapq.heappush(self._timers, (due_ms, open_delivery.delivery.target))


def _get_order(open_delivery: _OpenDelivery) -> tuple[int, str]:
    """Returns the key that sorts a node's commands by age. It is part of the record, so all leaders agree on it."""
    return open_delivery.command.hlc, open_delivery.command.command_id


def _is_resend_too_soon(delivery: Delivery, now_ms: int) -> bool:
    return delivery.state is DeliveryState.DISPATCHED and abs(now_ms - delivery.update_ms) < RESEND_AFTER_RELINK_MS


def _extend_if_running(open_delivery: _OpenDelivery, link: LinkOpened | None, now_ms: int) -> None:
    """Restarts the timeout of a command with an open end, if the agent on `link` is running it."""
    if link is not None and open_delivery.link_id == link.link_id and open_delivery.has_open_end:
        open_delivery.grace_until_ms = now_ms + DISCONNECTED_TIMEOUT_MS + RESULT_GRACE_MS
