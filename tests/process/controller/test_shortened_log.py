"""A backup restores to a consistent log even if old events are pruned while the backup runs."""

import io
from dataclasses import replace
from pathlib import Path

from controller.config.sections import LogSection
from controller.content.blobs import BlobStore
from controller.features.backup.builder import BackupBuilder, BackupSources
from controller.features.backup.restoring import restore, verify_backup
from controller.replica.configured_log import open_log
from controller.scheduling.steady_clock import wall_clock_ms
from souverix.formats.backup.reader import BackupReader
from souverix.payloads.files import PayloadStore
from tests.unit.controller.replica.archive_steps import DAY_MS, archive_pruner, few_at_once, fill_archive
from tests.unit.controller.replica.compacting_replica import CompactingReplica, leader, small_segments

__all__ = ["few_at_once", "leader", "small_segments"]


async def test_old_events_may_be_removed_during_a_backup(leader: CompactingReplica, tmp_path: Path) -> None:
    await fill_archive(leader, 150)
    stores = BlobStore(tmp_path / "values"), PayloadStore(tmp_path / "payloads", 0)
    backup = BackupBuilder(BackupSources(leader.replica, *stores, None))
    manifest = await backup.prepare()
    pieces = backup.chunks()
    file = await anext(pieces) + await anext(pieces)
    assert await archive_pruner(leader).prune_next(wall_clock_ms() + 31 * DAY_MS)
    file += b"".join([piece async for piece in pieces])

    reader = BackupReader(io.BytesIO(file))
    verify_backup(reader, lambda _: None)
    own = leader.replica.config
    config = replace(
        own, controller=replace(own.controller, data_dir=tmp_path / "restored"), log=LogSection(kind="sqlite")
    )
    await restore(reader, config, lambda _: None)
    async with open_log(config) as log:
        await log.open(manifest.log_nonce)
        offsets: list[int] = []
        while page := await log.read(len(offsets), 1 << 20):
            offsets += [offset for offset, _ in page]
        assert offsets == list(range(manifest.commits))
        assert any(segment.level for segment in log.segments)
