"""Restores a backup on trial, beside a running controller: with SQLite, into a directory that is deleted afterwards.

It uses the same code as a real restore, and reads the restored log from its first commit to its last.
"""

from __future__ import annotations

import tempfile
from dataclasses import replace
from pathlib import Path

from controller.config.file import load_config
from controller.config.named_files import list_referenced_files
from controller.config.sections import ControllerConfig, LogSection
from controller.eventlog.archive.segment import SEGMENT_BYTES
from controller.eventlog.errors import LogCorrupt
from controller.features.backup.restoring import Progress, check, restore, restore_moves
from controller.replica.configured_log import open_log
from souverix.formats.backup.layout import InvalidBackup
from souverix.formats.backup.reader import BackupReader


async def rehearse(reader: BackupReader, directory: Path, progress: Progress) -> None:
    """Restores a backup below a directory, which needs room for it. Raises what `restore` raises, `InvalidBackup`."""
    configuration = check(reader, progress)
    if configuration is None:
        raise InvalidBackup("the backup has no configuration")
    with tempfile.TemporaryDirectory(dir=directory, prefix="drill-") as scratch:
        scratch_dir = Path(scratch)
        file = scratch_dir / "controller.toml"
        file.write_bytes(configuration)
        config = load_config(file)
        config = replace(
            config,
            controller=replace(config.controller, data_dir=scratch_dir / "data"),
            log=LogSection(kind="sqlite"),
        )
        config = restore_moves(reader, config)
        # Secrets are verified, but not written: the disk of the backups may have them only encrypted.
        files = [
            each._replace(path=scratch_dir / each.setting)
            for each in list_referenced_files(config)
            if not each.is_secret
        ]
        await restore(reader, config, progress, files)
        await _read_log(config, reader.manifest.log_nonce)


async def _read_log(config: ControllerConfig, nonce: bytes) -> None:
    """Reads a whole log, which verifies every commit. Raises `LogError`."""
    async with open_log(config) as log:
        head = await log.open(nonce)
        next_offset = 0
        while commits := await log.read(next_offset, SEGMENT_BYTES):
            next_offset = commits[-1][0] + 1
        if next_offset != head.next_offset:
            raise LogCorrupt(f"the restored log ends at {next_offset}, not at {head.next_offset}")
