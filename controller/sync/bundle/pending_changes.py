"""Counts the changes that the far side of an air gap has not confirmed.

A change is what a user would count: a request whose result is still current. Two edits of one policy are one change,
and so is a label on fifty nodes. Reports and other events that controllers write by themselves are not changes.
These *automatic events* are not counted, but they are detected, because the far side needs a bundle for them too.

The count is derived from the current state, so its cost does not grow with the length of the log. Commands are
never deleted, so only the unconfirmed ones are read. A site may never confirm any, so only their totals are cached.
"""

import math
import time
from collections.abc import AsyncIterator, Iterable, Iterator
from itertools import chain, product
from typing import Final, NamedTuple

from controller.fleet.audit.entries import UNAUDITED_ASPECTS
from controller.fleet.twin.hops import Hop, get_recorded_down_since_ms, recorded_link
from controller.replica.replica import Replica
from controller.replica.writes import caller_request_id
from controller.scheduling.sliced_scan import iter_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from controller.sync.bundle.ledger import BundleLedger
from controller.sync.bundle.ledger_handover import LedgerHandover
from controller.sync.links import Links
from federation.events.aspects import DECLARED
from federation.events.identifiers import Lane, StreamId
from federation.events.incarnations import FIRST_INCARNATION
from federation.state.state import FederationState
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from souverix.internal.v1 import bundle_pb2
from souverix.trust.principals import is_member
from souverix.v1 import connectivity_pb2

#: Collections that affect only their own domain, other than commands.
_LOCAL_COLLECTIONS: Final = ("nodes", "relationships")

#: Collections that also affect the descendant domains. "revisions" and "stops" contain decisions about rollouts.
_INHERITED_COLLECTIONS: Final = tuple(
    {aspect.options.write.collection for aspect in DECLARED}.union(("revocations", "revisions", "stops")).difference(
        ("", "commands", *_LOCAL_COLLECTIONS)
    )
)

#: How much two measurements of the same contact with a peer can differ.
_CONTACT_MARGIN_MS = 2000


class _Change(NamedTuple):
    """The latest event that a user wrote to a resource, or the latest automatic one."""

    offset: int
    commit_ms: int
    stream: StreamId
    sequence: int
    #: Identifies the request. Requests without an ID are told apart by their commit.
    request: tuple[str, str | int]
    is_automatic: bool


class _Totals(NamedTuple):
    """Summarizes the unconfirmed changes of one air gap."""

    waiting_count: int
    exported_count: int
    #: The commit time of the oldest waiting change, or infinity if there is none.
    oldest_waiting_ms: float
    #: Whether a controller's decision about a resource is waiting, such as the verdict that a revision is stable.
    has_waiting_decision: bool


def get_peer_positions(state: FederationState, links: Links, ledger: BundleLedger, peer: str) -> dict[StreamId, int]:
    """Returns the last sequence number of each stream that a peer has acknowledged, by bundle or sync session."""
    positions = ledger.acknowledged_positions(peer, state)
    for stream, sequence in links.acknowledged_by(peer, ledger.get_peer_incarnation(peer)).items():
        positions[stream] = max(sequence, positions.get(stream, 0))
    return positions


class PendingChanges:
    """Counts the pending changes of a replica's air gaps."""

    def __init__(self, replica: Replica, links: Links, handover: LedgerHandover) -> None:
        self._replica = replica
        self._links = links
        self._handover = handover
        #: By domain and collection: a version, and the changes at that version.
        self._cache: dict[tuple[str, str], tuple[object, list[_Change]]] = {}
        #: By `Hop.domain`: a version, and the totals at that version.
        self._totals: dict[str, tuple[object, _Totals]] = {}

    async def count(self, hop: Hop) -> connectivity_pb2.AirGap:
        """Returns the fields about the changes that have yet to cross `hop`, which only its exporter's leader sets."""
        state = self._replica.state
        if hop.near != state.controller or not await self._handover.try_load(hop.far):
            return connectivity_pb2.AirGap()
        history = self._replica.get_bundle_history(hop.far) or bundle_pb2.LedgerPeer()
        # A restore reuses offsets, and may have lost the record of a later export.
        if max(history.exported_incarnation, FIRST_INCARNATION) != self._replica.incarnation:
            return connectivity_pb2.AirGap(changes_unknown_until_export=True)
        positions = get_peer_positions(state, self._links, self._handover.ledger, hop.far)
        totals = await self._compute_totals(hop, positions, history.exported_counter)
        if totals.oldest_waiting_ms <= self._get_forgotten_session_ms(hop, history):
            return connectivity_pb2.AirGap(changes_unknown_until_export=True)
        changes = connectivity_pb2.PendingChanges(
            waiting_count=totals.waiting_count,
            exported_count=totals.exported_count,
            automatic_events_waiting=totals.has_waiting_decision
            or await self._has_waiting_stream(hop, positions, history.exported_counter),
        )
        return connectivity_pb2.AirGap(changes=changes)

    def _is_from_this_side(self, hop: Hop, stream: StreamId) -> bool:
        """Returns False for the far side's own streams, which it has even if its acknowledgement was lost."""
        tree = self._replica.state.authority
        writer_domain = tree.find_domain_served_by(stream.origin.controller) or ""
        return tree.is_within(writer_domain, hop.domain) == (self._replica.config.controller.domain == hop.domain)

    async def _has_waiting_stream(self, hop: Hop, positions: dict[StreamId, int], exported_offset: int) -> bool:
        """Returns whether the next bundle would have new events about the site.

        Audit entries are ignored, because every import and export writes one.
        """
        state, own_domain = self._replica.state, self._replica.config.controller.domain
        role = PeerRole.PARENT if own_domain == hop.domain else PeerRole.CHILD
        far_domain = state.authority.find_domain_served_by(hop.far) or ""
        scope = LinkScope(state, own_domain, state.controller, role, hop.far, far_domain)
        subtree = state.authority.list_subtree(hop.domain)
        async for stream in iter_in_slices(state.stream_directory.list_streams(subtree)):
            progress = state.streams[stream]
            if (
                stream.lane is not Lane.AUDIT
                and progress.received > positions.get(stream, 0)
                and progress.index.require_offset(progress.received) >= exported_offset
                and self._is_from_this_side(hop, stream)
                and scope.is_sent(stream)
            ):
                return True
        return False

    def _get_forgotten_session_ms(self, hop: Hop, history: bundle_pb2.LedgerPeer) -> int:
        """Returns when the link's last sync session ended if its acknowledgements were lost in a restart, or else 0."""
        state, now_ms = self._replica.state, wall_clock_ms()
        if not recorded_link(state, hop).state:
            return 0
        known_ms = history.imported_create_time.ToMilliseconds()
        end_ms = get_recorded_down_since_ms(state, hop)
        if (session_s := self._links.last_current_s(hop.far)) is not None:
            if end_ms is None:
                return 0  # The session has only just closed.
            known_ms = max(known_ms, now_ms - int((time.monotonic() - session_s) * 1000))
        end_ms = now_ms if end_ms is None else end_ms
        return end_ms + _CONTACT_MARGIN_MS if end_ms > known_ms + _CONTACT_MARGIN_MS else 0

    async def _compute_totals(self, hop: Hop, positions: dict[StreamId, int], exported_offset: int) -> _Totals:
        """Counts the changes from this side of a link that concern the far side, unless it has acknowledged them."""
        state = self._replica.state
        tree = state.authority
        is_site = self._replica.config.controller.domain == hop.domain

        def is_unconfirmed(stream: StreamId, sequence: int) -> bool:
            return sequence > positions.get(stream, 0) and self._is_from_this_side(hop, stream)

        ancestors = () if is_site else (tree.get_path(hop.domain) or ())[:-1]
        subtree = tree.list_subtree(hop.domain)
        scopes = chain(product(subtree, _LOCAL_COLLECTIONS), product((*ancestors, *subtree), _INHERITED_COLLECTIONS))
        resource_changes = [
            change
            async for scope in iter_in_slices(scopes)
            if any(state.iter_subjects(*scope))
            async for change in iter_in_slices(await self._list_changes(*scope))
            if is_unconfirmed(change.stream, change.sequence)
        ]
        control_streams = [
            (stream, positions.get(stream, 0), state.streams[stream].applied)
            for stream in state.stream_directory.list_streams(subtree)
            if stream.lane is Lane.CONTROL
        ]
        version = exported_offset, control_streams, resource_changes
        if (cached := self._totals.get(hop.domain)) is not None and cached[0] == version:
            return cached[1]

        async def iter_unconfirmed() -> AsyncIterator[_Change]:
            async for resource_change in iter_in_slices(resource_changes):
                yield resource_change
            async for change in _iter_command_changes(state, control_streams):
                if is_unconfirmed(change.stream, change.sequence):
                    yield change

        totals = await _sum_changes(iter_unconfirmed(), exported_offset)
        self._totals[hop.domain] = version, totals
        return totals

    async def _list_changes(self, domain: str, collection: str) -> list[_Change]:
        """Returns the latest changes of each resource in a collection."""
        state = self._replica.state
        version = _get_version(state, domain, collection)
        cached_version, changes = self._cache.get((domain, collection), (None, []))
        if version != cached_version:
            changes = [
                change
                async for subject in iter_in_slices(list(state.iter_subjects(domain, collection)))
                for change in _list_latest_changes(state, domain, subject)
            ]
            self._cache[domain, collection] = version, changes
        return changes


async def _iter_command_changes(
    state: FederationState, ranges: Iterable[tuple[StreamId, int, int]]
) -> AsyncIterator[_Change]:
    """Yields the latest change of each command in ranges of (stream, confirmed sequence, applied sequence)."""
    async for stream, confirmed, applied in iter_in_slices(ranges):
        if confirmed >= applied:
            continue
        subjects = state.table.commands.iter_written_after(stream.domain, stream.origin, confirmed)
        async for subject in iter_in_slices(subjects):
            for change in _list_latest_changes(state, stream.domain, subject):
                yield change


async def _sum_changes(changes: AsyncIterator[_Change], exported_offset: int) -> _Totals:
    """Counts distinct requests. A request is waiting if any of its changes is at or after `exported_offset`."""
    waiting, exported, oldest_waiting_ms = set[object](), set[object](), math.inf
    has_waiting_decision = False
    async for change in changes:
        if change.is_automatic:
            has_waiting_decision |= change.offset >= exported_offset
        elif change.offset < exported_offset:
            exported.add(change.request)
        else:
            waiting.add(change.request)
            oldest_waiting_ms = min(oldest_waiting_ms, change.commit_ms)
    return _Totals(len(waiting), len(exported - waiting), oldest_waiting_ms, has_waiting_decision)


def _get_version(state: FederationState, domain: str, collection: str) -> object:
    """Returns a value that changes whenever a user writes to a collection, but not with every node report."""
    version: list[object] = []
    for stream_id in state.stream_directory.list_streams([domain]):
        stream = state.streams[stream_id]
        if stream_id.lane is Lane.CONTROL and collection != "nodes":
            version.append(stream.applied)
        elif stream_id.lane in (Lane.CONTROL, Lane.STATE):
            counts = stream.index.counts_after(0) | {"message": 0}
            version.append((counts, stream.received - stream.applied))
    return version


def _list_latest_changes(state: FederationState, domain: str, subject: str) -> Iterable[_Change]:
    """Returns a subject's latest change by a user and its latest automatic one, if they exist."""
    return {change.is_automatic: change for change in sorted(_iter_changes(state, domain, subject))}.values()


def _iter_changes(state: FederationState, domain: str, subject: str) -> Iterator[_Change]:
    """Yields the current values of a subject, except for reports and bookkeeping."""
    for aspect, writes in state.table.peek(domain, subject).items():
        for write in writes:
            if aspect in UNAUDITED_ASPECTS:
                continue
            stream = StreamId(domain, write.origin, aspect.lane)
            index = state.streams[stream].index
            offset = index.require_offset(write.sequence)
            request = write.principal, caller_request_id(write.request_id) or offset
            commit_ms = index.commit_time_ms(write.sequence) or 0
            yield _Change(
                offset, commit_ms, stream, write.sequence, request, is_automatic=not is_member(write.principal)
            )
