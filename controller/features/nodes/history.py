"""Converts the stored events of nodes and their policies to API messages."""

from google.protobuf.json_format import MessageToDict

from controller.fleet.state_view import find_node_placement, get_effective_ms, set_time
from controller.fleet.twin.node import HISTORY_ASPECTS
from controller.readmodel.lineage import EventRef
from controller.replica.replica import Replica
from controller.replica.writes import caller_request_id
from controller.rpc.history import HistoryReader
from federation.events.aspects import NODE_ASSIGNMENT
from federation.events.codec import Write
from federation.events.identifiers import Dot, Key
from federation.events.invalid_values import remove_invalid
from federation.fields.values import list_losing_siblings
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2
from souverix.v1 import history_pb2


def build_event_message(replica: Replica, key: Key, write: Write, event: event_pb2.Event) -> history_pb2.NodeEvent:
    """Builds the API message for an event.

    Args:
        replica: The replica whose log provides the event's offset and arrival time.
        key: The key that the event wrote.
        write: The event's write, which identifies its origin and author.
        event: The decoded event.
    """
    state, ref = replica.state, EventRef(key, write.dot)
    is_domain_scoped = key.subject.startswith("policies/")
    message = history_pb2.NodeEvent(
        resource=f"domains/{key.domain}/{key.subject}" if is_domain_scoped else key.subject,
        aspect=key.aspect,
        domain=key.domain,
        controller=write.origin.controller,
        incarnation=write.origin.incarnation,
        sequence=write.sequence,
        principal=write.principal,
        request_id=caller_request_id(write.request_id),
        unconfirmed=write.unconfirmed,
        status=None if key.aspect in HISTORY_ASPECTS else _get_event_status(state, key, write.dot),
        moved_from_domain=event.moved_from.domain,
        report_sequence=event.report_sequence,
    )
    set_time(message.write_time, get_effective_ms(state, key, write))
    reader = HistoryReader(replica)
    offset, time_ms = reader.offset(ref), reader.time_ms(ref)
    if offset is not None and time_ms is not None:
        message.log_offset = offset
        set_time(message.receive_time, time_ms)
    # None if the aspect was introduced by a newer release.
    body = getattr(event, key.aspect, None)
    if body is not None:
        remove_invalid(body)
        if key.aspect == NODE_ASSIGNMENT:
            # Redact the assignment, which can refer to policies in the node's former domain. `Node.steps` exposes the
            # parts that viewers may see.
            body = NODE_ASSIGNMENT.message(generation=body.generation)
        if document := MessageToDict(body, preserving_proto_field_name=True):
            message.document.update(document)
    return message


def _get_event_status(state: FederationState, key: Key, dot: Dot) -> history_pb2.EventStatus:
    """Returns whether the event identified by `dot` is current, superseded, or on the losing side of a conflict."""
    placement = find_node_placement(state, key.subject) if key.subject.startswith("nodes/") else None
    has_moved = placement is not None and placement.domain != key.domain
    if has_moved or all(write.dot != dot for write in state.siblings(key)):
        return history_pb2.EVENT_STATUS_SUPERSEDED
    if any(write.dot == dot for write in list_losing_siblings(key, state.siblings(key), state.rank)):
        return history_pb2.EVENT_STATUS_CONFLICTING
    return history_pb2.EVENT_STATUS_CURRENT
