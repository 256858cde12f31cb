"""OutageService: lists a domain's outages and explains an outage. Responses list any known gaps in their data."""

import asyncio
from collections.abc import Callable, Iterator, Mapping

from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.features.audit.reading import AuditCursor, parse_cursor
from controller.features.outages.consequences import add_consequences
from controller.features.outages.decisions import DecisionReader
from controller.features.outages.history import LinkHistory
from controller.features.outages.periods import NEVER, OutagePeriod, find_outage_events, has_delayed_events
from controller.features.outages.statuses import add_statuses
from controller.features.peers.api import ControllerService
from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.fields import parse_resource_id
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.rpc.history import ReadLimitExceeded
from controller.rpc.paging import PageBudget, build_invalid_token_error, paginate, parse_page
from controller.rpc.services import ServicePart
from federation.errors import NotFound
from federation.events.identifiers import Lane, StreamId
from souverix.v1 import outage_pb2

#: Maximum number of events examined per page. Each event may require a log read.
MAX_SCANNED_EVENTS = 2_000

#: Maximum number of names listed in a gap message.
MAX_LISTED_NAMES = 5

TRUNCATED_MESSAGE = "earlier outages are not shown: their records were pruned or exceed the read limit"


class OutageService(ServicePart):
    """Implements the OutageService RPCs."""

    def __init__(self, replica: Replica, controllers: Callable[[], ControllerService]) -> None:
        super().__init__(replica)
        self._controllers = controllers

    async def list_outages(
        self, request: outage_pb2.ListOutagesRequest, caller: Caller
    ) -> outage_pb2.ListOutagesResponse:
        """Returns a page of outages, newest first. Raises `NotFound` for an unknown domain."""
        history = LinkHistory.for_domain(self._replica, self._parse_domain(request.name))
        if history is None:
            return paginate(request, (), lambda _: None)
        periods = {
            f"{NEVER - period.end_offset:016x}{NEVER - period.start_ms:016x}": period
            for period in await history.read_periods()
            if not (request.unplanned and period.is_planned)
        }
        gaps = [TRUNCATED_MESSAGE] if history.is_truncated else []
        recorder = self._state.authority.find_domain_served_by(history.hop.near) or history.hop.domain
        if get_current_freshness(self._replica).unreachable_domains([recorder]):
            gaps.append(f"recent outages may be missing because {history.hop.near} is unreachable")
        return paginate(
            request, periods, lambda key: history.build_message(periods[key]), gaps=gaps, total_size=len(periods)
        )

    async def explain_outage(
        self, request: outage_pb2.ExplainOutageRequest, caller: Caller
    ) -> outage_pb2.ExplainOutageResponse:
        """Returns a page of an outage report. Raises `NotFound` if the domain or outage does not exist."""
        domain, page = self._parse_domain(request.name), parse_page(request)
        time_ms = request.time.seconds * 1000 + 999 if request.HasField("time") else NEVER
        time_ms, after = _parse_position(page.after) if page.after else (time_ms, None)
        history, period = await self._find_outage(domain, time_ms)
        tree, has_role = self._state.authority, self._replica.authorizer.allows
        ancestors = set(tree.get_path(domain) or ()) - {domain}
        hidden_ancestors = {ancestor for ancestor in ancestors if not has_role(Role.AUDITOR, caller, ancestor)}
        event_ranges = {}
        for stream, stream_state in list(self._state.streams.items()):
            is_relevant = stream.domain in ancestors - hidden_ancestors or tree.is_within(stream.domain, domain)
            if is_relevant and stream.lane not in (Lane.TELEMETRY, Lane.LOCAL):
                remote_controller, is_link_endpoint = history.hop.far, history.is_link_endpoint
                event_ranges[stream] = find_outage_events(
                    period, stream, stream_state, remote_controller, is_link_endpoint=is_link_endpoint
                )
                await asyncio.sleep(0)
        reply = outage_pb2.ExplainOutageResponse(
            outage=history.build_message(period),
            gaps=self._describe_gaps(history, period, event_ranges, hidden_ancestors),
        )
        budget = PageBudget()
        if after is None:
            subtree_events = {
                stream: sequences for stream, sequences in event_ranges.items() if stream.domain not in ancestors
            }
            await add_consequences(reply, self._state, subtree_events, budget)
            if history.is_link_endpoint and has_role(Role.VIEWER, caller, history.hop.domain):
                backlog = await self._controllers().get_peer_backlog(history.hop.far)
                reply.consequences.MergeFrom(outage_pb2.OutageConsequences(backlog=backlog))
        decisions = DecisionReader(self._replica, domain, history.hop.domain, event_ranges)
        if last_cursor := await _add_decisions(reply, decisions, after, page.size, budget):
            # Tie the next page to the same outage, even if another outage starts in the meantime.
            time_ms = period.start_ms if period.end_ms != NEVER else get_current_freshness(self._replica).now_ms
            reply.next_page_token = page.token(f"{time_ms}/{last_cursor.stream.lane:d}/{last_cursor.encode()}")
        await add_statuses(reply.decisions, self._state, event_ranges)
        if decisions.reader.missing_count:
            reply.gaps.append(
                "some events are missing because they were pruned from the log or written by a newer release"
            )
        return reply

    def _parse_domain(self, name: str) -> str:
        domain = parse_resource_id(name, "domains")
        check_domain(self._state, domain)
        return domain

    async def _find_outage(self, domain: str, time_ms: int) -> tuple[LinkHistory, OutagePeriod]:
        """Returns the latest outage that started at or before `time_ms`. Raises `NotFound`."""
        history = LinkHistory.for_domain(self._replica, domain)
        cause = "its controller has no parent"
        if history is not None:
            for period in await history.read_periods(time_ms):
                if period.start_ms <= time_ms:
                    return history, period
            cause = TRUNCATED_MESSAGE if history.is_truncated else f"see souverixctl get outages {domain}"
        time_clause = "" if time_ms == NEVER else " at or before the given time"
        raise NotFound(f"no outage found for {domain}{time_clause}; {cause}", domain=domain)

    def _describe_gaps(
        self,
        history: LinkHistory,
        period: OutagePeriod,
        event_ranges: Mapping[StreamId, range],
        hidden_ancestors: set[str],
    ) -> Iterator[str]:
        """Yields the reasons why a report may be incomplete."""
        near_end, far_end, _ = history.hop
        # An outage ends only after the far controller's own events have arrived.
        synced_domains = self._state.authority.find_domains_represented_by(far_end) if history.is_link_endpoint else ()
        other_domains = {stream.domain for stream in event_ranges}.difference(synced_domains)
        disconnected_since = get_current_freshness(self._replica).unreachable_domains(sorted(other_domains))
        if period.end_ms == NEVER:
            cause = "the link is between syncs" if period.is_planned else "the outage is ongoing"
            yield f"{cause}, so changes made at {far_end} or on its side of the link may be missing"
        elif stale_domains := {domain for domain, since_ms in disconnected_since.items() if since_ms < period.end_ms}:
            yield (
                f"changes in {_format_names(stale_domains)} may be missing because they have not been synced up to the "
                "end of the outage"
            )
        if unapplied_origins := {
            stream.origin.controller
            for stream, sequences in event_ranges.items()
            if sequences and sequences[-1] > self._state.streams[stream].applied
        }:
            yield (
                f"events from {_format_names(unapplied_origins)} have not been applied; "
                "see souverixctl get unapplied-batches"
            )
        if delayed_origins := {
            stream.origin.controller
            for stream, sequences in event_ranges.items()
            if stream.origin.controller not in (near_end, far_end)
            and has_delayed_events(period, self._state.streams[stream], sequences)
        }:
            yield (
                f"some events that {_format_names(delayed_origins)} wrote during the outage arrived after it "
                "and are not shown; check the outages of the links to those controllers"
            )
        if hidden_ancestors:
            yield (
                f"inherited changes from {_format_names(hidden_ancestors)} are not shown; viewing "
                "them requires the auditor role in those domains"
            )
        if not history.is_link_endpoint:
            yield (
                "this report relies on the clocks of other controllers; for an exact report, query "
                f"{near_end}, which is an endpoint of the link"
            )


async def _add_decisions(
    reply: outage_pb2.ExplainOutageResponse,
    decisions: DecisionReader,
    after: AuditCursor | None,
    size: int,
    budget: PageBudget,
) -> AuditCursor | None:
    """Fills a page with the changes made during an outage. Returns the next page's cursor, or None at the end."""
    for scanned_count, cursor in enumerate(decisions.candidates(after)):
        try:
            decision = await decisions.read_at(cursor)
        except ReadLimitExceeded:
            if scanned_count:
                return after
            decision = None  # Skip the event, which would also exceed the limit on the next page.
            decisions.reader.missing_count += 1
        is_full = decision and (len(reply.decisions) == size or not budget.try_add(decision))
        if scanned_count == MAX_SCANNED_EVENTS or (is_full and scanned_count):
            return after
        if decision is not None:
            reply.decisions.append(decision)
        after = cursor
        await asyncio.sleep(0)
    return None


def _parse_position(text: str) -> tuple[int, AuditCursor]:
    """Parses a page token's position into a time within the outage and the previous page's last event.

    Raises `InvalidField` if the position is malformed.
    """
    try:
        time_ms, lane, rest = text.split("/", 2)
        cursor = parse_cursor(rest)
        return int(time_ms), cursor._replace(stream=cursor.stream._replace(lane=Lane(int(lane))))
    except ValueError as error:
        raise build_invalid_token_error() from error


def _format_names(names: set[str]) -> str:
    more = f" and {len(names) - MAX_LISTED_NAMES} more" if len(names) > MAX_LISTED_NAMES else ""
    return ", ".join(sorted(names)[:MAX_LISTED_NAMES]) + more
