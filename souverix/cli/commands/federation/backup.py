"""`souverixctl backup`. The controller produces a backup, and the CLI saves and verifies it locally.

Restores are done offline on the controller's host, with `souverix-controller restore`.
"""

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import click
from rich.filesize import decimal

from souverix.cli.commands.federation.bundle import create_file_atomically, files_argument, validate_file_name
from souverix.cli.errors import IntegrityError
from souverix.cli.options import FILE, metadata_reason_option
from souverix.cli.output.times import format_time
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput, ClientError
from souverix.formats.backup import keys
from souverix.formats.backup.layout import BackupEncrypted, InvalidBackup, file_name
from souverix.formats.backup.reader import BackupReader
from souverix.formatting import format_count
from souverix.settings.options import option
from souverix.trust.bounded_files import read_bounded
from souverix.trust.errors import KeyUnreadable
from souverix.trust.files import write_file
from souverix.trust.keys import MAX_KEY_BYTES, EncryptionKey
from souverix.v1 import backup_pb2

group = Verbs(
    "backup",
    help="Create and verify controller backups.\n\n"
    "A backup is a single file with everything needed to restore a controller on a new host. "
    "To restore it, run `souverix-controller restore` on that host. For scheduled backups, set"
    " backup.directory in the controller configuration.\n\n"
    "\b\n"
    "Generate a key once, on a host other than the controller's:\n"
    "  souverixctl backup new-key backup-key.txt     # prints the value for backup.encrypt_to\n"
    "Then create and verify backups:\n"
    "  souverixctl backup create --out /mnt/backups\n"
    "  souverixctl backup verify /mnt/backups/* --key-file backup-key.txt",
)

_file_argument = click.argument("path", metavar="FILE", type=FILE)
_key_file_option = option("--key-file FILE", "Private key for decrypting an encrypted backup.", "key_file", type=FILE)


def _parse_recipient(text: str) -> bytes:
    """Parses a public key. Raises BadInput."""
    try:
        return keys.parse_recipient(text)
    except KeyUnreadable as error:
        # Do not echo the value, in case the user passed a private key.
        raise BadInput(
            "--encrypt-to is not a valid public key", "use the key printed by `backup new-key`, which starts with age1"
        ) from error


@group.command("create")
@option(
    "--out PATH",
    "Output file or directory. In a directory, the file is named after the controller and the current time.",
    "path",
    default=".",
    type=FILE,
)
@option(
    "--encrypt-to KEY",
    "Encrypt the backup to this public key (age1…). Default: the controller's backup.encrypt_to setting.",
    "recipient",
    type=_parse_recipient,
)
@option("--without-payloads", "Exclude payloads that were uploaded to the controller.")
@metadata_reason_option
def create(session: Session, path: Path, recipient: bytes | None, without_payloads: bool) -> None:
    """Back up a running controller.

    The backup contains the event log, archive, blobs, payloads, configuration, keys and certificates. Private keys and
    passwords are included only if the backup is encrypted to the key in the controller's backup.encrypt_to setting.
    Otherwise they are listed as omitted.

    \b
    souverixctl backup create
    souverixctl backup create --out /mnt/backups/global.tar --without-payloads
    """
    request = backup_pb2.ExportBackupRequest(recipient_public_key=recipient or b"", without_payloads=without_payloads)
    replies = session.connection.stream(request)
    first_reply = next(replies, None)
    if first_reply is None or not first_reply.HasField("backup"):
        raise ClientError("the controller did not start the backup")
    backup = first_reply.backup
    if path.is_dir():
        path /= validate_file_name(file_name(backup))
    _save_backup(session, replies, backup, path)
    _show_manifest(session, path, backup)
    key_flag = " --key-file KEY" if backup.HasField("encryption") else ""
    session.output.note(
        f"wrote {decimal(path.stat().st_size)}; to verify the backup, run: souverixctl backup verify {path}{key_flag}"
    )


def _save_backup(
    session: Session, replies: Iterator[backup_pb2.ExportBackupResponse], backup: backup_pb2.Backup, path: Path
) -> None:
    """Saves a streamed backup atomically and checks its digest. Raises BadInput, ClientError or IntegrityError."""
    hasher, is_complete = hashlib.sha256(), False
    with (
        create_file_atomically(
            path, private=True, advice="move the existing file, or choose a different path with --out"
        ) as file,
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
                    raise IntegrityError(
                        "the backup was corrupted in transit: checksum mismatch", "create a new backup"
                    )
        if not is_complete:
            raise ClientError("the controller closed the stream before the backup was complete")


@group.command("inspect", short_help="Show backup metadata. Works offline.")
@files_argument
@_key_file_option
def inspect(session: Session, files: Sequence[Path], key_file: Path | None) -> None:
    """Show each backup's source controller, creation time, contents and omissions.

    This command does not verify the backups.

    \b
    souverixctl backup inspect /mnt/backups/global-control-r1-20270102T030405Z.tar
    """
    for path in files:
        with _open_backup(path, key_file) as reader:
            _show_manifest(session, path, reader.manifest)


@group.command("verify", short_help="Verify the integrity of backups. Works offline.")
@files_argument
@_key_file_option
def verify(session: Session, files: Sequence[Path], key_file: Path | None) -> None:
    """Verify that backups are complete, intact and can be decrypted. Exits with code 8 if verification fails.

    To test an actual restore, run `souverix-controller restore-drill`.

    \b
    souverixctl backup verify global-control-r1-20270102T030405Z.tar.age --key-file backup-key.txt
    """
    for path in files:
        with _open_backup(path, key_file) as reader, session.output.progress() as progress:
            task = progress.add_task(path.name, total=path.stat().st_size)
            for member in reader.members():
                for chunk in member.chunks:
                    progress.advance(task, len(chunk))
        _show_manifest(session, path, reader.manifest)
        session.output.note(f"{path} is intact")


@group.command("decrypt", short_help="Decrypt a backup to a tar archive. Works offline.")
@_file_argument
@_key_file_option
@option("--out FILE", "Output file. It will contain private keys.", "target", type=FILE, required=True)
def decrypt(session: Session, path: Path, key_file: Path | None, target: Path) -> None:
    """Decrypt a backup to a tar archive, for example to extract a single file.

    This is equivalent to `age --decrypt`.

    \b
    souverixctl backup decrypt global.tar.age --key-file backup-key.txt --out global.tar
    tar --extract --to-stdout --file global.tar files/configuration
    """
    with _open_backup(path, key_file) as reader, create_file_atomically(target, private=True) as file:
        file.writelines(reader.archive())
    session.output.line(f"wrote {target}")


@group.command("new-key")
@_file_argument
def new_key(session: Session, path: Path) -> None:
    """Generate a backup encryption key.

    Writes the private key to FILE and prints the public key, for use in a controller's backup.encrypt_to setting. Run
    this on a host other than the controller's, and keep a copy of FILE. Backups cannot be decrypted without it.

    \b
    souverixctl backup new-key /media/safe/backup-key.txt
    """
    key = EncryptionKey.generate()
    write_file(path, keys.format_key_file(key), private=True, replace=False)
    session.output.line(keys.format_recipient(key.public_key().public_bytes_raw()))
    session.output.note(f"private key written to {path}")


@contextmanager
def _open_backup(path: Path, key_file: Path | None) -> Iterator[BackupReader]:
    """Opens a backup. Raises BadInput, IntegrityError, KeyUnreadable and OSError."""
    key = keys.read_key(read_bounded(key_file, MAX_KEY_BYTES)) if key_file else None
    with path.open("rb") as file:
        try:
            yield BackupReader(file, key)
        except BackupEncrypted as error:
            raise BadInput(f"{path} is encrypted", "pass the private key with --key-file") from error
        except InvalidBackup as error:
            raise IntegrityError(f"{path}: {error}") from error


def _show_manifest(session: Session, path: Path, backup: backup_pb2.Backup) -> None:
    """Prints a backup's manifest."""
    if not session.output.is_table:
        session.output.stream_message(backup)
        return
    encryption_status = "not encrypted"
    if backup.HasField("encryption"):
        encryption_status = f"encrypted for {backup.encryption.recipient}"
        if not backup.encryption.recipient:
            encryption_status = "encrypted in a format specific to the controller's version"
    session.output.line(str(path))
    session.output.line(f"  {backup.controller} ({backup.domain}), replica {backup.replica}, release {backup.release}")
    session.output.line(f"  created {format_time(backup.create_time)}, {encryption_status}")
    session.output.line(
        f"  event log with {format_count(backup.commits, 'commit')}, "
        f"{format_count(backup.blobs, 'blob chunk')}, {format_count(backup.payloads, 'payload')}"
    )
    session.output.line(f"  files: {', '.join(backup.files) or 'none'}")
    for omission in backup.omissions:
        session.output.line(f"  omitted: {omission.subject} ({omission.reason})")
