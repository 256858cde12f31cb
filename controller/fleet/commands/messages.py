"""Converts commands and deliveries to and from protobuf messages, and builds the API view of a command."""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from controller.fleet.commands.cancellations import read_cancellations
from controller.fleet.commands.delivery import (
    OUTCOMES,
    TERMINAL_STATES,
    CommandAnswer,
    Delivery,
    DeliveryState,
    DeliveryTarget,
    Semantics,
)
from controller.fleet.commands.script_results import clamp_result_limit, withhold_output
from controller.fleet.state_view import (
    StateView,
    committed_state,
    get_authority_table,
    get_subject_domains,
    is_retired,
    optional_ms,
    set_time,
    timestamp,
)
from federation.events.aspects import COMMAND, COMMAND_CANCEL, DELIVERY
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.features import is_understood
from federation.events.identifiers import Key
from federation.events.invalid_values import remove_invalid
from federation.events.merge import compute_etag
from souverix.agent.v1 import nodelink_pb2
from souverix.command_lanes import get_lane
from souverix.internal.v1 import records_pb2
from souverix.v1 import command_pb2

#: Maximum size of the output stored in a delivery event. Larger results belong in a report.
MAX_ANSWER_BYTES = 64 * 1024

#: A node's error message is truncated to this length.
MAX_ERROR_CHARACTERS = 4096

#: Used as `error_message` if the node's output was too large to keep.
OUTPUT_DROPPED = f"command output was discarded because it exceeds {MAX_ANSWER_BYTES} bytes"


@dataclass(frozen=True, slots=True)
class CommandForNodes:
    """A command and its target nodes in one domain."""

    domain: str
    command_id: str
    action: command_pb2.Action
    semantics: Semantics
    nodes: tuple[str, ...]
    expire_ms: int
    #: The event's timestamp, from the issuing controller's hybrid logical clock.
    hlc: int
    #: The trace context of the command; empty if there is none.
    traceparent: str = ""
    #: For an emergency command, the topmost domain whose freezes it overrides. None for other commands.
    override_domain: str | None = None
    #: The name of the job that issued the command; empty if a user issued it.
    job: str = ""
    #: False if the command has options from a later release, without which it could do something else.
    is_supported: bool = True
    #: Maximum size of a script's result; 0 for other actions.
    max_result_bytes: int = 0
    #: As in `CommandRecord`.
    issuer_certificate: records_pb2.IssuerCertificate = field(default_factory=records_pb2.IssuerCertificate)
    agent_key_resets: Mapping[str, int] = field(default_factory=dict)
    last_hold_hlc: int = 0
    last_backlog_hold_hlcs: Mapping[str, int] = field(default_factory=dict)
    issuing_controller: str = ""

    @property
    def needs_permission(self) -> bool:
        """Whether the command must wait while changes to the node are blocked."""
        return changes_node(self.action)


def changes_node(action: command_pb2.Action) -> bool:
    """Returns whether an action may modify the node. Any action that is not known to be read-only may do so."""
    return get_lane(action).changes_node


def get_command_subject(command_id: str) -> str:
    """Returns the event subject under which a command and its cancellation are stored."""
    return f"commands/{command_id}"


def get_delivery_key(target: DeliveryTarget) -> Key[command_pb2.Delivery]:
    """Returns the key of a delivery record."""
    return Key(target.domain, f"commands/{target.command_id}/{target.node}", DELIVERY)


def command_from_record(domain: str, record: records_pb2.CommandRecord, hlc: int) -> CommandForNodes:
    """Converts a domain's command record to the form that the deliverer uses."""
    semantics = (
        Semantics.AT_MOST_ONCE
        if record.semantics == command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE
        else Semantics.AT_LEAST_ONCE
    )
    return CommandForNodes(
        domain,
        record.command_id,
        record.action,
        semantics,
        tuple(record.nodes),
        record.expire_time.ToMilliseconds(),
        hlc,
        record.traceparent,
        record.override_domain if record.override_constraints else None,
        record.job,
        is_understood(record),
        clamp_result_limit(record.max_result_bytes) if record.action.HasField("run_script") else 0,
        issuer_certificate=record.issuer_certificate,
        agent_key_resets=record.agent_key_resets,
        last_hold_hlc=record.last_hold_hlc,
        last_backlog_hold_hlcs=record.last_backlog_hold_hlcs,
        issuing_controller=record.issuing_controller,
    )


def delivery_to_message(delivery: Delivery) -> command_pb2.Delivery:
    """Returns the body of a delivery event."""
    message = command_pb2.Delivery(
        command_id=delivery.target.command_id,
        node=delivery.target.node,
        state=wire_name(delivery.state),
        reason=delivery.reason,
        attempts=delivery.attempts,
        fencing_token=delivery.fencing_token,
        blocking_group=delivery.blocking_group,
        agent_instance_id=delivery.agent_instance_id,
    )
    if delivery.timeout_ms:
        message.timeout.FromMilliseconds(delivery.timeout_ms)
    set_time(message.update_time, delivery.update_ms)
    if delivery.dispatch_ms is not None:
        set_time(message.dispatch_time, delivery.dispatch_ms)
    if delivery.answer is not None:
        message.error_message = delivery.answer.error_message
        if delivery.answer.output is not None:
            message.output.CopyFrom(delivery.answer.output)
        if delivery.answer.script_result is not None:
            message.script_result.CopyFrom(delivery.answer.script_result)
    return message


def delivery_from_message(domain: str, message: command_pb2.Delivery) -> Delivery | None:
    """Returns the delivery that an event describes, or None if this version does not know its state."""
    try:
        state = DeliveryState(message.state)
    except ValueError:
        return None
    answer = None
    if state in TERMINAL_STATES:
        output = message.output if message.HasField("output") else None
        script_result = message.script_result if message.HasField("script_result") else None
        answer = CommandAnswer(state, output, message.error_message, script_result)
    return Delivery(
        DeliveryTarget(domain, message.command_id, message.node),
        state,
        message.reason,
        message.attempts,
        optional_ms(message, "dispatch_time"),
        message.update_time.ToMilliseconds(),
        answer,
        message.fencing_token,
        message.blocking_group,
        message.timeout.ToMilliseconds(),
        message.agent_instance_id,
    )


def answer_from_result(result: nodelink_pb2.CommandResult) -> CommandAnswer | None:
    """Returns the node's answer, or None if the reported state is not known."""
    try:
        state = DeliveryState(result.state)
    except ValueError:
        return None
    error = result.error_message[:MAX_ERROR_CHARACTERS]
    output = result.output if result.HasField("output") else None
    if output is not None and output.ByteSize() > MAX_ANSWER_BYTES:
        return CommandAnswer(state, None, error or OUTPUT_DROPPED)
    if output is not None:
        remove_invalid(output)
    script_result = result.script_result if result.HasField("script_result") else None
    return CommandAnswer(state, output, error, script_result)


def wire_name(state: DeliveryState) -> str:
    """Returns the protobuf enum name of a delivery state."""
    return f"DELIVERY_STATE_{state.name}"


#: Reason shown for a target about which the delivering controller has reported nothing yet.
UNCONFIRMED_REASON = "NOT_CONFIRMED_BY_DELIVERING_CONTROLLER"

#: The protobuf enum values of the terminal states.
FINISHED = frozenset(int(state) for state in TERMINAL_STATES)

_OUTCOMES = frozenset(map(int, OUTCOMES))
_KNOWN_STATES = frozenset(map(int, DeliveryState))


def iter_command_records(
    state_view: StateView, command_id: str, also_in: Iterable[str] = ()
) -> Iterator[tuple[str, Write[records_pb2.CommandRecord]]]:
    """Yields (domain, write) for every locally known record of a command.

    `also_in` lists additional domains to search, in which the command is proposed but not yet committed.
    """
    subject = get_command_subject(command_id)
    for domain in sorted({*get_subject_domains(state_view, subject), *also_in}):
        write = state_view.winner(Key(domain, subject, COMMAND))
        if write is not None:
            yield domain, write


def list_targets(state_view: StateView, command_id: str, also_in: Iterable[str] = ()) -> list[DeliveryTarget]:
    """Returns the locally known targets of a command, or an empty list if the command is unknown."""
    return [
        DeliveryTarget(domain, command_id, node)
        for domain, write in iter_command_records(state_view, command_id, also_in)
        for node in write.body().nodes
    ]


def get_delivery_record(state_view: StateView, key: Key[command_pb2.Delivery]) -> Write[command_pb2.Delivery] | None:
    """Returns the effective record of a delivery, or None if there is no record.

    A controller that was restored from a backup may record its doubt before it recovers the real result from its
    parent. The real result takes precedence, even though it is the older of the two concurrent writes.
    """
    winner = state_view.winner(key)
    if winner is None or not _is_in_doubt(winner.event().delivery):
        return winner
    results = (write for write in state_view.siblings(key) if write.event().delivery.state in _OUTCOMES)
    return max(results, key=lambda write: write.hlc, default=winner)


def _is_in_doubt(delivery: command_pb2.Delivery) -> bool:
    """Returns whether a record says only that the command may have run."""
    is_unconfirmed = delivery.state == command_pb2.DELIVERY_STATE_DISPATCHED and not delivery.fencing_token
    return is_unconfirmed or delivery.state == command_pb2.DELIVERY_STATE_INDETERMINATE


def get_delivery(state_view: StateView, target: DeliveryTarget) -> command_pb2.Delivery:
    """Returns the status of a command's delivery to one node, without a script's output.

    A delivery with no local record is PENDING. An unfinished delivery in a retired domain is INDETERMINATE.
    """
    record = get_delivery_record(state_view, get_delivery_key(target))
    delivery = (
        record.body()
        if record
        else command_pb2.Delivery(
            command_id=target.command_id,
            node=target.node,
            state=wire_name(DeliveryState.PENDING),
            reason=UNCONFIRMED_REASON,
        )
    )
    if delivery.state not in FINISHED and is_retired(state_view, target.domain):
        delivery.state, delivery.reason = command_pb2.DELIVERY_STATE_INDETERMINATE, "DOMAIN_RETIRED"
    if delivery.HasField("script_result"):
        withhold_output(delivery.script_result)
    return delivery


def get_delivery_state(state_view: StateView, key: Key[command_pb2.Delivery]) -> command_pb2.DeliveryState:
    """Returns a delivery's state without validating its output. Unrecognized states are reported as PENDING."""
    write = get_delivery_record(state_view, key)
    state = write.event().delivery.state if write else None
    if state not in FINISHED and is_retired(state_view, key.domain):
        return command_pb2.DELIVERY_STATE_INDETERMINATE
    return state if state is not None and state in _KNOWN_STATES else command_pb2.DELIVERY_STATE_PENDING


def count_awaited_targets(state_view: StateView, writes: Mapping[str, Write[records_pb2.CommandRecord]]) -> int | None:
    """Returns the number of a command's targets whose records have yet to arrive, or None if that is unknown.

    Every record travels upstream from the issuing controller, but a downstream controller receives only those of its
    own branch. For example, the root targets two zones of a region and a third zone elsewhere. The region can tell a
    lost frame from the third zone's record only because each record carries the number of targets in the region.

    `writes` are the command's known records, by domain.
    """
    records = {domain: write.unchecked_body() for domain, write in writes.items()}
    if (record := next(iter(records.values()), None)) is None:
        return 0
    missing_count = max(0, record.target_count - sum(len(known.nodes) for known in records.values()))
    if not missing_count:
        return 0
    table = get_authority_table(state_view)
    own_domain = table.find_domain_served_by(committed_state(state_view).controller) or ""
    ancestors = (table.get_path(own_domain) or ())[:-1]
    if table.find_domain_served_by(record.issuing_controller) not in ancestors:
        return missing_count
    subtree_domains = records.keys() - ancestors
    for domain in sorted(subtree_domains):
        if len(counts := writes[domain].event().subtree_target_counts) > len(ancestors):
            return max(0, counts[len(ancestors)] - sum(len(records[known].nodes) for known in subtree_domains))
    return 0 if subtree_domains.issuperset(table.list_subtree(own_domain)) else None


def build_command_view(
    state_view: StateView,
    command_id: str,
    also_in: Iterable[str] = (),
    can_read: Callable[[str], bool] = lambda domain: True,
) -> command_pb2.Command | None:
    """Builds the API view of a command, or returns None if it has no record that the caller may read.

    The view covers only the domains that the caller may read. Other targets are counted as hidden.

    Args:
        state_view: The replicated state to read.
        command_id: The command to look up.
        also_in: Additional domains in which the command is proposed but not yet committed.
        can_read: Returns whether the caller may read a domain.
    """
    domain_writes = list(iter_command_records(state_view, command_id, also_in))
    visible_write = next((write for domain, write in domain_writes if can_read(domain)), None)
    if visible_write is None:
        return None
    # A different command may have been issued with the same ID in another subtree.
    known_writes = {
        domain: candidate
        for domain, candidate in domain_writes
        if candidate.request_digest == visible_write.request_digest
    }
    records = {domain: write.body() for domain, write in known_writes.items() if can_read(domain)}
    subject = get_command_subject(command_id)
    record, principal = visible_write.body(), visible_write.principal
    cancel_keys = [Key(domain, subject, COMMAND_CANCEL) for domain in records]
    cancels = [write for domain in records if (write := read_cancellations(state_view, domain, subject).for_all)]
    delivery_keys = [
        get_delivery_key(DeliveryTarget(domain, command_id, node))
        for domain, domain_record in records.items()
        for node in domain_record.nodes
    ]
    states = Counter(DeliveryState(get_delivery_state(state_view, key)) for key in delivery_keys)
    awaited_count = count_awaited_targets(state_view, known_writes)
    states[DeliveryState.PENDING] += awaited_count or 0
    finished_count = sum(states[state] for state in TERMINAL_STATES)
    view = command_pb2.Command(
        name=subject,
        id=command_id,
        action=record.action,
        semantics=record.semantics,
        principal=principal,
        issuing_controller=record.issuing_controller,
        issue_time=record.issue_time,
        expire_time=timestamp(max(issued.expire_time.ToMilliseconds() for issued in records.values())),
        deliveries=command_pb2.DeliveryCounts(**{state.name.lower(): count for state, count in states.items()}),
        target_count=record.target_count,
        finished_target_count=finished_count,
        hidden_target_count=max(0, record.target_count - states.total()),
        has_unknown_targets=awaited_count is None,
        done=awaited_count is not None and finished_count == states.total(),
        reason=record.reason,
        override_constraints=record.override_constraints,
        etag=_compute_etag(state_view, [*cancel_keys, *delivery_keys]),
    )
    if cancels:
        first_cancel = min(cancels, key=lambda write: write.hlc)
        view.cancel_requested = True
        view.cancel_reason = first_cancel.body().reason
        view.cancel_principal = first_cancel.principal
        view.cancel_time.CopyFrom(timestamp(hlc_to_ms(first_cancel.hlc)))
    return view


def _compute_etag(state_view: StateView, keys: Iterable[Key]) -> str:
    """Returns an etag that changes whenever any of the keys is written."""
    digest = hashlib.sha256()
    for key in keys:
        winner = state_view.winner(key)
        digest.update(compute_etag(state_view.siblings(key), winner).encode() if winner else b"-")
    return digest.hexdigest()[:20]
