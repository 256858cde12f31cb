"""The `souverix-node check`, `doctor` and `support-bundle` commands."""

import contextlib
import os
import re
from pathlib import Path
from typing import Any

import click

from souverix.diagnosis.options import bundle_options, doctor_options, show_and_exit
from souverix.diagnosis.redaction import WITHHELD, Redaction
from souverix.diagnosis.service import SETTINGS_DIRECTORY
from souverix.diagnosis.support_bundle import read_redacted_settings, write_bundle
from souverix.node.diagnosis.check import Installation, find_config_warnings, find_pin_warnings, load_installation
from souverix.node.diagnosis.doctor import diagnose
from souverix.node.errors import AgentError, SettingsInvalid
from souverix.node.settings import Settings
from souverix.node.status import read_status
from souverix.node.storage.node_secrets import KEY_FILE
from souverix.node.updates.pin_files import pins_file_path
from souverix.settings.addresses import split_addresses
from souverix.settings.commands import StrictCommand
from souverix.settings.options import combined, option
from souverix.trust.errors import TrustError

DEFAULT_FILE = SETTINGS_DIRECTORY / "node.toml"

#: The updater service's systemd unit, used when the agent does not update components itself.
UPDATES_UNIT = "souverix-updates.service"

#: Matches a log field that quotes output from an updater, script, hook or local process, through the end of the line.
#: That output can contain secrets, including old values that can no longer be redacted by value.
_QUOTED_OUTPUT = re.compile(
    r"( (?:update|inspect_failed|desired_state_not_applied|command_finished|step_postponed|wipe_failed"
    r"|event_write_failed) .*?\b(?:reason|cause|error|text)=).*"
)

_installation_options = combined(
    option(
        "--config FILE",
        f"Agent or relay configuration file. [default: {DEFAULT_FILE}, unless --controller is set]",
        type=click.Path(path_type=Path),
    ),
    option("--node ID", "Node ID."),
    option(
        "--controller HOST:PORT[,…]",
        "Controller or relay addresses.",
        "controllers",
        multiple=True,
        callback=split_addresses,
    ),
    option("--tls DIR", "Directory that contains identity.pem and roots.pem."),
    option("--state-dir DIR", "State directory. [default: the packaged service's state directory]"),
)


def _find_installation(config: Path | None, options: dict[str, Any]) -> Installation:
    return Installation.find(config or (None if options["controllers"] else DEFAULT_FILE), options)


@click.command("check", cls=StrictCommand)
@_installation_options
def check_command(config: Path | None, **options: Any) -> None:
    """Validate the configuration and the files that it references.

    This command changes nothing. When run as root, it checks with the service user's permissions. On failure, it exits
    with the same code as a failed startup.
    """
    installation = _find_installation(config, options)
    with installation.service.as_user() as user:
        settings = load_installation(installation).settings
        for warning in (*find_config_warnings(settings), *find_pin_warnings(installation.file, settings)):
            click.echo(f"warning: {warning.message}; {warning.fix}", err=True)
        if installation.file and os.path.lexists(pins := pins_file_path(installation.file)):
            click.echo(f"pinned signers: {pins}")
    kind = "relay" if installation.is_relay else "node"
    click.echo(f"configuration of {kind} {settings.node} is valid (checked as user {user})")


@click.command("doctor", cls=StrictCommand)
@_installation_options
@doctor_options
def doctor_command(config: Path | None, timeout_s: float, as_json: bool, **options: Any) -> None:
    """Diagnose the connection to the controller and suggest a fix for the first problem found.

    Checks the configuration, DNS, routing, proxy, TLS, clock, identity, role and running agent, without disrupting the
    agent. Exits with code 1 if a check fails.

    \b
      souverix-node doctor
      souverix-node doctor --config /etc/souverix/relay.toml
    """
    show_and_exit(diagnose(_find_installation(config, options), timeout_s), as_json)


@click.command("support-bundle", cls=StrictCommand)
@_installation_options
@bundle_options
def bundle_command(config: Path | None, out: Path | None, logs: list[str], timeout_s: float, **options: Any) -> None:
    """Collect the configuration, status, `doctor` results, logs and versions in an archive, with secrets redacted.

    \b
      souverix-node support-bundle --out edge-7.tar.gz
    """
    installation = _find_installation(config, options)
    redaction, service = Redaction(_QUOTED_OUTPUT), installation.service
    redaction.add_environment(service.environment)
    redaction.add_files([installation.state_dir / KEY_FILE])
    units = [service.unit] if service.unit else []
    with contextlib.suppress(SettingsInvalid):
        settings = installation.read_settings()
        redaction.add_files([settings.tls.key] if settings.tls else [])
        units += [UPDATES_UNIT] if units and settings.use_updater_service else []
    try:
        bundle_path = write_bundle(
            out,
            redaction,
            settings=read_redacted_settings(installation.file, Settings, redaction) if installation.file else {},
            status=_read_redacted_status(installation),
            findings=diagnose(installation, timeout_s),
            logs=[*units, *logs],
        )
    except OSError as error:
        raise click.ClickException(str(error)) from error
    click.echo(bundle_path)


def _read_redacted_status(installation: Installation) -> object:
    """Returns the agent status without command results, which may contain script and updater output."""
    try:
        with installation.service.as_user():
            nodes = read_status(installation.state_dir)
    except (AgentError, TrustError, OSError) as error:
        return {"error": str(error)}
    return [{**node, "newest_commands": WITHHELD} for node in nodes]
