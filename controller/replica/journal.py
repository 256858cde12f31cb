"""The only writer of a controller's log while this replica is leader. It commits requests in groups.

While one append is in flight, new requests gather for the next commit; there is no timer. A request is a function that
reads and drafts through a `Proposal`. It runs between appends, so it sees all committed events and the earlier drafts
of the same commit. No request is answered before its commit is durable. This includes refusals, because they may rest
on drafts of that commit.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

from controller.errors.exceptions import (
    JournalClosed,
    JournalError,
    JournalOverloaded,
    WriteOutcomeUnknown,
)
from controller.eventlog.errors import (
    CommitTooLarge,
    Fenced,
    HeadMoved,
    LogError,
    LogRequestRejected,
    LogUnavailable,
)
from controller.eventlog.port import MAX_COMMIT_BYTES, Head, Leadership, Log
from controller.scheduling.tasks import cancel_and_wait
from controller.telemetry.commits import CommitTelemetry
from federation.events.chain import Signer
from federation.events.clock import HybridClock
from federation.events.identifiers import Identity
from federation.rules.bounds import KnownInvalidations
from federation.state.state import Applied, FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2
from souverix.telemetry.port import OFF, Telemetry

_log = logging.getLogger(__name__)

T = TypeVar("T")

#: Maximum number of requests that wait for the next commit. At 2,500 writes a second, this is more than a second of
#: work. Beyond that, an immediate refusal serves the caller better.
MAX_WAITING = 4096

#: Maximum number of requests in one commit, so that its work takes far less time than the lease's renewal interval.
MAX_REQUESTS_PER_COMMIT = 1024

#: A request that would make the commit larger than this waits for the next one. The last sixteenth is a reserve,
#: because sizes are estimates.
MAX_PROPOSED_BYTES = MAX_COMMIT_BYTES - MAX_COMMIT_BYTES // 16


#: Number of event-loop iterations without a new request after which no more requests are expected. The server accepts a
#: call every few iterations, which take some ten microseconds each. After a commit of a single request, the second
#: value applies: the journal then waits only for calls that have already arrived.
IDLE_ITERATIONS = 24
IDLE_ITERATIONS_ALONE = 2

#: Maximum time in seconds that a commit is delayed while calls keep arriving. This is the time of a few appends, and
#: enough for some dozens of clients to get their answer and call again. The delay pays off because signatures and the
#: round trip to the log are needed once per commit.
MAX_ARRIVALS_S = 0.008


#: Time in seconds after which other tasks run while requests are drafted.
SLICE_S = 0.001


class RebuildRequired(Exception):
    """A fact invalidates something that is already in effect here, or ends this controller's own streams.

    `known_invalidations` holds the invalidations that the next replay must know from its beginning; None if the state
    is still valid. `own` is true if the latest events of this controller itself may be void.
    """

    def __init__(
        self, known_invalidations: KnownInvalidations | None, *, own: bool = False
    ) -> None:
        super().__init__("applied events became invalid")
        self.known_invalidations = known_invalidations
        self.own = own


class Committed(NamedTuple, Generic[T]):
    """The return value of a request, and the offset of the commit that holds its events (None: it has no events)."""

    value: T
    offset: int | None


@dataclass(slots=True)
class _Request:
    decide: Callable[[Proposal], Any]
    done: asyncio.Future[Committed[Any]]
    trace: str = ""


@dataclass(slots=True)
class _Result:
    waiting: _Request
    value: Any = None
    drafted: bool = False
    #: The request was refused, for reasons that may rest on drafts of the same commit.
    refusal: Exception | None = None


class Journal:
    """Appends proposals to the log under one leadership, and applies them to the state.

    `on_applied` is called after each commit, before any caller is answered. It gets the changes, the commit and the
    commit's size in bytes. If it returns an exception, the journal ends. Callers are still answered first, unless their
    writes may be void.

    `parent_ms` returns the time of the parent's clock; None if it is not linked.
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
        on_applied: Callable[[Applied, event_pb2.Commit, int], RebuildRequired | None],
        telemetry: Telemetry = OFF,
        parent_ms: Callable[[], int | None] = lambda: None,
    ) -> None:
        self.identity = identity
        self.head = head
        self.clock = HybridClock(state.clock)
        self._log = log
        self._leadership = leadership
        self._state = state
        self._signer = signer
        self._replica = replica
        self._on_applied = on_applied
        self._telemetry = CommitTelemetry(telemetry)
        self._parent_ms = parent_ms
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[_Request] = deque()
        self._wake = asyncio.Event()
        self._in_flight: list[_Result] = []
        self._last_batch_size = 0
        self._closed: JournalError | None = None
        #: Done when the journal can no longer write; holds the reason. An exception means a fault of this process,
        #: whose state is then unreliable.
        self.failed: asyncio.Future[JournalError] = self._loop.create_future()
        self._task = asyncio.create_task(self._run(), name="journal")

    @property
    def fencing_token(self) -> int:
        """The fencing token of the leadership under which every append is made."""
        return self._leadership.token

    @property
    def waiting(self) -> int:
        """Number of requests that wait for the next commit."""
        return len(self._waiting)

    async def submit(self, decide: Callable[[Proposal], T], trace: str = "") -> Committed[T]:
        """Runs `decide` on the next proposal, and returns once its commit is durable and applied.

        An exception from `decide` is raised here, and its drafts are dropped. `decide` runs again if its drafts no
        longer fit into the commit. The commit's span is part of `trace` or linked to it. Raises `JournalClosed`,
        `JournalOverloaded`, `WriteOutcomeUnknown`, `LogUnavailable`, `CommitTooLarge`.
        """
        if self._closed is not None:
            raise self._closed
        if len(self._waiting) >= MAX_WAITING:
            raise JournalOverloaded(f"{MAX_WAITING} writes are queued already; retry later")
        done: asyncio.Future[Committed[T]] = self._loop.create_future()
        self._waiting.append(_Request(decide, done, trace))
        self._wake.set()
        return await done

    def give_up(self, rebuild: RebuildRequired) -> JournalClosed:
        """Stops writing, because a new replica replaces this one in the process. Returns the error for callers."""
        if not self.failed.done():
            self.failed.set_exception(rebuild)
        closed = JournalClosed("this replica is rebuilding its state from the log")
        self._fail(closed)
        return closed

    async def close(self) -> None:
        """Stops writing. Refuses the requests that still wait."""
        self._fail(JournalClosed("this replica is no longer the leader"))
        await cancel_and_wait(self._task)

    async def _run(self) -> None:
        try:
            while self._closed is None:
                await self._wake.wait()
                self._wake.clear()
                while self._waiting and self._closed is None:
                    await self._wait_for_arrivals()
                    await self._commit_next()
        except RebuildRequired as error:
            self.give_up(error)
        except Exception as error:  # noqa: BLE001 the replica must learn of any error
            _log.exception("journal failed")
            if not self.failed.done():
                self.failed.set_exception(error)
            self._fail(JournalClosed(f"this replica failed ({type(error).__name__})"))
        finally:
            self._refuse_in_flight(
                WriteOutcomeUnknown(
                    "this replica lost leadership before the log answered; repeat the write with the same "
                    "request_id"
                )
            )
            # The task also ends if a call to the log is cancelled.
            self._fail(JournalClosed("the journal was interrupted"))

    async def _wait_for_arrivals(self) -> None:
        """Waits until calls that are already on the sockets have joined the next commit. There is no timer, so a single
        writer is not delayed.

        Without this, a busy event loop comes back to the journal after every second call. The journal would then
        commit, sign and wait for the disk for two writes at a time.
        """
        idle_limit = IDLE_ITERATIONS if self._last_batch_size > 1 else IDLE_ITERATIONS_ALONE
        idle_iterations = 0
        deadline_s = self._loop.time() + MAX_ARRIVALS_S
        while self._loop.time() < deadline_s:
            waiting = len(self._waiting)
            await asyncio.sleep(0)
            idle_iterations = idle_iterations + 1 if len(self._waiting) == waiting else 0
            if idle_iterations == idle_limit or len(self._waiting) >= MAX_REQUESTS_PER_COMMIT:
                return

    async def _commit_next(self) -> None:
        proposal = Proposal(
            self._state,
            self.identity,
            self.clock,
            self._signer,
            time.time_ns() // 1_000_000,
            self._parent_ms(),
        )
        await self._gather(proposal)
        self._last_batch_size = len(self._in_flight)
        if self._closed is not None:
            self._refuse_in_flight(self._closed)
            return
        if proposal.empty:
            self._answer_in_flight(None)
            return
        built = proposal.build(os.urandom(16), self._replica, self.fencing_token)
        traces = (result.waiting.trace for result in self._in_flight)
        try:
            with self._telemetry.append(len(self._in_flight), len(built.data), traces):
                self.head = await self._log.append(self._leadership, self.head, built.data)
        except (LogUnavailable, CommitTooLarge) as error:
            self._refuse_in_flight(error)
            return
        except (Fenced, HeadMoved, LogRequestRejected) as error:
            closed = JournalClosed(f"the leadership is lost, and nothing was written: {error}")
            self._refuse_in_flight(closed)
            self._fail(closed)
            return
        except LogError as error:
            self._refuse_in_flight(
                WriteOutcomeUnknown(
                    f"the log did not confirm the write ({error}); repeat it with the same request_id"
                )
            )
            self._fail(JournalClosed(f"the leadership is released: {error}"))
            return
        applied = self._state.apply(built.commit.offset, built.commit, built.prepared)
        rebuild = self._on_applied(applied, built.commit, len(built.data))
        if rebuild is None or not rebuild.own:
            self._answer_in_flight(built.commit.offset)
        if rebuild is not None:
            raise rebuild

    async def _gather(self, proposal: Proposal) -> None:
        """Runs waiting requests on the proposal until it is full. Requests that need no commit are answered at once.

        Other tasks run in between, so that a large commit does not delay them. The state does not change meanwhile.
        """
        results = self._in_flight
        slice_end_s = self._loop.time() + SLICE_S
        for _ in range(min(len(self._waiting), MAX_REQUESTS_PER_COMMIT)):
            if self._loop.time() > slice_end_s:
                await asyncio.sleep(0)
                slice_end_s = self._loop.time() + SLICE_S
            if proposal.full or not self._waiting:
                break
            request = self._waiting.popleft()
            if request.done.done():
                continue
            mark = proposal.request_mark = proposal.mark()
            is_first = proposal.empty
            try:
                value = request.decide(proposal)
            except Exception as error:  # noqa: BLE001 whatever a request raises belongs to its caller
                proposal.revert(mark)
                if is_first:
                    _refuse(request, error)
                else:
                    results.append(_Result(request, refusal=error))
                continue
            drafted = proposal.mark() != mark
            if drafted and proposal.size > MAX_PROPOSED_BYTES:
                size = proposal.size
                proposal.revert(mark)
                if not is_first:
                    self._waiting.appendleft(request)
                    break
                _refuse(
                    request, CommitTooLarge(f"{size} bytes exceed one commit; split the request")
                )
            elif is_first and not drafted:
                _answer(request, Committed(value, None))
            else:
                results.append(_Result(request, value, drafted))

    def _answer_in_flight(self, offset: int | None) -> None:
        for result in self._in_flight:
            if result.refusal is not None:
                _refuse(result.waiting, result.refusal)
            else:
                commit_offset = offset if result.drafted else None
                _answer(result.waiting, Committed(result.value, commit_offset))
        self._in_flight = []

    def _refuse_in_flight(self, error: Exception) -> None:
        for result in self._in_flight:
            _refuse(result.waiting, error)
        self._in_flight = []

    def _fail(self, error: JournalError) -> None:
        if self._closed is None:
            self._closed = error
            self._wake.set()
        for request in self._waiting:
            _refuse(request, error)
        self._waiting.clear()
        if not self.failed.done():
            self.failed.set_result(error)


def _answer(request: _Request, committed: Committed[Any]) -> None:
    if not request.done.done():
        request.done.set_result(committed)


def _refuse(request: _Request, error: Exception) -> None:
    if not request.done.done():
        request.done.set_exception(error)
