"""A parent accepts its children's events no faster than it can write them to its state store."""

import asyncio

import pytest

from controller.readmodel.store import store
from controller.readmodel.store.file import StoreBatch
from tests.fleet.fleet import Fleet
from tests.fleet.replication import create_nodes


def test_sync_waits_for_a_slow_state_store_and_resumes_in_order(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    zone, write = fleet.add_controller("zone"), store.Store._write  # noqa: SLF001
    disk_responds = asyncio.Event()

    async def write_slowly(self: store.Store, batch: StoreBatch) -> bool:
        await disk_responds.wait()
        return await write(self, batch)

    fleet.advance(seconds=10)
    monkeypatch.setattr(store, "MAX_CHANGED_SUBJECTS", 5)
    with monkeypatch.context() as patched:
        patched.setattr(store.Store, "_write", write_slowly)
        for prefix in "abcde":
            create_nodes(zone, prefix, 10)
            fleet.advance(seconds=3)
        accepted_count = len(fleet.root.node_ids())

    disk_responds.set()
    fleet.advance(seconds=10)
    assert accepted_count <= 20
    assert len(fleet.root.node_ids()) == 50
    assert "gap in the received events" not in fleet.root.log
