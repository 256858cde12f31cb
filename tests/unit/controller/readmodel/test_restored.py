"""Tests that rows restored from the store match the replicated state, no matter when the process stopped."""

import asyncio
import logging
import shutil
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from controller.eventlog.port import EMPTY_HASH, hash_after
from controller.fleet.revocation.nodes import build_node_revocation
from controller.fleet.state_view import StateView
from controller.fleet.twin.history import Histories
from controller.fleet.twin.node import LocatedNode, find_node
from controller.readmodel import column_checkpoint, live_columns
from controller.readmodel.changes import Changes
from controller.readmodel.columns import READ, RowBlock
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.row_blocks import encode_block
from controller.readmodel.store import store
from controller.readmodel.store.connections import PAGE_BYTES, StoreFileCorrupt
from controller.readmodel.store.store import Store
from federation.events.identifiers import Lane, Origin
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import policy_pb2
from tests.support.builders.components import app
from tests.support.examples import examples
from tests.support.fakes import memory_store
from tests.support.fakes.memory_controller import ROOT, MemoryController
from tests.unit.controller.readmodel.column_checks import check_totals, column_contents, summarize_uncached
from tests.unit.controller.readmodel.fleets import RandomFleet
from tests.unit.controller.readmodel.reporting_fleets import ReportingFleet
from tests.unit.controller.readmodel.store.stored_state import snapshot_source
from tests.unit.controller.readmodel.supply_fleets import SupplyFleet, enforce_supply_policy
from tools.lab.policies import write_policy


class ReplicaInstance:
    """A replica's state, store and columns for one process lifetime, on a random fleet's log."""

    def __init__(self, path: Path, controller: MemoryController) -> None:
        self._path = path
        self._controller = controller
        self.state = FederationState(controller.name, Ed25519Verifier(), controller.root_signer.public_key)
        histories = Histories(self.state)
        self.changes = Changes()
        self._histories = histories
        self.live = LiveColumns(self.state, self.changes, lambda: controller.now_ms)
        self.store = Store(path, self.state, histories, max_hot_subjects=3)
        self.store.register_columns(self.live)
        self._hashes = [EMPTY_HASH]

    async def hash_before(self, offset: int) -> bytes:
        return self._hash(offset)

    def _hash(self, offset: int) -> bytes:
        for commit in self._controller.commits[len(self._hashes) - 1 : offset]:
            self._hashes.append(hash_after(self._hashes[-1], commit.SerializeToString()))
        return self._hashes[offset]

    async def begin(self) -> None:
        """Starts like a replica: opens the store, loads its rows, and replays the tail of the log."""
        if await self.store.open(b"n" * 16, self.hash_before) is not None:
            await self.live.restore(self.store)
        self.follow()
        self.live.start()

    def follow(self) -> None:
        """Applies the remaining commits in the log."""
        for commit in self._controller.commits[self.state.next_offset :]:
            again = event_pb2.Commit.FromString(commit.SerializeToString())
            applied = self.state.apply(commit.offset, again)
            self._histories.record_commit(applied)
            self.store.record_commit(applied, self._hash(commit.offset + 1))
            self.changes.publish(applied)

    def settle(self) -> None:
        """Processes all pending reads."""
        self.live.columns.mark_expired(self._controller.now_ms)
        while self.live.refresh_slice(50):
            pass

    async def write(self) -> None:
        """Writes a batch, as the store does after an interval."""
        with patch.object(store, "MAX_CHANGED_SUBJECTS", 0):
            await self.store.wait_for_writer()

    async def end(self) -> Path:
        """Shuts down cleanly, and returns the store's file."""
        await self.store.close()
        return self._path

    async def break_off(self) -> Path:
        """Simulates a crash, and returns a file with the last written state."""
        left = self._path.parent / "left"
        left.mkdir()
        files = list(self._path.parent.glob(f"{self._path.name}*"))
        # On the store's thread, because a copy that overlaps a write is not a state that a crash could leave.
        await self.store.read_columns(lambda _: [shutil.copy(file, left) for file in files])
        await self.store.close()
        return left / self._path.name


def made_anew(controller: MemoryController) -> LiveColumns:
    """Returns columns rebuilt from the whole log."""
    rebuilt = LiveColumns(controller.replayed(), Changes(), lambda: controller.now_ms)
    rebuilt.start()
    while rebuilt.refresh_slice(1000):
        pass
    return rebuilt


@examples(percent=40)
@given(seed=st.integers(0, 100_000), fleet_type=st.sampled_from([RandomFleet, ReportingFleet, SupplyFleet]))
# A node was created after it had been found missing, but before that result was stored.
@example(seed=4588, fleet_type=RandomFleet)
def test_restored_columns_match_a_rebuild_from_the_log(
    tmp_path_factory: pytest.TempPathFactory, seed: int, fleet_type: type[RandomFleet]
) -> None:
    path = tmp_path_factory.mktemp("store") / "store.sqlite"
    small_sizes = patch.multiple(
        column_checkpoint, PAGE_ROWS=6, MIN_DELTA_ROWS=1, MAX_COMPARED_ROWS=1, PENDING_CHECKS=1
    )
    with (
        small_sizes,
        patch.object(logging.getLogger(live_columns.__name__), "warning") as warning,
        patch.object(logging.getLogger(column_checkpoint.__name__), "warning", warning),
    ):
        asyncio.run(_live_and_die(fleet_type(seed, nodes=10), Random(seed), path))
    assert not warning.called, "a row was taken for wrong"


async def _live_and_die(fleet: RandomFleet, rng: Random, path: Path) -> None:
    for _ in range(3):
        life = ReplicaInstance(path, fleet.controller)
        await life.begin()
        for _ in range(rng.randrange(60)):
            fleet.step()
            life.follow()
            if rng.random() < 0.3:
                life.live.refresh_slice(rng.randrange(1, 8))
            if rng.random() < 0.1:
                await life.write()
        path = await (life.break_off() if rng.random() < 0.7 else life.end())
        for _ in range(rng.randrange(20)):
            fleet.step()
    last = ReplicaInstance(path, fleet.controller)
    await last.begin()
    last.settle()
    await last.store.close()
    rebuilt = made_anew(fleet.controller)
    assert column_contents(last.live.columns) == column_contents(rebuilt.columns)
    assert column_contents(last.live.columns) == summarize_uncached(fleet.controller)
    assert last.live.freshness().pending == 0
    check_totals(last.live.columns)


@examples(percent=15)
@given(seed=st.integers(0, 100_000), fleet_type=st.sampled_from([RandomFleet, ReportingFleet]))
def test_replicas_that_start_from_each_other_match_a_full_replay(
    tmp_path_factory: pytest.TempPathFactory, seed: int, fleet_type: type[RandomFleet]
) -> None:
    paths = [tmp_path_factory.mktemp("replica") / "store.sqlite" for _ in range(2)]
    asyncio.run(_take_turns(fleet_type(seed, nodes=10), Random(seed), paths))


async def _take_turns(fleet: RandomFleet, rng: Random, paths: list[Path]) -> None:
    """Each replica starts from the running one, whose first transfer has a flipped bit, and then takes over."""

    def flip_bit(data: bytes) -> bytes:
        damaged = bytearray(data)
        damaged[rng.randrange(PAGE_BYTES, len(data))] ^= 1 << rng.randrange(8)
        return bytes(damaged)

    running = ReplicaInstance(paths[0], fleet.controller)
    await running.begin()
    for path in (paths[1], *paths):
        for _ in range(rng.randrange(50)):
            fleet.step()
            running.follow()
            if rng.random() < 0.3:
                running.live.refresh_slice(rng.randrange(1, 8))
            if rng.random() < 0.1:
                await running.write()
        stored_offset = running.store.durable_to
        starting = ReplicaInstance(path, fleet.controller)
        starting.store.snapshots.set_source(snapshot_source(running.store, flip_bit, bytes))
        await starting.begin()
        assert starting.store.durable_to >= stored_offset
        await running.end()
        running = starting
    running.settle()
    assert memory_store.state_contents(running.state) == memory_store.state_contents(fleet.controller.replayed())
    await running.end()
    expected_columns = made_anew(fleet.controller).columns
    assert column_contents(running.live.columns) == column_contents(expected_columns)


@pytest.fixture
def fleet() -> RandomFleet:
    fleet = RandomFleet(7, nodes=30)
    for _ in range(300):
        fleet.step()
    return fleet


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "store.sqlite"


async def create_store(path: Path, fleet: RandomFleet) -> None:
    """Leaves a store with the rows of all nodes."""
    life = ReplicaInstance(path, fleet.controller)
    await life.begin()
    life.settle()
    await life.store.close()


async def test_startup_does_not_reread_stored_nodes(path: Path, fleet: RandomFleet) -> None:
    enforce_supply_policy(fleet.controller)
    await create_store(path, fleet)
    life = ReplicaInstance(path, fleet.controller)
    await life.begin()
    assert life.live.freshness().pending == 0
    assert len(column_contents(life.live.columns)) > 15
    await life.store.close()


async def test_policy_added_while_stopped_triggers_a_new_comparison(path: Path, fleet: RandomFleet) -> None:
    await create_store(path, fleet)
    spec = policy_pb2.PolicySpec(version="v9", components=app("9.9.9"), enforced=True)
    fleet.controller.submit(lambda p: write_policy(p, ROOT, "base", spec, principal="user:a"))
    life = ReplicaInstance(path, fleet.controller)
    await life.begin()
    assert life.live.freshness().pending > 15
    life.settle()
    await life.store.close()
    assert column_contents(life.live.columns) == column_contents(made_anew(fleet.controller).columns)


async def test_timestamp_cap_added_while_stopped_triggers_a_reread(path: Path, fleet: RandomFleet) -> None:
    await create_store(path, fleet)
    life = ReplicaInstance(path, fleet.controller)
    capped = records_pb2.TimestampCap(
        controller=fleet.controller.name,
        incarnation="1",
        lane=int(Lane.TELEMETRY),
        first_sequence=1,
        last_sequence=10_000,
        received_hlc=1,
    )
    assert await life.store.open(b"n" * 16, life.hash_before) is not None
    life.state.timestamp_caps.put("edge-a1", capped)
    await life.live.restore(life.store)
    columns = life.live.columns
    in_domain = columns.in_domains({"edge-a1"})
    assert in_domain.any()
    assert set(columns.column("stale")[in_domain].tolist()) == {READ}
    life.settle()
    rebuilt = made_anew_with(fleet.controller, capped)
    assert column_contents(columns) == column_contents(rebuilt.columns)
    await life.store.close()


def made_anew_with(controller: MemoryController, capped: records_pb2.TimestampCap) -> LiveColumns:
    state = controller.replayed()
    assert state.timestamp_caps.put("edge-a1", capped).origin == Origin(controller.name, "1")
    rebuilt = LiveColumns(state, Changes(), lambda: controller.now_ms)
    rebuilt.start()
    while rebuilt.refresh_slice(1000):
        pass
    return rebuilt


async def test_rows_in_another_format_are_rebuilt(
    path: Path, fleet: RandomFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create_store(path, fleet)
    monkeypatch.setattr(column_checkpoint, "FORMAT_ID", "another")
    life = ReplicaInstance(path, fleet.controller)
    await life.begin()
    assert len(life.live.columns) == 0
    assert life.live.freshness().pending == 30
    life.settle()
    await life.store.close()
    assert column_contents(life.live.columns) == column_contents(made_anew(fleet.controller).columns)


async def test_rows_computed_differently_by_another_release_are_reread(
    path: Path, fleet: RandomFleet, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def encode_otherwise(block: RowBlock) -> bytes:
        regions = ["elsewhere"] * len(block.dictionaries["region"])
        return encode_block(block._replace(dictionaries={**block.dictionaries, "region": regions}))

    with monkeypatch.context() as patched:
        patched.setattr(column_checkpoint, "encode_block", encode_otherwise)
        await create_store(path, fleet)
    life = ReplicaInstance(path, fleet.controller)
    await life.begin()
    assert "cached node summaries are outdated; recomputing them" in caplog.messages
    assert life.live.freshness().pending > 0
    life.settle()
    await life.store.close()
    assert column_contents(life.live.columns) == column_contents(made_anew(fleet.controller).columns)


def waivers_end_ms(controller: MemoryController) -> list[int]:
    rows = column_contents(made_anew(controller).columns).values()
    return [row.valid_until_ms for row in rows if row and row.valid_until_ms < sys.maxsize]


async def test_waiver_that_expired_while_stopped_is_not_a_row_mismatch(
    path: Path, fleet: RandomFleet, caplog: pytest.LogCaptureFixture
) -> None:
    while not (ends_ms := waivers_end_ms(fleet.controller)):
        fleet.step()
    await create_store(path, fleet)
    fleet.controller.now_ms = max(ends_ms)
    life = ReplicaInstance(path, fleet.controller)
    await life.begin()
    assert "cached node summaries are outdated; recomputing them" not in caplog.messages
    life.settle()
    await life.store.close()
    assert column_contents(life.live.columns) == column_contents(made_anew(fleet.controller).columns)


async def test_unreadable_row_is_rebuilt(path: Path, fleet: RandomFleet, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(column_checkpoint, "encode_block", lambda *_: b"\xff\xff")
        await create_store(path, fleet)
    life = ReplicaInstance(path, fleet.controller)
    await life.begin()
    life.settle()
    await life.store.close()
    assert column_contents(life.live.columns) == column_contents(made_anew(fleet.controller).columns)


@pytest.mark.parametrize(
    "statement",
    [
        "DELETE FROM column_parts WHERE name GLOB 'rows/*'",
        "UPDATE column_parts SET name = name || '1' WHERE name GLOB 'rows/*'",
        "UPDATE column_parts SET data = x'00' WHERE name = 'head'",
    ],
)
async def test_damaged_checkpoint_fails_the_restore_and_the_scrub(
    path: Path, fleet: RandomFleet, statement: str
) -> None:
    await create_store(path, fleet)
    life = ReplicaInstance(path, fleet.controller)
    await life.store.open(b"n" * 16, life.hash_before)
    with closing(sqlite3.connect(path)) as connection, connection:
        assert connection.execute(statement).rowcount

    with pytest.raises(StoreFileCorrupt):
        await life.store.scrub()
    with pytest.raises(StoreFileCorrupt):
        await life.live.restore(life.store)
    await life.end()


async def test_node_that_failed_to_load_is_read_after_a_restart(path: Path, fleet: RandomFleet) -> None:
    with patch.object(live_columns, "find_node", side_effect=RuntimeError):
        await create_store(path, fleet)
    life = ReplicaInstance(path, fleet.controller)
    await life.begin()
    life.settle()
    await life.end()
    assert column_contents(life.live.columns) == summarize_uncached(fleet.controller)


def test_unreadable_node_does_not_affect_its_batch(fleet: RandomFleet) -> None:
    expected = summarize_uncached(fleet.controller)
    unreadable_id, _ = expected.popitem()

    def find_or_fail(state_view: StateView, subject: str) -> LocatedNode | None:
        if subject == f"nodes/{unreadable_id}":
            raise RuntimeError
        return find_node(state_view, subject)

    live = LiveColumns(fleet.controller.state, Changes(), lambda: fleet.controller.now_ms)
    live.start()
    with patch.object(live_columns, "find_node", find_or_fail):
        assert not live.refresh_slice(10_000)
    assert expected
    assert column_contents(live.columns) == expected


async def test_revocation_just_before_shutdown_applies_after_restart(tmp_path: Path) -> None:
    fleet = RandomFleet(seed=7, nodes=10)
    for _ in range(50):
        fleet.step()
    life = ReplicaInstance(tmp_path / "store.sqlite", fleet.controller)
    await life.begin()
    life.settle()
    await life.write()
    before = column_contents(life.live.columns)
    node, domain = next((node, row.domain) for node, row in before.items() if row)
    key, spec = build_node_revocation(fleet.state, domain, f"nodes/{node}", "lost", fleet.controller.now_ms)
    fleet.controller.submit(lambda p: p.write(*key, spec, principal="user:a"))
    life.follow()
    life = ReplicaInstance(await life.end(), fleet.controller)
    # Among many nodes, the probes would miss this one.
    with patch.object(LiveColumns, "_spot_check"):
        await life.begin()
    life.settle()
    await life.end()
    assert before != column_contents(life.live.columns) == column_contents(made_anew(fleet.controller).columns)
