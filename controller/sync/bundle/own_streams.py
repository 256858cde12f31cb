"""Compares the content of a bundle with this controller's own streams. If this log was set back, the bundle may hold
more of these streams, or another version of them.

`controller/sync/comparing.py` does the same for a sync session.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NoReturn

import grpc

from controller.errors.exceptions import JournalClosed, ServiceError, WriteOutcomeUnknown
from controller.replica.replica import Replica
from controller.sync.log_search import search_log
from federation.events.chain import REMOVED, extend, matches_seal
from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.sync.fork_search import (
    PeerPosition,
    chain_hash_at,
    holds,
    last_in_common,
    peer_position,
)
from federation.writes.repair import truncate
from souverix.internal.v1 import event_pb2, sync_pb2


class OwnStreams:
    """This controller's own streams in one file. Its runs must be given in order."""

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
            try:
                await self._replica.handle_log_rollback(forgotten, self._peer)
            except JournalClosed:
                _refuse("Its exporter holds more of what this controller wrote than the log does")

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
            try:
                await self._replica.journal().submit(
                    lambda proposal: truncate(proposal, truncated, self._peer)
                )
            except (JournalClosed, WriteOutcomeUnknown):
                _refuse("It holds another version of what this controller wrote, which stands")
        if self._unknown:
            raise ServiceError(
                grpc.StatusCode.FAILED_PRECONDITION,
                "BUNDLE_CHAIN_CONTRADICTED",
                f"the bundle of {self._peer} holds another version of what this controller wrote, and not from where "
                "the two part. Nothing was imported; have it made again with --full",
            )


def _known_hashes(chain_hash: bytes, run: event_pb2.Run) -> Iterator[tuple[int, bytes]]:
    """Returns the numbers and chain hashes of a run's events; only that of the last one if events were removed."""
    if REMOVED in run.events:
        yield run.seal.sequence, run.seal.chain_hash
        return
    for sequence, event in enumerate(run.events, run.first_sequence):
        chain_hash = extend(chain_hash, (event,))
        yield sequence, chain_hash


def _refuse(reason: str) -> NoReturn:
    raise ServiceError(
        grpc.StatusCode.FAILED_PRECONDITION,
        "LOG_SET_BACK",
        f"{reason}: the log had been set back to an earlier copy. That is put right now, which takes some seconds; "
        "import the bundle again then",
    )
