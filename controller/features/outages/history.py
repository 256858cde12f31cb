"""Reads the outages of a domain from the log."""

from __future__ import annotations

import asyncio
import time

from controller.features.outages.periods import NEVER, LinkRecord, Period, joined, periods_of
from controller.fleet.facts import timestamp
from controller.fleet.twin.hops import Hop, controller_chain, is_manual, link_key
from controller.readmodel.lineage import head_refs
from controller.replica.node_rules import current_freshness
from controller.replica.replica import Replica
from controller.rpc.past import HistoryReader, HistoryWalk, ReadLimitExceeded
from souverix.v1 import outage_pb2


class LinkHistory:
    """The link between the controller that serves a domain and its parent, for one answer."""

    def __init__(self, replica: Replica, domain: str, controller: str, parent: str) -> None:
        self._replica = replica
        self._controller, self._parent = controller, parent
        is_below = replica.state.authority.is_within(replica.config.controller.domain, domain)
        self.hop = Hop(controller, parent, domain) if is_below else Hop(parent, controller, domain)
        self.is_end = self.hop.near == replica.state.controller
        #: True if earlier records were needed, and were removed or too many.
        self.is_cut_short = False

    @classmethod
    def of(cls, replica: Replica, domain: str) -> LinkHistory | None:
        """Returns the history of a domain; None if the root's controller serves it."""
        chain = controller_chain(replica.state.authority, domain)
        return cls(replica, *chain[-1], chain[-2][1]) if len(chain) > 1 else None

    def message(self, period: Period) -> outage_pb2.Outage:
        """Returns an outage as clients see it."""
        return outage_pb2.Outage(
            controller=self._controller,
            parent_controller=self._parent,
            start_time=timestamp(period.start_ms) if period.start_ms else None,
            end_time=timestamp(period.end_ms) if period.end_ms != NEVER else None,
            planned=period.is_planned,
        )

    async def periods(self, back_to_ms: int = 0) -> list[Period]:
        """Returns the outages, newest first, at least back to the last one that began by a time. Raises `LogError`."""
        hop = self.hop
        records, has_all = await self._records(hop, back_to_ms, 0)
        near = list(periods_of(records))
        if has_all and is_manual(self._replica.state.authority, hop):
            # Bundles leave no record of the link.
            near[:1] = [(near[0] if near else Period(0))._replace(start_ms=0)]
        oldest = 0 if has_all or not records else records[0].offset
        others, _ = await self._records(Hop(hop.far, hop.near, hop.domain), 0, oldest)
        # Only the record of an open link arrives at once, so that its time can be translated.
        reopened = {each.offset for each in others if each.is_up}
        far = (each for each in periods_of(others) if each.end_offset in reopened)
        periods = joined(near, far, is_end=self.is_end)
        if not (periods and periods[0].end_ms == NEVER):
            periods[:0] = self._unrecorded(is_first=not periods)
        return periods

    def _unrecorded(self, *, is_first: bool) -> list[Period]:
        """Returns the outage that this replica sees now, if any."""
        view = self._replica.live_view(time.monotonic()) if self.is_end else None
        since_ms = current_freshness(self._replica).link_down_since_ms(self.hop)
        if view is None or since_ms is None:
            return []
        was_never_linked = is_first and view.reach.known_until_s(self.hop.far, 0) is None
        return [Period(0 if was_never_linked else since_ms)]

    async def _records(
        self, hop: Hop, back_to_ms: int, back_to_offset: int
    ) -> tuple[list[LinkRecord], bool]:
        """Returns the records of a hop's nearer end, oldest first, and whether these are all that it ever wrote."""
        key, reader = link_key(hop), HistoryReader(self._replica)
        starts = head_refs(key, self._replica.state.siblings(key))
        records: list[LinkRecord] = []
        earlier_syncs = 0
        try:
            async for past in HistoryWalk(reader, starts, hop.domain.__eq__).events():
                await asyncio.sleep(0)
                if past.ref.dot.origin.controller != hop.near:
                    continue
                record = LinkRecord(past.event.peer_link, past.offset, past.time_ms)
                records.append(record)
                time_ms = record.link.time.ToMilliseconds()
                if record.is_in_sync and (time_ms < back_to_ms or past.offset < back_to_offset):
                    earlier_syncs += 1
                if earlier_syncs > 1:  # A whole outage lies between two of them.
                    return records[::-1], False
        except ReadLimitExceeded:
            reader.missing += 1
        if reader.missing:
            self.is_cut_short = True
        return records[::-1], not reader.missing
