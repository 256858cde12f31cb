"""Compares the content of a bundle with this controller's own streams. If this log was set back, the bundle may hold
more of these streams, or another version of them.

`controller/sync/comparing.py` does the same for a sync session.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

import grpc

from controller.errors.exceptions import JournalClosed, ServiceError, WriteOutcomeUnknown
from controller.replica.replica import Replica
from controller.sync.log_search import search_log
from federation.errors import PeerError
from federation.events.chain import REMOVED, extend_chain, matches_seal
from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.sync.bundle_forks import ChildVersions, rejected_by_parent
from federation.sync.fork_search import (
    ForkResult,
    PeerPosition,
    chain_hash_at,
    holds,
    last_in_common,
    peer_position,
)
from federation.writes.repair import adopt, truncate
from souverix.internal.v1 import bundle_pb2, event_pb2, sync_pb2


class OwnStreams:
    """This controller's own streams in one file of its parent. Its runs must be given in order."""

    def __init__(self, replica: Replica, peer: str) -> None:
        self._replica = replica
        self._peer = peer
        #: The last position of each stream in the file so far: sequence number and chain hash.
        self._heads: dict[StreamId, tuple[int, bytes]] = {}
        #: For each stream, the file's positions at which a run ends in this log.
        self._points: dict[StreamId, list[PeerPosition]] = {}
        self._unknown: set[StreamId] = set()

    async def check_positions(self, positions: Iterable[sync_pb2.StreamPosition]) -> None:
        """Raises `ServiceError` if the exporter holds events of this controller that this log has lost."""
        forgotten = 0
        for position in positions:
            stream = stream_from_message(position.stream)
            is_present = stream.origin.incarnation >= self._replica.incarnation
            if stream.origin.controller == self._replica.state.controller and is_present:
                remote = peer_position(stream, position)
                if not await search_log(self._replica, holds(self._replica.state, remote)):
                    forgotten = max(forgotten, stream.origin.incarnation)
        if forgotten:
            await _start_incarnation(self._replica, forgotten, self._peer)

    def covers(self, run: event_pb2.Run) -> bool:
        """Returns whether a run belongs to an own stream."""
        return run.stream.controller == self._replica.state.controller

    async def take(self, run: event_pb2.Run) -> None:
        """Processes the next run of an own stream."""
        stream = stream_from_message(run.stream)
        if stream in self._unknown:
            return
        _, chain_hash = self._heads.get(stream, (0, b""))
        if not chain_hash:
            before = run.first_sequence - 1
            local_hash = await search_log(
                self._replica, chain_hash_at(self._replica.state, stream, before)
            )
            chain_hash = local_hash or b""
            if not matches_seal(chain_hash, run):
                self._unknown.add(stream)
                return
            self._points[stream] = [PeerPosition(stream, before, chain_hash)]
        stream_state = self._replica.state.streams.get(stream)
        for sequence, known_hash in _known_hashes(chain_hash, run):
            if stream_state is not None and stream_state.index.end_at(sequence) == sequence:
                self._points[stream].append(PeerPosition(stream, sequence, known_hash))
        self._heads[stream] = (run.seal.sequence, run.seal.chain_hash)

    async def repair(self) -> None:
        """Truncates own streams of which the file holds another version. Raises `ServiceError` if there are any: the
        file must then be imported again.
        """
        state, truncated = self._replica.state, {}
        for stream, points in self._points.items():
            last = await search_log(self._replica, last_in_common(state, points))
            if last < min(self._heads[stream][0], state.received(stream)):
                truncated[stream] = last
        if truncated:
            await _truncate(self._replica, truncated, self._peer)
        if self._unknown:
            raise full_bundle_required(self._peer)


async def repair_from_child(replica: Replica, versions: ChildVersions, child: str) -> None:
    """Acts on the comparison with a child's volume.

    Raises `ServiceError` if the child's events cannot be verified, or if the file must be imported again.
    """
    search = versions.compare()
    reply: Any = None
    try:
        while True:
            request = search.send(reply)
            if isinstance(request, int):
                [reply] = await replica.read_commits(request, 1)
            else:
                reply = (
                    await replica.journal().submit(partial(adopt, run=request, peer=child))
                ).value
    except StopIteration as done:
        result: ForkResult = done.value
    except PeerError as error:
        raise _contradicted(f"the bundle of {child} was not imported: {error}") from error
    if result.forgotten_incarnation:
        await _start_incarnation(replica, result.forgotten_incarnation, child)
    if result.here:
        await _truncate(replica, result.here, child, result.adopted_offset)


async def drop_rejected_versions(replica: Replica, manifest: bundle_pb2.Manifest) -> None:
    """Truncates the streams whose version the parent has rejected.

    Raises `ServiceError` if there are any: the file must then be imported again.
    """
    parent = manifest.exporter
    try:
        streams = await search_log(
            replica, rejected_by_parent(replica.state, manifest.rejected_versions)
        )
    except PeerError as error:
        raise _contradicted(f"the bundle of {parent} was not imported: {error}") from error
    if streams:
        await _truncate(replica, streams, parent)


def full_bundle_required(peer: str) -> ServiceError:
    """Returns the error for a bundle that begins after the point where two versions of a stream diverge."""
    return _contradicted(
        f"{peer} holds another version of what this controller wrote, and its bundle does not show where the two "
        "diverge. Nothing was imported; export it again with --full"
    )


def _contradicted(message: str) -> ServiceError:
    return ServiceError(grpc.StatusCode.FAILED_PRECONDITION, "BUNDLE_CHAIN_CONTRADICTED", message)


async def _start_incarnation(replica: Replica, forgotten: int, peer: str) -> NoReturn:
    try:
        await replica.handle_log_rollback(forgotten, peer)
    except JournalClosed:
        _refuse("Its exporter holds more of what this controller wrote than the log does")


async def _truncate(
    replica: Replica, streams: dict[StreamId, int], peer: str, adopted_offset: int | None = None
) -> NoReturn:
    journal = replica.journal()
    # The commit restarts this replica, which closes the journal.
    with suppress(JournalClosed, WriteOutcomeUnknown):
        await journal.submit(lambda proposal: truncate(proposal, streams, peer, adopted_offset))
    _refuse("It holds another version of some events, which replaces the one here")


def _known_hashes(chain_hash: bytes, run: event_pb2.Run) -> Iterator[tuple[int, bytes]]:
    """Returns the numbers and chain hashes of a run's events; only that of the last one if events were removed."""
    if REMOVED in run.events:
        yield run.seal.sequence, run.seal.chain_hash
        return
    for sequence, event in enumerate(run.events, run.first_sequence):
        chain_hash = extend_chain(chain_hash, (event,))
        yield sequence, chain_hash


def _refuse(reason: str) -> NoReturn:
    raise ServiceError(
        grpc.StatusCode.FAILED_PRECONDITION,
        "LOG_ROLLED_BACK",
        f"{reason}: a log had been set back to an earlier copy. That is put right now, which takes some seconds; "
        "import the bundle again then",
    )
