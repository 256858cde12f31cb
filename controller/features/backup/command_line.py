"""`souverix-controller restore-drill`, and what it shares with `restore`."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

import click

from controller.config.sections import ConfigError
from controller.eventlog.errors import LogError
from controller.features.backup.drill import rehearse
from controller.features.backup.restoring import (
    RestoreRefused,
    summary,
)
from controller.replica.blobs import BlobStoreError
from souverix.formats.backup.keys import read_key
from souverix.formats.backup.layout import InvalidBackup
from souverix.formats.backup.reader import BackupReader
from souverix.payloads.errors import PayloadError
from souverix.trust.errors import TrustError
from souverix.trust.keys import MAX_KEY_BYTES, EncryptionKey

#: What can go wrong with a backup, its key, the configuration, or the disks. Each message says what to do.
_ERRORS = (
    InvalidBackup, RestoreRefused, ConfigError, LogError, TrustError, BlobStoreError, PayloadError, OSError,
)  # fmt: skip

file_argument = click.argument("file", type=click.Path(path_type=Path))
key_option = click.option(
    "--key-file",
    "key_file",
    type=click.File("rb"),
    help="File with the private key, if the backup is encrypted; - is stdin.",
)


@click.command("restore-drill")
@file_argument
@key_option
@click.option(
    "--in",
    "directory",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    default=".",
    help="Where to restore it for a moment. It needs room for the whole backup.  [default: here]",
)
def drill_command(file: Path, key_file: BinaryIO | None, directory: Path) -> None:
    """Restore a backup on trial, read the restored log to its end, and delete everything again.

    It changes nothing else, and can run beside a controller. Scheduled backups are tested like this automatically.

    \b
    souverix-controller restore-drill global.tar --in /var/tmp
    """
    os.nice(10)
    with exit_on_error(), file.open("rb") as opened:
        reader = BackupReader(opened, read_key_file(key_file))
        with progress_of("restoring on trial", file) as progress:
            asyncio.run(rehearse(reader, directory, progress))
        click.echo(f"{file} can be restored: {summary(reader.manifest)}")


def read_key_file(file: BinaryIO | None) -> EncryptionKey | None:
    """Returns the key of --key-file, if that is given. Raises `TrustError`."""
    return read_key(file.read(MAX_KEY_BYTES + 1)) if file is not None else None


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Ends the program with a line about an error that an operator can correct."""
    try:
        yield
    except _ERRORS as error:
        click.echo(f"souverix-controller: {error}", err=True)
        sys.exit(1)


@contextmanager
def progress_of(label: str, file: Path) -> Iterator[Callable[[int], None]]:
    """Shows how much of a file was read. Without a terminal, only the label is printed."""
    with click.progressbar(length=file.stat().st_size, label=label, file=sys.stderr) as bar:
        yield bar.update
