"""Tests a backup by restoring it to SQLite in a temporary directory, without affecting a running controller.

The test uses the same code as a real restore, and then reads every commit in the restored log.
"""

import tempfile
from dataclasses import replace
from pathlib import Path

from controller.config.file import load_config
from controller.config.referenced_files import list_referenced_files
from controller.config.sections import ControllerConfig, LogSection
from controller.eventlog.archive.segment import SEGMENT_BYTES
from controller.eventlog.errors import LogCorrupt
from controller.features.backup.restoring import ProgressCallback, restore, restore_moves, verify_backup
from controller.replica.configured_log import open_log
from souverix.formats.backup.layout import InvalidBackup
from souverix.formats.backup.reader import BackupReader


async def run_test_restore(reader: BackupReader, directory: Path, progress: ProgressCallback) -> None:
    """Restores a backup to a temporary subdirectory of `directory`, and verifies the restored log.

    Raises `InvalidBackup` if the backup is invalid, and propagates errors from `restore`.
    """
    configuration = verify_backup(reader, progress)
    if configuration is None:
        raise InvalidBackup("the backup does not contain a configuration file")
    with tempfile.TemporaryDirectory(dir=directory, prefix="drill-") as scratch:
        scratch_dir = Path(scratch)
        file = scratch_dir / "controller.toml"
        file.write_bytes(configuration)
        config = load_config(file)
        config = replace(
            config, controller=replace(config.controller, data_dir=scratch_dir / "data"), log=LogSection(kind="sqlite")
        )
        config = restore_moves(reader, config)
        # Verify secret files but do not write them, so that they never reach the backup disk in plaintext.
        files = [
            reference._replace(path=scratch_dir / reference.setting)
            for reference in list_referenced_files(config)
            if not reference.is_secret
        ]
        await restore(reader, config, progress, files)
        await _verify_log(config, reader.manifest.log_nonce)


async def _verify_log(config: ControllerConfig, nonce: bytes) -> None:
    """Verifies every commit by reading the entire log. Raises `LogError` if the log is corrupt."""
    async with open_log(config) as log:
        head = await log.open(nonce)
        next_offset = 0
        while commits := await log.read(next_offset, SEGMENT_BYTES):
            next_offset = commits[-1][0] + 1
        if next_offset != head.next_offset:
            raise LogCorrupt(f"the restored log ends at offset {next_offset}, expected {head.next_offset}")
