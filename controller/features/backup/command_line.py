"""The commands that read backups on a controller's host: `souverix-controller restore` and `restore-drill`."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

import click

from controller.config.file import load_config
from controller.config.named_files import MOVES_SETTING
from controller.config.sections import ConfigError, ControllerConfig
from controller.eventlog.errors import LogError
from controller.features.backup.drill import rehearse
from controller.features.backup.restoring import (
    Restored,
    RestoreRefused,
    check,
    how_to_remove,
    restore,
    restore_moves,
    summary,
)
from controller.replica.blobs import BlobStoreError
from souverix.formats.backup.keys import read_key
from souverix.formats.backup.layout import BackupRefused
from souverix.formats.backup.reader import BackupReader
from souverix.payloads.errors import PayloadError
from souverix.trust.durable_files import write_durably
from souverix.trust.errors import TrustError
from souverix.trust.keys import MAX_KEY_BYTES, EncryptionKey

#: What can go wrong with a backup, its key, the configuration, or the disks. Each message says what to do.
_ERRORS = (
    BackupRefused, RestoreRefused, ConfigError, LogError, TrustError, BlobStoreError, PayloadError, OSError,
)  # fmt: skip

_file = click.argument("file", type=click.Path(path_type=Path))
_key = click.option(
    "--key-file",
    "key_file",
    type=click.File("rb"),
    help="File with the private key, if the backup is encrypted; - is stdin.",
)


@click.command("restore")
@_file
@click.option(
    "--config",
    "path",
    type=click.Path(path_type=Path),
    required=True,
    help="The controller's TOML file. If it does not exist, that of the backup is written there.",
)
@_key
def restore_command(file: Path, path: Path, key_file: BinaryIO | None) -> None:
    """Restore a backup that `souverixctl backup create` or the schedule made.

    The backup is verified first. Then its log, blobs, payloads, keys and certificates are written to where the
    configuration says. The log may be of another kind than before: edit [log] in the configuration, and restore.

    Nothing is overwritten. If there is another log, the backup is refused. Run it on the host of each replica, and give
    the files to the user of the controller. Repeat it if it was interrupted.

    \b
    souverix-controller restore global.tar --config /etc/souverix/global.toml
    souverix-controller restore global.tar.age --key-file backup-key.txt --config /etc/souverix/global.toml
    """
    with _exit_on_error(), file.open("rb") as opened:
        reader = BackupReader(opened, _read_key(key_file))
        click.echo(summary(reader.manifest))
        with _progress("verifying", file) as progress:
            configuration = check(reader, progress)
        if not path.exists():
            if configuration is None:
                raise ConfigError(f"{path} does not exist, and the backup has no configuration")
            path.parent.mkdir(parents=True, exist_ok=True)
            write_durably(path, configuration, replace=False)
            click.echo(
                f"{path} is written: the configuration in the backup. Before the start, repeat later changes to it,"
                " such as a legal hold"
            )
        config = restore_moves(reader, load_config(path))
        with _progress("restoring", file) as progress:
            restored = asyncio.run(restore(reader, config, progress))
    _print_restored(restored, config, path)


def _print_restored(restored: Restored, config: ControllerConfig, path: Path) -> None:
    if restored.later_commits:
        click.echo(
            f"the log was there already, with {restored.later_commits} later commits: it is not changed, and what was "
            f"missing beside it is restored. To go back to the backup, {how_to_remove(config)}, and restore again"
        )
    else:
        click.echo(
            "restored; the controller will fetch from its peers what it wrote after the backup"
        )
    if config.log.member_address and not restored.later_commits:
        click.echo(
            "this replica is the first member of a new etcd cluster. Do not restore the others: let them join"
        )
    for each in (each for each in restored.kept if each.setting != MOVES_SETTING):
        click.echo(f"  {each.setting}: {each.path} was there, and is kept")
    for each in restored.missing:
        click.echo(f"  {each.setting}: {each.path} is missing, and not in the backup: put it there")
    if os.geteuid() == 0:
        click.echo(
            "the files belong to root: if the controller has a user of its own, give them to it"
        )
    click.echo(f"next step: souverix-controller run --config {path}")


@click.command("restore-drill")
@_file
@_key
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
    with _exit_on_error(), file.open("rb") as opened:
        reader = BackupReader(opened, _read_key(key_file))
        with _progress("restoring on trial", file) as progress:
            asyncio.run(rehearse(reader, directory, progress))
        click.echo(f"{file} can be restored: {summary(reader.manifest)}")


def _read_key(file: BinaryIO | None) -> EncryptionKey | None:
    return read_key(file.read(MAX_KEY_BYTES + 1)) if file is not None else None


@contextmanager
def _exit_on_error() -> Iterator[None]:
    """Ends the program with a line about an error that an operator can correct."""
    try:
        yield
    except _ERRORS as error:
        click.echo(f"souverix-controller: {error}", err=True)
        sys.exit(1)


@contextmanager
def _progress(label: str, file: Path) -> Iterator[Callable[[int], None]]:
    """Shows how much of a file was read. Without a terminal, only the label is printed."""
    with click.progressbar(length=file.stat().st_size, label=label, file=sys.stderr) as bar:
        yield bar.update
