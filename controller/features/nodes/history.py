"""Lists the events behind a node, newest first. `HistoryReader` reads them from the log."""

from __future__ import annotations

import json
import math

from google.protobuf.json_format import MessageToDict

from controller.auth.caller import Caller
from controller.fleet.facts import effective_ms, find_node_home, set_time, subject_domains
from controller.fleet.twin.fields import parse_resource_id
from controller.fleet.twin.node import HISTORY_ASPECTS, NODE_ASPECTS
from controller.readmodel.lineage import EventRef, head_refs
from controller.replica.node_rules import current_freshness, require_node
from controller.replica.replica import Replica
from controller.replica.writes import caller_request_id
from controller.rpc.paging import PageBudget, invalid_token_error, parse_page
from controller.rpc.past import HistoryReader, HistoryWalk, ReadLimitExceeded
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
    """The events of one replica."""

    async def list_node_events(
        self, request: node_pb2.ListNodeEventsRequest, caller: Caller
    ) -> node_pb2.ListNodeEventsResponse:
        """Returns a page of the events behind a node, which may be deleted.

        Raises `InvalidField` if the period or an aspect is invalid.
        """
        subject = f"nodes/{parse_resource_id(request.name, 'nodes')}"
        page = parse_page(request)
        start_ms = request.start_time.ToMilliseconds()
        end_ms = request.end_time.ToMilliseconds() if request.HasField("end_time") else math.inf
        if end_ms < start_ms:
            raise InvalidField("end_time", "is before start_time")
        home = find_node_home(self._state, subject) or require_node(self._state, subject).home
        for aspect in request.aspects:
            if aspect not in LISTED_ASPECTS:
                raise InvalidField(
                    "aspects",
                    f"names {aspect[:80]!r}; the aspects of a node are {', '.join(LISTED_ASPECTS)}",
                )
        reader, sees = HistoryReader(self._replica), self._replica.authorizer.sees(caller)
        starts = (
            _decode_refs(page.after, subject)
            if page.after
            else _newest(self._state, subject, frozenset(request.aspects or LISTED_ASPECTS))
        )
        walk, budget, has_more = HistoryWalk(reader, starts, sees), PageBudget(), False
        reply = node_pb2.ListNodeEventsResponse(
            as_of_time=current_freshness(self._replica).as_of(home.domain)
        )
        try:
            async for past in walk.events():
                if past.time_ms < start_ms:
                    break
                if past.time_ms < end_ms and not _is_minor(past.event, request.min_severity):
                    message = event_message(self._replica, past.ref.key, past.write, past.event)
                    reply.events.append(message)
                    # The page may end after the event that fills it: events are small compared to a page.
                    budget.try_add(message)
                if len(reply.events) >= page.size or budget.is_full:
                    has_more = bool(walk.pending)
                    break
        except ReadLimitExceeded:
            has_more = True
        if has_more:
            reply.next_page_token = page.token(_encode_refs(walk.pending))
        reply.earlier_events_missing = reader.missing > 0
        return reply


def event_message(
    replica: Replica, key: Key, write: Write, event: event_pb2.Event
) -> history_pb2.NodeEvent:
    """Returns an event in the form that clients see."""
    state, ref = replica.state, EventRef(key, write.dot)
    in_domain = key.subject.startswith("policies/")
    message = history_pb2.NodeEvent(
        resource=f"domains/{key.domain}/{key.subject}" if in_domain else key.subject,
        aspect=key.aspect,
        domain=key.domain,
        controller=write.origin.controller,
        incarnation=write.origin.incarnation,
        sequence=write.sequence,
        principal=write.principal,
        request_id=caller_request_id(write.request_id),
        unconfirmed=write.unconfirmed,
        status=None if key.aspect in HISTORY_ASPECTS else _standing(state, key, write.dot),
        moved_from_domain=event.moved_from.domain,
        report_sequence=event.report_sequence,
    )
    set_time(message.write_time, effective_ms(state, key, write))
    reader = HistoryReader(replica)
    offset, time_ms = reader.offset(ref), reader.time_ms(ref)
    if offset is not None and time_ms is not None:
        message.log_offset = offset
        set_time(message.receive_time, time_ms)
    body = getattr(event, key.aspect, None)  # None: only a later release knows what it says.
    if body is not None:
        remove_invalid(body)
        if key.aspect == NODE_ASSIGNMENT:
            # It can name policies of a domain that the node has left. `Node.steps` has what its viewers may see.
            body = NODE_ASSIGNMENT.message(generation=body.generation)
        if document := MessageToDict(body, preserving_proto_field_name=True):
            message.document.update(document)
    return message


def _is_minor(event: event_pb2.Event, min_severity: observation_pb2.EventSeverity) -> bool:
    return event.HasField("local_event") and event.local_event.severity < min_severity


def _standing(state: FederationState, key: Key, dot: Dot) -> history_pb2.EventStatus:
    home = find_node_home(state, key.subject) if key.subject.startswith("nodes/") else None
    has_moved = home is not None and home.domain != key.domain
    if has_moved or all(write.dot != dot for write in state.siblings(key)):
        return history_pb2.EVENT_STATUS_SUPERSEDED
    winner = state.winner(key)
    if winner is not None and winner.dot == dot:
        return history_pb2.EVENT_STATUS_CURRENT
    return history_pb2.EVENT_STATUS_CONFLICTING


def _newest(state: FederationState, subject: str, aspects: frozenset[str]) -> list[EventRef]:
    """Returns the current events of a node, in every domain it lived in. The search for older events starts there."""
    return [
        ref
        for domain in subject_domains(state, subject)
        for aspect, siblings in state.table.peek(domain, subject).items()
        if aspect in aspects
        for ref in head_refs(Key(domain, subject, aspect), siblings)
    ]


def _encode_refs(refs: list[EventRef]) -> str:
    """Encodes event references for a page token. Each name is stored once, because names repeat."""
    names: dict[str, int] = {}
    encoded = [
        [
            names.setdefault(ref.key.domain, len(names)),
            LISTED_ASPECTS.index(ref.key.aspect),
            names.setdefault(ref.dot.origin.controller, len(names)),
            ref.dot.origin.incarnation,
            ref.dot.sequence,
        ]
        for ref in refs
    ]
    return json.dumps([list(names), encoded], separators=(",", ":"))


def _decode_refs(encoded: str, subject: str) -> list[EventRef]:
    """Decodes the event references in a page token. Raises `InvalidWrite`."""
    try:
        names, numbers = json.loads(encoded)
        return [
            EventRef(
                Key(str(names[domain]), subject, LISTED_ASPECTS[aspect]),
                Dot(Origin(str(names[controller]), int(incarnation)), int(sequence)),
            )
            for domain, aspect, controller, incarnation, sequence in numbers
        ]
    except (ValueError, TypeError, IndexError, KeyError, OverflowError) as error:
        raise invalid_token_error() from error
