"""ListEvents: merges the timelines of many nodes, newest first. `timeline.py` derives the individual events."""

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
from controller.features.nodes.history import build_event_message
from controller.features.nodes.periods import START_OF_HISTORY, StatePeriod
from controller.features.nodes.reads import NodeSelector, take_node_snapshot
from controller.features.nodes.report_shortcuts import ReportShortcuts
from controller.features.nodes.timeline import (
    TIMELINE_SOURCES,
    HistoricalNode,
    compare_drift,
    find_new_write,
    find_report_time,
)
from controller.fleet.state_view import find_node_placement, get_subject_domains, set_time, timestamp
from controller.fleet.twin.node import HISTORY_ASPECTS, NODE_ASPECTS, LocatedNode
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.rpc.history import (
    HistoricalView,
    HistoryReader,
    ReadLimitExceeded,
    build_history_unavailable_error,
    find_governing_keys,
    query_too_large_error,
)
from controller.rpc.paging import PageBudget, build_invalid_token_error, parse_page
from controller.rpc.services import ServicePart
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidField, NotFound
from federation.events.aspects import ACTUAL_STATE, EXISTENCE, LOCAL_EVENT, PLACEMENT
from federation.events.codec import UNKNOWN_ASPECTS, Write
from federation.events.identifiers import Key
from federation.limits.values import check_id
from federation.state.data_policy import OBSERVATIONS
from souverix.v1 import history_pb2, node_pb2
from souverix.v1.history_pb2 import EVENT_KIND_DRIFT, EVENT_KIND_RECORD, TimelineEvent

#: The aspects whose stored events can be listed.
RECORD_ASPECTS = (*NODE_ASPECTS, *HISTORY_ASPECTS, *UNKNOWN_ASPECTS.values())

#: Seconds after which a partial page is returned. Most reports produce no event, so filling a page could exceed the
#: client's timeout.
PAGE_TIMEOUT_S = 2.0

#: Maximum number of changes to one node with the same arrival time (twice an agent's backlog). This limit also breaks
#: cycles of forged events.
MAX_SIMULTANEOUS_CHANGES = 10_000

#: Above this number of nodes, scanning the log once is cheaper than reading their events individually.
READ_AHEAD_THRESHOLD = 8

#: Maximum number of nodes in one query, and in all cached searches combined. Each node uses a few kilobytes.
MAX_NODES = 20_000

#: Size and TTL of the cache of searches that are between pages. After a cache miss, the next page must first rewind
#: from the current state to the cursor.
MAX_CACHED_SEARCHES = 8
SEARCH_TTL_S = 30.0


class _EventCursor(NamedTuple):
    """The position at which a listing resumes: a time, a node, and the number of its events already returned for that
    time.
    """

    time_ms: int
    subject: str = ""
    returned_count: int = 0
    #: `incomplete_until_time` of the pages so far; 0 if there is none.
    incomplete_ms: int = 0
    #: The number of steps taken so far to rewind to this position, or 0 once the search has reached it.
    steps: int = 0

    @classmethod
    def parse(cls, text: str) -> _EventCursor:
        try:
            time_ms, subject, returned_count, incomplete_ms, steps = text.split(" ")
            cursor = cls(int(time_ms), subject, int(returned_count), int(incomplete_ms), int(steps))
        except ValueError as error:
            raise build_invalid_token_error() from error
        if not all(0 <= value < 2**47 for value in cursor if isinstance(value, int)):
            raise build_invalid_token_error()
        return cursor


class _EventFilter(NamedTuple):
    """The events that a request asks for."""

    #: The kinds other than RECORD, in the order of `TIMELINE_SOURCES`.
    kinds: list[history_pb2.EventKind]
    #: The aspects whose stored events are listed as RECORD.
    record_aspects: frozenset[str]
    min_severity: int

    @classmethod
    def parse(cls, request: node_pb2.ListEventsRequest) -> _EventFilter:
        """Raises `InvalidField` for an unknown kind or aspect."""
        kinds = set(request.kinds if request.kinds or request.aspects else TIMELINE_SOURCES)
        if not kinds <= {*TIMELINE_SOURCES, EVENT_KIND_RECORD}:
            raise InvalidField("kinds", "contains an unknown event kind")
        for aspect in request.aspects:
            if aspect not in RECORD_ASPECTS:
                raise InvalidField(
                    "aspects", f"contains unknown aspect {aspect[:80]!r}; expected one of: {', '.join(RECORD_ASPECTS)}"
                )
        return cls(
            [kind for kind in TIMELINE_SOURCES if kind in kinds],
            frozenset(request.aspects or (RECORD_ASPECTS if EVENT_KIND_RECORD in kinds else ())),
            request.min_severity,
        )

    @property
    def input_aspects(self) -> frozenset[str]:
        """The node aspects whose history must be read."""
        return self.record_aspects.union(*(TIMELINE_SOURCES[kind].aspects for kind in self.kinds))

    @property
    def needs_every_report(self) -> bool:
        """Whether a node report can produce an event even if its updates are unchanged."""
        return EVENT_KIND_DRIFT in self.kinds or ACTUAL_STATE in self.record_aspects

    def is_below_severity(self, write: Write) -> bool:
        """Returns whether a write is a local event that is not severe enough to be listed."""
        return write.aspect == LOCAL_EVENT and write.body_as(LOCAL_EVENT).severity < self.min_severity


class FleetEvents(ServicePart):
    """Implements ListEvents."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        #: Cached searches by next page token, oldest first. Those for one node are frequent and often abandoned, so
        #: they are kept apart, where they cannot evict a search that is expensive to rebuild.
        self._fleet_searches: dict[str, _EventSearch] = {}
        self._node_searches: dict[str, _EventSearch] = {}
        self._shortcuts = ReportShortcuts()

    async def list_events(self, request: node_pb2.ListEventsRequest, caller: Caller) -> node_pb2.ListEventsResponse:
        """Returns a page of events. Raises `InvalidField`, `NotFound`, or `ServiceError` if the query exceeds
        a limit.
        """
        page, selector = parse_page(request), NodeSelector(self._replica, request, caller)
        start_ms, last_ms = request.start_time.ToMilliseconds(), wall_clock_ms()
        if request.HasField("end_time"):
            if request.end_time.ToMilliseconds() < start_ms:
                raise InvalidField("end_time", "must not be before start_time")
            last_ms = min(last_ms, request.end_time.ToMilliseconds() - 1)
        wanted = _EventFilter.parse(request)
        start_cursor = _EventCursor.parse(page.after) if page.after else _EventCursor(last_ms)
        domains = (
            [*filter(selector.covers_domain, get_subject_domains(self._state, f"nodes/{request.node}"))]
            if request.node
            else selector.domains()
        )
        searches = self._node_searches if request.node else self._fleet_searches
        search = searches.pop(request.page_token, None)
        if search is None or search.domains != set(domains):
            if start_cursor.steps:  # Restarting an interrupted rewind might never make progress.
                raise InvalidField("page_token", "has expired; restart from the first page")
            node_names = await self._select_node_names(request, selector)
            shortcuts = self._shortcuts if request.node and not wanted.needs_every_report else None
            search = _EventSearch(self._replica, node_names, set(domains), wanted, start_cursor, start_ms, shortcuts)
        reply = self._empty_reply(domains, wanted)
        try:
            await search.fill(reply, page.size)
        except ReadLimitExceeded as error:
            if not page.after:
                raise build_history_unavailable_error(
                    "the selected nodes have too many changes to reconstruct their history"
                ) from error
            # Report a gap, because an error would also make the client discard the earlier pages.
            search.record_gap(start_cursor.time_ms)
        else:
            if not search.is_done:
                reply.next_page_token = page.token(" ".join(map(str, search.cursor)))
                self._cache_search(searches, reply.next_page_token, search)
        if search.cursor.incomplete_ms:
            set_time(reply.incomplete_until_time, search.cursor.incomplete_ms)
        return reply

    @staticmethod
    def _cache_search(searches: dict[str, _EventSearch], token: str, search: _EventSearch) -> None:
        searches[token] = search
        asyncio.get_running_loop().call_later(SEARCH_TTL_S, searches.pop, token, None)
        while (
            len(searches) > MAX_CACHED_SEARCHES
            or sum(cached_search.node_count for cached_search in searches.values()) > MAX_NODES
        ):
            del searches[next(iter(searches))]

    def _empty_reply(self, domains: list[str], wanted: _EventFilter) -> node_pb2.ListEventsResponse:
        """Builds a response without events that reports data freshness and any data restrictions."""
        freshness = get_current_freshness(self._replica)
        restrictions = {
            restriction.domain: restriction
            for domain in (domains if LOCAL_EVENT in wanted.input_aspects else ())
            for restriction in freshness.restricted_data(domain)
            if restriction.kind == OBSERVATIONS
        }
        return node_pb2.ListEventsResponse(
            as_of_time=freshness.find_oldest_as_of_time(domains), restricted_data=restrictions.values()
        )

    async def _select_node_names(self, request: node_pb2.ListEventsRequest, selector: NodeSelector) -> list[str]:
        """Returns the sorted resource names of the nodes that the request selects."""
        replica, state = self._replica, self._state
        if request.node:
            if request.filter:
                raise InvalidField("filter", "cannot be combined with a node; specify only one of them")
            subject = f"nodes/{check_id(request.node, 'node')}"
            if not any(map(selector.covers_domain, get_subject_domains(state, subject))):
                raise NotFound(f"{subject} not found in the selected domains", subject=subject)
            return [subject]
        if request.filter:
            await replica.nodes.catch_up()
            snapshot = take_node_snapshot(replica, get_current_freshness(replica), selector.domains())
            rows = np.flatnonzero(selector.match_rows(snapshot))
            node_names = list(snapshot.columns.subjects(rows[: MAX_NODES + 1]))
        else:
            all_node_names = (name for domain in selector.domains() for name in state.iter_subjects(domain, "nodes"))
            node_names = list(islice(all_node_names, MAX_NODES + 1))
        if len(node_names) > MAX_NODES:
            raise query_too_large_error(f"{MAX_NODES} nodes", "use a filter to select fewer nodes")
        return sorted(set(node_names))


class _EventSearch:
    """Merges node timelines from `start_cursor` back to `start_ms`, and keeps its state between pages."""

    def __init__(
        self,
        replica: Replica,
        subjects: list[str],
        domains: set[str],
        wanted: _EventFilter,
        start_cursor: _EventCursor,
        start_ms: int,
        shortcuts: ReportShortcuts | None,
    ) -> None:
        self._replica, self._reader, self._shortcuts = replica, HistoryReader(replica), shortcuts
        self.domains, self._wanted, self._start_ms = domains, wanted, max(1, start_ms)
        self._aspects = wanted.input_aspects
        self.cursor = start_cursor
        self._unloaded_nodes = subjects
        self._policy_periods: dict[str, StatePeriod] = {}
        self._heap: list[tuple[int, str, _Timeline]] = []
        #: The events at the cursor that have not been returned yet.
        self._buffered_events: deque[TimelineEvent] = deque()

    @property
    def node_count(self) -> int:
        """The number of nodes that may have more events."""
        return len(self._unloaded_nodes) + len(self._heap)

    @property
    def is_done(self) -> bool:
        """Whether all events have been returned."""
        return not self.node_count and not self._buffered_events

    def record_gap(self, time_ms: int) -> None:
        """Records that events up to `time_ms` may be missing."""
        self.cursor = self.cursor._replace(incomplete_ms=max(time_ms, self.cursor.incomplete_ms))

    async def fill(self, reply: node_pb2.ListEventsResponse, size: int) -> None:
        """Adds up to `size` events to a page, stopping after about `PAGE_TIMEOUT_S` seconds.

        Raises `LogError`, or `ReadLimitExceeded` if rewinding to the initial cursor takes too many reads.
        """
        budget, end_s = PageBudget(), time.monotonic() + PAGE_TIMEOUT_S
        while not self.is_done:
            if not self._buffered_events:
                self._reader.reset_limits()
                await (self._load_next_timeline() if self._unloaded_nodes else self._advance())
            elif len(reply.events) < size and budget.try_add(self._buffered_events[0]):
                reply.events.append(self._buffered_events.popleft())
                self.cursor = self.cursor._replace(returned_count=self.cursor.returned_count + 1, steps=0)
            else:
                return
            if time.monotonic() > end_s:
                return

    async def _advance(self) -> None:
        """Buffers the next events from the node timeline with the most recent unprocessed change."""
        _, subject, timeline = heapq.heappop(self._heap)
        time_ms, cursor = timeline.next_ms, self.cursor
        if (-time_ms, subject) > (-cursor.time_ms, cursor.subject):
            self.cursor = _EventCursor(time_ms, subject, 0, cursor.incomplete_ms)
        else:
            self.cursor = cursor._replace(steps=cursor.steps + 1)
        try:
            events = await timeline.pop_events()
        except ReadLimitExceeded:  # Skip this node instead of failing the whole listing.
            self.record_gap(time_ms)
            return
        if any(
            event.record.moved_from_domain and event.record.moved_from_domain not in self.domains for event in events
        ):
            self.record_gap(time_ms)
        if self.cursor[:2] == (time_ms, subject):
            self._buffered_events.extend(events[self.cursor.returned_count :])
        self._push(subject, timeline, time_ms)

    async def _load_next_timeline(self) -> None:
        reader, cursor = self._reader, self.cursor
        if not cursor.steps and len(self._unloaded_nodes) > READ_AHEAD_THRESHOLD:
            with suppress(ReadLimitExceeded):  # The remaining events are read individually.
                await reader.read_ahead(cursor.time_ms, self.domains)
        self.cursor = cursor._replace(steps=cursor.steps + 1)
        await self._load_timeline(self._unloaded_nodes.pop(), cursor.time_ms)
        if not self._unloaded_nodes:
            reader.clear_prefetched()
            # Frees memory: a period references all earlier periods read so far.
            self._policy_periods.clear()

    async def _load_timeline(self, subject: str, time_ms: int) -> None:
        """Loads a node's state as of `time_ms` and adds its timeline to the merge heap."""
        state, reader, policy_periods = self._replica.state, self._reader, self._policy_periods
        node_domains = get_subject_domains(state, subject)
        selected_domains = [domain for domain in node_domains if domain in self.domains]
        if not selected_domains:
            return
        keys = [
            Key(domain, subject, aspect)
            for domain in node_domains
            for aspect in reader.current_state.aspects(domain, subject)
            if aspect in (PLACEMENT, EXISTENCE) or (domain in selected_domains and aspect in self._aspects)
        ]
        periods = [await StatePeriod.read_at(reader, keys, time_ms, self._shortcuts)]
        ancestors = {ancestor for domain in selected_domains for ancestor in state.authority.get_path(domain) or ()}
        for domain in ancestors if EVENT_KIND_DRIFT in self._wanted.kinds else ():
            if domain not in policy_periods:
                policy_periods[domain] = await StatePeriod.read_at(reader, find_governing_keys(state, domain), time_ms)
            periods.append(policy_periods[domain])
        timeline = _Timeline(self._replica, subject, selected_domains, self._wanted, periods, time_ms)
        self._push(subject, timeline, time_ms)

    def _push(self, subject: str, timeline: _Timeline, time_ms: int) -> None:
        """Adds a timeline to the merge heap if it has more changes in the requested time range."""
        if timeline.node.missing_aspects:
            self.record_gap(time_ms)
        if timeline.next_ms >= self._start_ms:
            heapq.heappush(self._heap, (-timeline.next_ms, subject, timeline))


class _Timeline:
    """Walks one node's history backwards.

    The first entry of `periods` covers the node's own records. The others cover the policies and releases of its domain
    and that domain's ancestors.
    """

    def __init__(
        self,
        replica: Replica,
        subject: str,
        domains: Collection[str],
        wanted: _EventFilter,
        periods: list[StatePeriod],
        time_ms: int,
    ) -> None:
        self._replica, self._subject = replica, subject
        self._domains, self._wanted = domains, wanted
        self._set_periods(periods, time_ms)

    @property
    def next_ms(self) -> int:
        """The time of the most recent change that has not been processed yet, or 0 if there is none."""
        return self._timed_drift_changes[-1][1].now_ms if self._timed_drift_changes else self.node.since_ms

    async def pop_events(self) -> list[TimelineEvent]:
        """Returns the events at `next_ms`, and rewinds past them. Raises `ReadLimitExceeded` or `LogError`."""
        time_ms = self.next_ms
        events: list[TimelineEvent] = []
        for _ in range(MAX_SIMULTANEOUS_CHANGES):
            await asyncio.sleep(0)
            later_node, since = self.node, self._since
            if self._timed_drift_changes:
                drift_changes = compare_drift(*self._timed_drift_changes.pop())
                events += _fill_common_fields(
                    drift_changes, later_node.location, EVENT_KIND_DRIFT, time_ms, timestamp(time_ms)
                )
            else:
                node_period = self._periods[0]
                new_writes = node_period.opening_writes if node_period.since == since else {}
                earlier_periods = [
                    await period.read_previous() if period.since == since else period for period in self._periods
                ]
                self._set_periods(earlier_periods, time_ms)
                default_time = find_report_time(self.node, later_node) or timestamp(min(since.write_ms, time_ms))
                events += self._derive_events(later_node, time_ms, default_time)
                events += self._list_records(new_writes)
            if self.next_ms < time_ms:
                return events
        raise ReadLimitExceeded

    def _derive_events(
        self, later_node: HistoricalNode, time_ms: int, default_time: Timestamp
    ) -> Iterator[TimelineEvent]:
        """Yields the events that lead from the current position to `later_node`."""
        location = later_node.location or self.node.location
        for kind in self._wanted.kinds:
            source = TIMELINE_SOURCES[kind]
            write = find_new_write(self.node, later_node, source.recorded_in) if source.recorded_in else None
            if write is not None and self._wanted.is_below_severity(write):
                continue
            events = source.events(self.node, later_node)
            for event in _fill_common_fields(events, location, kind, time_ms, default_time):
                if write is not None:
                    key = Key(event.domain, self._subject, write.aspect)
                    event.record.CopyFrom(build_event_message(self._replica, key, write, write.event()))
                yield event

    def _list_records(self, writes: dict[Key, Write]) -> Iterator[TimelineEvent]:
        """Yields the requested RECORD events of simultaneous writes, in an order that page tokens can rely on."""
        for key, write in sorted(writes.items()):
            is_wanted = key.domain in self._domains and key.aspect in self._wanted.record_aspects
            if is_wanted and not self._wanted.is_below_severity(write):
                record = build_event_message(self._replica, key, write, write.event())
                yield TimelineEvent(
                    node=self._subject.removeprefix("nodes/"),
                    domain=key.domain,
                    kind=EVENT_KIND_RECORD,
                    text=key.aspect,
                    principal=write.principal,
                    event_time=record.write_time,
                    receive_time=record.receive_time,
                    record=record,
                )

    def _locate(self, state_view: HistoricalView) -> LocatedNode | None:
        """Finds the node in the selected domains. Unlike `find_node`, this includes domains that are now retired."""
        placement = find_node_placement(state_view, self._subject)
        if placement is None or placement.domain not in self._domains:
            return None
        existence = EXISTENCE.read(state_view, placement.domain, self._subject)
        return LocatedNode(self._subject, placement) if existence and existence.exists else None

    def _set_periods(self, periods: list[StatePeriod], until_ms: int) -> None:
        """Reconstructs the node's state during the given periods, up to `until_ms`."""
        state, self._periods = self._replica.state, periods
        # Policy changes before the node's first event are irrelevant.
        self._since = (
            START_OF_HISTORY
            if periods[0].since == START_OF_HISTORY
            else max(state_period.since for state_period in periods)
        )
        siblings = ChainMap(*(period.siblings for period in periods))
        state_view = HistoricalView(state, siblings, state.authority, state.conflicts)
        location = self._locate(state_view)
        missing_aspects = {key.aspect for period in periods for key in period.missing_keys}
        self.node = HistoricalNode(state_view, location, self._since.receive_ms, until_ms, missing_aspects)
        #: (before, after) pairs for drift changes caused only by the passage of time, oldest first.
        self._timed_drift_changes = list(pairwise(self.node.drifts)) if EVENT_KIND_DRIFT in self._wanted.kinds else []


def _fill_common_fields(
    events: Iterator[TimelineEvent],
    location: LocatedNode | None,
    kind: history_pb2.EventKind,
    receive_ms: int,
    default_time: Timestamp,
) -> Iterator[TimelineEvent]:
    """Fills in the fields common to all events. `default_time` is used for events without their own timestamp."""
    if location is None:
        return
    for event in events:
        event.node, event.domain, event.kind = location.node_id, location.placement.domain, kind
        set_time(event.receive_time, receive_ms)
        if not event.event_time.seconds:
            event.event_time.CopyFrom(default_time)
        yield event
