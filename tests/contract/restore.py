"""Behaviour of running replicas when their log backend is restored from a snapshot."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import pytest

from controller.config.sections import ControllerConfig, ControllerSection, LogSection, TrustSection
from controller.errors.exceptions import JournalError
from controller.eventlog.errors import LogLost, LogUnavailable
from controller.eventlog.last_seen_head import LastSeenHead
from controller.eventlog.port import Log
from controller.pki.signing import Ed25519Signer
from controller.replica import continuity
from controller.replica.journal import RebuildRequired
from controller.replica.replica import Replica
from controller.scheduling.tasks import cancel_and_wait
from federation.events.aspects import POLICY
from souverix.v1 import policy_pb2
from tests.unit.controller.replica.no_links import NoLinks
from tools.lab.waiting import until

SIGNER = Ed25519Signer.generate()
LEASE_TTL_S = 6


class RestorableStore(Protocol):
    """A store as its operator sees it."""

    def new_log(self) -> Log:
        """Returns another connection to the log."""

    async def save(self, name: str) -> None:
        """Takes a snapshot."""

    async def restore(self, name: str) -> None:
        """Replaces the store's content with a snapshot."""


class RunningReplica:
    """A replica without features, which restarts in-process as it does in `controller.app.serve`."""

    def __init__(self, store: RestorableStore, directory: Path) -> None:
        self.config = ControllerConfig(
            ControllerSection("zone-control", "zone", directory, replica=directory.name),
            TrustSection(SIGNER.public_key.hex(), directory / "key.pem"),
            log=LogSection(lease_ttl_s=LEASE_TTL_S),
        )
        self._store = store
        self.replica = self._new_replica()
        self.task = asyncio.create_task(self._run())

    def _new_replica(self) -> Replica:
        return Replica(self.config, self._store.new_log(), SIGNER, NoLinks())

    async def _run(self) -> None:
        while True:
            try:
                with suppress(RebuildRequired):
                    await self.replica.run()
            finally:
                await self.replica.log.close()
            self.replica = self._new_replica()

    async def stop(self) -> None:
        await cancel_and_wait(self.task)

    async def stop_with_current_last_seen_head(self) -> None:
        file = continuity.get_last_seen_head_file(self.config.controller.data_dir)

        def is_current() -> bool:
            guard = self.replica.continuity
            return file.load() == LastSeenHead(self.replica.log.identity, guard.applied_head, guard.fencing_token)

        await until(is_current, "a current last seen head")
        await self.stop()

    async def try_write(self, policy: str) -> bool:
        """Returns whether the write was acknowledged."""
        if self.task.done():
            self.task.result()
        body = policy_pb2.PolicySpec(version="v1")
        try:
            await self.replica.journal().submit(
                lambda p: p.write("zone", f"policies/{policy}", POLICY, body, principal="user:a")
            )
        except JournalError, LogUnavailable:
            return False
        return True

    async def until_policies_are(self, *policies: str) -> None:
        expected = {f"policies/{policy}" for policy in policies}

        def matches() -> bool:
            if self.task.done():
                self.task.result()
            return set(self.replica.state.iter_subjects("zone", "policies")) == expected

        await until(matches, f"the policies {policies}")


Start = Callable[[str], Awaitable[RunningReplica]]


async def write(policy: str, *replicas: RunningReplica) -> str:
    """Retries at all replicas until the write is acknowledged. Returns the writer's incarnation."""

    async def attempt() -> str:
        for running in replicas:
            if await running.try_write(policy):
                return running.replica.incarnation
        return ""

    return str(await until(attempt, f"the write of {policy}"))


class RestoreContract:
    """Subclasses provide the fixture `store`."""

    @pytest.fixture
    async def start(self, store: RestorableStore, tmp_path: Path) -> AsyncIterator[Start]:
        started: list[RunningReplica] = []

        async def start(name: str) -> RunningReplica:
            started.append(running := RunningReplica(store, tmp_path / name))
            await running.replica.wait_until_replayed()
            return running

        yield start
        for running in started:
            await running.stop()

    async def test_leader_and_standby_reopen_a_shorter_log(
        self, store: RestorableStore, start: Start, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        # Detection must not depend on the periodic save of the last seen head.
        monkeypatch.setattr(continuity, "LAST_SEEN_HEAD_INTERVAL_S", 3600)
        replicas = [await start("r1"), await start("r2")]
        await write("before", *replicas)
        await store.save("snapshot")
        await write("lost", *replicas)
        for running in replicas:
            await running.until_policies_are("before", "lost")

        await store.restore("snapshot")

        assert await write("after", *replicas) > "1"
        for running in (*replicas, await start("new")):
            await running.until_policies_are("before", "after")

    @pytest.mark.parametrize("other_history", [["a"], ["a", "b"]], ids=["same length", "longer"])
    async def test_idle_replicas_reopen_a_log_that_has_grown_again(
        self, store: RestorableStore, start: Start, other_history: list[str]
    ) -> None:
        await self._extend(start, "before")
        await store.save("common")
        await self._extend(start, *other_history)
        await store.save("grown")
        await store.restore("common")
        replicas = [await start("r1"), await start("r2")]
        await write("lost", *replicas)
        for running in replicas:
            await running.until_policies_are("before", "lost")

        await store.restore("grown")

        for running in replicas:
            await running.until_policies_are("before", *other_history)
        assert await write("after", *replicas) > "1"

    async def _extend(self, start: Start, *policies: str) -> None:
        writer = await start("writer")
        for policy in policies:
            await write(policy, writer)
        await writer.stop()

    async def test_each_restore_starts_one_incarnation_even_if_a_replica_notices_it_late(
        self, store: RestorableStore, start: Start
    ) -> None:
        await self._extend(start, "before")
        await store.save("snapshot")
        first, late = await start("r1"), await start("r2")
        await write("lost", first, late)
        for running in (first, late):
            await running.until_policies_are("before", "lost")
        await late.stop_with_current_last_seen_head()
        await store.restore("snapshot")
        incarnation = await write("after", first)
        assert incarnation > "1"
        await first.stop()

        await (await start("r2")).stop()  # It restarts before it first saves its last seen head.
        late = await start("r2")
        assert await write("after-failover", late) == incarnation

        await store.restore("snapshot")
        assert await write("after-second-restore", late) > incarnation

    async def test_replicas_restored_from_one_backup_share_an_incarnation(self, start: Start, tmp_path: Path) -> None:
        await self._extend(start, "before")
        incarnations = []
        for name in ("r1", "r2"):
            (tmp_path / name).mkdir()
            continuity.IncarnationFile(tmp_path / name).end("1")
            running = await start(name)
            incarnations.append(await write(name, running))
            await running.stop()

        assert incarnations[0] == incarnations[1] > "1"

    async def test_a_root_stops_instead_of_serving_an_empty_log(self, store: RestorableStore, start: Start) -> None:
        await self._extend(start)
        await store.save("empty")
        root = await start("r1")
        await write("lost", root)

        await store.restore("empty")

        await until(root.task.done, "the replica's exit")
        assert isinstance(root.task.exception(), LogLost)
