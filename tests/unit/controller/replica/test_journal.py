import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from controller.errors.exceptions import JournalClosed, JournalOverloaded, WriteOutcomeUnknown
from controller.eventlog.errors import (
    CommitTooLarge,
    Fenced,
    HeadMoved,
    LogError,
    LogRequestRejected,
    LogUnavailable,
    OutcomeUnknown,
)
from controller.eventlog.port import MAX_COMMIT_BYTES, LeadershipLease
from controller.pki.signing import Ed25519Signer
from controller.replica.concurrent_clients import MAX_COUNTED_COMMIT_S, MAX_DELAY_COMMITS
from controller.replica.journal import (
    IDLE_ITERATIONS,
    MAX_PROPOSED_BYTES,
    MAX_QUEUED_REQUESTS,
    MAX_REQUESTS_PER_COMMIT,
    TIME_SLICE_S,
    CommitResult,
    Journal,
    RebuildRequired,
)
from federation.errors import AlreadyExists, CorruptLog, EtagMismatch
from federation.events.aspects import POLICY
from federation.events.identifiers import Identity, Key
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import policy_pb2
from tests.support.clock import Clock
from tests.unit.controller.gated_log import CommitStored, GatedLog

ME = Identity("edge-a1-control", "edge-a1", "1")
ROOT_KEY = bytes(32)

#: The duration of an append in the tests of concurrent clients.
COMMIT_S = 0.01


def policy_key(number: int) -> Key:
    return Key("edge-a1", f"policies/p{number}", POLICY)


class JournalHarness:
    """A journal on a real log, with a record of its callbacks."""

    def __init__(self, log: GatedLog, lease: LeadershipLease) -> None:
        self.log = log
        self.lease = lease
        self.state = FederationState(ME.controller, Ed25519Verifier(), ROOT_KEY)
        self.applied: list[tuple[AppliedCommit, event_pb2.Commit, int]] = []
        self.journal: Journal
        self.under_way: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.fault: Exception | None = None

    def _on_applied(self, applied: AppliedCommit, commit: event_pb2.Commit, size: int) -> None:
        if self.fault is not None:
            raise self.fault
        self.applied.append((applied, commit, size))

    async def start(self) -> None:
        self.journal = Journal(
            self.log,
            self.lease.leadership,
            await self.log.head(),
            self.state,
            ME,
            Ed25519Signer.generate(),
            "r1",
            self._on_applied,
        )

    async def write(self, number: int, version: str = "v1") -> CommitResult[int]:
        """Writes a policy. The result is its event's sequence number."""
        return await self.journal.submit(lambda p: put(p, number, version))

    def version(self, number: int) -> str | None:
        winner = self.state.winner(policy_key(number))
        return str(winner.body().version) if winner is not None else None

    async def holding(self) -> None:
        """Blocks appends. One append is in flight when this returns."""
        self.log.gate.clear()
        self.under_way = asyncio.ensure_future(self.write(0, "under way"))
        await asyncio.wait_for(self.log.waiting.wait(), 60)


def put(proposal: Proposal, number: int, version: str = "v1") -> int:
    body = policy_pb2.PolicySpec(version=version)
    return proposal.write(*policy_key(number), body, principal="user:a").sequence


@pytest.fixture
async def bench(tmp_path: Path) -> AsyncIterator[JournalHarness]:
    log = GatedLog(tmp_path / "log.sqlite")
    await log.open(bytes(16))
    harness = JournalHarness(log, await log.campaign("r1", 5))
    await harness.start()
    yield harness
    log.gate.set()
    await harness.journal.close()
    harness.under_way.cancel()
    await asyncio.gather(harness.under_way, return_exceptions=True)
    with contextlib.suppress(LogError):
        await harness.lease.release()
    await log.close()


async def gather_results(*submissions: asyncio.Future[Any]) -> list[Any]:
    return await asyncio.wait_for(asyncio.gather(*submissions, return_exceptions=True), 60)


async def test_response_is_sent_after_its_commit_is_durable_and_applied(bench: JournalHarness) -> None:
    await bench.holding()
    assert bench.version(0) is None
    assert not bench.under_way.done()
    bench.log.gate.set()
    committed = await bench.under_way
    assert (committed.value, committed.offset) == (1, 0)
    assert bench.version(0) == "under way"
    assert [(a.offset, c.offset, s) for a, c, s in bench.applied] == [(0, 0, len(bench.log.appended[0]))]


async def test_writes_arriving_during_a_commit_share_the_next_one(bench: JournalHarness) -> None:
    await bench.holding()
    writes = [asyncio.ensure_future(bench.write(n)) for n in range(1, 50)]
    await asyncio.sleep(0)
    bench.log.gate.set()
    offsets = {committed.offset for committed in await asyncio.gather(*writes)}
    assert offsets == {1}
    assert len(bench.log.appended) == 2


async def test_continuous_writes_do_not_postpone_a_commit_indefinitely(bench: JournalHarness) -> None:
    await gather_results(*(asyncio.ensure_future(bench.write(number)) for number in range(2)))
    bench.log.gate.clear()
    first = asyncio.ensure_future(bench.write(0))
    following: list[asyncio.Future[Any]] = []
    # Waits only until the append starts, because disk latency is outside the journal's control.
    async with asyncio.timeout(60):
        while not bench.log.waiting.is_set():
            following.append(asyncio.ensure_future(bench.write(len(following) + 1)))
            for _ in range(IDLE_ITERATIONS // 2):
                await asyncio.sleep(0)
    bench.log.gate.set()
    await gather_results(first, *following)
    assert len(following) < MAX_REQUESTS_PER_COMMIT


async def write_as_clients(bench: JournalHarness, clients: int, writes: int, hop_s: float) -> list[float]:
    """Writes sequentially from each client, and returns the time that each write has spent in the journal.

    Requests reach the journal one at a time and `hop_s` apart, as gRPC delivers them on a busy host.
    """
    transport, numbers = asyncio.Lock(), iter(range(clients * writes))
    latencies_s = []

    async def client() -> None:
        for _ in range(writes):
            async with transport:
                await asyncio.sleep(hop_s)
            start_s = time.monotonic()
            await bench.journal.submit(partial(put, number=next(numbers)), is_from_client=True)
            latencies_s.append(time.monotonic() - start_s)

    await asyncio.gather(*(client() for _ in range(clients)))
    return latencies_s


async def test_concurrent_clients_share_commits_although_their_requests_trickle_in(bench: JournalHarness) -> None:
    bench.log.latency_s = COMMIT_S
    await write_as_clients(bench, clients=64, writes=3, hop_s=0.19 * COMMIT_S)
    # Without waiting, a commit would contain only the five requests that arrive during the previous one.
    assert 64 * 3 / len(bench.log.appended) > 15


async def test_lone_client_is_not_delayed(bench: JournalHarness) -> None:
    bench.log.latency_s = COMMIT_S
    assert await write_as_clients(bench, clients=1, writes=5, hop_s=0.001) == pytest.approx([COMMIT_S] * 5)


@pytest.mark.parametrize(("commit_s", "delay_s"), [(COMMIT_S, COMMIT_S), (1.0, MAX_COUNTED_COMMIT_S)])
async def test_clients_that_have_finished_delay_only_one_write(
    bench: JournalHarness, commit_s: float, delay_s: float
) -> None:
    bench.log.latency_s = commit_s
    await write_as_clients(bench, clients=8, writes=2, hop_s=0.0)
    latencies_s = await write_as_clients(bench, clients=1, writes=3, hop_s=0.0)
    assert latencies_s == pytest.approx([delay_s + commit_s, commit_s, commit_s])


async def test_slow_trickle_does_not_postpone_a_commit_indefinitely(bench: JournalHarness) -> None:
    bench.log.latency_s = COMMIT_S
    await write_as_clients(bench, clients=64, writes=1, hop_s=0.0)
    latencies_s = await write_as_clients(bench, clients=64, writes=1, hop_s=0.9 * COMMIT_S)
    assert max(latencies_s) <= (MAX_DELAY_COMMITS + 2) * COMMIT_S


def slowly(proposal: Proposal, number: int) -> int:
    """Drafts for longer than other tasks should wait."""
    Clock.running().block(seconds=2 * TIME_SLICE_S)
    return put(proposal, number)


async def test_other_tasks_run_while_a_large_commit_is_drafted(bench: JournalHarness) -> None:
    seen = []
    turns = 0

    def draft(proposal: Proposal) -> None:
        seen.append(turns)
        slowly(proposal, len(seen))

    await bench.holding()
    writes = [asyncio.ensure_future(bench.journal.submit(draft)) for _ in range(5)]
    await asyncio.sleep(0)
    bench.log.gate.set()
    while not all(write.done() for write in writes):
        turns += 1
        await asyncio.sleep(0)
    assert len(set(seen)) == len(writes)
    assert len(bench.log.appended) == 2


async def test_nothing_is_written_if_the_leadership_ends_while_a_commit_is_drafted(bench: JournalHarness) -> None:
    drafted = asyncio.Event()

    def draft(proposal: Proposal) -> None:
        drafted.set()
        slowly(proposal, 1)

    writes = [asyncio.ensure_future(bench.journal.submit(draft)) for _ in range(5)]
    await drafted.wait()
    bench.journal.close_for_rebuild(RebuildRequired(None))
    answers = await gather_results(*writes)
    assert [type(answer) for answer in answers] == [JournalClosed] * len(writes)
    assert not bench.log.appended


async def test_commit_records_replica_token_and_clock(bench: JournalHarness) -> None:
    await bench.write(1)
    commit = event_pb2.Commit.FromString(bench.log.appended[0])
    assert commit.replica == "r1"
    assert commit.fencing_token == bench.lease.leadership.token == bench.journal.fencing_token
    assert commit.clock == bench.journal.clock.last > 0


async def test_rejected_request_discards_only_its_own_drafts(bench: JournalHarness) -> None:
    def refused(proposal: Proposal) -> None:
        put(proposal, 1, "refused")
        put(proposal, 2, "refused")
        raise EtagMismatch("read again")

    await bench.holding()
    before = asyncio.ensure_future(bench.write(1, "kept"))
    between = asyncio.ensure_future(bench.journal.submit(refused))
    after = asyncio.ensure_future(bench.write(1, "last"))
    await asyncio.sleep(0)
    bench.log.gate.set()

    results = await gather_results(before, between, after)

    assert isinstance(results[1], EtagMismatch)
    assert bench.version(1) == "last"
    assert bench.version(2) is None
    assert [r.value for r in (results[0], results[2]) if isinstance(r, CommitResult)] == [2, 3]


async def test_request_sees_earlier_drafts(bench: JournalHarness) -> None:
    await bench.holding()
    first = asyncio.ensure_future(bench.write(1, "v1"))

    def see(proposal: Proposal) -> str:
        winner = proposal.winner(policy_key(1))
        return str(winner.body().version) if winner else "nothing"

    seen = asyncio.ensure_future(bench.journal.submit(see))
    await asyncio.sleep(0)
    bench.log.gate.set()
    await first
    committed = await seen
    assert (committed.value, committed.offset) == ("v1", None)


async def test_request_without_writes_creates_no_commit(bench: JournalHarness) -> None:
    committed = await bench.journal.submit(lambda proposal: proposal.is_empty)
    assert (committed.value, committed.offset) == (True, None)
    assert bench.log.appended == []


async def test_rejection_based_on_drafts_waits_for_their_commit(bench: JournalHarness) -> None:
    def create(proposal: Proposal) -> None:
        if proposal.winner(policy_key(1)) is not None:
            raise AlreadyExists("p1 exists")
        put(proposal, 1)

    await bench.holding()
    first = asyncio.ensure_future(bench.journal.submit(create))
    second = asyncio.ensure_future(bench.journal.submit(create))
    await asyncio.sleep(0)
    bench.log.failures.append((LogUnavailable("no"), CommitStored.NOT_WRITTEN))  # For the append in flight.
    bench.log.failures.append((LogUnavailable("no"), CommitStored.NOT_WRITTEN))
    bench.log.gate.set()

    results = await gather_results(bench.under_way, first, second)

    assert [type(r) for r in results] == [LogUnavailable] * 3
    await bench.journal.submit(create)
    with pytest.raises(AlreadyExists):
        await bench.journal.submit(create)


async def test_an_amendment_joins_one_commit_that_it_accepts(bench: JournalHarness) -> None:
    def amend(proposal: Proposal) -> bool:
        return proposal.winner(policy_key(2)) is not None and bool(put(proposal, 9))

    with bench.journal.amending(amend) as outcome:
        for number in (1, 2, 3):
            await bench.write(number)
        assert (await outcome).offset == 1

    assert [len(applied.keys) for applied, _, _ in bench.applied] == [1, 2, 1]


async def test_an_amendment_fails_with_its_commit(bench: JournalHarness) -> None:
    bench.log.failures.append((LogUnavailable("etcd is away"), CommitStored.NOT_WRITTEN))
    with bench.journal.amending(lambda proposal: bool(put(proposal, 9))) as outcome:
        results = await gather_results(asyncio.ensure_future(bench.write(1)), outcome)
        await bench.write(2)

    assert [type(r) for r in results] == [LogUnavailable] * 2
    assert bench.version(9) is None


async def test_empty_and_full_commits_are_not_amended(bench: JournalHarness) -> None:
    def put_and_close(proposal: Proposal) -> None:
        put(proposal, 1)
        proposal.close()

    with bench.journal.amending(lambda proposal: bool(put(proposal, 9))):
        await bench.journal.submit(lambda _: None)
        await bench.journal.submit(put_and_close)
    await bench.write(2)

    assert bench.version(9) is None


async def test_failed_append_drops_its_drafts_and_the_journal_continues(bench: JournalHarness) -> None:
    bench.log.failures.append((LogUnavailable("etcd is away"), CommitStored.NOT_WRITTEN))
    results = await gather_results(*(asyncio.ensure_future(bench.write(n)) for n in (1, 2)))
    assert [type(r) for r in results] == [LogUnavailable] * 2
    assert bench.version(1) is None
    assert bench.applied == []
    assert not bench.journal.failed.done()

    committed = await bench.write(3)
    assert (committed.value, committed.offset) == (1, 0)


@pytest.mark.parametrize("stands", list(CommitStored))
async def test_unknown_outcome_is_reported_and_stops_the_journal(bench: JournalHarness, stands: CommitStored) -> None:
    bench.log.failures.append((OutcomeUnknown("no answer"), stands))
    with pytest.raises(WriteOutcomeUnknown, match="request_id"):
        await bench.write(1)
    assert bench.version(1) is None
    assert isinstance(await bench.journal.failed, JournalClosed)
    with pytest.raises(JournalClosed):
        await bench.write(2)
    stored = await bench.log.read(0, 1 << 20)
    assert len(stored) == (1 if stands is CommitStored.WRITTEN else 0)


@pytest.mark.parametrize("error", [Fenced("newer leader"), HeadMoved("moved"), LogRequestRejected("no")])
async def test_definite_rejection_is_not_an_unknown_outcome(bench: JournalHarness, error: LogError) -> None:
    bench.log.failures.append((error, CommitStored.NOT_WRITTEN))
    with pytest.raises(JournalClosed, match="nothing was written"):
        await bench.write(1)
    assert isinstance(await bench.journal.failed, JournalClosed)


async def test_log_rejects_an_append_from_a_superseded_leader(bench: JournalHarness) -> None:
    await bench.lease.release()
    successor = await bench.log.campaign("r2", 5)
    with pytest.raises(JournalClosed):
        await bench.write(1)
    assert await bench.log.read(0, 1 << 20) == []
    await successor.release()


async def test_closing_releases_all_waiters(bench: JournalHarness) -> None:
    await bench.holding()
    waiting = asyncio.ensure_future(bench.write(1))
    await asyncio.sleep(0)
    await bench.journal.close()
    results = await gather_results(bench.under_way, waiting)
    assert [type(r) for r in results] == [WriteOutcomeUnknown, JournalClosed]
    with pytest.raises(JournalClosed):
        await bench.write(2)


async def test_internal_error_stops_the_journal_and_releases_all_waiters(bench: JournalHarness) -> None:
    bench.fault = ZeroDivisionError("a bug")
    with pytest.raises(WriteOutcomeUnknown):
        await bench.write(1)
    with pytest.raises(JournalClosed):
        await bench.write(2)
    assert bench.journal.failed.exception() is bench.fault


async def test_writes_beyond_the_queue_limit_are_rejected_immediately(bench: JournalHarness) -> None:
    await bench.holding()
    writes = [asyncio.ensure_future(bench.write(n % 5)) for n in range(MAX_QUEUED_REQUESTS)]
    await asyncio.sleep(0)
    with pytest.raises(JournalOverloaded):
        await bench.write(1)
    for write in writes:
        write.cancel()
    await asyncio.gather(*writes, return_exceptions=True)


async def test_abandoned_write_is_skipped(bench: JournalHarness) -> None:
    await bench.holding()
    given_up = asyncio.ensure_future(bench.write(1))
    await asyncio.sleep(0)
    given_up.cancel()
    bench.log.gate.set()
    await bench.write(2)
    assert bench.version(1) is None


def fill(proposal: Proposal, number: int, size: int) -> None:
    """Drafts events with the given total size."""
    part = 100_000
    for _ in range(size // part):
        put(proposal, number, "x" * part)


async def test_request_that_does_not_fit_any_more_goes_into_the_next_commit(bench: JournalHarness) -> None:
    await bench.holding()
    small = asyncio.ensure_future(bench.journal.submit(lambda p: fill(p, 1, 300_000)))
    large = asyncio.ensure_future(bench.journal.submit(lambda p: fill(p, 2, 800_000)))
    await asyncio.sleep(0)
    bench.log.gate.set()
    offsets = [(await small).offset, (await large).offset]
    assert offsets == [1, 2]
    assert all(len(commit) <= MAX_COMMIT_BYTES for commit in bench.log.appended)


async def test_oversized_request_does_not_affect_others(bench: JournalHarness) -> None:
    await bench.holding()
    small = asyncio.ensure_future(bench.write(1))
    large = asyncio.ensure_future(bench.journal.submit(lambda p: fill(p, 2, MAX_PROPOSED_BYTES + 200_000)))
    other = asyncio.ensure_future(bench.write(3))
    await asyncio.sleep(0)
    bench.log.gate.set()
    results = await gather_results(small, large, other)
    assert [type(r) for r in results] == [CommitResult, CommitTooLarge, CommitResult]
    assert (bench.version(1), bench.version(2), bench.version(3)) == ("v1", None, "v1")


async def test_replaying_the_log_reproduces_the_state(bench: JournalHarness) -> None:
    await asyncio.gather(*(bench.write(n % 3, f"v{n}") for n in range(20)))
    again = FederationState(ME.controller, Ed25519Verifier(), ROOT_KEY)
    for offset, data in await bench.log.read(0, 1 << 24):
        again.apply(offset, event_pb2.Commit.FromString(data))
    assert dict(again.table.items()) == dict(bench.state.table.items())
    assert again.clock == bench.state.clock
    with pytest.raises(CorruptLog):
        again.apply(99, event_pb2.Commit())
