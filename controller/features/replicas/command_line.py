"""`souverix-controller move-log`."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import sys
from pathlib import Path

import click

from controller.config.editing import with_settings
from controller.config.file import load_config
from controller.config.sections import ConfigError, ControllerConfig
from controller.config.service import find_service
from controller.eventlog.errors import LogError
from controller.features.replicas.moving import MOVED_SUFFIX, move_log
from controller.readmodel.store.connections import StoreInUse
from souverix.settings.addresses import join_host_port, parse_host
from souverix.trust.durable_files import sync_directory, write_durably

#: Commits between two lines about the progress: about ten seconds of work.
PROGRESS_COMMITS = 50_000


@click.command("move-log")
@click.option("--config", "path", type=click.Path(path_type=Path), required=True)
@click.option(
    "--member-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Move it to an etcd cluster that the replicas run themselves, and write that into [log]. Its members reach "
    "each other at this port, such as 7445.",
)
@click.option(
    "--etcd-binary", default=None, help="etcd to start where no endpoints are configured."
)
def move_log_command(path: Path, member_port: int | None, etcd_binary: str | None) -> None:
    """Move the log from SQLite, or from the controller's own single etcd, to an etcd that replicas can share.

    Stop the controller first. Give --member-port, or write the endpoints of your etcd into [log]. The copy is verified,
    and the old log cannot be served afterwards. A prefix that holds another log is refused. Repeat the command if it
    was interrupted.

    \b
    souverix-controller move-log --config /etc/souverix/zone-1.toml --member-port 7445
    """
    os.umask(0o077)
    copied = 0

    def progress(commits: int) -> None:
        nonlocal copied
        copied += commits
        if copied % PROGRESS_COMMITS < commits:
            click.echo(f"{copied} commits are copied", err=True)

    try:
        config = load_config(path)
        changes = _member_settings(config, member_port) if member_port else {}
        # Prepared first: nothing may fail between the move and these settings.
        text = with_settings(path.read_text(), {"log": changes}) if changes else ""
        binary = etcd_binary or config.log.etcd_binary
        log = dataclasses.replace(config.log, etcd_binary=binary, **changes)  # type: ignore[arg-type]
        data_dir = config.controller.data_dir
        with find_service(path).as_user():
            moved = asyncio.run(move_log(dataclasses.replace(config, log=log), progress))
        if changes:
            _replace(path.resolve(), text)
    except StoreInUse:
        click.echo("souverix-controller: the controller runs: stop it first", err=True)
        sys.exit(1)
    except (ConfigError, LogError, OSError) as error:
        click.echo(f"souverix-controller: {error}", err=True)
        sys.exit(1)
    click.echo(
        f"the log is in etcd, verified up to commit {moved.heads[1].next_offset}. Start the controller; then "
        f"{data_dir / moved.source}{MOVED_SUFFIX} can be deleted"
    )


def _member_settings(config: ControllerConfig, port: int) -> dict[str, str]:
    """Returns the settings of [log] for a member. Raises `ConfigError`."""
    host = parse_host(config.listen.advertised(config.listen.address))
    if not host:
        raise ConfigError("set listen.host to the name by which the other replicas reach this one")
    if config.log.endpoints:
        raise ConfigError("[log] names the endpoints of an etcd: leave them out, or --member-port")
    address = join_host_port(host, str(port))
    if config.log.member_address not in ("", address):
        raise ConfigError(f"log.member_address is {config.log.member_address}, and cannot change")
    return {"kind": "etcd", "member_address": address}


def _replace(path: Path, text: str) -> None:
    """Replaces the content of a file, and keeps its owner and mode. Raises `OSError`."""
    before, draft = path.stat(), path.with_name(f".{path.name}.new")
    write_durably(draft, text.encode())
    os.chown(draft, before.st_uid, before.st_gid)
    draft.chmod(before.st_mode & 0o777)
    draft.replace(path)
    sync_directory(path.parent)
