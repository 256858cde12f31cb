"""Tests restore drills, which run on the backup disk."""

import io
from dataclasses import replace
from pathlib import Path

from controller.features.backup.builder import BackupBuilder, BackupSources
from controller.features.backup.drill import run_test_restore
from souverix.formats.backup.reader import BackupReader
from tests.unit.controller.features.backup.backup_sources import OWN, sources
from tests.unit.controller.written_config import ROOT

__all__ = ["sources"]


async def test_drill_writes_no_private_key(sources: BackupSources, tmp_path: Path) -> None:
    configuration, place = tmp_path / "controller.toml", tmp_path / "trial"
    text = ROOT.replace("global-control", "a-control").replace('"global"', '"a"')
    configuration.write_text(text)
    place.mkdir()
    maker = BackupBuilder(replace(sources, configuration=configuration))
    await maker.prepare()
    file = io.BytesIO(b"".join([piece async for piece in maker.chunks()]))
    written: set[str] = set()

    def look(_: int) -> None:
        written.update(path.name for path in place.rglob("*"))

    await run_test_restore(BackupReader(file, OWN), place, look)
    assert "log.sqlite" in written
    assert "trust.signing_key" not in written
