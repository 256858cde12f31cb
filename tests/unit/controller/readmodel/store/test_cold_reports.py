"""Tests that replacing the report of an evicted node equals a full replay, and does not load the node."""

import asyncio
import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.node_flags import compute_flags
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.store.connections import StoreFileCorrupt
from controller.readmodel.store.file import StoreBatch, StoreFile
from federation.events.aspects import ACTUAL_STATE, EXISTENCE, INVENTORY, LIFECYCLE, PLACEMENT, SUPPLY_POLICY
from federation.events.identifiers import Dot, Key
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import artifact_pb2, lifecycle_pb2, node_pb2, policy_pb2
from tests.support.examples import examples
from tests.support.fakes.memory_controller import ROOT, child_controller
from tests.support.fakes.memory_store import state_contents
from tests.unit.controller.harness import PRINCIPAL
from tests.unit.controller.linked_federation import run_controller_tree
from tests.unit.controller.readmodel import column_checks
from tests.unit.controller.readmodel.store.stored_state import MemoryLog, StoredState, create_store
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

ZONE = "zone"
NODES = ("nodes/a", "nodes/b", "nodes/c")
ACTIVE = lifecycle_pb2.LifecycleState(phase=LifecycleStage.ACTIVE.phase, state=LifecycleStage.ACTIVE.state)


def build_report(battery_pct: int, health: str = "OK") -> node_pb2.ActualState:
    return node_pb2.ActualState(
        runtime={"battery_pct": battery_pct, "health": f"RUNTIME_HEALTH_{health}"},
        components=[{"name": "app", "values": {"load": str(battery_pct)}}],
    )


def place(proposal: Proposal, node: str, domain: str, epoch: int) -> None:
    write = partial(proposal.write, domain, node, principal="user:a")
    write(PLACEMENT, records_pb2.Placement(domain=domain, epoch=epoch))
    write(EXISTENCE, records_pb2.Existence(exists=True))
    write(LIFECYCLE, ACTIVE)
    write(INVENTORY, INVENTORY.message(hostname=node))
    write(ACTUAL_STATE, build_report(50))


def write_reports(proposal: Proposal, domain: str, rng: Random) -> None:
    """Writes a batch of reports. Some follow an inventory, change the health, or cite an event that does not exist."""
    for node in rng.choices(NODES, k=rng.randint(1, 4)):
        write = partial(proposal.write, domain, node, principal="user:a")
        if rng.random() < 0.1:
            write(INVENTORY, INVENTORY.message(hostname=str(rng.random())))
        forged = (Dot(proposal.identity.origin, rng.randint(1, 40)),)
        report = build_report(rng.randrange(100), "FAILED" if rng.random() < 0.1 else "OK")
        write(ACTUAL_STATE, report, context=forged if rng.random() < 0.05 else None)


class SteppedStore(StoredState):
    """A state with live columns, whose store evicts every node, and writes only when told to."""

    def __init__(self, path: Path, log: MemoryLog) -> None:
        super().__init__(path, log, max_hot_subjects=0)
        self.live = LiveColumns(self.state, self.changes, lambda: log.controller.now_ms)
        self._batch: StoreBatch | None = None

    def start_write(self) -> None:
        self._batch = self._batch or self.store._collect_batch()  # noqa: SLF001

    async def finish_write(self) -> None:
        if self._batch:
            assert await self.store._write(self._batch)  # noqa: SLF001
        self._batch = None

    def check(self) -> None:
        """Compares the state, its digests, the flags of evicted nodes and the columns with a full replay."""
        replayed = column_checks.Follower(self.log.controller)
        assert state_contents(self.state) == state_contents(replayed.state)
        for domain, node in self.state.iter_subjects_in_all_domains("nodes"):
            flags = compute_flags(domain, replayed.state.table.peek(domain, node))
            assert self.state.table.mark(domain, node) in (None, flags)
        replayed.settle()
        self.live.start()
        while self.live.refresh_slice(10):
            pass
        assert column_checks.column_contents(self.live.columns) == column_checks.column_contents(replayed.live.columns)


async def run_history(path: Path, rng: Random) -> None:
    log = MemoryLog()
    root, zone = log.controller, child_controller(log.controller, "zone-control", ZONE)
    for node in NODES:
        zone.submit(partial(place, node=node, domain=ZONE, epoch=1))
    log.hash_new()
    replica = SteppedStore(path, log)
    await replica.open()
    for step in range(2, 30):
        root.now_ms = zone.now_ms = root.now_ms + 1000
        node, domain = rng.choice(NODES), rng.choice([ROOT, ZONE])
        match rng.choice(["report"] * 6 + ["concurrent report", "move", "sync", "sync", "load"]):
            case "report":
                zone.submit(partial(write_reports, domain=ZONE, rng=rng))
            case "concurrent report":
                root.submit(partial(write_reports, domain=domain, rng=rng))
            case "move":
                root.submit(partial(place, node=node, domain=domain, epoch=step))
            case "sync":
                zone.receive_from(root)
            case "load":
                replica.state.siblings(Key(ZONE, node, ACTUAL_STATE))
        root.receive_from(zone)
        log.hash_new()
        replica.follow()
        if rng.random() < 0.7:
            replica.start_write()
        if rng.random() < 0.6:
            await replica.finish_write()
        if rng.random() < 0.2:
            replica.check()
    await replica.finish_write()
    await replica.store.close()
    restarted = SteppedStore(path, log)
    assert await restarted.open() == len(root.commits)
    await restarted.store.scrub()
    restarted.check()
    await restarted.store.close()


@examples(percent=20)
@given(seed=st.integers(0, 100_000))
def test_any_history_matches_a_replay(tmp_path_factory: pytest.TempPathFactory, seed: int) -> None:
    with patch("controller.readmodel.store.store.WRITE_INTERVAL_S", None):
        asyncio.run(run_history(tmp_path_factory.mktemp("reports") / "store.sqlite", Random(seed)))


async def test_reports_that_arrive_during_a_write_are_kept(
    path: Path, log: MemoryLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.readmodel.store.store.WRITE_INTERVAL_S", None)
    key = Key(ROOT, "nodes/a", ACTUAL_STATE)
    log.write(key.subject, ACTUAL_STATE, build_report(1))
    await create_store(path, log)
    log.write(key.subject, ACTUAL_STATE, build_report(2))
    replica = SteppedStore(path, log)
    await replica.open()

    replica.start_write()
    log.controller.submit(lambda p: [p.write(*key, build_report(n), principal="a") for n in (3, 4)])
    log.hash_new()
    replica.follow()
    await replica.finish_write()

    assert replica.cold() == 1
    replica.check()
    await replica.store.close()


async def test_damaged_report_is_detected_before_it_is_replaced(path: Path, log: MemoryLog) -> None:
    log.write("nodes/a", ACTUAL_STATE, build_report(1))
    await create_store(path, log)
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE reports_entries SET checksum = checksum + 1")
    opened = StoredState(path, log)
    await opened.open()
    log.write("nodes/a", ACTUAL_STATE, build_report(2))
    with pytest.raises(StoreFileCorrupt):
        opened.follow()
    await opened.store.close()


@pytest.mark.parametrize("master", ["global-control", "zone-control"])
async def test_no_feature_reads_a_node_for_a_report(tmp_path: Path, master: str) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, zone = tree.add(ROOT), tree.add(ZONE, ROOT, master=master)
        await tree.start()
        await until(zone.session_up, "the link")
        supply_policy = artifact_pb2.SupplyPolicySpec(enforcement="ENFORCEMENT_MODE_ENFORCE")
        await root.write(Key(ROOT, f"domains/{ROOT}", SUPPLY_POLICY), supply_policy)
        request = policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="limits")
        request.spec.value_limits.add(value="app.load", max=90)
        await root.stub.CreatePolicy(request, metadata=PRINCIPAL)
        await zone.submit(partial(place, node="nodes/a", domain=ZONE, epoch=1))
        await root.clock.advance(seconds=15)
        assert root.state.table.evict(ZONE, "nodes/a", compute_flags(ZONE, root.state.table.peek(ZONE, "nodes/a")))

        with patch.object(StoreFile, "load", autospec=True, side_effect=StoreFile.load) as load:
            await zone.write(Key(ZONE, "nodes/a", ACTUAL_STATE), build_report(77))
            await root.clock.advance(seconds=15)

        assert root.replica.nodes.columns.column("battery_pct").tolist() == [77]
        load.assert_not_called()
