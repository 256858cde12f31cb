"""Copies of the store, taken in real time while its thread writes, are consistent."""

import asyncio
import shutil
from pathlib import Path

import pytest

import controller.readmodel.store.store as under_test
from federation.events.aspects import NODE_SPEC
from souverix.v1 import node_pb2
from tests.support.fakes.memory_store import state_contents
from tests.unit.controller.readmodel.store.conftest import log as log
from tests.unit.controller.readmodel.store.conftest import opened as opened
from tests.unit.controller.readmodel.store.conftest import path as path
from tests.unit.controller.readmodel.store.conftest import quick as quick
from tests.unit.controller.readmodel.store.stored_state import MemoryLog, StoredState


async def test_every_crash_image_is_either_recovered_correctly_or_discarded(
    path: Path, log: MemoryLog, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(under_test, "BATCH_SUBJECTS", 1)
    one = StoredState(path, log, max_hot_subjects=3)
    await one.open()
    for number in range(12):
        log.write("nodes/n1", NODE_SPEC, node_pb2.NodeSpec(display_name=f"v{number}"))
        log.add_nodes(number)
        one.follow()
        await asyncio.sleep(0.001 * number)
        image = tmp_path / f"image-{number}"
        image.mkdir()
        for file in sorted(path.parent.glob("store.sqlite*"), reverse=True):
            if file.is_file():
                shutil.copy(file, image / file.name)
        survivor = StoredState(image / "store.sqlite", log)
        await survivor.open()
        assert state_contents(survivor.state) == state_contents(log.controller.state)
        await survivor.store.close()
    await one.store.close()
