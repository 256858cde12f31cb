"""Reads a domain's outages from the event log."""

import asyncio
import time

from controller.features.outages.periods import NEVER, LinkRecord, OutagePeriod, derive_periods, merge_periods
from controller.fleet.state_view import timestamp
from controller.fleet.twin.hops import Hop, get_controller_chain, get_link_key, is_manual
from controller.readmodel.lineage import head_refs
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.rpc.history import HistoryReader, HistoryWalk, ReadLimitExceeded
from souverix.v1 import outage_pb2


class LinkHistory:
    """The history of the link between a domain's controller and its parent. Each request uses its own instance."""

    def __init__(self, replica: Replica, domain: str, controller: str, parent: str) -> None:
        self._replica = replica
        self._controller, self._parent = controller, parent
        is_downstream = replica.state.authority.is_within(replica.config.controller.domain, domain)
        self.hop = Hop(controller, parent, domain) if is_downstream else Hop(parent, controller, domain)
        self.is_link_endpoint = self.hop.near == replica.state.controller
        #: Whether earlier records were needed but were pruned or exceeded the read limit.
        self.is_truncated = False

    @classmethod
    def for_domain(cls, replica: Replica, domain: str) -> LinkHistory | None:
        """Returns a domain's link history, or None if the root controller serves the domain."""
        chain = get_controller_chain(replica.state.authority, domain)
        return cls(replica, *chain[-1], chain[-2][1]) if len(chain) > 1 else None

    def build_message(self, period: OutagePeriod) -> outage_pb2.Outage:
        """Builds the API message for an outage."""
        return outage_pb2.Outage(
            controller=self._controller,
            parent_controller=self._parent,
            start_time=timestamp(period.start_ms) if period.start_ms else None,
            end_time=timestamp(period.end_ms) if period.end_ms != NEVER else None,
            planned=period.is_planned,
        )

    async def read_periods(self, earliest_ms: int = 0) -> list[OutagePeriod]:
        """Returns the outages, newest first. Raises `LogError`.

        The list goes back at least to the last outage that started at or before `earliest_ms`.
        """
        hop = self.hop
        records, is_complete = await self._read_records(hop, earliest_ms, 0)
        near_periods = list(derive_periods(records))
        if is_complete and is_manual(self._replica.state.authority, hop):
            # Syncing by bundle creates no link records.
            near_periods[:1] = [(near_periods[0] if near_periods else OutagePeriod(0))._replace(start_ms=0)]
        oldest_offset = 0 if is_complete or not records else records[0].offset
        far_records, _ = await self._read_records(Hop(hop.far, hop.near, hop.domain), 0, oldest_offset)
        # Only link-up records arrive immediately, so only their times can be translated to the local clock.
        link_up_offsets = {record.offset for record in far_records if record.is_up}
        far_periods = (period for period in derive_periods(far_records) if period.end_offset in link_up_offsets)
        periods = merge_periods(near_periods, far_periods, is_link_endpoint=self.is_link_endpoint)
        if not (periods and periods[0].end_ms == NEVER):
            periods[:0] = self._find_unrecorded_outage(is_first=not periods)
        if periods and periods[0].end_ms == NEVER and is_manual(self._replica.state.authority, hop):
            periods[0] = self._classify_air_gap(periods[0])
        return periods

    def _classify_air_gap(self, period: OutagePeriod) -> OutagePeriod:
        """Marks a manual link's ongoing disconnection as planned, unless its sync is known to be overdue."""
        far_domain = self._replica.state.authority.find_domain_served_by(self.hop.far)
        air_gap = get_current_freshness(self._replica).find_air_gap(far_domain or "")
        if air_gap is not None and air_gap.hop == self.hop and air_gap.is_overdue:
            return period._replace(start_ms=air_gap.last_sync_ms, is_planned=False)
        return period._replace(is_planned=True)

    def _find_unrecorded_outage(self, *, is_first: bool) -> list[OutagePeriod]:
        """Returns the ongoing outage that this replica observes but has not yet recorded, if any."""
        view = self._replica.live_view(time.monotonic()) if self.is_link_endpoint else None
        since_ms = get_current_freshness(self._replica).get_link_down_since_ms(self.hop)
        if view is None or since_ms is None:
            return []
        was_never_connected = is_first and view.reach.known_until_s(self.hop.far, 0) is None
        return [OutagePeriod(0 if was_never_connected else since_ms)]

    async def _read_records(self, hop: Hop, earliest_ms: int, earliest_offset: int) -> tuple[list[LinkRecord], bool]:
        """Returns the link states recorded by controller `hop.near`, oldest first, and whether the list is complete."""
        key, reader = get_link_key(hop), HistoryReader(self._replica)
        start_refs = head_refs(key, self._replica.state.siblings(key))
        records: list[LinkRecord] = []
        earlier_syncs = 0
        try:
            async for stored_event in HistoryWalk(reader, start_refs, hop.domain.__eq__).events():
                await asyncio.sleep(0)
                if stored_event.ref.dot.origin.controller != hop.near:
                    continue
                record = LinkRecord(stored_event.event.peer_link, stored_event.offset, stored_event.time_ms)
                records.append(record)
                time_ms = record.link.time.ToMilliseconds()
                if record.is_in_sync and (time_ms < earliest_ms or stored_event.offset < earliest_offset):
                    earlier_syncs += 1
                if earlier_syncs > 1:  # Two in-sync records enclose a complete outage.
                    return records[::-1], False
        except ReadLimitExceeded:
            reader.missing_count += 1
        if reader.missing_count:
            self.is_truncated = True
        return records[::-1], not reader.missing_count
