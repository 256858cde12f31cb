"""Lists what happened to many nodes, newest first. `controller/features/nodes/timeline.py` derives the events."""

from __future__ import annotations

import asyncio
import heapq
import time
from collections import ChainMap, deque
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import islice, pairwise
from typing import NamedTuple

import numpy as np
from google.protobuf.timestamp_pb2 import Timestamp

from controller.auth.caller import Caller
from controller.features.nodes.periods import ORIGIN, Period
from controller.features.nodes.reads import NodeSelection, snapshot_of
from controller.features.nodes.timeline import SOURCES, PastNode, change_time, drift_events
from controller.fleet.facts import set_time, subject_domains, timestamp
from controller.fleet.twin.fields import check_id
from controller.fleet.twin.node import NodeAt, find_node
from controller.replica.node_rules import current_freshness
from controller.replica.replica import Replica
from controller.rpc.paging import PageBudget, invalid_token_error, parse_page
from controller.rpc.past import (
    HistoricalView,
    HistoryReader,
    ReadLimitExceeded,
    governing_keys,
    history_unavailable_error,
    query_too_large_error,
)
from controller.rpc.services import ServicePart
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidField, NotFound
from federation.events.aspects import EXISTENCE, PLACEMENT
from federation.events.identifiers import Key
from federation.state.data_policy import OBSERVATIONS
from federation.state.state import FederationState
from souverix.v1 import history_pb2, node_pb2
from souverix.v1.history_pb2 import EVENT_KIND_DRIFT, EVENT_KIND_LOCAL, TimelineEvent

#: Time after which a page ends although it is not full. Most reports change nothing, and clients have a time-out.
PAGE_S = 2.0

#: Most changes of one node that may have arrived together: twice the backlog of an agent. This also ends a cycle of
#: forged events.
MAX_CHANGES_AT_ONCE = 10_000

#: For more nodes than this, one pass over the log costs less than a read for each of their events.
FEW_NODES = 8

#: Most nodes of one list, and of all searches that wait for their next page. Each takes some kilobytes.
MAX_NODES = 20_000

#: Most searches that wait for their next page, and for how long. Without its search, a page must first read back from
#: the present to where the list was.
MAX_KEPT = 8
KEPT_S = 30.0


class _Cursor(NamedTuple):
    """Where a list continues: at a time, with a node, after some of its events of that time."""

    time_ms: int
    subject: str = ""
    given: int = 0
    #: `incomplete_until_time` of the pages so far; 0 if there is none.
    incomplete_ms: int = 0
    #: Steps that a search has made on its way to this place. 0: it has arrived.
    steps: int = 0

    @classmethod
    def read(cls, text: str) -> _Cursor:
        try:
            time_ms, subject, given, incomplete_ms, steps = text.split(" ")
            cursor = cls(int(time_ms), subject, int(given), int(incomplete_ms), int(steps))
        except ValueError as error:
            raise invalid_token_error() from error
        if not all(0 <= each < 2**47 for each in cursor if isinstance(each, int)):
            raise invalid_token_error()
        return cursor


class FleetEvents(ServicePart):
    """The timelines of one replica."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        #: By the token of their next page, the oldest first.
        self._kept: dict[str, _Search] = {}

    async def list_events(
        self, request: node_pb2.ListEventsRequest, caller: Caller
    ) -> node_pb2.ListEventsResponse:
        """Returns a page of events. Raises `InvalidField`, `NotFound`, and `ServiceError` beyond the limits."""
        page, selection = parse_page(request), NodeSelection(self._replica, request)
        start_ms, last_ms = request.start_time.ToMilliseconds(), wall_clock_ms()
        if request.HasField("end_time"):
            if request.end_time.ToMilliseconds() < start_ms:
                raise InvalidField("end_time", "is before start_time")
            last_ms = min(last_ms, request.end_time.ToMilliseconds() - 1)
        if not SOURCES.keys() >= set(request.kinds):
            raise InvalidField("kinds", "has an unknown kind; leave it out for all kinds")
        kinds = [kind for kind in SOURCES if kind in request.kinds or not request.kinds]
        first = _Cursor.read(page.after) if page.after else _Cursor(last_ms)
        domains = selection.domains()
        search = self._kept.pop(request.page_token, None)
        if search is None or search.domains != set(domains):
            if first.steps:  # To begin again might never end.
                raise InvalidField("page_token", "has expired; start again without it")
            subjects = await self._subjects(request, selection)
            search = _Search(self._replica, subjects, set(domains), kinds, first, start_ms)
        if request.node:  # Other domains say nothing about the age of its events.
            domains = [
                *filter(selection.holds, subject_domains(self._state, f"nodes/{request.node}"))
            ]
        reply = self._empty_reply(domains, kinds)
        try:
            await search.fill(reply, page.size)
        except ReadLimitExceeded as error:
            if not page.after:
                raise history_unavailable_error(
                    "these nodes were written too often to be read back"
                ) from error
            # An error would also take the earlier pages from the client.
            search.note_gap(first.time_ms)
        else:
            if not search.is_done:
                reply.next_page_token = page.token(" ".join(map(str, search.cursor)))
                self._keep(reply.next_page_token, search)
        if search.cursor.incomplete_ms:
            set_time(reply.incomplete_until_time, search.cursor.incomplete_ms)
        return reply

    def _keep(self, token: str, search: _Search) -> None:
        kept = self._kept
        kept[token] = search
        asyncio.get_running_loop().call_later(KEPT_S, kept.pop, token, None)
        while len(kept) > MAX_KEPT or sum(each.node_count for each in kept.values()) > MAX_NODES:
            del kept[next(iter(kept))]

    def _empty_reply(
        self, domains: list[str], kinds: Collection[int]
    ) -> node_pb2.ListEventsResponse:
        freshness = current_freshness(self._replica)
        kept = {
            each.domain: each
            for domain in (domains if EVENT_KIND_LOCAL in kinds else ())
            for each in freshness.restricted_data(domain)
            if each.kind == OBSERVATIONS
        }
        return node_pb2.ListEventsResponse(
            as_of_time=freshness.oldest(domains), restricted_data=kept.values()
        )

    async def _subjects(
        self, request: node_pb2.ListEventsRequest, selection: NodeSelection
    ) -> list[str]:
        replica, state = self._replica, self._state
        if request.node:
            if request.filter:
                raise InvalidField("filter", "cannot be combined with a node; remove one of them")
            subject = f"nodes/{check_id(request.node, 'node')}"
            if not any(map(selection.holds, subject_domains(state, subject))):
                raise NotFound(f"{subject} is not known in these domains", subject=subject)
            return [subject]
        if request.filter:
            await replica.nodes.caught_up()
            snapshot = snapshot_of(replica, current_freshness(replica), selection.domains())
            rows = np.flatnonzero(selection.matching(snapshot))
            subjects = list(snapshot.columns.subjects(rows[: MAX_NODES + 1]))
        else:
            known = (
                s for domain in selection.domains() for s in state.subjects_of(domain, "nodes")
            )
            subjects = list(islice(known, MAX_NODES + 1))
        if len(subjects) > MAX_NODES:
            raise query_too_large_error(f"{MAX_NODES} nodes", "fewer nodes by a filter")
        return sorted(set(subjects))


class _Search:
    """Merges the timelines of nodes, from `first` back to `start_ms`. It goes on from one page to the next."""

    def __init__(
        self,
        replica: Replica,
        subjects: list[str],
        domains: set[str],
        kinds: list[history_pb2.EventKind],
        first: _Cursor,
        start_ms: int,
    ) -> None:
        self._state, self._reader = replica.state, HistoryReader(replica)
        self.domains, self._kinds, self._start_ms = domains, kinds, max(1, start_ms)
        self._aspects = {aspect for kind in kinds for aspect in SOURCES[kind].aspects}
        self.cursor = first
        self._unopened = subjects
        self._governing: dict[str, Period] = {}
        self._heap: list[tuple[int, str, _Timeline]] = []
        #: The events at the cursor that are on no page yet.
        self._found: deque[TimelineEvent] = deque()

    @property
    def node_count(self) -> int:
        """The number of nodes that may have more events."""
        return len(self._unopened) + len(self._heap)

    @property
    def is_done(self) -> bool:
        """Tells whether the list has ended."""
        return not self.node_count and not self._found

    def note_gap(self, time_ms: int) -> None:
        """Notes that events up to a time may be missing."""
        self.cursor = self.cursor._replace(incomplete_ms=max(time_ms, self.cursor.incomplete_ms))

    async def fill(self, reply: node_pb2.ListEventsResponse, size: int) -> None:
        """Adds events to a page, for about `PAGE_S`. Raises `LogError`, or `ReadLimitExceeded` if `first` is."""
        budget, end_s = PageBudget(), time.monotonic() + PAGE_S
        while not self.is_done:
            if not self._found:
                self._reader.renew_limits()
                await (self._open_next() if self._unopened else self._take_next())
            elif len(reply.events) < size and budget.try_add(self._found[0]):
                reply.events.append(self._found.popleft())
                self.cursor = self.cursor._replace(given=self.cursor.given + 1, steps=0)
            else:
                return
            if time.monotonic() > end_s:
                return

    async def _take_next(self) -> None:
        _, subject, timeline = heapq.heappop(self._heap)
        time_ms, cursor = timeline.next_ms, self.cursor
        if (-time_ms, subject) > (-cursor.time_ms, cursor.subject):
            self.cursor = _Cursor(time_ms, subject, 0, cursor.incomplete_ms)
        else:
            self.cursor = cursor._replace(steps=cursor.steps + 1)
        try:
            events = await timeline.take()
        except ReadLimitExceeded:  # One node must not hide the events of the others.
            self.note_gap(time_ms)
            return
        if self.cursor[:2] == (time_ms, subject):
            self._found.extend(events[self.cursor.given :])
        self._push(subject, timeline, time_ms)

    async def _open_next(self) -> None:
        reader, cursor = self._reader, self.cursor
        if not cursor.steps and len(self._unopened) > FEW_NODES:
            with suppress(ReadLimitExceeded):  # The rest is read event by event.
                await reader.read_ahead(cursor.time_ms, self.domains)
        self.cursor = cursor._replace(steps=cursor.steps + 1)
        await self._open(self._unopened.pop(), cursor.time_ms)
        if not self._unopened:
            reader.forget_ahead()
            self._governing.clear()  # A period holds all earlier ones that were read.

    async def _open(self, subject: str, time_ms: int) -> None:
        state, reader, governing = self._state, self._reader, self._governing
        lived_in = subject_domains(state, subject)
        inside = [domain for domain in lived_in if domain in self.domains]
        if not inside:
            return
        keys = [
            Key(domain, subject, aspect)
            for domain in lived_in
            for aspect in reader.present.aspects(domain, subject)
            if aspect in (PLACEMENT, EXISTENCE) or (domain in inside and aspect in self._aspects)
        ]
        periods = [await Period.at(reader, keys, time_ms)]
        above = {each for domain in inside for each in state.authority.path_of(domain) or ()}
        for domain in above if EVENT_KIND_DRIFT in self._kinds else ():
            if domain not in governing:
                governing[domain] = await Period.at(reader, governing_keys(state, domain), time_ms)
            periods.append(governing[domain])
        timeline = _Timeline(state, subject, inside, self._kinds, periods, time_ms)
        self._push(subject, timeline, time_ms)

    def _push(self, subject: str, timeline: _Timeline, time_ms: int) -> None:
        if timeline.node.lost:
            self.note_gap(time_ms)
        if timeline.next_ms >= self._start_ms:
            heapq.heappush(self._heap, (-timeline.next_ms, subject, timeline))


class _Timeline:
    """Follows one node back. `periods` are its own, then those of the policies and releases of each domain above."""

    def __init__(
        self,
        state: FederationState,
        subject: str,
        domains: Collection[str],
        kinds: list[history_pb2.EventKind],
        periods: list[Period],
        time_ms: int,
    ) -> None:
        self._state, self._subject, self._domains, self._kinds = state, subject, domains, kinds
        self._enter(periods, time_ms)

    @property
    def next_ms(self) -> int:
        """When something may have happened last, of what was not taken yet; 0 if nothing has."""
        return self._by_time[-1][1].now_ms if self._by_time else self.node.since_ms

    async def take(self) -> list[TimelineEvent]:
        """Returns the events of `next_ms`, and goes back before them. Raises `ReadLimitExceeded` or `LogError`."""
        time_ms = self.next_ms
        events: list[TimelineEvent] = []
        for _ in range(MAX_CHANGES_AT_ONCE):
            await asyncio.sleep(0)
            new, since = self.node, self._since
            if self._by_time:
                found = drift_events(*self._by_time.pop())
                events += _completed(found, new.at, EVENT_KIND_DRIFT, time_ms, timestamp(time_ms))
            else:
                earlier = [await p.earlier() if p.since == since else p for p in self._periods]
                self._enter(earlier, time_ms)
                made = change_time(self.node, new) or timestamp(min(since.write_ms, time_ms))
                for kind in self._kinds:
                    events += _completed(
                        SOURCES[kind].events(self.node, new),
                        new.at or self.node.at,
                        kind,
                        time_ms,
                        made,
                    )
            if self.next_ms < time_ms:
                return events
        raise ReadLimitExceeded

    def _enter(self, periods: list[Period], until_ms: int) -> None:
        state, self._periods = self._state, periods
        # Before the node's first event, no policy matters.
        self._since = ORIGIN if periods[0].since == ORIGIN else max(p.since for p in periods)
        siblings = ChainMap(*(each.siblings for each in periods))
        facts = HistoricalView(state, siblings, state.authority, state.conflicts)
        at = find_node(facts, self._subject)
        at = at if at is not None and at.home.domain in self._domains else None
        lost = {key.aspect for each in periods for key in each.lost}
        self.node = PastNode(facts, at, self._since.receive_ms, until_ms, lost)
        #: The drift before and after each change by time alone, oldest first.
        self._by_time = list(pairwise(self.node.drifts)) if EVENT_KIND_DRIFT in self._kinds else []


def _completed(
    events: Iterator[TimelineEvent],
    at: NodeAt | None,
    kind: history_pb2.EventKind,
    receive_ms: int,
    made: Timestamp,
) -> Iterator[TimelineEvent]:
    """Fills in what all events have. `made` is for those without a time of their own."""
    if at is None:
        return
    for event in events:
        event.node, event.domain, event.kind = at.node_id, at.home.domain, kind
        set_time(event.receive_time, receive_ms)
        if not event.event_time.seconds:
            event.event_time.CopyFrom(made)
        yield event
