"""`souverix-controller restore`: restores a controller from a backup.

When run as root, the command writes data as the service user. That user created the backup, so its contents are
untrusted, and root itself writes files only to the configuration directory.
"""

import asyncio
import os
from itertools import takewhile
from pathlib import Path
from typing import Any, BinaryIO

import click

from controller.config.file import load_config
from controller.config.referenced_files import MOVES_SETTING, list_referenced_files
from controller.config.sections import ConfigError, ControllerConfig
from controller.config.service import find_service
from controller.eventlog.etcd.executable import find_etcd
from controller.features.backup.builder import MAX_FILE_BYTES
from controller.features.backup.command_line import exit_on_error, key_option, read_key_file, show_progress
from controller.features.backup.restoring import (
    RestoreRejected,
    RestoreResult,
    format_backup_summary,
    log_removal_instructions,
    restore,
    restore_moves,
    verify_backup,
)
from controller.install.host import (
    grant_service_read_access,
    make_public_directory,
    make_unit_data_directory,
    write_to_config_dir,
)
from controller.install.root_replacement import KeyReplacement
from controller.pki.credentials import load_signer
from controller.pki.restore_proof import compute_restore_proof
from controller.replica.continuity import IncarnationFile
from controller.replica.data_format import check_data_format
from federation.state.recovery import PREVIEW_COMMAND
from souverix.diagnosis.service import Service, explain_unwritable
from souverix.files import write_durably
from souverix.formats.backup.layout import FILES
from souverix.formats.backup.reader import BackupReader
from souverix.settings.commands import StrictCommand
from souverix.settings.options import option


@click.command("restore", cls=StrictCommand)
@click.argument("file", type=click.Path(path_type=Path), required=False)
@click.option(
    "--config",
    "path",
    type=click.Path(path_type=Path),
    required=True,
    help="The controller's configuration file. If it does not exist, it is restored from the backup.",
)
@key_option
@click.option(
    "--print-proof",
    is_flag=True,
    help="Restore nothing, and print the running controller's proof for `souverixctl --restore-proof`.",
)
@click.option(
    "--replace-keys",
    is_flag=True,
    help="Give the root controller new keys, and invalidate all its writes since the backup. Use this "
    "if its keys were stolen or lost. Requires the offline keys.",
)
@option(
    "--root-key FILE",
    "With --replace-keys: the current root key.",
    type=click.Path(path_type=Path),
    default="offline/root-key.pem",
)
@option(
    "--root-chain FILE",
    "With --replace-keys: the root key chain, if the root key has been rotated.",
    type=click.Path(path_type=Path),
)
@option(
    "--ca-dir DIR",
    "With --replace-keys: the directory of the current root CA.",
    type=click.Path(path_type=Path),
    default="offline",
)
@option(
    "--passphrase-file FILE",
    "With --replace-keys: the passphrase of the offline keys. Default: prompt for it.",
    type=click.File("rb"),
)
def restore_command(
    file: Path | None, path: Path, key_file: BinaryIO | None, print_proof: bool, replace_keys: bool, **offline_keys: Any
) -> None:
    """Restore a controller from a manual or scheduled backup.

    Verifies the backup, then writes its event log, blobs, payloads, keys and certificates to the configured locations.
    To switch to another log backend, edit [log] in the configuration file before restoring.

    Existing data is never overwritten, and the restore fails if a different event log already exists. Run the command
    on each replica's host. When run as root, it uses the service user's permissions. If it is interrupted, run it
    again.

    \b
    souverix-controller restore global.tar --config /etc/souverix/global.toml
    souverix-controller restore global.tar.age --key-file backup-key.txt --config /etc/souverix/global.toml
    souverix-controller restore --print-proof --config /etc/souverix/global.toml
    """
    if print_proof == (file is not None):
        raise click.UsageError("specify either a backup file or --print-proof")
    if file is None:
        with exit_on_error():
            click.echo(_read_restore_proof(path))
        return
    with exit_on_error(), file.open("rb") as backup_file:
        reader = BackupReader(backup_file, read_key_file(key_file))
        click.echo(format_backup_summary(reader.manifest))
        with show_progress("verifying", file) as progress:
            configuration = verify_backup(reader, progress)
        if not path.exists():
            _restore_config(path, configuration)
        config, service = load_config(path), find_service(path)
        check_data_format(config.controller.data_dir)
        if config.log.is_supervised_etcd:
            with service.as_user():  # The path comes from the backup, so never run it as root.
                find_etcd(config.log.etcd_binary)
        replacement = KeyReplacement(config, **offline_keys) if replace_keys else None
        _prepare_directories(config, service)
        is_root = service.is_other_user
        with service.as_user(), show_progress("restoring", file) as progress:
            config = restore_moves(reader, config)
            referenced_files = list(list_referenced_files(config))
            writable_files = [
                candidate
                for candidate in referenced_files
                if not (is_root and explain_unwritable(candidate.path.parent))
            ]
            restore_result = asyncio.run(restore(reader, config, progress, writable_files))
        members = takewhile(lambda member: member.name.startswith(FILES), reader.members())
        files = {member.name.removeprefix(FILES): member.content(MAX_FILE_BYTES) for member in members}
        omitted_settings = {omission.subject for omission in reader.manifest.omissions}
        for target in (entry for entry in referenced_files if entry not in writable_files):
            data = files.get(target.setting)
            if target.path.exists():
                restore_result.existing_files += [target] if data is not None else []
            elif data is None:
                restore_result.missing_files += (
                    [target] if not target.is_optional or target.setting in omitted_settings else []
                )
            elif not write_to_config_dir(target, data, path.absolute().parent, service.user_id):
                raise RestoreRejected(
                    f"{target.setting} refers to {target.path}, which is unsafe to restore as root; make "
                    "its directory writable by the service user or choose a path in the "
                    "configuration directory, then rerun this command"
                )
        if replacement is None:
            _print_restore_result(restore_result, config)
        elif restore_result.later_commits:
            raise RestoreRejected(
                "no keys were replaced, because the event log has commits that are newer than the "
                f"backup; {log_removal_instructions(config)}, and run this command again"
            )
        else:
            replacement.run(reader.manifest, service)
            click.echo(
                "restored with new keys; this controller's writes since the backup, its join tokens "
                "and its users' certificates are no longer valid\nonce it is running, issue a certificate "
                "with `souverix-controller issue-user`, and list the revocations to repeat with:\n  "
                f"{PREVIEW_COMMAND}\nadd other replicas with `join`, or from a new backup"
            )
    _print_file_notes(restore_result)
    start_command = f"systemctl enable --now {service.unit.removesuffix('.service')}"
    click.echo(f"next step: {start_command if service.unit else f'souverix-controller run --config {path}'}")


def _read_restore_proof(path: Path) -> str:
    """Computes the restore proof from a replica's files. Raises `RestoreRejected`, `ConfigError` or `OSError`."""
    config = load_config(path)
    with find_service(path).as_user():
        stored = IncarnationFile(config.controller.data_dir).load()
        if stored.has_ended or not stored.incarnation:
            raise RestoreRejected("there is no restore proof yet; start this replica first")
        return compute_restore_proof(load_signer(config).storage_key, stored.incarnation)


def _restore_config(path: Path, configuration: bytes | None) -> None:
    """Writes the configuration file from the backup. Raises `ConfigError` or `OSError`."""
    if configuration is None:
        raise ConfigError(f"{path} does not exist, and the backup has no configuration")
    make_public_directory(path.parent)
    write_durably(path, configuration, replace=False)
    # Change permissions only in a root-owned directory. Elsewhere, the service user could swap in a symlink.
    if (service := find_service(path)).is_other_user and not path.parent.stat().st_uid:
        grant_service_read_access(path, service.user_id)
    click.echo(
        f"restored {path} from the backup. Before starting the controller, reapply any later "
        "configuration changes, such as a legal hold"
    )


def _prepare_directories(config: ControllerConfig, service: Service) -> None:
    """Creates the data directory as systemd would. Raises `RestoreRejected` if the service cannot write its data."""
    if not service.is_other_user:
        return
    data_dir = config.controller.data_dir
    make_unit_data_directory(data_dir, service)
    with service.as_user():
        for directory in (data_dir, config.archive_directory, config.blob_directory):
            if problem := explain_unwritable(directory):
                raise RestoreRejected(
                    f"cannot use data directory {directory}: {problem}; create it with the service "
                    "user as the owner and rerun this command"
                )


def _print_restore_result(restore_result: RestoreResult, config: ControllerConfig) -> None:
    if restore_result.later_commits:
        click.echo(
            f"the event log already exists and has {restore_result.later_commits} commits newer than the "
            "backup, so only missing files were restored. To roll back to the backup, "
            f"{log_removal_instructions(config)}, and restore again"
        )
    else:
        click.echo("restored; the controller will recover events written after the backup from its peers")
        catch_up = "it has caught up with its parent, or " if config.parent else ""
        click.echo(
            "existing join tokens are no longer valid\ncertificates and roles that were revoked "
            "after the backup are valid again until the revocation is recovered from a peer\nif the "
            "controller has children, it starts in recovery mode, and rejects new domains, controllers and "
            f"domain secrets until {catch_up}you confirm the membership. Review it with:\n  "
            f"{PREVIEW_COMMAND}\nuntil then, adding users, roles, replicas or controllers requires the "
            "restore proof, as does the confirmation. Once the controller is running, print it with:\n  "
            "souverix-controller restore --print-proof --config FILE"
        )
        if config.parent:
            click.echo(
                "nodes that were changed after the backup are held, and get no updates to the changed components until "
                "the controller has caught up with its parent. Across an air gap, run this command at the parent, and "
                f"import the bundle here:\n  souverixctl bundle export --to {config.controller.domain} --full --out DIR"
            )
    if config.log.member_address and not restore_result.later_commits:
        click.echo(
            "this replica is the first member of a new etcd cluster. Add the other replicas with "
            "`join` instead of restoring them"
        )


def _print_file_notes(restore_result: RestoreResult) -> None:
    for file in (entry for entry in restore_result.existing_files if entry.setting != MOVES_SETTING):
        click.echo(f"  {file.setting}: kept the existing file {file.path}")
    for file in (entry for entry in restore_result.missing_files if not os.path.lexists(entry.path)):
        click.echo(f"  {file.setting}: {file.path} is missing and is not in the backup; restore it manually")
    for name in sorted(restore_result.unknown_members):
        click.echo(f"  {name}: not restored, because only a newer release can read this part of the backup")
