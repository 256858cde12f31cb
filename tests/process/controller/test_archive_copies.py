"""Archive segments are copied to a directory or to S3 before a child process shortens them."""

from __future__ import annotations

from pathlib import Path

import obstore
import pytest
from obstore.store import from_url

from controller.config.history import HistorySection
from controller.scheduling.steady_clock import wall_clock_ms
from tests.unit.controller.replica.archive_steps import (
    DAY_MS,
    archived,
    few_at_once,
    kept,
)
from tests.unit.controller.replica.compacting import (
    Compacting,
    master,
    small_segments,
)

__all__ = ["few_at_once", "master", "small_segments"]


@pytest.mark.parametrize("kind", ["directory", "s3"])
async def test_complete_segments_are_copied_before_anything_is_removed(
    master: Compacting, kind: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    before = await archived(master, 150)
    place = str(tmp_path / "copies") if kind == "directory" else request.getfixturevalue("s3")
    files = {path.name: path.read_bytes() for path in master.log.directory.path.iterdir()}
    retained = kept(master, HistorySection(copies=place))
    await retained.copy_all()
    assert await retained.shorten_next(wall_clock_ms() + 31 * DAY_MS)
    await retained.copy_all()

    store = from_url(place if "://" in place else Path(place).as_uri())
    stored = [each["path"] for batch in obstore.list(store) for each in batch]
    assert sorted(stored) == sorted(files)
    for name in stored:
        assert bytes(obstore.get(store, name).bytes()) == files[name]
    assert len(before) <= len(files)
