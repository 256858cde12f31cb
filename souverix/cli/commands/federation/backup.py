"""Backups of a controller: made by the controller, and written and verified here.

A restore needs the controller's host, not a running controller: `souverix-controller restore`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import click
from rich.filesize import decimal

from souverix.cli.commands.federation.bundle import FILES, new_file, plain_name
from souverix.cli.errors import NotIntact
from souverix.cli.options import FILE, reason_of_calls
from souverix.cli.output.times import format_time
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput, ClientError
from souverix.formats.backup import keys
from souverix.formats.backup.layout import BackupEncrypted, BackupRefused, file_name
from souverix.formats.backup.reader import BackupReader
from souverix.formatting import counted
from souverix.settings.options import option
from souverix.trust.bounded_files import read_bounded
from souverix.trust.errors import KeyUnreadable
from souverix.trust.files import write_file
from souverix.trust.keys import MAX_KEY_BYTES, EncryptionKey
from souverix.v1 import backup_pb2

group = Verbs(
    "backup",
    help="Create and verify backups of a controller.\n\n"
    "A backup is one file with all that a controller needs to start again on an empty host. "
    "To restore one, run `souverix-controller restore` on the controller's host. For backups on a schedule, set"
    " backup.directory in the controller's configuration.\n\n"
    "\b\n"
    "Once, on another host than the controller:\n"
    "  souverixctl backup new-key backup-key.txt     # its public key: backup.encrypt_to of the controller\n"
    "Then:\n"
    "  souverixctl backup create --out /mnt/backups\n"
    "  souverixctl backup verify /mnt/backups/* --key-file backup-key.txt",
)

_file = click.argument("path", metavar="FILE", type=FILE)
_key = option(
    "--key-file FILE", "Private key of the backup, if it is encrypted.", "key_file", type=FILE
)


def _read_recipient(text: str) -> bytes:
    """Parses a public key. Raises BadInput."""
    try:
        return keys.parse_recipient(text)
    except KeyUnreadable as error:
        # The text is not shown: it may be a private key.
        raise BadInput(
            "--encrypt-to is not a public key",
            "give one that begins with age1, as `backup new-key` prints it",
        ) from error


@group.command("create")
@option(
    "--out PATH",
    "File to write, or a directory, in which the file is named after the controller and the time.",
    "path",
    default=".",
    type=FILE,
)
@option(
    "--encrypt-to KEY",
    "Encrypt it for this public key (age1…). Default: backup.encrypt_to of the controller.",
    "recipient",
    type=_read_recipient,
)
@option("--without-payloads", "Leave out the payloads that were uploaded to the controller.")
@reason_of_calls
def create(session: Session, path: Path, recipient: bytes | None, without_payloads: bool) -> None:
    """Back up the controller that you ask, while it works: event log, archive, blobs, payloads, configuration, keys,
    certificates.

    Private keys and passwords are included only if the backup is encrypted for the key in backup.encrypt_to of the
    controller's configuration. Otherwise they are left out, and listed.

    \b
    souverixctl backup create
    souverixctl backup create --out /mnt/backups/global.tar --without-payloads
    """
    request = backup_pb2.ExportBackupRequest(
        recipient_public_key=recipient or b"", without_payloads=without_payloads
    )
    replies = session.connection.stream(request)
    first = next(replies, None)
    if first is None or not first.HasField("backup"):
        raise ClientError("the controller did not begin the backup", "try again")
    backup = first.backup
    if path.is_dir():
        path /= plain_name(file_name(backup))
    _write(session, replies, backup, path)
    _show(session, path, backup)
    key = " --key-file KEY" if backup.HasField("encryption") else ""
    session.output.note(
        f"{decimal(path.stat().st_size)}; verify it: souverixctl backup verify {path}{key}"
    )


def _write(
    session: Session,
    replies: Iterator[backup_pb2.ExportBackupResponse],
    backup: backup_pb2.Backup,
    path: Path,
) -> None:
    """Writes a backup. The file gets its name when it is complete. Raises BadInput, ClientError, NotIntact."""
    hasher, is_complete = hashlib.sha256(), False
    with (
        new_file(path, private=True, advice="move the file, or choose another --out") as file,
        session.output.progress() as progress,
    ):
        task = progress.add_task(path.name, total=backup.estimated_bytes or None)
        for reply in replies:
            hasher.update(reply.data)
            file.write(reply.data)
            progress.advance(task, len(reply.data))
            if reply.HasField("sha256"):
                is_complete = True
                if reply.sha256 != hasher.digest():
                    raise NotIntact("the backup was changed on its way", "create it again")
        if not is_complete:
            raise ClientError("the controller ended the backup before it was complete", "try again")


@group.command("inspect", short_help="Show what backups say about themselves. Works offline.")
@FILES
@_key
def inspect(session: Session, files: Sequence[Path], key_file: Path | None) -> None:
    """Show what backups say about themselves: controller, time, content, and what is not in them.

    Nothing is verified.

    \b
    souverixctl backup inspect /mnt/backups/global-control-r1-20270102T030405Z.tar
    """
    for path in files:
        with _opened(path, key_file) as reader:
            _show(session, path, reader.manifest)


@group.command("verify", short_help="Verify whole backups offline.")
@FILES
@_key
def verify(session: Session, files: Sequence[Path], key_file: Path | None) -> None:
    """Verify that backups are complete and undamaged, and that the key opens them. Exit code 8: one is not.

    To test the restore itself, run `souverix-controller restore-drill`.

    \b
    souverixctl backup verify global-control-r1-20270102T030405Z.tar.age --key-file backup-key.txt
    """
    for path in files:
        with _opened(path, key_file) as reader, session.output.progress() as progress:
            task = progress.add_task(path.name, total=path.stat().st_size)
            for member in reader.members():
                for piece in member.pieces:
                    progress.advance(task, len(piece))
        _show(session, path, reader.manifest)
        session.output.note(f"{path} is intact")


@group.command(
    "decrypt", short_help="Write an encrypted backup as a plain tar archive. Works offline."
)
@_file
@_key
@option(
    "--out FILE", "File to write. It will contain private keys.", "target", type=FILE, required=True
)
def decrypt(session: Session, path: Path, key_file: Path | None, target: Path) -> None:
    """Write an encrypted backup as a plain tar archive, for example to take a single file from it.

    `age --decrypt` does the same.

    \b
    souverixctl backup decrypt global.tar.age --key-file backup-key.txt --out global.tar
    tar --extract --to-stdout --file global.tar files/configuration
    """
    with _opened(path, key_file) as reader, new_file(target, private=True) as file:
        file.writelines(reader.archive())
    session.output.line(f"{target} is written")


@group.command("new-key")
@_file
def new_key(session: Session, path: Path) -> None:
    """Write a new private key for backups to FILE, and print its public key, for backup.encrypt_to of controllers.

    Do this on another host than the controller's, and keep a copy of the file: nobody can open the backups without it.

    \b
    souverixctl backup new-key /media/safe/backup-key.txt
    """
    key = EncryptionKey.generate()
    write_file(path, keys.key_file(key), private=True, replace=False)
    session.output.line(keys.format_recipient(key.public_key().public_bytes_raw()))
    session.output.note(f"the private key is in {path}")


@contextmanager
def _opened(path: Path, key_file: Path | None) -> Iterator[BackupReader]:
    """Opens a backup. Raises BadInput, NotIntact, KeyUnreadable and OSError."""
    key = keys.read_key(read_bounded(key_file, MAX_KEY_BYTES)) if key_file else None
    with path.open("rb") as file:
        try:
            yield BackupReader(file, key)
        except BackupEncrypted as error:
            raise BadInput(
                f"{path} is encrypted", "give the private key with --key-file"
            ) from error
        except BackupRefused as error:
            raise NotIntact(f"{path}: {error}") from error


def _show(session: Session, path: Path, backup: backup_pb2.Backup) -> None:
    """Prints what a backup holds."""
    if not session.output.is_table:
        session.output.stream_message(backup)
        return
    encrypted = "not encrypted"
    if backup.HasField("encryption"):
        encrypted = f"encrypted for {backup.encryption.recipient}"
        if not backup.encryption.recipient:
            encrypted = "encrypted in a format that only the controller's release reads"
    session.output.line(str(path))
    session.output.line(
        f"  {backup.controller} ({backup.domain}), replica {backup.replica}, release {backup.release}"
    )
    session.output.line(f"  made {format_time(backup.create_time)}, {encrypted}")
    session.output.line(
        f"  event log with {counted(backup.commits, 'commit')}, {counted(backup.blobs, 'piece')} of blobs,"
        f" {counted(backup.payloads, 'payload')}"
    )
    session.output.line(f"  files: {', '.join(backup.files) or 'none'}")
    for each in backup.omissions:
        session.output.line(f"  not in it: {each.subject} ({each.reason})")
