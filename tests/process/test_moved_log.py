"""Migration of a local log to an etcd cluster. The two copies can never be served at the same time."""

import dataclasses
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from controller.config.sections import ConfigError, ControllerConfig, LogSection
from controller.eventlog.errors import Fenced, LogError, LogLost, LogRequestRejected
from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd.client import Etcd, delete_range, prefix_end
from controller.eventlog.etcd_import import BATCH_COMMITS, EtcdImporter
from controller.eventlog.last_seen_head import Continuity, LastSeenHead
from controller.eventlog.local_log import MovedLog
from controller.eventlog.port import MAX_COMMIT_BYTES, Head, Leadership
from controller.features.replicas import log_migration
from controller.readmodel.store.connections import StoreInUse
from controller.replica.configured_log import lock_data_dir, open_log, open_store
from controller.replica.continuity import get_last_seen_head_file, open_log_and_check_continuity
from tests.contract.log_steps import append_all, read_all
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter
from tests.unit.controller.harness import build_controller_config

COMMITS = [b"%d" % number for number in range(2 * BATCH_COMMITS + 10)]


class Interrupted(Exception):
    """Interrupts a log migration."""


def interrupt(*_: object) -> None:
    raise Interrupted


@pytest.fixture(scope="module")
def etcd(etcd_binary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdProcess]:
    directory = tmp_path_factory.mktemp("etcd")
    starter = ProcessStarter(directory)
    process = EtcdProcess(starter, etcd_binary, directory / "data")
    process.start()
    yield process
    starter.stop_all()


@pytest.fixture
def old(tmp_path: Path) -> ControllerConfig:
    return build_controller_config("c", "global", tmp_path / "data", bytes(32), log=LogSection(kind="sqlite"))


@pytest.fixture
def new(old: ControllerConfig, etcd: EtcdProcess) -> ControllerConfig:
    return with_log(old, kind="etcd", endpoints=(etcd.endpoint,), prefix=f"/{uuid4()}")


def with_log(config: ControllerConfig, **settings: Any) -> ControllerConfig:
    return dataclasses.replace(config, log=dataclasses.replace(config.log, **settings))


async def serve(config: ControllerConfig, commits: list[bytes]) -> tuple[Head, Leadership]:
    """Opens a log as a replica does, and appends to it."""
    last_seen = get_last_seen_head_file(config.controller.data_dir)
    async with open_log(config) as log:
        head, continuity = await open_log_and_check_continuity(last_seen.load(), log, config)
        assert continuity is Continuity.SAME
        lease = await log.campaign("r1", 30)
        head = await append_all(log, lease.leadership, head, commits)
        await log.put_record(lease.leadership, "webhook", b"%d" % head.next_offset)
        last_seen.store(LastSeenHead(log.identity, head))
        await lease.release()
        return head, lease.leadership


async def move(config: ControllerConfig) -> None:
    await log_migration.move_log(config, lambda commits: None)


async def commits_in(config: ControllerConfig) -> list[bytes]:
    async with open_store(config) as store:
        await store.open(os.urandom(16))
        return [commit for _, commit in await read_all(store, MAX_COMMIT_BYTES)]


@pytest.mark.parametrize("kind", ["sqlite", "etcd"])
async def test_migrated_log_retains_its_identity(
    old: ControllerConfig, new: ControllerConfig, etcd_binary: Path, kind: str
) -> None:
    new = with_log(new, etcd_binary=str(etcd_binary))
    old = with_log(new, kind=kind, endpoints=())
    commits = [*COMMITS, bytes(MAX_COMMIT_BYTES), bytes(MAX_COMMIT_BYTES)]
    head, before = await serve(old, commits)
    with pytest.raises(LogLost, match="move-log"):
        await serve(new, [])
    await move(new)
    async with open_store(new) as store:
        assert await store.open(bytes(16)) == head
        assert await store.records() == {"webhook": b"%d" % len(commits)}
        for stale in range(before.token, before.token + 3):
            with pytest.raises(Fenced):
                await store.append(Leadership(stale), head, b"late")
    _, after = await serve(new, [b"later"])
    assert after.token > before.token
    await move(new)
    assert await commits_in(new) == [*commits, b"later"]
    with pytest.raises(ConfigError, match="the log has moved"):
        await serve(old, [])


async def test_trimmed_log_is_migrated_from_its_start_offset(old: ControllerConfig, new: ControllerConfig) -> None:
    start, _ = await serve(old, COMMITS[:5])
    head, _ = await serve(old, COMMITS[5:9])
    async with open_store(old) as store:
        await store.open(bytes(16))
        await store.trim((await store.campaign("r1", 30)).leadership, await store.start(), start)
    await move(new)
    async with open_store(new) as store:
        assert (await store.open(bytes(16)), await store.start()) == (head, start)
        assert await store.read(5, MAX_COMMIT_BYTES) == list(enumerate(COMMITS))[5:9]


@pytest.mark.parametrize(
    ("owner", "step", "can_be_served"),
    [(MovedLog, "write", "old"), (EtcdImporter, "publish", "neither"), (log_migration, "_retire_old_store", "new")],
)
async def test_interrupted_migration_leaves_at_most_one_log_and_can_be_retried(
    old: ControllerConfig, new: ControllerConfig, owner: object, step: str, can_be_served: str
) -> None:
    await serve(old, COMMITS)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(Interrupted):  # noqa: PT012
        patch.setattr(owner, step, interrupt)
        await move(new)
    for name, config in {"old": old, "new": new}.items():
        if name == can_be_served:
            assert await commits_in(config) == COMMITS
        else:
            with pytest.raises((ConfigError, LogError), match="move"):
                await commits_in(config)
    await move(new)
    await serve(new, [b"later"])
    assert await commits_in(new) == [*COMMITS, b"later"]


async def test_source_log_remains_usable_after_a_partial_copy(old: ControllerConfig, new: ControllerConfig) -> None:
    await serve(old, COMMITS)
    with pytest.raises(Interrupted):
        await log_migration.move_log(new, interrupt)
    await serve(old, [b"meanwhile"])
    await move(new)
    assert await commits_in(new) == [*COMMITS, b"meanwhile"]


@pytest.mark.parametrize("is_complete", [True, False])
async def test_prefix_that_contains_another_log_is_rejected(
    old: ControllerConfig, new: ControllerConfig, tmp_path: Path, is_complete: bool
) -> None:
    other = build_controller_config("d", "global", tmp_path / "other", bytes(32), log=old.log)
    other_moved = dataclasses.replace(other, log=new.log)
    await serve(other, [b"other"])
    with pytest.raises(Interrupted):
        await log_migration.move_log(other_moved, interrupt)
    if is_complete:
        await move(other_moved)
    await serve(old, COMMITS[:3])
    with pytest.raises(LogRequestRejected, match="already contains a different log"):
        await move(new)
    await serve(old, [b"goes on"])
    await move(other_moved)
    assert await commits_in(other_moved) == [b"other"]


async def test_log_cannot_be_migrated_twice(old: ControllerConfig, new: ControllerConfig, etcd: EtcdProcess) -> None:
    await serve(old, COMMITS[:3])
    await move(new)
    await serve(new, [b"only in etcd"])
    data_dir = old.controller.data_dir
    (data_dir / "log.sqlite.moved").rename(data_dir / "log.sqlite")
    with pytest.raises(LogRequestRejected, match="already"):
        await move(with_log(new, prefix="/elsewhere"))
    prefix = new.log.prefix.encode()
    async with Etcd(EtcdAccess([etcd.endpoint])) as client:
        await client.txn([], [delete_range(prefix, prefix_end(prefix))])
    with pytest.raises(LogRequestRejected, match="restore a backup"):
        await move(new)
    (data_dir / "log-moved.json").unlink()
    with pytest.raises(LogRequestRejected, match="not the log that this replica last used"):
        await move(new)


async def test_log_cannot_be_migrated_while_the_controller_runs(old: ControllerConfig, new: ControllerConfig) -> None:
    await serve(old, COMMITS[:3])
    with lock_data_dir(old.controller.data_dir), pytest.raises(StoreInUse):
        await move(new)
