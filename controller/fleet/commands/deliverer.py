"""Decides the next step of every command delivery: record it, send it, request cancellation, or wait.

Invariant: a command is never sent before its dispatch is durably recorded. The deliverer only returns effects. The
dispatcher in `controller/nodelink` commits all `RecordDelivery` effects of a batch before it performs the others.

For example, suppose that the leader records DISPATCHED and then crashes. The next leader cannot know whether the
command was sent. It resends an at-least-once command, and marks an at-most-once command INDETERMINATE.

Most inputs only enqueue the affected nodes. When a node gets its turn (see `window.py`), all of its deliveries advance,
oldest first. A command with few targets can therefore overtake a command with many targets without changing the order
at any node. This design is specific to Souverix.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace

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
)
from controller.fleet.commands.messages import CommandForNodes
from controller.fleet.commands.window import CommandKey, DeliveryWindow
from souverix.v1.command_pb2 import Action

#: Maximum number of unanswered commands per node. Lower than the agent's queue limit, so that the agent does not reject
#: commands, but high enough to saturate a satellite link.
MAX_IN_FLIGHT_PER_NODE = 32

#: Maximum number of node turns or effects per tick. Keeps commits small, so that other writes are not delayed.
MAX_WORK_PER_TICK = 256


#: Minimum interval between resends to a node whose link is flapping.
RESEND_AFTER_RELINK_MS = 2_000

#: Average interval at which a blocked command rechecks whether changes to its node are allowed. The node's owner can
#: allow changes at any time.
PERMISSION_RECHECK_MS = 20_000

#: Stale timers are purged when the timer count exceeds `MAX_TIMERS_IDLE` plus `TIMERS_PER_DELIVERY` per open delivery.
#: A delivery has an expiry timer, a send timer, and possibly a few stale timers.
TIMERS_PER_DELIVERY = 4
MAX_TIMERS_IDLE = 10_000


@dataclass(frozen=True, slots=True)
class RecordedDelivery:
    """A delivery from the event log, and whether the current leadership term and incarnation wrote it.

    `link_id` identifies the link over which the command was last sent, if known.
    """

    delivery: Delivery
    by_this_leadership: bool
    by_this_incarnation: bool
    link_id: bytes | None = None


@dataclass(frozen=True, slots=True)
class CommandSeen:
    """Input: a command for nodes that this controller serves, with the recorded deliveries by node."""

    command: CommandForNodes
    recorded: Mapping[str, RecordedDelivery]
    cancel_requested: bool = False


@dataclass(frozen=True, slots=True)
class CancelSeen:
    """Input: a client requested the cancellation of a command in a domain."""

    domain: str
    command_id: str


@dataclass(frozen=True, slots=True)
class LinkOpened:
    """Input: a node has become reachable. `held_commands` contains the IDs of commands that its agent already has."""

    node: str
    domain: str
    link_id: bytes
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


@dataclass(frozen=True, slots=True)
class ChangeAllowed:
    """Input: a command that had to wait may now change its node."""

    target: DeliveryTarget


DelivererInput = CommandSeen | CancelSeen | LinkOpened | LinkClosed | Answered | ChangeAllowed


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


@dataclass(frozen=True, slots=True)
class SendCancel:
    """Effect: ask a node to cancel a command."""

    target: DeliveryTarget


@dataclass(frozen=True, slots=True)
class AcknowledgeAnswer:
    """Effect: confirm to a node that its answer is durable."""

    target: DeliveryTarget


Effect = RecordDelivery | SendCommand | SendCancel | AcknowledgeAnswer


@dataclass(slots=True)
class _OpenDelivery:
    """A delivery that has not reached a terminal state."""

    command: CommandForNodes
    delivery: Delivery
    is_recorded: bool
    cancel_requested: bool
    #: The links over which the command and its cancellation were last sent.
    link_id: bytes | None = None
    cancel_link_id: bytes | None = None
    #: When to retry sending the command. Expiry has a separate timer.
    due_ms: int = 0


class Deliverer:
    """Tracks the open deliveries during one leadership term.

    Args:
        fencing_token: Identifies the leadership term.
        rewound_ms: When the event log restarted after a rollback, or None if it was never rolled back. Older commands
            may have lost their dispatch records.
        random_fraction: Returns a random number in [0, 1), for jitter.
        accepts_action: Given a domain, a node and an action, returns whether the node accepts such a command.
        is_returning: Returns whether a node is connected, but locked until its backlog is reconciled.
        may_change: Returns whether constraints, freezes and redundancy groups allow a command to change a node.
        find_blocking_group: Returns the name of the redundancy group that holds a command back, or an empty string.
        has_recovered: False while a rolled-back log may still recover lost events. Until then, only a node's answer can
            finish a delivery. Create a new deliverer when this value changes.
    """

    def __init__(
        self,
        fencing_token: int,
        rewound_ms: int | None,
        random_fraction: Callable[[], float],
        accepts_action: Callable[[str, str, Action], bool] = lambda domain, node, action: True,
        is_returning: Callable[[str], bool] = lambda node: False,
        may_change: Callable[[CommandForNodes, str], bool] = lambda command, node: True,
        find_blocking_group: Callable[[CommandForNodes, str], str] = lambda command, node: "",
        *,
        has_recovered: bool = True,
    ) -> None:
        self._has_recovered = has_recovered
        self._accepts_action = accepts_action
        self._is_returning = is_returning
        self._may_change = may_change
        self._find_blocking_group = find_blocking_group
        self._fencing_token = fencing_token
        self._rewound_ms = rewound_ms
        self._random = random_fraction
        self._open_deliveries: dict[DeliveryTarget, _OpenDelivery] = {}
        self._by_node: dict[str, dict[DeliveryTarget, _OpenDelivery]] = {}
        self._by_command: dict[CommandKey, dict[str, _OpenDelivery]] = {}
        self._links: dict[str, LinkOpened] = {}
        self._window = DeliveryWindow()
        self._finished_deliveries: dict[DeliveryTarget, Delivery] = {}
        self._timers: list[tuple[int, DeliveryTarget]] = []

    def mark_committed(self) -> None:
        """Marks all emitted records as committed. Subsequent inputs must reflect those records."""
        self._finished_deliveries.clear()

    def open_count(self) -> int:
        """Returns the number of deliveries that are not terminal."""
        return len(self._open_deliveries)

    def is_open(self, target: DeliveryTarget) -> bool:
        """Returns whether a delivery is tracked and not terminal. If so, `Answered.recorded` may be None."""
        return target in self._open_deliveries

    def link_ids(self) -> dict[DeliveryTarget, bytes | None]:
        """Returns the link over which each open delivery was last sent, for use by a replacement deliverer."""
        return {target: open_delivery.link_id for target, open_delivery in self._open_deliveries.items()}

    def has_served(self, node: str, link_id: bytes, now_ms: int) -> bool:
        """Returns whether the node's commands have been processed on the given link, with no resend still scheduled."""
        link = self._links.get(node)
        if link is None or link.link_id != link_id or self._window.is_waiting(node):
            return False
        return not any(
            open_delivery.delivery.state is DeliveryState.DISPATCHED
            and open_delivery.link_id != link_id
            and open_delivery.due_ms > now_ms
            for open_delivery in self._by_node.get(node, {}).values()
        )

    def next_due_ms(self) -> int | None:
        """Returns when `tick` must be called next, in milliseconds since the epoch; None if no timer is set."""
        times_ms = (self._window.next_turn_ms(), self._timers[0][0] if self._timers else None)
        return min((time_ms for time_ms in times_ms if time_ms is not None), default=None)

    def step(self, event: DelivererInput, now_ms: int) -> list[Effect]:
        """Handles an input and returns its immediate effects. The caller must call `tick` afterwards."""
        match event:
            case CommandSeen():
                return list(self._on_command_seen(event, now_ms))
            case CancelSeen():
                for open_delivery in self._by_command.get((event.domain, event.command_id), {}).values():
                    open_delivery.cancel_requested = True
                    self._window.enqueue(open_delivery.delivery.target)
            case LinkOpened():
                self._on_link_opened(event)
            case LinkClosed():
                self._links.pop(event.node, None)
            case ChangeAllowed():
                if event.target in self._open_deliveries:
                    self._schedule_send(self._open_deliveries[event.target], now_ms)
                    self._window.enqueue(event.target)
            case Answered():
                return list(self._on_answer(event, now_ms))
        return []

    def tick(self, now_ms: int) -> list[Effect]:
        """Processes as many queued nodes as the delivery window allows, and returns the resulting effects."""
        while self._timers and self._timers[0][0] <= now_ms:
            _, target = heapq.heappop(self._timers)
            if target in self._open_deliveries:
                self._window.enqueue(target)
        effects: list[Effect] = []
        for processed_count, node in enumerate(self._window.dequeue_nodes(now_ms), 1):
            effects += self._finish_expired_or_cancelled(node, now_ms)
            effects += self._send_due(node, now_ms)
            if max(processed_count, len(effects)) >= MAX_WORK_PER_TICK:
                break
        return effects

    def _on_command_seen(self, command_seen: CommandSeen, now_ms: int) -> Iterator[Effect]:
        """Starts tracking the unfinished deliveries of a command."""
        command = command_seen.command
        for node in command.nodes:
            target = DeliveryTarget(command.domain, command.command_id, node)
            record = command_seen.recorded.get(node)
            has_ended = target in self._finished_deliveries or (record and record.delivery.is_terminal)
            if has_ended or target in self._open_deliveries:
                continue
            if not self._has_recovered and self._may_have_lost_records(command, record):
                continue
            delivery = record.delivery if record else Delivery(target, update_ms=now_ms)
            open_delivery = _OpenDelivery(command, delivery, record is not None, command_seen.cancel_requested)
            open_delivery.link_id = record.link_id if record else None
            self._track(open_delivery)
            if self._is_unconfirmed(command, record):
                yield from self._transition(open_delivery, DeliveryTrigger.DISPATCH_UNCONFIRMED, now_ms)
            else:
                self._window.enqueue(target)

    def _is_unconfirmed(self, command: CommandForNodes, record: RecordedDelivery | None) -> bool:
        """Returns whether an at-most-once command may already have been sent in an earlier leadership term."""
        if command.semantics is not Semantics.AT_MOST_ONCE:
            return False
        if record is not None and record.delivery.state is DeliveryState.DISPATCHED:
            return not record.by_this_leadership
        return self._may_have_lost_records(command, record)

    def _may_have_lost_records(self, command: CommandForNodes, record: RecordedDelivery | None) -> bool:
        """Returns whether a rollback of the event log may have lost records of this delivery."""
        if self._rewound_ms is None or command.timestamp_ms >= self._rewound_ms:
            return False
        return record is None or not record.by_this_incarnation

    def _on_link_opened(self, link: LinkOpened) -> None:
        self._links[link.node] = link
        for command_id in link.held_commands:
            open_delivery = self._open_deliveries.get(DeliveryTarget(link.domain, command_id, link.node))
            if open_delivery is not None and open_delivery.delivery.state is DeliveryState.DISPATCHED:
                open_delivery.link_id = link.link_id
        self._enqueue(link.node)

    def _enqueue(self, node: str) -> None:
        """Queues a node that has unfinished deliveries. Each command has its own queue, and the shortest is used."""
        if targets := self._by_node.get(node):
            self._window.enqueue(min(targets, key=self._window.queue_length))

    def _on_answer(self, event: Answered, now_ms: int) -> Iterator[Effect]:
        """Records and acknowledges a command result from a node."""
        trigger = ANSWER_TRIGGERS.get(event.answer.state)
        if trigger is None:
            return
        open_delivery = self._open_deliveries.get(event.target)
        current_delivery = (
            open_delivery.delivery if open_delivery is not None else self._finished_deliveries.get(event.target)
        )
        current_delivery = current_delivery or event.recorded
        if current_delivery is None:
            return
        updated_delivery = advance(current_delivery, trigger, now_ms, answer=event.answer)
        if updated_delivery is not None:
            if open_delivery is not None:
                self._untrack(open_delivery)
            self._finished_deliveries[event.target] = updated_delivery
            yield RecordDelivery(updated_delivery)
        yield AcknowledgeAnswer(event.target)
        self._enqueue(event.target.node)

    # Per-node processing.

    def _finish_expired_or_cancelled(self, node: str, now_ms: int) -> Iterator[Effect]:
        """Finishes the node's deliveries that have expired or were cancelled before dispatch."""
        for open_delivery in list(self._by_node.get(node, {}).values()):
            if now_ms >= open_delivery.command.expire_ms:
                is_forbidden = open_delivery.delivery.reason == MUST_NOT_CHANGE
                trigger = DeliveryTrigger.EXPIRY_FORBIDDEN if is_forbidden else DeliveryTrigger.EXPIRY
                yield from self._transition(open_delivery, trigger, now_ms)
            elif open_delivery.cancel_requested:
                yield from self._transition(open_delivery, DeliveryTrigger.CANCEL, now_ms)

    def _send_due(self, node: str, now_ms: int) -> Iterator[Effect]:
        """Sends the node's due commands, oldest first, up to the in-flight limit."""
        deliveries, node_link = list(self._by_node.get(node, {}).values()), self._links.get(node)
        free_slots = 0
        if node_link is not None:
            in_flight = sum(open_delivery.link_id == node_link.link_id for open_delivery in deliveries)
            free_slots = MAX_IN_FLIGHT_PER_NODE - in_flight
        for open_delivery in deliveries:
            link = node_link if node_link and node_link.domain == open_delivery.command.domain else None
            if now_ms >= open_delivery.command.expire_ms:
                continue
            if open_delivery.cancel_requested:
                yield from self._send_cancel(open_delivery, link)
            elif link is not None and open_delivery.link_id == link.link_id:
                continue  # Already sent over this link, which is reliable.
            elif link is None or free_slots <= 0:
                yield from self._record_unsent(open_delivery, link, now_ms)
            elif self._postpone_resend(open_delivery, now_ms):
                # This command may have been lost, and later commands must not overtake it.
                free_slots = 0
            else:
                yield from self._send(open_delivery, link, now_ms)
                free_slots -= open_delivery.link_id == link.link_id

    def _send_cancel(self, open_delivery: _OpenDelivery, link: LinkOpened | None) -> Iterator[Effect]:
        was_sent = open_delivery.delivery.state is DeliveryState.DISPATCHED
        if was_sent and link is not None and open_delivery.cancel_link_id != link.link_id:
            open_delivery.cancel_link_id = link.link_id
            yield SendCancel(open_delivery.delivery.target)

    def _record_unsent(self, open_delivery: _OpenDelivery, link: LinkOpened | None, now_ms: int) -> Iterator[Effect]:
        """Records why a new command cannot be sent yet, so that the issuer can see the reason."""
        if open_delivery.is_recorded:
            return
        if self._is_blocked(open_delivery):
            yield from self._transition(open_delivery, DeliveryTrigger.NODE_ISOLATED, now_ms)
        elif link is not None:
            yield from self._set_wait_reason(open_delivery, "WAITS_FOR_EARLIER_COMMANDS")
        elif self._is_returning(open_delivery.delivery.target.node):
            yield from self._set_wait_reason(open_delivery, "NODE_RETURNING")
        else:
            yield from self._set_wait_reason(open_delivery, "NODE_NOT_LINKED")

    def _postpone_resend(self, open_delivery: _OpenDelivery, now_ms: int) -> bool:
        """Postpones a resend if the command was sent very recently. Returns whether the resend was postponed."""
        sent_ms = open_delivery.delivery.update_ms
        is_too_soon = (
            open_delivery.delivery.state is DeliveryState.DISPATCHED
            and open_delivery.command.semantics is Semantics.AT_LEAST_ONCE
            and abs(now_ms - sent_ms) < RESEND_AFTER_RELINK_MS
        )
        if is_too_soon:
            self._schedule_send(open_delivery, sent_ms + RESEND_AFTER_RELINK_MS)
        return is_too_soon

    def _send(self, open_delivery: _OpenDelivery, link: LinkOpened, now_ms: int) -> Iterator[Effect]:
        """Sends a command, unless its semantics, the node's state or a policy forbid it."""
        command, target = open_delivery.command, open_delivery.delivery.target
        is_first_attempt = open_delivery.delivery.state is DeliveryState.PENDING
        may_resend = command.semantics is Semantics.AT_LEAST_ONCE
        if (open_delivery.due_ms > now_ms) if is_first_attempt else not may_resend:
            return
        if is_first_attempt and self._is_blocked(open_delivery):
            yield from self._transition(open_delivery, DeliveryTrigger.NODE_ISOLATED, now_ms)
        elif not command.is_supported:
            yield from self._set_wait_reason(open_delivery, "CONTROLLER_TOO_OLD")
        elif is_first_attempt and command.needs_permission and not self._may_change(command, target.node):
            # Add jitter so that the command's targets are not all rechecked at the same time.
            self._schedule_send(open_delivery, now_ms + int(PERMISSION_RECHECK_MS * (0.5 + self._random())))
            group = self._find_blocking_group(command, target.node)
            yield from self._set_wait_reason(open_delivery, MUST_NOT_CHANGE, group)
        else:
            trigger = DeliveryTrigger.DISPATCH if is_first_attempt else DeliveryTrigger.RESEND
            yield from self._transition(open_delivery, trigger, now_ms)
            open_delivery.link_id = link.link_id
            self._window.acquire(target, now_ms)
            yield SendCommand(target, link.link_id, command, open_delivery.delivery.attempts)

    def _is_blocked(self, open_delivery: _OpenDelivery) -> bool:
        """Returns whether the node's lifecycle state forbids new commands of this kind."""
        target = open_delivery.delivery.target
        return not self._accepts_action(target.domain, target.node, open_delivery.command.action)

    # Bookkeeping.

    def _set_wait_reason(self, open_delivery: _OpenDelivery, reason: str, blocking_group: str = "") -> Iterator[Effect]:
        delivery = replace(open_delivery.delivery, reason=reason, blocking_group=blocking_group)
        if delivery != open_delivery.delivery:
            open_delivery.delivery = delivery
            open_delivery.is_recorded = True
            yield RecordDelivery(open_delivery.delivery)

    def _transition(self, open_delivery: _OpenDelivery, trigger: DeliveryTrigger, now_ms: int) -> Iterator[Effect]:
        updated_delivery = advance(open_delivery.delivery, trigger, now_ms, fencing_token=self._fencing_token)
        if updated_delivery is None or (updated_delivery.is_terminal and not self._has_recovered):
            return
        open_delivery.delivery = updated_delivery
        open_delivery.is_recorded = True
        if updated_delivery.is_terminal:
            self._untrack(open_delivery)
            self._finished_deliveries[updated_delivery.target] = updated_delivery
        yield RecordDelivery(updated_delivery)

    def _track(self, open_delivery: _OpenDelivery) -> None:
        target = open_delivery.delivery.target
        self._open_deliveries[target] = open_delivery
        self._by_node.setdefault(target.node, {})[target] = open_delivery
        self._by_command.setdefault((target.domain, target.command_id), {})[target.node] = open_delivery
        self._set_timer(open_delivery.command.expire_ms, target)

    def _untrack(self, open_delivery: _OpenDelivery) -> None:
        target = open_delivery.delivery.target
        command = (target.domain, target.command_id)
        self._window.release(target)
        del self._open_deliveries[target]
        del self._by_node[target.node][target]
        if not self._by_node[target.node]:
            del self._by_node[target.node]
        del self._by_command[command][target.node]
        if not self._by_command[command]:
            del self._by_command[command]

    def _schedule_send(self, open_delivery: _OpenDelivery, due_ms: int) -> None:
        if open_delivery.due_ms != due_ms:
            open_delivery.due_ms = due_ms
            self._set_timer(due_ms, open_delivery.delivery.target)

    def _set_timer(self, due_ms: int, target: DeliveryTarget) -> None:
        """Sets a timer, first purging stale timers if too many have accumulated."""
        if len(self._timers) > MAX_TIMERS_IDLE + TIMERS_PER_DELIVERY * len(self._open_deliveries):
            self._timers = [
                (time_ms, open_delivery.delivery.target)
                for open_delivery in self._open_deliveries.values()
                for time_ms in {
                    open_delivery.command.expire_ms,
                    open_delivery.due_ms or open_delivery.command.expire_ms,
                }
            ]
            heapq.heapify(self._timers)
        heapq.heappush(self._timers, (due_ms, target))
