"""`souverix-controller move-log`."""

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
from controller.features.replicas.log_migration import MOVED_SUFFIX, move_log
from controller.readmodel.store.connections import StoreInUse
from souverix.dial.proxies import join_host_port
from souverix.files import sync_directory, write_durably
from souverix.inputs.text import decode_text
from souverix.settings.addresses import parse_host
from souverix.settings.commands import StrictCommand

#: Number of commits between progress messages (about ten seconds of work).
PROGRESS_COMMITS = 50_000


@click.command("move-log", cls=StrictCommand)
@click.option("--config", "path", type=click.Path(path_type=Path), required=True)
@click.option(
    "--member-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Move the log to an etcd cluster that the replicas run themselves, and update [log] in the "
    "configuration file. PORT is the etcd peer port, such as 7445.",
)
@click.option(
    "--etcd-binary", default=None, help="Path to the etcd binary, used if no external endpoints are configured."
)
def move_log_command(path: Path, member_port: int | None, etcd_binary: str | None) -> None:
    """Move the event log to an etcd cluster that several replicas can share.

    The source is SQLite or the controller's single-member etcd. Stop the controller first. Then either pass
    --member-port, or set log.endpoints to use your own etcd cluster.

    The copy is verified, and the old log is then disabled. The command fails if the etcd prefix already contains a
    different log. If it is interrupted, run it again.

    \b
    souverix-controller move-log --config /etc/souverix/zone-1.toml --member-port 7445
    """
    os.umask(0o077)
    copied = 0

    def progress(commits: int) -> None:
        nonlocal copied
        copied += commits
        if copied % PROGRESS_COMMITS < commits:
            click.echo(f"copied {copied} commits", err=True)

    try:
        config = load_config(path)
        changes = _member_settings(config, member_port) if member_port else {}
        # Prepare the new configuration first, so that this step cannot fail after the log has moved.
        text = with_settings(decode_text(path.read_bytes()), {"log": changes}) if changes else ""
        binary = etcd_binary or config.log.etcd_binary
        log = dataclasses.replace(config.log, etcd_binary=binary, **changes)  # type: ignore[arg-type]
        data_dir = config.controller.data_dir
        with find_service(path).as_user():
            moved = asyncio.run(move_log(dataclasses.replace(config, log=log), progress))
        if changes:
            _replace_file(path.resolve(), text)
    except StoreInUse:
        click.echo("souverix-controller: the controller is running; stop it first", err=True)
        sys.exit(1)
    except (ConfigError, LogError, OSError) as error:
        click.echo(f"souverix-controller: {error}", err=True)
        sys.exit(1)
    click.echo(
        f"moved the log to etcd and verified it up to commit {moved.heads[1].next_offset}. After "
        f"starting the controller, you can delete {data_dir / moved.source}{MOVED_SUFFIX}"
    )


def _member_settings(config: ControllerConfig, port: int) -> dict[str, str]:
    """Returns the [log] settings for running an etcd member. Raises `ConfigError` if they conflict with `config`."""
    host = parse_host(config.listen.advertised_address(config.listen.address))
    if not host:
        raise ConfigError("set listen.host to a host name or IP address that the other replicas can reach")
    if config.log.endpoints:
        raise ConfigError("--member-port cannot be used when log.endpoints is set")
    address = join_host_port(host, str(port))
    if config.log.member_address not in ("", address):
        raise ConfigError(f"log.member_address is already set to {config.log.member_address} and cannot be changed")
    return {"kind": "etcd", "member_address": address}


def _replace_file(path: Path, text: str) -> None:
    """Atomically replaces a file's contents, preserving its owner and mode. Raises `OSError` on failure."""
    old_stat, temp_path = path.stat(), path.with_name(f".{path.name}.new")
    write_durably(temp_path, text.encode())
    os.chown(temp_path, old_stat.st_uid, old_stat.st_gid)
    temp_path.chmod(old_stat.st_mode & 0o777)
    temp_path.replace(path)
    sync_directory(path.parent)
