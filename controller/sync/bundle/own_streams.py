"""Detects and repairs forked event streams during a bundle import.

Invariant: a stream position identifies exactly one event across the federation. An undetected restore can violate this,
because the restored controller reuses sequence numbers that a peer already has.

Example: the parent has events 1 to 10 of a zone's stream. The zone is restored to event 7 and writes a different event
8. The parent's next bundle reveals the rollback, so the zone starts a new incarnation. It then finds the last common
event (7), truncates the stream there, re-appends its own event under the new incarnation, and accepts the parent's
events 8 to 10. Each repair step restarts the replica, so the operator is asked to import the bundle again.

This design is specific to Souverix. `StreamComparison` does the same for online sync sessions.
"""

from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

import grpc

from controller.errors.exceptions import JournalClosed, ServiceError, WriteOutcomeUnknown
from controller.replica.replica import Replica
from controller.sync.driver import wall_ms
from controller.sync.log_search import search_log
from federation.errors import PeerError
from federation.events.identifiers import StreamId
from federation.sync.bundle_forks import BundleForkDetector, plan_bundle_truncations
from federation.sync.fork_search import ForkResult
from federation.sync.link_scope import LinkScope
from federation.writes.repair import adopt, truncate
from souverix.internal.v1 import bundle_pb2, event_pb2


async def detect_rollback(replica: Replica, fork_detector: BundleForkDetector, peer: str) -> None:
    """Starts a new incarnation and raises `ServiceError` if the manifest shows that the local log was rolled back."""
    if fork_detector.lost_incarnation:
        await _start_incarnation(replica, fork_detector.lost_incarnation, peer)


async def repair_forks(replica: Replica, fork_detector: BundleForkDetector, peer: str) -> None:
    """Repairs any forks between the local log and a peer's bundle.

    Raises `ServiceError` if the peer's events cannot be verified, or if the bundle must be imported again.
    """
    search = fork_detector.compare(wall_ms())
    reply: Any = None
    try:
        while True:
            request = search.send(reply)
            if isinstance(request, int):
                [reply] = await replica.read_commits(request, 1)
            else:
                reply = (await replica.journal().submit(partial(adopt, batch=request, peer=peer))).value
    except StopIteration as done:
        result: ForkResult = done.value
    except PeerError as error:
        raise _chain_conflict_error(f"failed to import the bundle from {peer}: {error}") from error
    if result.lost_incarnation:
        await _start_incarnation(replica, result.lost_incarnation, peer)
    if result.local_truncations:
        await _truncate(replica, result.local_truncations, peer, result.adopted_offset)


async def drop_rejected_forks(replica: Replica, manifest: bundle_pb2.Manifest) -> None:
    """Truncates the local stream forks that the parent has rejected.

    If any stream is truncated, raises `ServiceError` to request that the bundle be imported again.
    """
    if streams := await _find_rejected_forks(replica, manifest):
        await _truncate(replica, streams, manifest.exporter)


async def require_no_repair(replica: Replica, scope: LinkScope, manifest: bundle_pb2.Manifest) -> None:
    """Raises `ServiceError` if a parent's bundle would start a repair of the log, which a dry run cannot follow."""
    fork_detector = BundleForkDetector(scope, replica.incarnation)
    await search_log(replica, fork_detector.start(manifest.held, ()))
    if fork_detector.lost_incarnation or await _find_rejected_forks(replica, manifest):
        raise _chain_conflict_error(
            f"the bundle from {manifest.exporter} shows that a log was rolled back, so its changes "
            "cannot be previewed yet. Import it once, which only repairs this controller's log, and "
            "then preview it again"
        )


async def _find_rejected_forks(
    replica: Replica, manifest: bundle_pb2.Manifest
) -> dict[StreamId, event_pb2.BatchSignature]:
    """Returns the last event to keep in each local stream fork that the parent has rejected."""
    try:
        return await search_log(replica, plan_bundle_truncations(replica.state, manifest.rejected_versions))
    except PeerError as error:
        raise _chain_conflict_error(f"failed to import the bundle from {manifest.exporter}: {error}") from error


def full_bundle_required_error(peer: str) -> ServiceError:
    """Builds the error for a bundle that starts after the point at which a stream forked."""
    return _chain_conflict_error(
        f"{peer} has a different fork of this controller's event stream, and the bundle does not "
        "include the point where the forks diverge. Nothing was imported; export the bundle again "
        "with --full"
    )


def _chain_conflict_error(message: str) -> ServiceError:
    return ServiceError(grpc.StatusCode.FAILED_PRECONDITION, "BUNDLE_CHAIN_CONFLICT", message)


async def _start_incarnation(replica: Replica, lost_incarnation: str, peer: str) -> NoReturn:
    """Starts a new incarnation after a log rollback, and raises an error that asks for a new import."""
    try:
        await replica.handle_log_rollback(lost_incarnation, peer)
    except PeerError as error:
        raise _chain_conflict_error(f"failed to import the bundle: {error}") from error
    except JournalClosed:
        _raise_log_rolled_back("the exporter has events from this controller that are missing from the local log")


async def _truncate(
    replica: Replica, streams: dict[StreamId, event_pb2.BatchSignature], peer: str, adopted_offset: int | None = None
) -> NoReturn:
    """Truncates forked streams, and raises an error that asks for the bundle to be imported again."""
    journal = replica.journal()
    # The commit restarts this replica, which closes the journal.
    try:
        with suppress(JournalClosed, WriteOutcomeUnknown):
            await journal.submit(lambda proposal: truncate(proposal, streams, peer, adopted_offset))
    except PeerError as error:
        raise _chain_conflict_error(f"failed to import the bundle from {peer}: {error}") from error
    _raise_log_rolled_back("the bundle contains a different fork of an event stream, which replaces the local fork")


def _raise_log_rolled_back(reason: str) -> NoReturn:
    raise ServiceError(
        grpc.StatusCode.FAILED_PRECONDITION,
        "LOG_ROLLED_BACK",
        f"log rollback detected: {reason}. The log is being repaired; import the bundle again in a few seconds",
    )
