"""Reports node uptime over a period.

A report walks each node's history backwards from its current state to the start of the period. All histories are walked
together, newest event first. As a result the event log is read only once, commits without transitions are skipped, and
memory use grows with the number of nodes rather than the number of transitions.
"""

from __future__ import annotations

import asyncio
import heapq
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence

import grpc

from controller.auth.caller import Caller
from controller.errors.exceptions import ServiceError
from controller.features.domains.availability import AvailabilityTally
from controller.features.domains.outage_recorder import outage_key
from controller.fleet.state_view import (
    exists,
    find_node_placement,
    get_effective_ms,
    optional_ms,
    set_duration,
    timestamp,
)
from controller.fleet.twin.hops import get_controller_chain
from controller.readmodel.lineage import EventRef, causal_predecessors
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.rpc.history import HistoryReader
from controller.rpc.scopes import DomainScope
from controller.rpc.selection import NodeSelection, select_nodes
from controller.rpc.services import ServicePart
from controller.scheduling.sliced_scan import NAMES_PER_SLICE, iter_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidField
from federation.events.aspects import EXISTENCE, LINK_STATE
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Key
from federation.state.scan import StateScan
from souverix.internal.v1 import event_pb2
from souverix.v1 import availability_pb2

#: Number of nodes or events to process before yielding to the event loop (a few milliseconds of work).
SLICE_SIZE = 64

#: Seconds between progress messages.
PROGRESS_INTERVAL_S = 1.0


class AvailabilityReports(ServicePart):
    """Serves availability reports. Only one runs at a time, because a report uses all spare CPU time."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._is_busy = False

    async def report_availability(
        self, request: availability_pb2.ReportAvailabilityRequest, caller: Caller
    ) -> AsyncIterator[availability_pb2.ReportAvailabilityResponse]:
        """Streams progress, the availability of each node, and a summary.

        Raises `InvalidField` if the period is invalid, and `ServiceError` while another report is running.
        """
        domains = DomainScope(self._replica, request).domains()
        now_ms = wall_clock_ms()
        start_ms = optional_ms(request, "start_time")
        end_ms = min(now_ms, optional_ms(request, "end_time") or now_ms)
        if start_ms is None:
            raise InvalidField("start_time", "is required")
        if start_ms >= end_ms:
            raise InvalidField("start_time", "must be in the past and before end_time")
        nodes = await select_nodes(self._replica, request, domains) if request.node_filter else None
        if self._is_busy:
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "REPORT_RUNNING",
                "another availability report is in progress; retry when it has finished",
                retry_after_ms=10_000,
            )
        self._is_busy = True
        try:
            report = _AvailabilityReport(self._replica, domains, nodes, start_ms, end_ms)
            async for response in report.stream_responses():
                yield response
        finally:
            self._is_busy = False


class _AvailabilityReport:
    """Computes a report for `nodes`, or for all nodes in `domains`. Times are in milliseconds since the epoch."""

    def __init__(
        self, replica: Replica, domains: Sequence[str], nodes: NodeSelection | None, start_ms: int, end_ms: int
    ) -> None:
        self._state = replica.state
        self._freshness = get_current_freshness(replica)
        self._reader = HistoryReader(replica, limited=False)
        self._domains, self._nodes = domains, nodes
        self._start_ms, self._end_ms = start_ms, end_ms
        #: The domain and tally of each node whose history has not yet been read back to the start of the period.
        self._tallies: dict[str, tuple[str, AvailabilityTally]] = {}
        #: A heap with the next event to read for each of those nodes. Log offsets are negated to pop the newest first.
        self._event_heap: list[tuple[int, EventRef]] = []
        self._finished_nodes: list[availability_pb2.NodeAvailability] = []
        #: The intervals in which each domain's controller had no leader and therefore did not observe its nodes.
        self._unobserved_periods: dict[str, list[tuple[int, int]]] = {}

    async def stream_responses(self) -> AsyncGenerator[availability_pb2.ReportAvailabilityResponse, None]:
        """Yields the responses. Raises `LogError`."""
        summary = availability_pb2.AvailabilitySummary(
            start_time=timestamp(self._start_ms),
            end_time=timestamp(self._end_ms),
            as_of_time=self._freshness.find_oldest_as_of_time(self._domains),
        )
        for domain in self._domains:
            self._unobserved_periods[domain] = await self._read_outages(domain)
        all_nodes = (
            (domain_id, subject)
            for domain_id in self._domains
            for subject in self._state.iter_subjects(domain_id, "nodes")
        )
        subjects = [each async for each in iter_in_slices(all_nodes, NAMES_PER_SLICE)]
        started_count, next_progress_s = 0, 0.0
        while started_count < len(subjects) or self._event_heap:
            if started_count < len(subjects):
                self._start_tallies(subjects[started_count : started_count + SLICE_SIZE])
                started_count = min(started_count + SLICE_SIZE, len(subjects))
            else:
                await self._read_queued_events()
            for node in self._finished_nodes:
                summary.nodes += 1
                summary.incomplete_nodes += node.earlier_events_missing
                yield availability_pb2.ReportAvailabilityResponse(node=node)
            self._finished_nodes = []
            if time.monotonic() >= next_progress_s:
                next_progress_s = time.monotonic() + PROGRESS_INTERVAL_S
                progress = availability_pb2.AvailabilityProgress(
                    nodes_done=started_count - len(self._tallies), nodes_total=len(subjects)
                )
                yield availability_pb2.ReportAvailabilityResponse(progress=progress)
            await asyncio.sleep(0)
        yield availability_pb2.ReportAvailabilityResponse(summary=summary)

    async def _read_outages(self, domain: str) -> list[tuple[int, int]]:
        """Returns the (start, end) intervals in which a domain's controller was down, back to the report's
        start time.
        """
        controllers = get_controller_chain(self._state.authority, domain)
        key = outage_key(*controllers[-1]) if controllers else None
        write = self._state.winner(key) if key is not None else None
        if key is None or write is None:
            return []
        ref, event, outages = EventRef(key, write.dot), write.event(), []
        while True:
            outage = event.controller_outage
            start_ms = outage.start_time.ToMilliseconds()
            outages.append((start_ms, outage.end_time.ToMilliseconds()))
            predecessors = causal_predecessors(ref, event)
            if start_ms <= self._start_ms or not predecessors:
                return outages
            ref = predecessors[0]
            stored_event = await self._reader.read_event(ref)
            if stored_event is None:
                return outages
            event = stored_event.event

    def _start_tallies(self, subjects: Sequence[tuple[str, str]]) -> None:
        """Starts a tally for each node from its current state, and queues the preceding event."""
        if self._nodes is not None:
            subjects = [node_key for node_key in subjects if self._nodes.has(node_key[1])]
        scan = StateScan(self._state, [subject for _, subject in subjects])
        for domain, subject in subjects:
            placement, key = find_node_placement(scan, subject), Key(domain, subject, LINK_STATE)
            write = scan.winner(key)
            if placement is None or placement.domain != domain or write is None:
                continue
            end_ms, existence = self._end_ms, Key(domain, subject, EXISTENCE)
            if not exists(scan, domain, subject) and (tombstone := scan.winner(existence)):
                end_ms = min(end_ms, get_effective_ms(scan, existence, tombstone))
            if end_ms > self._start_ms:
                tally = AvailabilityTally(self._start_ms, end_ms, self._unobserved_periods[domain])
                tally.add_unknown(self._freshness.as_of_ms(domain) or 0)
                self._tallies[subject] = domain, tally
                self._add_transition(EventRef(key, write.dot), write.event())

    async def _read_queued_events(self) -> None:
        for _ in range(min(SLICE_SIZE, len(self._event_heap))):
            _, ref = heapq.heappop(self._event_heap)
            stored_event = await self._reader.read_event(ref)
            if stored_event is not None:
                self._add_transition(ref, stored_event.event)
            else:
                self._finish_node(ref.key.subject, is_missing=True)

    def _add_transition(self, ref: EventRef, event: event_pb2.Event) -> None:
        """Counts a transition, and queues the preceding transition if the node's tally is incomplete."""
        subject, link = ref.key.subject, event.link_state
        since_ms = optional_ms(link, "since") or hlc_to_ms(event.hlc)
        # A transition copied from another domain is visited again as the original, so count the outage only there.
        previous_mode = 0 if event.HasField("moved_from") else link.previous_mode
        if not self._tallies[subject][1].add(link.mode, previous_mode, since_ms):
            self._finish_node(subject)
            return
        predecessors = causal_predecessors(ref, event)
        by_offset = [
            (-offset, predecessor)
            for predecessor in predecessors
            if (offset := self._reader.offset(predecessor)) is not None
        ]
        if by_offset:
            heapq.heappush(self._event_heap, min(by_offset))
        else:
            self._finish_node(subject, is_missing=bool(predecessors))

    def _finish_node(self, subject: str, *, is_missing: bool = False) -> None:
        """Finalizes a node's uptime. If earlier events are missing, the rest of the period is counted as unknown."""
        domain, tally = self._tallies.pop(subject)
        if is_missing:
            tally.add_unknown(self._start_ms)
        node = availability_pb2.NodeAvailability(
            node=subject.partition("/")[2], domain=domain, outages=tally.outages, earlier_events_missing=is_missing
        )
        set_duration(node.up, tally.up_ms)
        set_duration(node.down, tally.down_ms)
        set_duration(node.unknown, tally.unknown_ms)
        self._finished_nodes.append(node)
