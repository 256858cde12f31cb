"""Lists the outages of a domain, and reports on one. Each answer says what it may lack."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping

from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.features.audit.reading import Cursor, parse_cursor
from controller.features.outages.consequences import add_consequences
from controller.features.outages.decisions import Decisions
from controller.features.outages.history import LinkHistory
from controller.features.outages.periods import NEVER, Period, events_in, has_delayed
from controller.features.peers.api import ControllerService
from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.fields import parse_resource_id
from controller.replica.node_rules import current_freshness
from controller.replica.replica import Replica
from controller.rpc.paging import PageBudget, invalid_token_error, paginate, parse_page
from controller.rpc.past import ReadLimitExceeded
from controller.rpc.services import ServicePart
from federation.errors import NotFound
from federation.events.identifiers import Lane, StreamId
from souverix.v1 import outage_pb2

#: Most events examined for one page. Each can need a read of the log.
MAX_SCANNED = 2_000

#: Most names in the sentence about one gap.
MAX_NAMED = 5

CUT_SHORT = "earlier outages are unknown: their records were removed, or are too many to read"


class OutageService(ServicePart):
    """The service of one replica."""

    def __init__(self, replica: Replica, controllers: Callable[[], ControllerService]) -> None:
        super().__init__(replica)
        self._controllers = controllers

    async def list_outages(
        self, request: outage_pb2.ListOutagesRequest, caller: Caller
    ) -> outage_pb2.ListOutagesResponse:
        """Returns a page of outages, newest first. Raises `NotFound` for an unknown domain."""
        history = LinkHistory.of(self._replica, self._domain_in(request.name))
        if history is None:
            return paginate(request, (), lambda _: None)
        periods = {
            f"{NEVER - each.end_offset:016x}{NEVER - each.start_ms:016x}": each
            for each in await history.periods()
            if not (request.unplanned and each.is_planned)
        }
        gaps = [CUT_SHORT] if history.is_cut_short else []
        recorder = self._state.authority.domain_served_by(history.hop.near) or history.hop.domain
        if current_freshness(self._replica).cut_off([recorder]):
            gaps.append(f"later outages are unknown: {history.hop.near} cannot be reached now")
        return paginate(
            request,
            periods,
            lambda key: history.message(periods[key]),
            gaps=gaps,
            total_size=len(periods),
        )

    async def explain_outage(
        self, request: outage_pb2.ExplainOutageRequest, caller: Caller
    ) -> outage_pb2.ExplainOutageResponse:
        """Returns a page of an outage's report. Raises `NotFound` without such a domain or outage."""
        domain, page = self._domain_in(request.name), parse_page(request)
        time_ms = request.time.seconds * 1000 + 999 if request.HasField("time") else NEVER
        time_ms, after = _parse_position(page.after) if page.after else (time_ms, None)
        history, period = await self._outage(domain, time_ms)
        tree, allows = self._state.authority, self._replica.authorizer.allows
        above = set(tree.path_of(domain) or ()) - {domain}
        hidden = {each for each in above if not allows(Role.OPERATOR, caller, each)}
        events = {}
        for stream, held in list(self._state.streams.items()):
            is_read = stream.domain in above - hidden or tree.is_within(stream.domain, domain)
            if is_read and stream.lane is not Lane.TELEMETRY:
                far_end, is_end = history.hop.far, history.is_end
                events[stream] = events_in(period, stream, held, far_end, is_end=is_end)
                await asyncio.sleep(0)
        reply = outage_pb2.ExplainOutageResponse(
            outage=history.message(period), gaps=self._gaps(history, period, events, hidden)
        )
        budget = PageBudget()
        if after is None:
            inside = {stream: each for stream, each in events.items() if stream.domain not in above}
            await add_consequences(reply, self._state, inside, budget)
            if history.is_end and allows(Role.VIEWER, caller, history.hop.domain):
                backlog = await self._controllers().backlog_for(history.hop.far)
                reply.consequences.MergeFrom(outage_pb2.OutageConsequences(backlog=backlog))
        decisions = Decisions(self._replica, domain, history.hop.domain, events)
        if last := await _add_decisions(reply, decisions, after, page.size, budget):
            # The next page is of the same outage, also if another one begins meanwhile.
            time_ms = (
                period.start_ms
                if period.end_ms != NEVER
                else current_freshness(self._replica).now_ms
            )
            reply.next_page_token = page.token(f"{time_ms}/{last.stream.lane:d}/{last.text()}")
        if decisions.reader.missing:
            reply.gaps.append("some events are no longer in the log, or are of a later release")
        return reply

    def _domain_in(self, name: str) -> str:
        domain = parse_resource_id(name, "domains")
        check_domain(self._state, domain)
        return domain

    async def _outage(self, domain: str, time_ms: int) -> tuple[LinkHistory, Period]:
        """Returns the last outage that began by a time. Raises `NotFound`."""
        history = LinkHistory.of(self._replica, domain)
        cause = "its controller has no parent"
        if history is not None:
            for period in await history.periods(time_ms):
                if period.start_ms <= time_ms:
                    return history, period
            cause = CUT_SHORT if history.is_cut_short else f"see souverixctl get outages {domain}"
        when = "" if time_ms == NEVER else " that began by then"
        raise NotFound(f"no outage of {domain}{when} is known here; {cause}", domain=domain)

    def _gaps(
        self,
        history: LinkHistory,
        period: Period,
        events: Mapping[StreamId, range],
        hidden: set[str],
    ) -> Iterator[str]:
        """Yields why a report may be incomplete."""
        near, far, _ = history.hop
        # The end of the outage proves that the farther end's own events have arrived.
        delivered = self._state.authority.domains_represented_by(far) if history.is_end else ()
        others = {stream.domain for stream in events}.difference(delivered)
        cut_off = current_freshness(self._replica).cut_off(sorted(others))
        if period.end_ms == NEVER:
            yield f"the outage has not ended: what the side of {far} decided is unknown, but for what has arrived"
        elif behind := {each for each, since_ms in cut_off.items() if since_ms < period.end_ms}:
            yield f"what was decided in {_named(behind)} is not known up to the end of the outage"
        if waiting := {
            stream.origin.controller
            for stream, numbers in events.items()
            if numbers and numbers[-1] > self._state.streams[stream].applied
        }:
            yield f"events of {_named(waiting)} have not taken effect; see souverixctl get unapplied-batches"
        if delayed := {
            stream.origin.controller
            for stream, numbers in events.items()
            if stream.origin.controller not in (near, far)
            and has_delayed(period, self._state.streams[stream], numbers)
        }:
            yield f"events of {_named(delayed)} from this time arrived later; see the outages of the links to there"
        if hidden:
            yield f"decisions in {_named(hidden)} can apply here too; they need the role operator there"
        if not history.is_end:
            yield f"this controller is no end of the link, and relies on the clocks of others; {near} does not"


async def _add_decisions(
    reply: outage_pb2.ExplainOutageResponse,
    decisions: Decisions,
    after: Cursor | None,
    size: int,
    budget: PageBudget,
) -> Cursor | None:
    """Fills a page. Returns the last event that it covers, if more follow."""
    for scanned, cursor in enumerate(decisions.candidates(after)):
        try:
            decision = await decisions.at(cursor)
        except ReadLimitExceeded:
            if scanned:
                return after
            decision = None  # It would be too much for the next page, too.
            decisions.reader.missing += 1
        is_full = decision and (len(reply.decisions) == size or not budget.try_add(decision))
        if scanned == MAX_SCANNED or (is_full and scanned):
            return after
        if decision is not None:
            reply.decisions.append(decision)
        after = cursor
        await asyncio.sleep(0)
    return None


def _parse_position(text: str) -> tuple[int, Cursor]:
    """Returns a time within the outage, and the last event of the page before. Raises `InvalidField`."""
    try:
        time_ms, lane, rest = text.split("/", 2)
        cursor = parse_cursor(rest)
        return int(time_ms), cursor._replace(stream=cursor.stream._replace(lane=Lane(int(lane))))
    except ValueError as error:
        raise invalid_token_error() from error


def _named(names: set[str]) -> str:
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(sorted(names)[:MAX_NAMED]) + more
