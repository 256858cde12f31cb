import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from controller.config.sections import ControllerConfig, ControllerSection, ParentSection, TrustSection
from controller.errors.exceptions import JournalClosed, WriteOutcomeUnknown
from controller.eventlog.errors import LogCorrupt, LogUnavailable, OutcomeUnknown
from controller.eventlog.last_seen_head import LastSeenHead, LastSeenHeadFile
from controller.eventlog.port import Head, LeadershipLease
from controller.pki.signing import Ed25519Signer
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from federation.events.aspects import POLICY
from federation.events.identifiers import Key
from souverix.internal.v1 import event_pb2
from souverix.v1 import policy_pb2
from tests.unit.controller.gated_log import CommitStored, GatedLog
from tests.unit.controller.replica.no_links import NoLinks
from tools.lab.waiting import DEADLINE_S, until

SIGNER = Ed25519Signer.generate()


class ObservedLog(GatedLog):
    """Records its leases, so that a test can revoke them."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.leases: list[LeadershipLease] = []

    async def campaign(self, candidate_id: str, ttl_s: float) -> LeadershipLease:
        lease = await super().campaign(candidate_id, ttl_s)
        self.leases.append(lease)
        return lease


class RunningReplica:
    """A replica and the task that runs it."""

    def __init__(self, directory: Path, name: str) -> None:
        self.log = ObservedLog(directory / "log.sqlite")
        config = ControllerConfig(
            ControllerSection("edge-a1-control", "edge-a1", directory / name, replica=name),
            TrustSection(bytes(32).hex(), directory / "key.pem"),
            parent=ParentSection("region-a-control", ("127.0.0.1:1",)),
        )
        self.replica = Replica(config, self.log, SIGNER, NoLinks())
        self.life: asyncio.Task[None] | None = None

    def start(self) -> asyncio.Task[None]:
        self.life = asyncio.create_task(self.replica.run())
        return self.life

    async def ready(self) -> RunningReplica:
        """Waits until the replica has read its log."""
        if self.life is None:
            self.start()
        await asyncio.wait_for(self.replica.wait_until_replayed(), DEADLINE_S)
        return self

    async def leader(self) -> RunningReplica:
        """Waits until the replica is the leader."""
        await self.ready()
        await until(lambda: self.replica.is_leader, "leadership")
        return self

    async def stop(self) -> None:
        if self.life is not None:
            self.life.cancel()
            await asyncio.gather(self.life, return_exceptions=True)
            self.life = None
        await self.log.close()

    async def write(self, version: str) -> int:
        """Writes a policy, and returns its event's sequence number."""
        body = policy_pb2.PolicySpec(version=version)
        committed = await self.replica.journal().submit(
            lambda p: p.write("edge-a1", "policies/p1", POLICY, body, principal="user:a")
        )
        return committed.value.sequence

    def version(self) -> str | None:
        winner = self.replica.state.winner(Key("edge-a1", "policies/p1", POLICY))
        return str(winner.body().version) if winner is not None else None


Make = Callable[[str], RunningReplica]


@pytest.fixture
async def make(tmp_path: Path) -> AsyncIterator[Make]:
    made: list[RunningReplica] = []

    def replica(name: str) -> RunningReplica:
        made.append(RunningReplica(tmp_path, name))
        return made[-1]

    yield replica
    for running in made:
        running.log.gate.set()
        await running.stop()


# Leader and standby.


async def test_single_replica_becomes_leader_and_writes(make: Make) -> None:
    one = await make("r1").leader()
    assert await one.write("v1") == 1
    assert one.version() == "v1"


async def test_standby_follows_the_log_and_rejects_writes(make: Make) -> None:
    one = await make("r1").leader()
    two = await make("r2").ready()
    await one.write("v1")
    await until(lambda: two.version() == "v1", "the standby's following")
    assert not two.replica.is_leader
    with pytest.raises(JournalClosed, match="r2 of edge-a1-control is not the leader"):
        two.replica.journal()


async def test_standby_takes_over_where_the_leader_stopped(make: Make) -> None:
    one = await make("r1").leader()
    two = await make("r2").ready()
    for number in range(5):
        await one.write(f"v{number}")
    token = one.replica.journal().fencing_token
    clock = one.replica.journal().clock.last
    await one.stop()

    await two.leader()

    assert two.version() == "v4"
    assert two.replica.journal().fencing_token > token
    assert two.replica.journal().clock.last >= clock
    assert await two.write("v5") == 6


async def test_restarted_replica_retains_its_writes(make: Make) -> None:
    one = await make("r1").leader()
    await one.write("v1")
    table = dict(one.replica.state.table.items())
    await one.stop()
    again = await make("r1").leader()
    assert dict(again.replica.state.table.items()) == table
    assert again.replica.incarnation == "1"
    assert await again.write("v2") == 2


async def test_lost_lease_ends_leadership_and_starts_an_election(make: Make) -> None:
    one = await make("r1").leader()
    journal = one.replica.journal()
    await one.log.leases[0].release()
    await until(lambda: len(one.log.leases) == 2 and one.replica.is_leader, "the next leadership")
    with pytest.raises(JournalClosed):
        await journal.submit(lambda p: None)
    assert one.replica.journal() is not journal
    assert await one.write("v1") == 1


async def test_write_in_flight_during_lease_loss_has_an_unknown_outcome(make: Make) -> None:
    one = await make("r1").leader()
    one.log.gate.clear()
    writing = asyncio.ensure_future(one.write("v1"))
    await asyncio.wait_for(one.log.waiting.wait(), DEADLINE_S)
    await one.log.leases[0].release()
    with pytest.raises(WriteOutcomeUnknown):
        await asyncio.wait_for(writing, DEADLINE_S)


async def test_stored_commit_with_unknown_outcome_is_applied_when_read_back(make: Make) -> None:
    one = await make("r1").leader()
    one.log.failures.append((OutcomeUnknown("no answer"), CommitStored.WRITTEN))
    with pytest.raises(WriteOutcomeUnknown):
        await one.write("v1")
    await until(lambda: len(one.log.leases) == 2 and one.replica.is_leader, "the next leadership")
    assert one.version() == "v1"
    assert await one.write("v2") == 2


async def test_unstored_commit_with_unknown_outcome_leaves_no_trace(make: Make) -> None:
    one = await make("r1").leader()
    one.log.failures.append((OutcomeUnknown("no answer"), CommitStored.NOT_WRITTEN))
    with pytest.raises(WriteOutcomeUnknown):
        await one.write("v1")
    await until(lambda: len(one.log.leases) == 2 and one.replica.is_leader, "the next leadership")
    assert one.version() is None
    assert await one.write("v2") == 1


async def test_stopped_standby_leaves_no_campaign_behind(make: Make) -> None:
    one = await make("r1").leader()
    two = await make("r2").ready()
    assert two.life is not None
    two.life.cancel()
    await asyncio.gather(two.life, return_exceptions=True)
    await one.stop()
    assert two.log.leases == []
    assert await two.log.current_leader() is None


async def test_inconsistent_log_stops_the_standby(make: Make) -> None:
    one = await make("r1").leader()
    two = make("r2")
    life = two.start()
    await two.ready()
    journal = one.replica.journal()
    await one.log.append(one.log.leases[0].leadership, journal.head, event_pb2.Commit(offset=0).SerializeToString())
    await one.log.append(one.log.leases[0].leadership, await one.log.head(), b"\xff no commit at all")
    with pytest.raises(Exception, match="parsing"):
        await asyncio.wait_for(life, DEADLINE_S)
    assert not two.replica.is_leader


# Duties.


async def test_leader_task_runs_while_the_replica_is_leader(make: Make) -> None:
    begun: list[Journal] = []
    ended: list[Journal] = []

    async def leader_task(journal: Journal) -> None:
        begun.append(journal)
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(journal)

    one = make("r1")
    one.replica.run_on_leader(leader_task)
    await one.leader()
    await until(lambda: len(begun) == 1, "the leader task")
    first = one.replica.journal()
    await one.log.leases[0].release()
    await until(lambda: len(begun) == 2, "the leader task of the next leadership")
    assert (begun[0], ended) == (first, [first])
    await one.stop()
    assert ended == begun


def test_leader_task_is_registered_once(tmp_path: Path) -> None:
    async def leader_task(journal: Journal) -> None: ...

    async def register() -> None:
        replica = RunningReplica(tmp_path, "r1").replica
        replica.run_on_leader(leader_task)
        with pytest.raises(ValueError, match="already registered"):
            replica.run_on_leader(leader_task)

    asyncio.run(register())


async def test_leader_task_failure_stops_the_replica_and_releases_leadership(make: Make) -> None:
    async def leader_task(journal: Journal) -> None:
        raise ZeroDivisionError("a bug")

    one = make("r1")
    one.replica.run_on_leader(leader_task)
    with pytest.raises(ZeroDivisionError):
        await asyncio.wait_for(one.start(), DEADLINE_S)
    assert not one.replica.is_leader
    assert await one.log.current_leader() is None


async def test_unexpected_leader_task_exit_is_an_error(make: Make) -> None:
    async def leader_task(journal: Journal) -> None:
        return

    one = make("r1")
    one.replica.run_on_leader(leader_task)
    with pytest.raises(RuntimeError, match="exited unexpectedly"):
        await asyncio.wait_for(one.start(), DEADLINE_S)


async def test_leader_task_that_fails_with_its_journal_does_not_stop_the_replica(make: Make) -> None:
    runs: list[int] = []

    async def leader_task(journal: Journal) -> None:
        runs.append(journal.fencing_token)
        if len(runs) == 1:
            await journal.submit(
                lambda p: p.write("edge-a1", "policies/p1", POLICY, policy_pb2.PolicySpec(), principal="a")
            )
        await asyncio.Event().wait()

    one = make("r1")
    one.log.failures.append((OutcomeUnknown("no answer"), CommitStored.NOT_WRITTEN))
    one.replica.run_on_leader(leader_task)
    life = one.start()
    await until(lambda: len(runs) == 2, "the leader task of the next leadership")
    assert not life.done()


# Incarnations.


async def test_log_rollback_starts_a_new_persistent_incarnation(make: Make, tmp_path: Path) -> None:
    one = await make("r1").leader()
    await one.write("v1")
    seen = await one.log.head()
    ahead = Head(seen.next_offset + 5, bytes(32), seen.nonce)
    identity = one.log.identity
    await one.stop()
    LastSeenHeadFile(tmp_path / "r1" / "last_seen_head.json").store(LastSeenHead(identity, ahead))

    again = await make("r1").leader()
    incarnation = again.replica.incarnation
    assert incarnation > "1"
    assert await again.write("v2") == 1
    origins = {s.origin.incarnation for s in again.replica.state.streams}
    assert origins == {"1", incarnation}
    current = await again.log.head()
    await again.stop()
    LastSeenHeadFile(tmp_path / "r1" / "last_seen_head.json").store(LastSeenHead(identity, current))

    third = await make("r1").leader()
    assert third.replica.incarnation == incarnation
    assert await third.write("v3") == 2


async def test_standby_adopts_the_leaders_new_incarnation(make: Make, tmp_path: Path) -> None:
    before = await make("r0").leader()
    await before.write("v1")
    seen = await before.log.head()
    identity = before.log.identity
    await before.stop()
    LastSeenHeadFile(tmp_path / "r1" / "last_seen_head.json").store(
        LastSeenHead(identity, Head(seen.next_offset + 5, bytes(32), seen.nonce))
    )
    one = await make("r1").leader()
    two = await make("r2").ready()
    assert one.replica.incarnation > two.replica.incarnation == "1"
    await one.write("v2")
    await one.stop()

    await two.leader()

    assert two.replica.incarnation == one.replica.incarnation
    assert await two.write("v3") == 2


# Reading the log.


async def test_commits_from_memory_and_from_the_log_are_identical(make: Make) -> None:
    one = await make("r1").leader()
    for number in range(6):
        await one.write(f"v{number}")
    offsets = [c.offset for c in await one.replica.read_commits(2, 1 << 20)]
    assert offsets == [2, 3, 4, 5]
    assert [c.offset for c in await one.replica.read_commits(2, 1)] == [2]
    assert await one.replica.read_commits(6, 1 << 20) == []
    stored = await one.log.read(2, 1 << 20)
    in_memory = await one.replica.read_commits(2, 1 << 20)
    assert [(c.offset, c.SerializeToString()) for c in in_memory] == stored


async def test_last_seen_head_is_updated_as_the_log_grows(make: Make, tmp_path: Path) -> None:
    one = await make("r1").leader()
    await one.write("v1")
    file = LastSeenHeadFile(tmp_path / "r1" / "last_seen_head.json")
    head = await one.log.head()

    def kept() -> bool:
        last_seen = file.load()
        return last_seen is not None and last_seen.head == head

    await until(kept, "the last seen head")


async def test_election_retries_while_the_log_is_unavailable(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    one = make("r1")
    monkeypatch.setattr("controller.replica.replica.RETRY_S", 0.01)
    answers = [LogUnavailable("away"), LogUnavailable("away")]
    real = one.log.head

    async def head() -> Head:
        if answers:
            raise answers.pop()
        return await real()

    monkeypatch.setattr(one.log, "head", head)
    await one.leader()
    assert answers == []


async def test_corrupt_log_during_election_is_fatal(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    one = make("r1")

    async def head() -> Head:
        raise LogCorrupt("the head is unreadable")

    monkeypatch.setattr(one.log, "head", head)
    with pytest.raises(LogCorrupt):
        await asyncio.wait_for(one.start(), DEADLINE_S)
