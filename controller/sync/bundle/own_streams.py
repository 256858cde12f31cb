"""Detects and repairs forked event streams during a bundle import.

Invariant: a stream position identifies exactly one event across the federation. An undetected restore can violate this,
because the restored controller reuses sequence numbers that a peer already has.

Example: the parent has events 1 to 10 of a zone's stream. The zone is restored to event 7 and writes a different event
8. The parent's next bundle reveals the rollback, so the zone starts a new incarnation. It then finds the last common
event (7), truncates the stream there, re-appends its own event under the new incarnation, and accepts the parent's
events 8 to 10. Each repair step restarts the replica, so the operator is asked to import the bundle again.

This design is specific to Souverix. `StreamComparison` does the same for online sync sessions.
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
from federation.events.chain import PRUNED_EVENT, extend_chain, matches_seal
from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.sync.bundle_forks import ChildForkDetector, plan_bundle_truncations
from federation.sync.fork_search import (
    ForkResult,
    PeerPosition,
    build_peer_position,
    find_last_common,
    get_chain_hash,
    has_position,
)
from federation.writes.repair import adopt, truncate
from souverix.internal.v1 import bundle_pb2, event_pb2, sync_pb2


class OwnStreamChecker:
    """Compares this controller's own streams with the copies in a parent's bundle. Runs must be added in order."""

    def __init__(self, replica: Replica, peer: str) -> None:
        self._replica = replica
        self._peer = peer
        #: The last (sequence number, chain hash) seen in the bundle for each stream.
        self._heads: dict[StreamId, tuple[int, bytes]] = {}
        #: For each stream, the bundle's chain hashes at the positions where a local run ends.
        self._points: dict[StreamId, list[PeerPosition]] = {}
        self._unverifiable_streams: set[StreamId] = set()

    async def check_positions(self, positions: Iterable[sync_pb2.StreamPosition]) -> None:
        """Checks whether the exporter has events from this controller that are missing from the local log.

        If so, the log was rolled back: starts a new incarnation and raises `ServiceError`.
        """
        if lost_incarnation := await _find_lost_incarnation(self._replica, positions):
            await _start_incarnation(self._replica, lost_incarnation, self._peer)

    def is_own_run(self, run: event_pb2.Run) -> bool:
        """Returns whether this controller wrote `run`."""
        return run.stream.controller == self._replica.state.controller

    async def add_run(self, run: event_pb2.Run) -> None:
        """Records the chain hashes of the next run in one of this controller's streams."""
        stream = stream_from_message(run.stream)
        if stream in self._unverifiable_streams:
            return
        _, chain_hash = self._heads.get(stream, (0, b""))
        if not chain_hash:
            previous_sequence = run.first_sequence - 1
            local_hash = await search_log(
                self._replica, get_chain_hash(self._replica.state, stream, previous_sequence)
            )
            chain_hash = local_hash or b""
            if not matches_seal(chain_hash, run):
                self._unverifiable_streams.add(stream)
                return
            self._points[stream] = [PeerPosition(stream, previous_sequence, chain_hash)]
        stream_state = self._replica.state.streams.get(stream)
        for sequence, known_hash in _iter_known_hashes(chain_hash, run):
            if stream_state is not None and stream_state.index.floor_run_end(sequence) == sequence:
                self._points[stream].append(PeerPosition(stream, sequence, known_hash))
        self._heads[stream] = (run.seal.sequence, run.seal.chain_hash)

    async def repair(self) -> None:
        """Truncates every local stream that diverges from the copy in the bundle.

        If any stream diverges, raises `ServiceError` to request that the bundle be imported again.
        """
        state, truncation_points = self._replica.state, {}
        for stream, points in self._points.items():
            last_common = await search_log(self._replica, find_last_common(state, points))
            if last_common < min(self._heads[stream][0], state.received(stream)):
                truncation_points[stream] = last_common
        if truncation_points:
            await _truncate(self._replica, truncation_points, self._peer)
        if self._unverifiable_streams:
            raise full_bundle_required_error(self._peer)


async def repair_from_child(replica: Replica, fork_detector: ChildForkDetector, child: str) -> None:
    """Repairs any forks between the local log and a child's bundle.

    Raises `ServiceError` if the child's events cannot be verified, or if the bundle must be imported again.
    """
    search = fork_detector.compare()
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
        raise _chain_conflict_error(f"failed to import the bundle from {child}: {error}") from error
    if result.lost_incarnation:
        await _start_incarnation(replica, result.lost_incarnation, child)
    if result.local_truncations:
        await _truncate(replica, result.local_truncations, child, result.adopted_offset)


async def drop_rejected_forks(replica: Replica, manifest: bundle_pb2.Manifest) -> None:
    """Truncates the local stream forks that the parent has rejected.

    If any stream is truncated, raises `ServiceError` to request that the bundle be imported again.
    """
    if streams := await _find_rejected_forks(replica, manifest):
        await _truncate(replica, streams, manifest.exporter)


async def require_no_repair(replica: Replica, manifest: bundle_pb2.Manifest) -> None:
    """Raises `ServiceError` if a parent's bundle would start a repair of the log, which a dry run cannot follow."""
    if await _find_lost_incarnation(replica, manifest.held) or await _find_rejected_forks(
        replica, manifest
    ):
        raise _chain_conflict_error(
            f"the bundle from {manifest.exporter} shows that a log was rolled back, so its changes "
            "cannot be previewed yet. Import it once, which only repairs this controller's log, and "
            "then preview it again"
        )


async def _find_lost_incarnation(
    replica: Replica, positions: Iterable[sync_pb2.StreamPosition]
) -> int:
    """Returns this controller's highest incarnation of which a peer has events that the log lacks, or 0."""
    lost_incarnation = 0
    for position in positions:
        stream = stream_from_message(position.stream)
        is_current = stream.origin.incarnation >= replica.incarnation
        if stream.origin.controller == replica.state.controller and is_current:
            remote_position = build_peer_position(stream, position)
            if not await search_log(replica, has_position(replica.state, remote_position)):
                lost_incarnation = max(lost_incarnation, stream.origin.incarnation)
    return lost_incarnation


async def _find_rejected_forks(
    replica: Replica, manifest: bundle_pb2.Manifest
) -> dict[StreamId, int]:
    """Returns the last event to keep in each local stream fork that the parent has rejected."""
    try:
        return await search_log(
            replica, plan_bundle_truncations(replica.state, manifest.rejected_versions)
        )
    except PeerError as error:
        raise _chain_conflict_error(
            f"failed to import the bundle from {manifest.exporter}: {error}"
        ) from error


def full_bundle_required_error(peer: str) -> ServiceError:
    """Builds the error for a bundle that starts after the point at which a stream forked."""
    return _chain_conflict_error(
        f"{peer} has a different fork of this controller's event stream, and the bundle does not "
        "include the point where the forks diverge. Nothing was imported; export the bundle again "
        "with --full"
    )


def _chain_conflict_error(message: str) -> ServiceError:
    return ServiceError(grpc.StatusCode.FAILED_PRECONDITION, "BUNDLE_CHAIN_CONFLICT", message)


async def _start_incarnation(replica: Replica, lost_incarnation: int, peer: str) -> NoReturn:
    """Starts a new incarnation after a log rollback, and raises an error that asks for a new import."""
    try:
        await replica.handle_log_rollback(lost_incarnation, peer)
    except JournalClosed:
        _raise_log_rolled_back(
            "the exporter has events from this controller that are missing from the local log"
        )


async def _truncate(
    replica: Replica, streams: dict[StreamId, int], peer: str, adopted_offset: int | None = None
) -> NoReturn:
    """Truncates forked streams, and raises an error that asks for the bundle to be imported again."""
    journal = replica.journal()
    # The commit restarts this replica, which closes the journal.
    with suppress(JournalClosed, WriteOutcomeUnknown):
        await journal.submit(lambda proposal: truncate(proposal, streams, peer, adopted_offset))
    _raise_log_rolled_back(
        "the bundle contains a different fork of an event stream, which replaces the local fork"
    )


def _iter_known_hashes(chain_hash: bytes, run: event_pb2.Run) -> Iterator[tuple[int, bytes]]:
    """Yields (sequence number, chain hash) for each event in a run, or only for the last if the run was pruned."""
    if PRUNED_EVENT in run.events:
        yield run.seal.sequence, run.seal.chain_hash
        return
    for sequence, event in enumerate(run.events, run.first_sequence):
        chain_hash = extend_chain(chain_hash, (event,))
        yield sequence, chain_hash


def _raise_log_rolled_back(reason: str) -> NoReturn:
    raise ServiceError(
        grpc.StatusCode.FAILED_PRECONDITION,
        "LOG_ROLLED_BACK",
        f"log rollback detected: {reason}. The log is being repaired; import the bundle again in a "
        "few seconds",
    )
