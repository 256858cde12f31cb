"""ListNodeEvents: lists a node's events from the event log, newest first."""

from __future__ import annotations

import json
import math

from google.protobuf.json_format import MessageToDict

from controller.auth.caller import Caller
from controller.fleet.state_view import (
    find_node_placement,
    get_effective_ms,
    get_subject_domains,
    set_time,
)
from controller.fleet.twin.fields import parse_resource_id
from controller.fleet.twin.node import HISTORY_ASPECTS, NODE_ASPECTS
from controller.readmodel.lineage import EventRef, head_refs
from controller.replica.node_rules import get_current_freshness, require_node
from controller.replica.replica import Replica
from controller.replica.writes import caller_request_id
from controller.rpc.history import HistoryReader, HistoryWalk, ReadLimitExceeded
from controller.rpc.paging import PageBudget, build_invalid_token_error, parse_page
from controller.rpc.services import ServicePart
from federation.errors import InvalidField
from federation.events.aspects import NODE_ASSIGNMENT
from federation.events.codec import UNKNOWN_ASPECTS, Write
from federation.events.identifiers import Dot, Key, Origin
from federation.events.invalid_values import remove_invalid
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2
from souverix.v1 import history_pb2, node_pb2, observation_pb2

#: All aspects whose events are listed. Page tokens contain positions in this list.
LISTED_ASPECTS = (*NODE_ASPECTS, *HISTORY_ASPECTS, *UNKNOWN_ASPECTS.values())


class NodeHistory(ServicePart):
    """Implements ListNodeEvents."""

    async def list_node_events(
        self, request: node_pb2.ListNodeEventsRequest, caller: Caller
    ) -> node_pb2.ListNodeEventsResponse:
        """Returns a page of a node's events, even if the node has been deleted.

        Raises `InvalidField` if the time range or an aspect is invalid.
        """
        subject = f"nodes/{parse_resource_id(request.name, 'nodes')}"
        page = parse_page(request)
        start_ms = request.start_time.ToMilliseconds()
        end_ms = request.end_time.ToMilliseconds() if request.HasField("end_time") else math.inf
        if end_ms < start_ms:
            raise InvalidField("end_time", "must not be before start_time")
        placement = (
            find_node_placement(self._state, subject)
            or require_node(self._state, subject).placement
        )
        for aspect in request.aspects:
            if aspect not in LISTED_ASPECTS:
                raise InvalidField(
                    "aspects",
                    f"contains unknown aspect {aspect[:80]!r}; expected one of: {', '.join(LISTED_ASPECTS)}",
                )
        reader, is_visible = (
            HistoryReader(self._replica),
            self._replica.authorizer.build_visibility_predicate(caller),
        )
        start_refs = (
            _decode_refs(page.after, subject)
            if page.after
            else _find_latest_events(
                self._state, subject, frozenset(request.aspects or LISTED_ASPECTS)
            )
        )
        walk, budget, has_more = HistoryWalk(reader, start_refs, is_visible), PageBudget(), False
        reply = node_pb2.ListNodeEventsResponse(
            as_of_time=get_current_freshness(self._replica).as_of(placement.domain)
        )
        try:
            async for history_entry in walk.events():
                if history_entry.time_ms < start_ms:
                    break
                if history_entry.time_ms < end_ms and not _is_below_severity(
                    history_entry.event, request.min_severity
                ):
                    message = build_event_message(
                        self._replica,
                        history_entry.ref.key,
                        history_entry.write,
                        history_entry.event,
                    )
                    reply.events.append(message)
                    # Exceeding the budget by one event is acceptable, because events are small compared to a page.
                    budget.try_add(message)
                if len(reply.events) >= page.size or budget.is_full:
                    has_more = bool(walk.pending)
                    break
        except ReadLimitExceeded:
            has_more = True
        if has_more:
            reply.next_page_token = page.token(_encode_refs(walk.pending))
        reply.earlier_events_missing = reader.missing_count > 0
        return reply


def build_event_message(
    replica: Replica, key: Key, write: Write, event: event_pb2.Event
) -> history_pb2.NodeEvent:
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


def _is_below_severity(event: event_pb2.Event, min_severity: observation_pb2.EventSeverity) -> bool:
    return event.HasField("local_event") and event.local_event.severity < min_severity


def _get_event_status(state: FederationState, key: Key, dot: Dot) -> history_pb2.EventStatus:
    """Returns whether the event identified by `dot` is current, superseded, or on the losing side of a conflict."""
    placement = (
        find_node_placement(state, key.subject) if key.subject.startswith("nodes/") else None
    )
    has_moved = placement is not None and placement.domain != key.domain
    if has_moved or all(write.dot != dot for write in state.siblings(key)):
        return history_pb2.EVENT_STATUS_SUPERSEDED
    winner = state.winner(key)
    if winner is not None and winner.dot == dot:
        return history_pb2.EVENT_STATUS_CURRENT
    return history_pb2.EVENT_STATUS_CONFLICTING


def _find_latest_events(
    state: FederationState, subject: str, aspects: frozenset[str]
) -> list[EventRef]:
    """Returns a node's latest events in its current and former domains, from which the history walk starts."""
    return [
        ref
        for domain in get_subject_domains(state, subject)
        for aspect, siblings in state.table.peek(domain, subject).items()
        if aspect in aspects
        for ref in head_refs(Key(domain, subject, aspect), siblings)
    ]


def _encode_refs(refs: list[EventRef]) -> str:
    """Encodes event references for a page token. Each name is stored once, because names repeat."""
    name_indexes: dict[str, int] = {}
    encoded_refs = [
        [
            name_indexes.setdefault(ref.key.domain, len(name_indexes)),
            LISTED_ASPECTS.index(ref.key.aspect),
            name_indexes.setdefault(ref.dot.origin.controller, len(name_indexes)),
            ref.dot.origin.incarnation,
            ref.dot.sequence,
        ]
        for ref in refs
    ]
    return json.dumps([list(name_indexes), encoded_refs], separators=(",", ":"))


def _decode_refs(encoded_refs: str, subject: str) -> list[EventRef]:
    """Decodes the event references in a page token. Raises `InvalidWrite`."""
    try:
        names, entries = json.loads(encoded_refs)
        return [
            EventRef(
                Key(str(names[domain]), subject, LISTED_ASPECTS[aspect]),
                Dot(Origin(str(names[controller]), int(incarnation)), int(sequence)),
            )
            for domain, aspect, controller, incarnation, sequence in entries
        ]
    except (ValueError, TypeError, IndexError, KeyError, OverflowError) as error:
        raise build_invalid_token_error() from error
