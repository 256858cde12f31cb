"""The journal: the leader's single log writer, which batches requests using group commit.

While an append is in flight, new requests queue up for the next commit. A lone writer is never delayed. A request is a
function that reads state and drafts events through a `Proposal`. It runs between appends, so it sees all committed
events and the earlier drafts in its batch.

Invariant: no response depends on an event that is not yet durable. This includes errors. For example, if two requests
in a batch create the same node, the second fails because of the first request's draft. Its error is withheld until the
batch commits, because the node would not exist if the append failed.
"""

import asyncio
import logging
import os
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

from controller.errors.exceptions import JournalClosed, JournalError, JournalOverloaded, WriteOutcomeUnknown
from controller.eventlog.errors import CommitTooLarge, Fenced, HeadMoved, LogError, LogRequestRejected, LogUnavailable
from controller.eventlog.port import MAX_COMMIT_BYTES, Head, Leadership, Log
from controller.fleet.stamping import StampingCheck
from controller.replica.concurrent_clients import ConcurrentClients
from controller.replica.epoch_nonce import EpochNonce
from controller.scheduling.tasks import cancel_and_wait
from controller.telemetry.commits import CommitTelemetry
from federation.events.chain import Signer
from federation.events.clock import HybridClock
from federation.events.identifiers import Identity
from federation.rules.restrictions import KnownInvalidations
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2
from souverix.telemetry.port import NOOP_TELEMETRY, Telemetry
from souverix.v1.build_pb2 import Build

_log = logging.getLogger(__name__)


#: Maximum number of queued requests. At 2,500 writes per second, this is more than a second of work, beyond which it is
#: better to fail fast.
MAX_QUEUED_REQUESTS = 4096

#: Maximum batch size, chosen so that processing a batch takes much less time than the lease renewal interval.
MAX_REQUESTS_PER_COMMIT = 1024

#: A request that would grow the commit beyond this size is deferred to the next commit. Sizes are estimates, so 1/16 is
#: left as headroom.
MAX_PROPOSED_BYTES = MAX_COMMIT_BYTES - MAX_COMMIT_BYTES // 16


#: A batch is closed after this many event loop iterations without a new request. Under load, the server accepts an RPC
#: every few iterations, and an iteration takes about 10 microseconds. The single-writer limit applies if the previous
#: batch had only one request, so that the journal waits only for RPCs that have already arrived.
IDLE_ITERATIONS = 24
SINGLE_WRITER_IDLE_ITERATIONS = 2

#: Maximum time that a commit is delayed while requests keep arriving. It equals a few appends, and lets a few dozen
#: clients receive a response and send their next request. The delay pays off because signing and the round trip to the
#: store happen once per commit.
MAX_BATCH_DELAY_S = 0.008


#: How long drafting may run before it yields to the event loop.
TIME_SLICE_S = 0.001


class RebuildRequired(Exception):
    """The replica must restart, because applied events became invalid or its own incarnation has ended.

    `known_invalidations` must be preloaded for the next replay, and is None if the state is still valid.
    `affects_own_events` is true if the latest events written by this controller may be invalid.
    """

    def __init__(self, known_invalidations: KnownInvalidations | None, *, affects_own_events: bool = False) -> None:
        super().__init__("previously applied events were invalidated")
        self.known_invalidations = known_invalidations
        self.affects_own_events = affects_own_events


class CommitResult[T](NamedTuple):
    """A request's return value, and the offset of its commit (None if the request wrote no events)."""

    value: T
    offset: int | None


@dataclass(slots=True)
class _Request:
    decide: Callable[[Proposal], Any]
    future: asyncio.Future[CommitResult[Any]]
    trace: str = ""


@dataclass(slots=True)
class _Result:
    request: _Request
    value: Any = None
    has_drafts: bool = False
    #: The error that the request raised. It may depend on other drafts in the same batch.
    error: Exception | None = None


class Journal:
    """Appends proposals to the log during one leadership term, and applies them to the state.

    `on_applied` is called after each commit and before any response is sent, with the applied changes, the commit, and
    its size in bytes. If it returns an exception, the journal closes. Callers still get their results first, unless
    their writes may be invalid.

    `parent_ms` returns the parent controller's clock time, or None if the parent is disconnected.
    """

    def __init__(
        self,
        log: Log,
        leadership: Leadership,
        head: Head,
        state: FederationState,
        identity: Identity,
        signer: Signer,
        replica: str,
        on_applied: Callable[[AppliedCommit, event_pb2.Commit, int], RebuildRequired | None],
        telemetry: Telemetry = NOOP_TELEMETRY,
        parent_ms: Callable[[], int | None] = lambda: None,
        get_own_build: Callable[[], Build | None] = lambda: None,
    ) -> None:
        self._may_stamp = StampingCheck(state, identity.domain, get_own_build)
        self.identity = identity
        self.head = head
        self.clock = HybridClock(state.clock)
        #: The monotonic time since which a background write has been waiting for the log, or None if none is.
        self.delayed_since_s: float | None = None
        self._log = log
        self._leadership = leadership
        self._state = state
        self._signer = signer
        self._replica = replica
        self._epoch_nonce = EpochNonce()
        self._on_applied = on_applied
        self._telemetry = CommitTelemetry(telemetry)
        self._parent_ms = parent_ms
        self._loop = asyncio.get_running_loop()
        self._queue: deque[_Request] = deque()
        self._wake_event = asyncio.Event()
        self._amendment: _Request | None = None
        self._in_flight: list[_Result] = []
        self._last_batch_size = 0
        self._clients = ConcurrentClients(self._queue.__len__)
        self._close_error: JournalError | None = None
        #: Resolves with the reason when the journal closes. If it holds an exception instead, the in-memory state can
        #: no longer be trusted.
        self.failed: asyncio.Future[JournalError] = self._loop.create_future()
        self._task = asyncio.create_task(self._run(), name="journal")

    @property
    def fencing_token(self) -> int:
        """The fencing token that this journal passes with every append."""
        return self._leadership.token

    @property
    def queue_length(self) -> int:
        """The number of requests queued for the next commit."""
        return len(self._queue)

    async def submit[T](
        self, decide: Callable[[Proposal], T], traceparent: str = "", *, is_from_client: bool = False
    ) -> CommitResult[T]:
        """Calls `decide` to add events to the next commit, and returns once that commit is durable and applied.

        If `decide` raises an exception, its events are discarded and the exception propagates to the caller. If the
        events do not fit, `decide` is called again for the next commit. `traceparent` is the caller's trace context.
        `is_from_client` marks an API write, whose sender may send another one once it has the response.

        Raises `JournalClosed`, `JournalOverloaded`, `WriteOutcomeUnknown`, `LogUnavailable`, `CommitTooLarge`.
        """
        if self._close_error is not None:
            raise self._close_error
        if len(self._queue) >= MAX_QUEUED_REQUESTS:
            raise JournalOverloaded(f"too many queued writes (limit {MAX_QUEUED_REQUESTS}); retry later")
        result_future: asyncio.Future[CommitResult[T]] = self._loop.create_future()
        self._queue.append(_Request(decide, result_future, traceparent))
        if is_from_client:
            self._clients.on_request()
        self._wake_event.set()
        return await result_future

    @contextmanager
    def amending(self, amend: Callable[[Proposal], bool]) -> Iterator[asyncio.Future[CommitResult[None]]]:
        """Lets `amend` add events to one commit of other requests. Only one such block may be open at a time.

        `amend` is called after the last request of each batch, so the drafts that it sees are final, and its events are
        committed if and only if they are. It returns False to leave a commit unchanged, or True to join it. The future
        then resolves like `submit`. `amend` must not raise. It is not called for a full proposal, so there is room for
        one submission (see `split_submissions`).
        """
        request = self._amendment = _Request(amend, self._loop.create_future())
        try:
            yield request.future
        finally:
            self._amendment = None
            request.future.cancel()

    def close_for_rebuild(self, rebuild: RebuildRequired) -> JournalClosed:
        """Closes the journal so that the replica can restart in process. Returns the error to raise to callers."""
        if not self.failed.done():
            self.failed.set_exception(rebuild)
        error = JournalClosed("this replica is rebuilding its state from the log")
        self._fail(error)
        return error

    async def close(self) -> None:
        """Stops writing and fails all queued requests."""
        self._fail(JournalClosed("this replica is no longer the leader"))
        await cancel_and_wait(self._task)

    async def _run(self) -> None:
        try:
            while self._close_error is None:
                await self._wake_event.wait()
                self._wake_event.clear()
                while self._queue and self._close_error is None:
                    await self._clients.wait()
                    await self._wait_for_batch()
                    with self._clients.committing():
                        await self._commit_next()
        except RebuildRequired as error:
            self.close_for_rebuild(error)
        except Exception as error:  # noqa: BLE001 every error must be reported to the replica
            _log.exception("journal failed")
            if not self.failed.done():
                self.failed.set_exception(error)
            self._fail(JournalClosed(f"this replica failed ({type(error).__name__})"))
        finally:
            self._reject_in_flight(
                WriteOutcomeUnknown(
                    "this replica lost leadership before the write was confirmed; retry with the same request_id"
                )
            )
            # The task also exits if a log operation is cancelled.
            self._fail(JournalClosed("the event log writer was interrupted"))

    async def _wait_for_batch(self) -> None:
        """Yields to the event loop so that RPCs that have already been received can join the next batch.

        No timer is used, so a lone writer is not delayed. Without this step, a busy event loop would resume the journal
        after every second RPC, and each signature and fsync would cover only two writes.
        """
        idle_limit = IDLE_ITERATIONS if self._last_batch_size > 1 else SINGLE_WRITER_IDLE_ITERATIONS
        idle_iterations = 0
        deadline_s = self._loop.time() + MAX_BATCH_DELAY_S
        while self._loop.time() < deadline_s:
            queue_length = len(self._queue)
            await asyncio.sleep(0)
            idle_iterations = idle_iterations + 1 if len(self._queue) == queue_length else 0
            if idle_iterations == idle_limit or len(self._queue) >= MAX_REQUESTS_PER_COMMIT:
                return

    async def _commit_next(self) -> None:
        """Batches the queued requests into one commit, appends and applies it, and completes the requests."""
        proposal = Proposal(
            self._state,
            self.identity,
            self.clock,
            self._signer,
            time.time_ns() // 1_000_000,
            self._parent_ms(),
            self._may_stamp,
        )
        await self._fill_proposal(proposal)
        self._last_batch_size = len(self._in_flight)
        if self._close_error is not None:
            self._reject_in_flight(self._close_error)
            return
        if proposal.is_empty:
            self._complete_in_flight(None)
            return
        self._amend(proposal)
        epoch_nonce = self._epoch_nonce.get(proposal.wall_ms, self._loop.time())
        built_commit = proposal.build(os.urandom(16), self._replica, self.fencing_token, epoch_nonce)
        traces = (result.request.trace for result in self._in_flight)
        try:
            with self._telemetry.append(len(self._in_flight), len(built_commit.data), traces):
                self.head = await self._log.append(self._leadership, self.head, built_commit.data)
        except (LogUnavailable, CommitTooLarge) as error:
            self._reject_in_flight(error)
            return
        except (Fenced, HeadMoved, LogRequestRejected) as error:
            closed_error = JournalClosed(f"nothing was written because this replica is no longer the leader: {error}")
            self._reject_in_flight(closed_error)
            self._fail(closed_error)
            return
        except LogError as error:
            self._reject_in_flight(
                WriteOutcomeUnknown(
                    f"the event log did not confirm the write ({error}); retry with the same request_id"
                )
            )
            self._fail(JournalClosed(f"this replica stepped down as leader: {error}"))
            return
        applied_commit = self._state.apply(built_commit.commit.offset, built_commit.commit, built_commit.prepared)
        self._may_stamp.on_commit(applied_commit)
        rebuild_error = self._on_applied(applied_commit, built_commit.commit, len(built_commit.data))
        if rebuild_error is None or not rebuild_error.affects_own_events:
            self._complete_in_flight(built_commit.commit.offset)
        if rebuild_error is not None:
            raise rebuild_error

    async def _fill_proposal(self, proposal: Proposal) -> None:
        """Runs queued requests until the proposal is full.

        A request that writes nothing completes immediately if the proposal is still empty. The method yields to the
        event loop periodically, so that a large batch does not starve other tasks. The state cannot change in the
        meantime.
        """
        results = self._in_flight
        slice_end_s = self._loop.time() + TIME_SLICE_S
        for _ in range(min(len(self._queue), MAX_REQUESTS_PER_COMMIT)):
            if self._loop.time() > slice_end_s:
                await asyncio.sleep(0)
                slice_end_s = self._loop.time() + TIME_SLICE_S
            if proposal.is_full or not self._queue:
                break
            request = self._queue.popleft()
            if request.future.done():
                continue
            savepoint = proposal.request_mark = proposal.mark()
            is_first_in_batch = proposal.is_empty
            try:
                value = request.decide(proposal)
            except Exception as error:  # noqa: BLE001 re-raised in the request's caller
                proposal.revert(savepoint)
                if is_first_in_batch:
                    _reject_request(request, error)
                else:
                    results.append(_Result(request, error=error))
                continue
            has_drafts = proposal.mark() != savepoint
            if has_drafts and proposal.size > MAX_PROPOSED_BYTES:
                size = proposal.size
                proposal.revert(savepoint)
                if not is_first_in_batch:
                    self._queue.appendleft(request)
                    break
                _reject_request(
                    request,
                    CommitTooLarge(
                        f"the request is too large for one commit ({size} bytes); split it into smaller requests"
                    ),
                )
            elif is_first_in_batch and not has_drafts:
                _complete_request(request, CommitResult(value, None))
            else:
                results.append(_Result(request, value, has_drafts))

    def _amend(self, proposal: Proposal) -> None:
        if self._amendment is not None and not proposal.is_full:
            proposal.request_mark = None  # No audit entry covers the amendment.
            if self._amendment.decide(proposal):
                self._in_flight.append(_Result(self._amendment, has_drafts=True))
                self._amendment = None

    def _complete_in_flight(self, offset: int | None) -> None:
        for result in self._in_flight:
            if result.error is not None:
                _reject_request(result.request, result.error)
            else:
                commit_offset = offset if result.has_drafts else None
                _complete_request(result.request, CommitResult(result.value, commit_offset))
        self._in_flight = []

    def _reject_in_flight(self, error: Exception) -> None:
        for result in self._in_flight:
            _reject_request(result.request, error)
        self._in_flight = []

    def _fail(self, error: JournalError) -> None:
        """Closes the journal and fails all queued requests with `error`."""
        if self._close_error is None:
            self._close_error = error
            self._wake_event.set()
        for request in self._queue:
            _reject_request(request, error)
        self._queue.clear()
        if not self.failed.done():
            self.failed.set_result(error)


def _complete_request(request: _Request, commit_result: CommitResult[Any]) -> None:
    if not request.future.done():
        request.future.set_result(commit_result)


def _reject_request(request: _Request, error: Exception) -> None:
    if not request.future.done():
        request.future.set_exception(error)
