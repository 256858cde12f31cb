"""Decides the next step for each command at each node: record, send, request a cancellation, or wait.

The dispatcher in `controller/nodelink` carries out the effects. For each batch of inputs it first writes all `Record`s
in a commit, and performs the other effects only when the commit is durable. So nothing is sent before its record is
durable. After a crash in between, a command may be recorded as sent although it was not; an at-most-once command is
then not sent again.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace

from controller.fleet.command.delivery import (
    ANSWERS,
    MUST_NOT_CHANGE,
    Answer,
    Delivery,
    DeliveryState,
    Semantics,
    Target,
    Trigger,
    advance,
)
from controller.fleet.command.messages import CommandForNodes
from federation.sync.backoff import Backoff

#: Most commands that are sent to one node and not answered yet. This is below the agent's own queue limit, so that the
#: agent does not refuse commands, and enough to use a satellite link fully.
MAX_IN_FLIGHT_PER_NODE = 32

#: Time between repeated sendings of an at-least-once command. It is longer than most actions take, and limits the log
#: to some hundred records a day.
RESEND_BACKOFF = Backoff(initial_ms=5_000, maximum_ms=300_000)

#: Shortest time between sendings over a link that reconnects often.
RESEND_AFTER_RELINK_MS = 2_000

#: Mean interval at which a waiting command rechecks whether its node may be changed. Its owner can allow it at any
#: time.
PERMISSION_RECHECK_MS = 20_000

#: Outdated timers are removed when there are more than `MAX_TIMERS_IDLE` plus `TIMERS_PER_DELIVERY` for each open
#: delivery. A delivery has timers for its expiry and its next sending, and some outdated ones.
TIMERS_PER_DELIVERY = 4
MAX_TIMERS_IDLE = 10_000


@dataclass(frozen=True, slots=True)
class Recorded:
    """A delivery as recorded in the log, and whether this mastership and this incarnation recorded it."""

    delivery: Delivery
    by_this_mastership: bool
    by_this_incarnation: bool


@dataclass(frozen=True, slots=True)
class CommandSeen:
    """Input: a command for nodes that this controller serves, with the recorded deliveries by node."""

    command: CommandForNodes
    recorded: Mapping[str, Recorded]
    cancel_requested: bool = False


@dataclass(frozen=True, slots=True)
class CancelSeen:
    """Input: a client requested the cancellation of a command in a domain."""

    domain: str
    command_id: str


@dataclass(frozen=True, slots=True)
class LinkOpened:
    """Input: a node of a domain can be reached."""

    node: str
    domain: str


@dataclass(frozen=True, slots=True)
class LinkClosed:
    """Input: a node can no longer be reached."""

    node: str


@dataclass(frozen=True, slots=True)
class Answered:
    """Input: a node reported the result of a command. `recorded` is the delivery in the log, or None."""

    target: Target
    answer: Answer
    recorded: Delivery | None


Input = CommandSeen | CancelSeen | LinkOpened | LinkClosed | Answered


@dataclass(frozen=True, slots=True)
class Record:
    """Effect: write the present state of the delivery to the log."""

    delivery: Delivery


@dataclass(frozen=True, slots=True)
class SendCommand:
    """Effect: send a command to a node."""

    target: Target
    command: CommandForNodes
    attempt: int


@dataclass(frozen=True, slots=True)
class SendCancel:
    """Effect: ask a node to cancel a command."""

    target: Target


@dataclass(frozen=True, slots=True)
class AcknowledgeAnswer:
    """Effect: confirm to a node that its answer is durable."""

    target: Target


Effect = Record | SendCommand | SendCancel | AcknowledgeAnswer


@dataclass(slots=True)
class _Open:
    """A delivery that has not reached a terminal state."""

    command: CommandForNodes
    delivery: Delivery
    is_recorded: bool
    cancel_requested: bool
    #: Earliest time of the next sending. Not used for at-most-once commands that were sent.
    due_ms: int = 0
    on_this_link: bool = False


class Deliverer:
    """The open deliveries of one mastership.

    `fencing_token` identifies the mastership. `rewound_ms` is when the log restarted after it was set back, or None if
    it never was; for commands older than that, the record of a dispatch may be lost. `takes` tells whether a new
    command may be sent to a node, given the domain, the node and the kind of action. `is_returning` tells whether a
    node has a link that is locked until its backlog is reconciled. `admits` tells whether the admission policy admits
    the software that a command names for a node.

    `has_recovered` is False while lost events may still come back to a log that was set back. Until then only a node's
    answer ends a delivery. When this changes, a new deliverer must be created.
    """

    def __init__(
        self,
        fencing_token: int,
        rewound_ms: int | None,
        chance: Callable[[], float],
        takes: Callable[[str, str, str], bool] = lambda domain, node, action: True,
        is_returning: Callable[[str], bool] = lambda node: False,
        may_change: Callable[[CommandForNodes, str], bool] = lambda command, node: True,
        *,
        has_recovered: bool = True,
        admits: Callable[[CommandForNodes, str], bool] = lambda command, node: True,
    ) -> None:
        self._has_recovered = has_recovered
        self._takes = takes
        self._admits = admits
        self._is_returning = is_returning
        self._may_change = may_change
        self._fencing_token = fencing_token
        self._rewound_ms = rewound_ms
        self._chance = chance
        self._open: dict[Target, _Open] = {}
        self._by_node: dict[str, dict[Target, _Open]] = {}
        self._by_command: dict[tuple[str, str], dict[str, _Open]] = {}
        self._linked: dict[str, str] = {}
        self._ended: dict[Target, Delivery] = {}
        self._timers: list[tuple[int, Target]] = []

    def committed(self) -> None:
        """Notes that all records so far are in the log. Later inputs contain them."""
        self._ended.clear()

    def open_count(self) -> int:
        """Returns the number of deliveries that are not terminal."""
        return len(self._open)

    def next_due_ms(self) -> int | None:
        """Returns when `tick` must be called next, in milliseconds since the epoch; None if no timer is set."""
        return self._timers[0][0] if self._timers else None

    def step(self, event: Input, now_ms: int) -> list[Effect]:
        """Handles an input and returns its effects."""
        match event:
            case CommandSeen():
                return list(self._command_seen(event, now_ms))
            case CancelSeen():
                return list(self._cancel_seen(event, now_ms))
            case LinkOpened():
                return list(self._link_opened(event, now_ms))
            case LinkClosed():
                self._linked.pop(event.node, None)
                for delivery in self._by_node.get(event.node, {}).values():
                    delivery.on_this_link = False
                return []
            case Answered():
                return list(self._answered(event, now_ms))

    def tick(self, now_ms: int) -> list[Effect]:
        """Expires deliveries and repeats sendings that are due. Returns the effects."""
        effects: list[Effect] = []
        nodes: dict[str, None] = {}
        while self._timers and self._timers[0][0] <= now_ms:
            _, target = heapq.heappop(self._timers)
            delivery = self._open.get(target)
            if delivery is None:
                continue
            if now_ms >= delivery.command.expire_ms:
                is_forbidden = delivery.delivery.reason == MUST_NOT_CHANGE
                trigger = Trigger.EXPIRY_FORBIDDEN if is_forbidden else Trigger.EXPIRY
                effects.extend(self._transition(delivery, trigger, now_ms))
            nodes[target.node] = None
        for node in nodes:
            effects.extend(self._pump(node, now_ms))
        return effects

    def _command_seen(self, command_seen: CommandSeen, now_ms: int) -> Iterator[Effect]:
        command = command_seen.command
        for node in command.nodes:
            target = Target(command.domain, command.command_id, node)
            recorded = command_seen.recorded.get(node)
            if target in self._open or (recorded is not None and recorded.delivery.is_terminal):
                continue
            if not self._has_recovered and self._may_have_lost(command, recorded):
                continue
            delivery = recorded.delivery if recorded else Delivery(target, update_ms=now_ms)
            tracked = _Open(command, delivery, recorded is not None, command_seen.cancel_requested)
            self._track(tracked)
            if self._is_unconfirmed(command, recorded):
                yield from self._transition(tracked, Trigger.DISPATCH_UNCONFIRMED, now_ms)
            elif now_ms >= command.expire_ms:
                yield from self._transition(tracked, Trigger.EXPIRY, now_ms)
            elif command_seen.cancel_requested and delivery.state is DeliveryState.PENDING:
                yield from self._transition(tracked, Trigger.CANCEL, now_ms)
            elif self._is_blocked(tracked):
                yield from self._transition(tracked, Trigger.NODE_ISOLATED, now_ms)
            else:
                yield from self._pump(node, now_ms)
                yield from self._note_waiting(tracked)

    def _is_unconfirmed(self, command: CommandForNodes, recorded: Recorded | None) -> bool:
        """Tells whether an at-most-once command may have been sent without a record by this mastership."""
        if command.semantics is not Semantics.AT_MOST_ONCE:
            return False
        if recorded is not None and recorded.delivery.state is DeliveryState.DISPATCHED:
            return not recorded.by_this_mastership
        return self._may_have_lost(command, recorded)

    def _may_have_lost(self, command: CommandForNodes, recorded: Recorded | None) -> bool:
        """Tells whether records of a delivery may have been lost when the log was set back."""
        if self._rewound_ms is None or command.stamp_ms >= self._rewound_ms:
            return False
        return recorded is None or not recorded.by_this_incarnation

    def _is_blocked(self, delivery: _Open) -> bool:
        """Tells whether a command that was not sent yet must not be sent any more."""
        if delivery.delivery.state is not DeliveryState.PENDING:
            return False
        target = delivery.delivery.target
        action = delivery.command.action.WhichOneof("action") or ""
        return not self._takes(target.domain, target.node, action)

    def _note_waiting(self, delivery: _Open) -> Iterator[Effect]:
        """Records a command that cannot be sent at once, so that its issuer sees why it waits."""
        if delivery.is_recorded or delivery.delivery.state is not DeliveryState.PENDING:
            return
        if self._is_linked(delivery.delivery.target):
            yield from self._wait(delivery, "WAITS_FOR_EARLIER_COMMANDS")
        elif self._is_returning(delivery.delivery.target.node):
            yield from self._wait(delivery, "NODE_RETURNING")
        else:
            yield from self._wait(delivery, "NODE_NOT_LINKED")

    def _wait(self, delivery: _Open, reason: str) -> Iterator[Effect]:
        if delivery.delivery.reason != reason:
            delivery.delivery = replace(delivery.delivery, reason=reason)
            delivery.is_recorded = True
            yield Record(delivery.delivery)

    def _cancel_seen(self, cancel_seen: CancelSeen, now_ms: int) -> Iterator[Effect]:
        for delivery in list(
            self._by_command.get((cancel_seen.domain, cancel_seen.command_id), {}).values()
        ):
            delivery.cancel_requested = True
            target = delivery.delivery.target
            if delivery.delivery.state is DeliveryState.PENDING:
                yield from self._transition(delivery, Trigger.CANCEL, now_ms)
            elif self._is_linked(target):
                yield SendCancel(target)

    def _link_opened(self, opened: LinkOpened, now_ms: int) -> Iterator[Effect]:
        self._linked[opened.node] = opened.domain
        for delivery in self._by_node.get(opened.node, {}).values():
            delivery.on_this_link = False
            dispatched = delivery.delivery.state is DeliveryState.DISPATCHED
            if not dispatched or not self._is_linked(delivery.delivery.target):
                continue
            if delivery.cancel_requested:
                yield SendCancel(delivery.delivery.target)
            elif delivery.command.semantics is Semantics.AT_LEAST_ONCE:
                delivery.due_ms = max(now_ms, delivery.delivery.update_ms + RESEND_AFTER_RELINK_MS)
                self._wake_at(delivery.due_ms, delivery.delivery.target)
        yield from self._pump(opened.node, now_ms)

    def _is_linked(self, target: Target) -> bool:
        return self._linked.get(target.node) == target.domain

    def _answered(self, answered: Answered, now_ms: int) -> Iterator[Effect]:
        trigger = ANSWERS.get(answered.answer.state)
        if trigger is None:
            return
        delivery = self._open.get(answered.target)
        current = delivery.delivery if delivery is not None else self._ended.get(answered.target)
        current = current or answered.recorded
        if current is None:
            return
        moved = advance(current, trigger, now_ms, answer=answered.answer)
        if moved is not None:
            if delivery is not None:
                self._untrack(delivery)
            self._ended[answered.target] = moved
            yield Record(moved)
        yield AcknowledgeAnswer(answered.target)
        yield from self._pump(answered.target.node, now_ms)

    def _pump(self, node: str, now_ms: int) -> Iterator[Effect]:
        """Sends the commands that are due to a node, oldest first, up to the limit for unanswered commands."""
        waiting = [
            tracked
            for tracked in self._by_node.get(node, {}).values()
            if self._is_linked(tracked.delivery.target)
        ]
        free_slots = MAX_IN_FLIGHT_PER_NODE - sum(delivery.on_this_link for delivery in waiting)
        for delivery in waiting:
            if (
                delivery.due_ms > now_ms
                or delivery.cancel_requested
                or now_ms >= delivery.command.expire_ms
            ):
                continue
            if self._is_blocked(delivery):
                yield from self._transition(delivery, Trigger.NODE_ISOLATED, now_ms)
                continue
            if not self._admits(delivery.command, node):
                # One that was sent before is not sent again, and waits for its answer.
                yield from self._transition(delivery, Trigger.NOT_ADMITTED, now_ms)
                continue
            if delivery.delivery.state is DeliveryState.PENDING:
                if delivery.command.needs_permission and not self._may_change(
                    delivery.command, node
                ):
                    # Jitter spreads the rechecks of a command's nodes.
                    delivery.due_ms = now_ms + int(PERMISSION_RECHECK_MS * (0.5 + self._chance()))
                    self._wake_at(delivery.due_ms, delivery.delivery.target)
                    yield from self._wait(delivery, MUST_NOT_CHANGE)
                    continue
                trigger = Trigger.DISPATCH
            elif delivery.command.semantics is Semantics.AT_LEAST_ONCE:
                trigger = Trigger.RESEND
            else:
                continue
            if not delivery.on_this_link:
                if free_slots <= 0:
                    continue
                free_slots -= 1
            yield from self._send(delivery, trigger, now_ms)

    def _send(self, delivery: _Open, trigger: Trigger, now_ms: int) -> Iterator[Effect]:
        yield from self._transition(delivery, trigger, now_ms)
        delivery.on_this_link = True
        attempt = delivery.delivery.attempts
        if delivery.command.semantics is Semantics.AT_LEAST_ONCE:
            delivery.due_ms = now_ms + RESEND_BACKOFF.delay_ms(attempt - 1, self._chance())
            self._wake_at(delivery.due_ms, delivery.delivery.target)
        yield SendCommand(delivery.delivery.target, delivery.command, attempt)

    def _transition(self, delivery: _Open, trigger: Trigger, now_ms: int) -> Iterator[Effect]:
        moved = advance(delivery.delivery, trigger, now_ms, fencing_token=self._fencing_token)
        if moved is None or (moved.is_terminal and not self._has_recovered):
            return
        delivery.delivery = moved
        delivery.is_recorded = True
        if moved.is_terminal:
            self._untrack(delivery)
            self._ended[moved.target] = moved
        yield Record(moved)

    def _track(self, delivery: _Open) -> None:
        target = delivery.delivery.target
        self._open[target] = delivery
        self._by_node.setdefault(target.node, {})[target] = delivery
        self._by_command.setdefault((target.domain, target.command_id), {})[target.node] = delivery
        self._wake_at(delivery.command.expire_ms, target)

    def _untrack(self, delivery: _Open) -> None:
        target = delivery.delivery.target
        command = (target.domain, target.command_id)
        del self._open[target]
        del self._by_node[target.node][target]
        if not self._by_node[target.node]:
            del self._by_node[target.node]
        del self._by_command[command][target.node]
        if not self._by_command[command]:
            del self._by_command[command]

    def _wake_at(self, due_ms: int, target: Target) -> None:
        """Sets a timer. Outdated timers are removed in bulk when they become too many."""
        if len(self._timers) > MAX_TIMERS_IDLE + TIMERS_PER_DELIVERY * len(self._open):
            self._timers = [
                (time_ms, delivery.delivery.target)
                for delivery in self._open.values()
                for time_ms in {
                    delivery.command.expire_ms,
                    delivery.due_ms or delivery.command.expire_ms,
                }
            ]
            heapq.heapify(self._timers)
        heapq.heappush(self._timers, (due_ms, target))
