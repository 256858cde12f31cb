"""The `souverix-controller restore-drill` command, and helpers shared with `restore`."""

import asyncio
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

import click

from controller.config.sections import ConfigError
from controller.content.blobs import BlobStoreError
from controller.eventlog.errors import LogError
from controller.features.backup.drill import run_test_restore
from controller.features.backup.restoring import RestoreRejected, format_backup_summary
from souverix.formats.backup.keys import read_key
from souverix.formats.backup.layout import InvalidBackup
from souverix.formats.backup.reader import BackupReader
from souverix.formats.bundle.root_chain import InvalidRootFile
from souverix.payloads.errors import PayloadError
from souverix.settings.commands import StrictCommand
from souverix.trust.errors import TrustError
from souverix.trust.keys import MAX_KEY_BYTES, EncryptionKey

#: Errors that an operator can fix, which are printed without a traceback.
_OPERATOR_ERRORS = (
    InvalidBackup, RestoreRejected, ConfigError, LogError, TrustError, BlobStoreError, PayloadError, OSError,
    InvalidRootFile,
)  # fmt: skip

file_argument = click.argument("file", type=click.Path(path_type=Path))
key_option = click.option(
    "--key-file",
    "key_file",
    type=click.File("rb"),
    help="Private key file for an encrypted backup. Use - to read from stdin.",
)


@click.command("restore-drill", cls=StrictCommand)
@file_argument
@key_option
@click.option(
    "--in",
    "directory",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    default=".",
    help="Directory for the temporary restore. Must have enough free space for the entire backup.  "
    "[default: current directory]",
)
def drill_command(file: Path, key_file: BinaryIO | None, directory: Path) -> None:
    """Test a backup by restoring it to a temporary directory and verifying the restored log.

    The restored files are deleted afterwards, and the command is safe to run while a controller is running. Scheduled
    backups are tested this way automatically.

    \b
    souverix-controller restore-drill global.tar --in /var/tmp
    """
    os.nice(10)
    with exit_on_error(), file.open("rb") as backup_file:
        reader = BackupReader(backup_file, read_key_file(key_file))
        with show_progress("running test restore", file) as progress:
            asyncio.run(run_test_restore(reader, directory, progress))
        click.echo(f"{file} can be restored: {format_backup_summary(reader.manifest)}")


def read_key_file(file: BinaryIO | None) -> EncryptionKey | None:
    """Reads the key from --key-file, if given. Raises `TrustError` if the key is invalid."""
    return read_key(file.read(MAX_KEY_BYTES + 1)) if file is not None else None


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Prints a one-line message and exits with status 1 if the block raises an error that an operator can fix."""
    try:
        yield
    except _OPERATOR_ERRORS as error:
        click.echo(f"souverix-controller: {error}", err=True)
        sys.exit(1)


@contextmanager
def show_progress(label: str, file: Path) -> Iterator[Callable[[int], None]]:
    """Shows a progress bar for reading `file`. Prints only the label if stderr is not a terminal."""
    with click.progressbar(length=file.stat().st_size, label=label, file=sys.stderr) as bar:
        yield bar.update
