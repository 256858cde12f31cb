"""Converts commands and deliveries to messages and back, and composes a command as clients see it from the facts."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from controller.fleet.commands.delivery import (
    ANSWERS,
    TERMINAL,
    Answer,
    Delivery,
    DeliveryState,
    Semantics,
    Target,
)
from controller.fleet.facts import (
    Facts,
    domains_of,
    is_retired,
    optional_ms,
    set_time,
    state_of,
    timestamp,
)
from federation.events.aspects import COMMAND, COMMAND_CANCEL, DELIVERY
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.events.invalid_values import remove_invalid
from federation.events.merge import compute_etag
from souverix.agent.v1 import nodelink_pb2
from souverix.internal.v1 import facts_pb2
from souverix.v1 import command_pb2

#: Largest answer that a delivery event holds, so that one commit can hold hundreds of them. Larger results belong in a
#: report.
MAX_ANSWER_BYTES = 64 * 1024

#: Longest error text of a node that is kept: about one page.
MAX_ERROR_CHARACTERS = 4096

#: Used as `error_message` if the node's output was too large to keep.
OUTPUT_DROPPED = f"the node's output was larger than {MAX_ANSWER_BYTES} bytes and was not kept"


@dataclass(frozen=True, slots=True)
class CommandForNodes:
    """A command with its targets in one domain, as the delivering controller uses it."""

    domain: str
    command_id: str
    action: command_pb2.Action
    semantics: Semantics
    nodes: tuple[str, ...]
    expire_ms: int
    #: Timestamp of the event, in milliseconds since the epoch.
    stamp_ms: int
    #: The trace context of the command; empty if there is none.
    traceparent: str = ""
    #: As in `CommandFact`, if the command is an emergency. None: it is no emergency.
    override_domain: str | None = None

    @property
    def needs_permission(self) -> bool:
        """Tells whether it must wait while a node must not be changed."""
        return changes_node(self.action)

    @property
    def obeys_constraints(self) -> bool:
        """Tells whether it also waits for windows and other constraints. Otherwise it waits for freezes at most."""
        is_update = self.action.WhichOneof("action") in ("apply_config", "apply_desired_state")
        return is_update and self.override_domain is None


def changes_node(action: command_pb2.Action) -> bool:
    """Tells whether an action changes a node. Every kind of action does, except the listed read-only ones."""
    return action.WhichOneof("action") not in ("ping", "refresh_inventory", "collect_logs")


def subject_of_command(command_id: str) -> str:
    """Returns the subject of a command. Its cancellation has the same subject."""
    return f"commands/{command_id}"


def delivery_key(target: Target) -> Key[command_pb2.Delivery]:
    """Returns the key that holds the delivery to one node."""
    return Key(target.domain, f"commands/{target.command_id}/{target.node}", DELIVERY)


def command_from_fact(domain: str, fact: facts_pb2.CommandFact, stamp_ms: int) -> CommandForNodes:
    """Returns the command that a fact of a domain describes."""
    semantics = (
        Semantics.AT_MOST_ONCE
        if fact.semantics == command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE
        else Semantics.AT_LEAST_ONCE
    )
    return CommandForNodes(
        domain,
        fact.command_id,
        fact.action,
        semantics,
        tuple(fact.nodes),
        fact.expire_time.ToMilliseconds(),
        stamp_ms,
        fact.traceparent,
        fact.override_domain if fact.override_constraints else None,
    )


def delivery_to_message(delivery: Delivery) -> command_pb2.Delivery:
    """Returns the body of a delivery event."""
    message = command_pb2.Delivery(
        command_id=delivery.target.command_id,
        node=delivery.target.node,
        state=wire_name(delivery.state),
        reason=delivery.reason,
        attempts=delivery.attempts,
        late_result=delivery.late,
        fencing_token=delivery.fencing_token,
    )
    set_time(message.update_time, delivery.update_ms)
    if delivery.dispatch_ms is not None:
        set_time(message.dispatch_time, delivery.dispatch_ms)
    if delivery.answer is not None:
        message.error_message = delivery.answer.error_message
        if delivery.answer.output is not None:
            message.output.CopyFrom(delivery.answer.output)
    return message


def delivery_from_message(domain: str, message: command_pb2.Delivery) -> Delivery | None:
    """Returns the delivery that an event describes, or None if this version does not know its state."""
    try:
        state = DeliveryState(message.state)
    except ValueError:
        return None
    answer = None
    if message.late_result or (not message.reason and state in TERMINAL):
        output = message.output if message.HasField("output") else None
        answer = Answer(state, output, message.error_message)
    return Delivery(
        Target(domain, message.command_id, message.node),
        state,
        message.reason,
        message.attempts,
        optional_ms(message, "dispatch_time"),
        message.update_time.ToMilliseconds(),
        answer,
        message.late_result,
        message.fencing_token,
    )


def answer_from_result(result: nodelink_pb2.CommandResult) -> Answer | None:
    """Returns the node's answer, or None if the reported state is not known."""
    try:
        state = DeliveryState(result.state)
    except ValueError:
        return None
    error = result.error_message[:MAX_ERROR_CHARACTERS]
    output = result.output if result.HasField("output") else None
    if output is not None and output.ByteSize() > MAX_ANSWER_BYTES:
        return Answer(state, None, error or OUTPUT_DROPPED)
    if output is not None:
        remove_invalid(output)
    return Answer(state, output, error)


def wire_name(state: DeliveryState) -> str:
    """Returns the name of a state in messages."""
    return f"DELIVERY_STATE_{state.name}"


#: Reason shown for a target about which the delivering controller has reported nothing yet.
NOT_HEARD_OF = "NOT_CONFIRMED_BY_DELIVERING_CONTROLLER"

#: The numbers of the terminal states in messages.
FINISHED = frozenset(int(state) for state in TERMINAL)

_OUTCOMES = frozenset(map(int, ANSWERS))
_KNOWN = frozenset(map(int, DeliveryState))


def command_facts(
    facts: Facts, command_id: str, also_in: Iterable[str] = ()
) -> Iterator[tuple[str, Write[facts_pb2.CommandFact]]]:
    """Yields the command's fact in each domain that has targets, as far as known here. `also_in` names domains in which
    the command is proposed and not committed yet.
    """
    subject = subject_of_command(command_id)
    for domain in sorted({*domains_of(facts, subject), *also_in}):
        write = facts.winner(Key(domain, subject, COMMAND))
        if write is not None:
            yield domain, write


def targets_of(facts: Facts, command_id: str, also_in: Iterable[str] = ()) -> list[Target]:
    """Returns the targets of a command that are known here. Empty if the command is not known."""
    return [
        Target(domain, command_id, node)
        for domain, write in command_facts(facts, command_id, also_in)
        for node in write.body().nodes
    ]


def delivery_record(
    facts: Facts, key: Key[command_pb2.Delivery]
) -> Write[command_pb2.Delivery] | None:
    """Returns the effective record of a delivery, or None if there is no record.

    A restored controller can record INDETERMINATE before its parent returns the result that it had lost. That result is
    the older of two concurrent writes, but takes precedence.
    """
    winner = facts.winner(key)
    if winner is None or winner.event().delivery.state != command_pb2.DELIVERY_STATE_INDETERMINATE:
        return winner
    results = (write for write in facts.siblings(key) if write.event().delivery.state in _OUTCOMES)
    return max(results, key=lambda write: write.stamp, default=winner)


def delivery_to(facts: Facts, target: Target) -> command_pb2.Delivery:
    """Returns the delivery to one node. It is pending if nothing is recorded here. What was open when its domain was
    retired is indeterminate.
    """
    record = delivery_record(facts, delivery_key(target))
    delivery = (
        record.body()
        if record
        else command_pb2.Delivery(
            command_id=target.command_id,
            node=target.node,
            state=wire_name(DeliveryState.PENDING),
            reason=NOT_HEARD_OF,
        )
    )
    if delivery.state not in FINISHED and is_retired(facts, target.domain):
        delivery.state, delivery.reason = command_pb2.DELIVERY_STATE_INDETERMINATE, "DOMAIN_RETIRED"
    return delivery


def state_at(facts: Facts, key: Key[command_pb2.Delivery]) -> command_pb2.DeliveryState:
    """Returns the state of a delivery, without checking its answer. One that this release does not know is pending."""
    write = delivery_record(facts, key)
    state = write.event().delivery.state if write else None
    if state not in FINISHED and is_retired(facts, key.domain):
        return command_pb2.DELIVERY_STATE_INDETERMINATE
    return state if state is not None and state in _KNOWN else command_pb2.DELIVERY_STATE_PENDING


def view_of(
    facts: Facts,
    command_id: str,
    also_in: Iterable[str] = (),
    sees: Callable[[str], bool] = lambda domain: True,
) -> command_pb2.Command | None:
    """Returns the command, or None if it is not known in a domain that the reader `sees`. `also_in` is that of
    `command_facts`.
    """
    parts = list(command_facts(facts, command_id, also_in))
    visible = next((write for domain, write in parts if sees(domain)), None)
    if visible is None:
        return None
    # Another subtree may have given the same id to another command.
    same_command = [
        (domain, w) for domain, w in parts if w.request_digest == visible.request_digest
    ]
    subject = subject_of_command(command_id)
    fact, principal = visible.body(), visible.principal
    keys = [Key(domain, subject, COMMAND_CANCEL) for domain, _ in same_command]
    cancels = [write for key in keys if sees(key.domain) and (write := facts.winner(key))]
    deliveries = [
        delivery_key(Target(domain, command_id, node))
        for domain, write in same_command
        for node in write.body().nodes
    ]
    states = Counter(DeliveryState(state_at(facts, key)) for key in deliveries)
    states[DeliveryState.PENDING] += fact.target_count - len(deliveries)
    finished = sum(states[state] for state in TERMINAL)
    view = command_pb2.Command(
        name=subject,
        id=command_id,
        action=fact.action,
        semantics=fact.semantics,
        principal=principal,
        issuing_controller=fact.issuing_controller,
        issue_time=fact.issue_time,
        expire_time=fact.expire_time,
        deliveries=command_pb2.DeliveryCounts(
            **{state.name.lower(): count for state, count in states.items()}
        ),
        target_count=fact.target_count,
        finished_target_count=finished,
        done=finished >= fact.target_count,
        reason=fact.reason,
        override_constraints=fact.override_constraints,
        etag=_etag(facts, [*keys, *deliveries]),
    )
    if cancels:
        first = min(cancels, key=lambda write: write.stamp)
        view.cancel_requested = True
        view.cancel_reason = first.body().reason
        view.cancel_principal = first.principal
        view.cancel_time.CopyFrom(timestamp(hlc_to_ms(first.stamp)))
    return view


def listed_commands(facts: Facts, covers: Callable[[str], bool]) -> list[tuple[int, str]]:
    """Returns (timestamp, id) of the commands with targets in the covered domains, newest first."""
    state = state_of(facts)
    domains = [d for d, kind in state.table.subjects if kind == "commands" and covers(d)]
    newest: dict[str, int] = {}
    for each_domain in domains:
        for subject in state.subjects_of(each_domain, "commands"):
            if subject.count("/") != 1:
                continue
            write = facts.winner(Key(each_domain, subject, COMMAND))
            if write is not None:
                command_id = subject.partition("/")[2]
                newest[command_id] = max(newest.get(command_id, 0), write.stamp)
    return sorted(((stamp, command_id) for command_id, stamp in newest.items()), reverse=True)


def _etag(facts: Facts, keys: Iterable[Key]) -> str:
    """Returns a digest that changes with each write of these keys."""
    digest = hashlib.sha256()
    for key in keys:
        winner = facts.winner(key)
        digest.update(compute_etag(facts.siblings(key), winner).encode() if winner else b"-")
    return digest.hexdigest()[:20]
