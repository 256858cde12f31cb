"""Decides the next step for each command at each node: record, send, request a cancellation, or wait.

The dispatcher in `controller/nodelink` carries out the effects. For each batch of inputs it first writes all `Record`s
in a commit, and performs the other effects only when the commit is durable. So nothing is sent before its record is
durable. After a crash in between, a command may be recorded as sent although it was not; an at-most-once command is
then not sent again.

Inputs only queue the nodes that they concern. When a node has its turn (`window.py`), all its deliveries take their
next step, the oldest first. So a command that overtakes a larger one keeps the order at each node.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from controller.fleet.commands.delivery import (
    ANSWERS,
    MUST_NOT_CHANGE,
    Delivery,
    DeliveryState,
    Semantics,
    Target,
    Trigger,
    advance,
)
from controller.fleet.commands.inputs import (
    Answered,
    CancelSeen,
    CommandSeen,
    Input,
    LinkClosed,
    LinkOpened,
    Recorded,
)
from controller.fleet.commands.messages import CommandForNodes
from controller.fleet.commands.window import CommandKey, Window

#: Most commands that are sent to one node and not answered yet. This is below the agent's own queue limit, so that the
#: agent does not refuse commands, and enough to use a satellite link fully.
MAX_IN_FLIGHT_PER_NODE = 32

#: Turns and effects after which a tick ends. Their commit is short, so a new command and other writes soon get theirs.
MAX_WORK_PER_TICK = 256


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
class Record:
    """Effect: write the present state of the delivery to the log."""

    delivery: Delivery


@dataclass(frozen=True, slots=True)
class SendCommand:
    """Effect: send a command to a node, over this link only."""

    target: Target
    link_id: bytes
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
    #: The links over which the command and its cancel were sent last.
    link_id: bytes | None = None
    cancel_link_id: bytes | None = None
    #: When the node needs a turn for this delivery, other than for its expiry.
    due_ms: int = 0


class Deliverer:
    """The open deliveries of one leadership.

    `fencing_token` identifies the leadership. `rewound_ms` is when the log restarted after it was set back, or None if
    it never was; for commands older than that, the record of a dispatch may be lost. `takes` tells whether a new
    command may be sent to a node, given the domain, the node and the kind of action. `is_returning` tells whether a
    node has a link that is locked until its backlog is reconciled. `admits` tells whether the admission policy admits
    the software that a command names.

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
        admits: Callable[[CommandForNodes], bool] = lambda command: True,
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
        self._by_command: dict[CommandKey, dict[str, _Open]] = {}
        self._links: dict[str, LinkOpened] = {}
        self._window = Window()
        self._ended: dict[Target, Delivery] = {}
        self._timers: list[tuple[int, Target]] = []

    def committed(self) -> None:
        """Notes that all records so far are in the log. Later inputs contain them."""
        self._ended.clear()

    def open_count(self) -> int:
        """Returns the number of deliveries that are not terminal."""
        return len(self._open)

    def is_open(self, target: Target) -> bool:
        """Tells whether a delivery is known here and not terminal. Its answer then needs no `recorded`."""
        return target in self._open

    def link_ids(self) -> dict[Target, bytes | None]:
        """Returns the link over which each open delivery was sent last, for a deliverer that replaces this one."""
        return {target: tracked.link_id for target, tracked in self._open.items()}

    def has_served(self, node: str, link_id: bytes, now_ms: int) -> bool:
        """Tells whether a link is known here, its node has had its turn, and no command is about to be sent again."""
        link = self._links.get(node)
        if link is None or link.link_id != link_id or self._window.is_waiting(node):
            return False
        return not any(
            each.delivery.state is DeliveryState.DISPATCHED
            and each.link_id != link_id
            and each.due_ms > now_ms
            for each in self._by_node.get(node, {}).values()
        )

    def next_due_ms(self) -> int | None:
        """Returns when `tick` must be called next, in milliseconds since the epoch; None if no timer is set."""
        times_ms = (self._window.next_turn_ms(), self._timers[0][0] if self._timers else None)
        return min((each for each in times_ms if each is not None), default=None)

    def step(self, event: Input, now_ms: int) -> list[Effect]:
        """Handles an input, and returns the effects that need no turn. `tick` must follow."""
        match event:
            case CommandSeen():
                return list(self._command_seen(event, now_ms))
            case CancelSeen():
                for tracked in self._by_command.get((event.domain, event.command_id), {}).values():
                    tracked.cancel_requested = True
                    self._window.enqueue(tracked.delivery.target)
            case LinkOpened():
                self._link_opened(event)
            case LinkClosed():
                self._links.pop(event.node, None)
            case Answered():
                return list(self._answered(event, now_ms))
        return []

    def tick(self, now_ms: int) -> list[Effect]:
        """Gives nodes their turns, as far as the window allows, and returns the effects."""
        while self._timers and self._timers[0][0] <= now_ms:
            _, target = heapq.heappop(self._timers)
            if target in self._open:
                self._window.enqueue(target)
        effects: list[Effect] = []
        for turns, node in enumerate(self._window.turns(now_ms), 1):
            effects += self._end_overdue(node, now_ms)
            effects += self._send_due(node, now_ms)
            if max(turns, len(effects)) >= MAX_WORK_PER_TICK:
                break
        return effects

    def _command_seen(self, command_seen: CommandSeen, now_ms: int) -> Iterator[Effect]:
        command = command_seen.command
        for node in command.nodes:
            target = Target(command.domain, command.command_id, node)
            recorded = command_seen.recorded.get(node)
            has_ended = target in self._ended or (recorded and recorded.delivery.is_terminal)
            if has_ended or target in self._open:
                continue
            if not self._has_recovered and self._may_have_lost(command, recorded):
                continue
            delivery = recorded.delivery if recorded else Delivery(target, update_ms=now_ms)
            tracked = _Open(command, delivery, recorded is not None, command_seen.cancel_requested)
            tracked.link_id = recorded.link_id if recorded else None
            self._track(tracked)
            if self._is_unconfirmed(command, recorded):
                yield from self._transition(tracked, Trigger.DISPATCH_UNCONFIRMED, now_ms)
            else:
                self._window.enqueue(target)

    def _is_unconfirmed(self, command: CommandForNodes, recorded: Recorded | None) -> bool:
        """Tells whether an at-most-once command may have been sent without a record by this leadership."""
        if command.semantics is not Semantics.AT_MOST_ONCE:
            return False
        if recorded is not None and recorded.delivery.state is DeliveryState.DISPATCHED:
            return not recorded.by_this_leadership
        return self._may_have_lost(command, recorded)

    def _may_have_lost(self, command: CommandForNodes, recorded: Recorded | None) -> bool:
        """Tells whether records of a delivery may have been lost when the log was set back."""
        if self._rewound_ms is None or command.stamp_ms >= self._rewound_ms:
            return False
        return recorded is None or not recorded.by_this_incarnation

    def _link_opened(self, link: LinkOpened) -> None:
        self._links[link.node] = link
        for command_id in link.held_commands:
            tracked = self._open.get(Target(link.domain, command_id, link.node))
            if tracked is not None and tracked.delivery.state is DeliveryState.DISPATCHED:
                tracked.link_id = link.link_id
        self._enqueue(link.node)

    def _enqueue(self, node: str) -> None:
        """Lets a node wait for a turn in the shortest queue among its commands, if it has any."""
        if targets := self._by_node.get(node):
            self._window.enqueue(min(targets, key=self._window.queue_length))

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
        self._enqueue(answered.target.node)

    # The turn of a node.

    def _end_overdue(self, node: str, now_ms: int) -> Iterator[Effect]:
        """Ends the deliveries to a node that have expired, or were cancelled before they were sent."""
        for tracked in list(self._by_node.get(node, {}).values()):
            if now_ms >= tracked.command.expire_ms:
                is_forbidden = tracked.delivery.reason == MUST_NOT_CHANGE
                trigger = Trigger.EXPIRY_FORBIDDEN if is_forbidden else Trigger.EXPIRY
                yield from self._transition(tracked, trigger, now_ms)
            elif tracked.cancel_requested:
                yield from self._transition(tracked, Trigger.CANCEL, now_ms)

    def _send_due(self, node: str, now_ms: int) -> Iterator[Effect]:
        """Sends what is due to a node, oldest first, up to the limit for unanswered commands."""
        deliveries, linked = list(self._by_node.get(node, {}).values()), self._links.get(node)
        free_slots = 0
        if linked is not None:
            in_flight = sum(tracked.link_id == linked.link_id for tracked in deliveries)
            free_slots = MAX_IN_FLIGHT_PER_NODE - in_flight
        for tracked in deliveries:
            link = linked if linked and linked.domain == tracked.command.domain else None
            if now_ms >= tracked.command.expire_ms:
                continue
            if tracked.cancel_requested:
                yield from self._send_cancel(tracked, link)
            elif link is not None and tracked.link_id == link.link_id:
                continue  # Neither the link nor the agent drops a command.
            elif link is None or free_slots <= 0:
                yield from self._note_waiting(tracked, link, now_ms)
            elif self._is_too_soon(tracked, now_ms):
                free_slots = 0  # It may not have arrived, and later commands must not overtake it.
            else:
                yield from self._send(tracked, link, now_ms)
                free_slots -= tracked.link_id == link.link_id

    def _send_cancel(self, tracked: _Open, link: LinkOpened | None) -> Iterator[Effect]:
        was_sent = tracked.delivery.state is DeliveryState.DISPATCHED
        if was_sent and link is not None and tracked.cancel_link_id != link.link_id:
            tracked.cancel_link_id = link.link_id
            yield SendCancel(tracked.delivery.target)

    def _note_waiting(
        self, tracked: _Open, link: LinkOpened | None, now_ms: int
    ) -> Iterator[Effect]:
        """Records a command that cannot be sent in its first turn, so that its issuer sees why it waits."""
        if tracked.is_recorded:
            return
        if self._is_blocked(tracked):
            yield from self._transition(tracked, Trigger.NODE_ISOLATED, now_ms)
        elif link is not None:
            yield from self._wait(tracked, "WAITS_FOR_EARLIER_COMMANDS")
        elif self._is_returning(tracked.delivery.target.node):
            yield from self._wait(tracked, "NODE_RETURNING")
        else:
            yield from self._wait(tracked, "NODE_NOT_LINKED")

    def _is_too_soon(self, tracked: _Open, now_ms: int) -> bool:
        """Tells whether a command must be sent again, but was sent just now. If so, sets its timer."""
        sent_ms = tracked.delivery.update_ms
        is_too_soon = (
            tracked.delivery.state is DeliveryState.DISPATCHED
            and tracked.command.semantics is Semantics.AT_LEAST_ONCE
            and abs(now_ms - sent_ms) < RESEND_AFTER_RELINK_MS
        )
        if is_too_soon:
            self._set_due(tracked, sent_ms + RESEND_AFTER_RELINK_MS)
        return is_too_soon

    def _send(self, tracked: _Open, link: LinkOpened, now_ms: int) -> Iterator[Effect]:
        """Sends a command, unless its semantics, the node's state or a policy forbid it."""
        command, target = tracked.command, tracked.delivery.target
        is_first = tracked.delivery.state is DeliveryState.PENDING
        may_repeat = command.semantics is Semantics.AT_LEAST_ONCE
        if (tracked.due_ms > now_ms) if is_first else not may_repeat:
            return
        if is_first and self._is_blocked(tracked):
            yield from self._transition(tracked, Trigger.NODE_ISOLATED, now_ms)
        elif not self._admits(command):
            # One that was sent before is not sent again, and waits for its answer.
            yield from self._transition(tracked, Trigger.NOT_ADMITTED, now_ms)
        elif is_first and command.needs_permission and not self._may_change(command, target.node):
            # Jitter spreads the rechecks of a command's nodes.
            self._set_due(tracked, now_ms + int(PERMISSION_RECHECK_MS * (0.5 + self._chance())))
            yield from self._wait(tracked, MUST_NOT_CHANGE)
        else:
            trigger = Trigger.DISPATCH if is_first else Trigger.RESEND
            yield from self._transition(tracked, trigger, now_ms)
            tracked.link_id = link.link_id
            self._window.take(target, now_ms)
            yield SendCommand(target, link.link_id, command, tracked.delivery.attempts)

    def _is_blocked(self, tracked: _Open) -> bool:
        """Tells whether the node takes no new command of this kind."""
        target = tracked.delivery.target
        action = tracked.command.action.WhichOneof("action") or ""
        return not self._takes(target.domain, target.node, action)

    # Bookkeeping.

    def _wait(self, delivery: _Open, reason: str) -> Iterator[Effect]:
        if delivery.delivery.reason != reason:
            delivery.delivery = replace(delivery.delivery, reason=reason)
            delivery.is_recorded = True
            yield Record(delivery.delivery)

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
        self._window.release(target)
        del self._open[target]
        del self._by_node[target.node][target]
        if not self._by_node[target.node]:
            del self._by_node[target.node]
        del self._by_command[command][target.node]
        if not self._by_command[command]:
            del self._by_command[command]

    def _set_due(self, tracked: _Open, due_ms: int) -> None:
        if tracked.due_ms != due_ms:
            tracked.due_ms = due_ms
            self._wake_at(due_ms, tracked.delivery.target)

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
