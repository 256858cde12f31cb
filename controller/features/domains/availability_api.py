"""Reports for how long nodes were connected in a period.

The report follows the history of each node back from its present state to the start of the period. All histories are
followed together, the newest event first. So the log is read backwards once, without the commits that hold no
transition, and memory depends on the number of nodes, not on that of their transitions.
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
from controller.fleet.facts import (
    effective_ms,
    exists,
    find_node_home,
    optional_ms,
    set_duration,
    timestamp,
)
from controller.fleet.twin.hops import controller_chain
from controller.readmodel.lineage import EventRef, causal_predecessors
from controller.replica.node_rules import current_freshness
from controller.replica.replica import Replica
from controller.rpc.past import HistoryReader
from controller.rpc.scopes import DomainScope
from controller.rpc.selection import NodeSelection, select_nodes
from controller.rpc.services import ServicePart
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidField
from federation.events.aspects import EXISTENCE, LINK_STATE
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Key
from federation.state.scan import StateScan
from souverix.internal.v1 import event_pb2
from souverix.v1 import availability_pb2

#: Nodes or events that are handled before other tasks may run: some milliseconds of work.
SLICE_SIZE = 64

#: Seconds between two reports of progress.
PROGRESS_S = 1.0


class AvailabilityReports(ServicePart):
    """The reports of one replica, one at a time: each takes all the CPU time that calls leave."""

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
            raise InvalidField("start_time", "is not before end_time, or in the future")
        nodes = await select_nodes(self._replica, request, domains) if request.node_filter else None
        if self._is_busy:
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "REPORT_RUNNING",
                "another report on availability is being made; retry when it has ended",
                retry_after_ms=10_000,
            )
        self._is_busy = True
        try:
            report = _Report(self._replica, domains, nodes, start_ms, end_ms)
            async for step in report.steps():
                yield step
        finally:
            self._is_busy = False


class _Report:
    """One report, of all nodes of the domains or only of `nodes`. Times are in milliseconds since the epoch."""

    def __init__(
        self,
        replica: Replica,
        domains: Sequence[str],
        nodes: NodeSelection | None,
        start_ms: int,
        end_ms: int,
    ) -> None:
        self._state = replica.state
        self._freshness = current_freshness(replica)
        self._reader = HistoryReader(replica, limited=False)
        self._domains, self._nodes = domains, nodes
        self._start_ms, self._end_ms = start_ms, end_ms
        #: The nodes whose history is not read to the start of the period, each with its domain.
        self._tallies: dict[str, tuple[str, AvailabilityTally]] = {}
        #: The next event of each of them, with its negative offset: a heap, the newest first.
        self._earlier: list[tuple[int, EventRef]] = []
        self._finished: list[availability_pb2.NodeAvailability] = []
        #: By domain: when its controller had no leader, so that nobody observed its nodes.
        self._unobserved: dict[str, list[tuple[int, int]]] = {}

    async def steps(self) -> AsyncGenerator[availability_pb2.ReportAvailabilityResponse, None]:
        """Yields the responses. Raises `LogError`."""
        summary = availability_pb2.AvailabilitySummary(
            start_time=timestamp(self._start_ms),
            end_time=timestamp(self._end_ms),
            as_of_time=self._freshness.oldest(self._domains),
        )
        for domain in self._domains:
            self._unobserved[domain] = await self._outages(domain)
        subjects = [(d, s) for d in self._domains for s in self._state.subjects_of(d, "nodes")]
        started, next_s = 0, 0.0
        while started < len(subjects) or self._earlier:
            if started < len(subjects):
                self._begin(subjects[started : started + SLICE_SIZE])
                started = min(started + SLICE_SIZE, len(subjects))
            else:
                await self._read_earlier()
            for node in self._finished:
                summary.nodes += 1
                summary.incomplete_nodes += node.earlier_events_missing
                yield availability_pb2.ReportAvailabilityResponse(node=node)
            self._finished = []
            if time.monotonic() >= next_s:
                next_s = time.monotonic() + PROGRESS_S
                progress = availability_pb2.AvailabilityProgress(
                    nodes_done=started - len(self._tallies), nodes_total=len(subjects)
                )
                yield availability_pb2.ReportAvailabilityResponse(progress=progress)
            await asyncio.sleep(0)
        yield availability_pb2.ReportAvailabilityResponse(summary=summary)

    async def _outages(self, domain: str) -> list[tuple[int, int]]:
        """Returns start and end of the outages of a domain's controller in the period."""
        controllers = controller_chain(self._state.authority, domain)
        key = outage_key(*controllers[-1]) if controllers else None
        write = self._state.winner(key) if key is not None else None
        if key is None or write is None:
            return []
        ref, event, outages = EventRef(key, write.dot), write.event(), []
        while True:
            outage = event.controller_outage
            start_ms = outage.start_time.ToMilliseconds()
            outages.append((start_ms, outage.end_time.ToMilliseconds()))
            earlier = causal_predecessors(ref, event)
            if start_ms <= self._start_ms or not earlier:
                return outages
            ref = earlier[0]
            past = await self._reader.event(ref)
            if past is None:
                return outages
            event = past.event

    def _begin(self, subjects: Sequence[tuple[str, str]]) -> None:
        """Adds the present state of some nodes, and finds the events before it."""
        if self._nodes is not None:
            subjects = [each for each in subjects if self._nodes.has(each[1])]
        scan = StateScan(self._state, [subject for _, subject in subjects])
        for domain, subject in subjects:
            home, key = find_node_home(scan, subject), Key(domain, subject, LINK_STATE)
            write = scan.winner(key)
            if home is None or home.domain != domain or write is None:
                continue
            end_ms, existence = self._end_ms, Key(domain, subject, EXISTENCE)
            if not exists(scan, domain, subject) and (deleted := scan.winner(existence)):
                end_ms = min(end_ms, effective_ms(scan, existence, deleted))
            if end_ms > self._start_ms:
                tally = AvailabilityTally(self._start_ms, end_ms, self._unobserved[domain])
                tally.add_unknown(self._freshness.as_of_ms(domain) or 0)
                self._tallies[subject] = domain, tally
                self._add(EventRef(key, write.dot), write.event())

    async def _read_earlier(self) -> None:
        for _ in range(min(SLICE_SIZE, len(self._earlier))):
            _, ref = heapq.heappop(self._earlier)
            past = await self._reader.event(ref)
            if past is not None:
                self._add(ref, past.event)
            else:
                self._finish(ref.key.subject, is_missing=True)

    def _add(self, ref: EventRef, event: event_pb2.Event) -> None:
        """Adds a transition, and continues with the one before it unless the node is finished."""
        subject, link = ref.key.subject, event.link_state
        since_ms = optional_ms(link, "since") or hlc_to_ms(event.stamp)
        # A transition that was carried over from another domain follows once more, as the original.
        previous = 0 if event.HasField("moved_from") else link.previous_mode
        if not self._tallies[subject][1].add(link.mode, previous, since_ms):
            self._finish(subject)
            return
        earlier = causal_predecessors(ref, event)
        by_offset = [
            (-offset, each) for each in earlier if (offset := self._reader.offset(each)) is not None
        ]
        if by_offset:
            heapq.heappush(self._earlier, min(by_offset))
        else:
            self._finish(subject, is_missing=bool(earlier))

    def _finish(self, subject: str, *, is_missing: bool = False) -> None:
        domain, tally = self._tallies.pop(subject)
        if is_missing:
            tally.add_unknown(self._start_ms)
        node = availability_pb2.NodeAvailability(
            node=subject.partition("/")[2],
            domain=domain,
            outages=tally.outages,
            earlier_events_missing=is_missing,
        )
        set_duration(node.up, tally.up_ms)
        set_duration(node.down, tally.down_ms)
        set_duration(node.unknown, tally.unknown_ms)
        self._finished.append(node)
