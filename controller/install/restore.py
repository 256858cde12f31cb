"""`souverix-controller restore`.

Run by root, it writes the data with the rights of the service's user. That user has made the backup, so root writes
only beside the settings for it.
"""

from __future__ import annotations

import asyncio
from itertools import takewhile
from pathlib import Path
from typing import BinaryIO

import click

from controller.config.file import load_config
from controller.config.named_files import MOVES_SETTING, list_referenced_files
from controller.config.sections import ConfigError, ControllerConfig
from controller.config.service import service_of
from controller.eventlog.etcd.program import find_etcd
from controller.features.backup.command_line import (
    exit_on_error,
    file_argument,
    key_option,
    progress_of,
    read_key_file,
)
from controller.features.backup.making import MAX_FILE_BYTES
from controller.features.backup.restoring import (
    Restored,
    RestoreRefused,
    check,
    how_to_remove,
    restore,
    restore_moves,
    summary,
)
from controller.fleet.recovery import PREVIEW_COMMAND
from controller.install.host import (
    DATA_ROOT,
    let_service_read,
    make_for_service,
    make_public_directory,
    write_beside_settings,
)
from controller.replica.data_format import check_data_format
from souverix.diagnosis.service import Service, why_unwritable
from souverix.formats.backup.layout import FILES
from souverix.formats.backup.reader import BackupReader
from souverix.trust.durable_files import write_durably


@click.command("restore")
@file_argument
@click.option(
    "--config",
    "path",
    type=click.Path(path_type=Path),
    required=True,
    help="The controller's TOML file. If it does not exist, that of the backup is written there.",
)
@key_option
def restore_command(file: Path, path: Path, key_file: BinaryIO | None) -> None:
    """Restore a backup that `souverixctl backup create` or the schedule made.

    The backup is verified first. Then its log, blobs, payloads, keys and certificates are written to where the
    configuration says. The log may be of another kind than before: edit [log] in the configuration, and restore.

    Nothing is overwritten. If there is another log, the backup is refused. Run it on the host of each replica. Run by
    root, it has the rights of the service's user. Repeat it if it was interrupted.

    \b
    souverix-controller restore global.tar --config /etc/souverix/global.toml
    souverix-controller restore global.tar.age --key-file backup-key.txt --config /etc/souverix/global.toml
    """
    with exit_on_error(), file.open("rb") as opened:
        reader = BackupReader(opened, read_key_file(key_file))
        click.echo(summary(reader.manifest))
        with progress_of("verifying", file) as progress:
            configuration = check(reader, progress)
        if not path.exists():
            _write_settings(path, configuration)
        config, service = load_config(path), service_of(path)
        check_data_format(config.controller.data_dir)
        if config.log.is_supervised_etcd:
            with service.as_user():  # The backup names the executable, so root must not run it.
                find_etcd(config.log.etcd_binary)
        _prepare_directories(config, service)
        is_root = service.is_other_user
        with service.as_user(), progress_of("restoring", file) as progress:
            config = restore_moves(reader, config)
            named = list(list_referenced_files(config))
            own = [e for e in named if not (is_root and why_unwritable(e.path.parent))]
            restored = asyncio.run(restore(reader, config, progress, own))
        members = takewhile(lambda member: member.name.startswith(FILES), reader.members())
        files = {each.name.removeprefix(FILES): each.content(MAX_FILE_BYTES) for each in members}
        omitted = {omission.subject for omission in reader.manifest.omissions}
        for each in (each for each in named if each not in own):
            data = files.get(each.setting)
            if each.path.exists():
                restored.kept += [each] if data is not None else []
            elif data is None:
                restored.missing += (
                    [each] if not each.is_optional or each.setting in omitted else []
                )
            elif not write_beside_settings(each, data, path.absolute().parent, service.user_id):
                raise RestoreRefused(
                    f"{each.setting} names {each.path}, which root does not write for a backup: let the service's user "
                    "write its directory, or name a place beside the settings, and repeat this command"
                )
    _print_restored(restored, config)
    start = f"systemctl enable --now {service.unit.removesuffix('.service')}"
    click.echo(
        f"next step: {start if service.unit else f'souverix-controller run --config {path}'}"
    )


def _write_settings(path: Path, configuration: bytes | None) -> None:
    """Raises `ConfigError`, `OSError`."""
    if configuration is None:
        raise ConfigError(f"{path} does not exist, and the backup has no configuration")
    make_public_directory(path.parent)
    write_durably(path, configuration, replace=False)
    # In a directory of the service's user, the file could be a link by now.
    if (service := service_of(path)).is_other_user and not path.parent.stat().st_uid:
        let_service_read(path, service.user_id)
    click.echo(
        f"{path} is written: the configuration in the backup. Before the start, repeat later changes to it, such as a "
        "legal hold"
    )


def _prepare_directories(config: ControllerConfig, service: Service) -> None:
    """Makes the unit's directory, as its first start would. Raises `RestoreRefused` if the service cannot write."""
    if not service.is_other_user:
        return
    data_dir = config.controller.data_dir
    if service.unit and data_dir.is_relative_to(DATA_ROOT):
        make_for_service(DATA_ROOT, service.user_id)
        # `init` leaves the directory above to root, until the unit starts.
        if data_dir.parent == DATA_ROOT and data_dir.name != "..":
            make_for_service(data_dir, service.user_id)
    with service.as_user():
        for directory in (data_dir, config.archive_directory, config.blob_directory):
            if problem := why_unwritable(directory):
                raise RestoreRefused(
                    f"the controller keeps data in {directory}, but {problem}: make it for that user, and repeat this "
                    "command"
                )


def _print_restored(restored: Restored, config: ControllerConfig) -> None:
    if restored.later_commits:
        click.echo(
            f"the log was there already, with {restored.later_commits} later commits: it is not changed, and what was "
            f"missing beside it is restored. To go back to the backup, {how_to_remove(config)}, and restore again"
        )
    else:
        click.echo(
            "restored; the controller will fetch from its peers what it wrote after the backup"
        )
        catch_up = "it has caught up with its parent, or " if config.parent else ""
        click.echo(
            "existing join tokens are no longer valid\n"
            "certificates and roles that were revoked after the backup work again until a peer returns the revocation\n"
            "if the controller has children, it starts in recovery mode, and rejects new domain secrets and new "
            f"controllers until {catch_up}you confirm the membership. Review it with:\n  {PREVIEW_COMMAND}"
        )
    if config.log.member_address and not restored.later_commits:
        click.echo(
            "this replica is the first member of a new etcd cluster. Do not restore the others: let them join"
        )
    for each in (each for each in restored.kept if each.setting != MOVES_SETTING):
        click.echo(f"  {each.setting}: {each.path} was there, and is kept")
    for each in restored.missing:
        click.echo(f"  {each.setting}: {each.path} is missing, and not in the backup: put it there")
