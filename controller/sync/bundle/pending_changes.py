"""Counts the changes that the far side of an air gap has not confirmed.

A change is what a user would count: a request whose result is still current. Two edits of one policy are one change,
and so is a label on fifty nodes. Reports and other events that controllers write by themselves are not changes.

The count is derived from the current state, so its cost does not grow with the length of the log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from controller.fleet.audit.entries import UNAUDITED_ASPECTS
from controller.fleet.twin.hops import Hop
from controller.replica.replica import Replica
from controller.replica.writes import caller_request_id
from controller.scheduling.sliced_scan import iter_in_slices
from controller.sync.bundle.ledger import BundleLedger
from federation.events.aspects import DECLARED
from federation.events.identifiers import Lane, StreamId
from federation.state.state import FederationState
from souverix.trust.principals import is_member
from souverix.v1 import connectivity_pb2

#: Collections that affect only their own domain.
_LOCAL_COLLECTIONS: Final = ("nodes", "commands", "relationships")

#: Collections that also affect the descendant domains. "revisions" and "stops" contain decisions about rollouts.
_INHERITED_COLLECTIONS: Final = tuple(
    {aspect.options.write.collection for aspect in DECLARED}.union(
        ("revocations", "revisions", "stops")
    ).difference(("", *_LOCAL_COLLECTIONS))
)


class _Change(NamedTuple):
    """The latest event that a user wrote to a resource."""

    offset: int
    stream: StreamId
    sequence: int
    #: Identifies the request. Requests without an ID are told apart by their commit.
    request: tuple[str, str | int]


class PendingChanges:
    """Counts pending changes. `get_peer_positions` returns the stream positions that a peer has acknowledged."""

    def __init__(
        self,
        replica: Replica,
        ledger: BundleLedger,
        get_peer_positions: Callable[[str], Mapping[StreamId, int]],
    ) -> None:
        self._replica = replica
        self._ledger = ledger
        self._get_peer_positions = get_peer_positions
        #: By domain and collection: the result of `_get_version`, and the changes at that version.
        self._cache: dict[tuple[str, str], tuple[object, list[_Change]]] = {}

    async def count(self, hop: Hop) -> connectivity_pb2.PendingChanges | None:
        """Returns the changes that have yet to cross `hop`, or None unless this replica exports its bundles."""
        state = self._replica.state
        if hop.near != state.controller or not self._replica.is_leader:
            return None
        tree, positions = state.authority, self._get_peer_positions(hop.far)
        is_site = self._replica.config.controller.domain == hop.domain
        ancestors = () if is_site else (tree.get_path(hop.domain) or ())[:-1]
        subtree = tree.list_subtree(hop.domain)
        scopes = [
            *((domain, name) for domain in subtree for name in _LOCAL_COLLECTIONS),
            *(
                (domain, name)
                for domain in (*ancestors, *subtree)
                for name in _INHERITED_COLLECTIONS
            ),
        ]
        ledger_entry = self._ledger.peer(hop.far)
        exported_offset = ledger_entry.exported_counter if ledger_entry is not None else 0
        waiting, exported = set(), set()
        async for scope in iter_in_slices(filter(state.table.subjects.__contains__, scopes)):
            async for change in iter_in_slices(await self._list_changes(*scope)):
                if change.sequence <= positions.get(change.stream, 0):
                    continue
                # The far side has its own changes, even if the ledger has lost its acknowledgement.
                writer_domain = tree.find_domain_served_by(change.stream.origin.controller) or ""
                if tree.is_within(writer_domain, hop.domain) == is_site:
                    (exported if change.offset < exported_offset else waiting).add(change.request)
        return connectivity_pb2.PendingChanges(
            waiting_count=len(waiting), exported_count=len(exported - waiting)
        )

    async def _list_changes(self, domain: str, collection: str) -> list[_Change]:
        """Returns the latest change of each resource in a collection."""
        state = self._replica.state
        version = _get_version(state, domain, collection)
        cached_version, changes = self._cache.get((domain, collection), (None, []))
        if version != cached_version:
            changes = [
                change
                async for subject in iter_in_slices(list(state.iter_subjects(domain, collection)))
                if (change := max(_iter_changes(state, domain, subject), default=None))
            ]
            self._cache[domain, collection] = version, changes
        return changes


def _get_version(state: FederationState, domain: str, collection: str) -> object:
    """Returns a value that changes whenever a user writes to a collection, but not with every node report."""
    streams = [(id_, state.streams[id_]) for id_ in state.stream_directory.list_streams([domain])]
    if collection != "nodes":
        return [stream.applied for id_, stream in streams if id_.lane is Lane.CONTROL]
    return [
        (stream.index.counts_after(0) | {"message": 0}, stream.received - stream.applied)
        for id_, stream in streams
        if id_.lane in (Lane.CONTROL, Lane.STATE)
    ]


def _iter_changes(state: FederationState, domain: str, subject: str) -> Iterator[_Change]:
    """Yields the current values of a subject that users wrote."""
    for aspect, writes in state.table.peek(domain, subject).items():
        for write in writes:
            if aspect in UNAUDITED_ASPECTS or not is_member(write.principal):
                continue
            stream = StreamId(domain, write.origin, aspect.lane)
            offset = state.streams[stream].index.require_offset(write.sequence)
            request = write.principal, caller_request_id(write.request_id) or offset
            yield _Change(offset, stream, write.sequence, request)
