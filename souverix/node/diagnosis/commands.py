"""The commands `check`, `doctor` and `support-bundle` of `souverix-node`."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import Any

import click

from souverix.diagnosis.options import bundle_options, doctor_options, show_and_exit
from souverix.diagnosis.redaction import WITHHELD, Redaction
from souverix.diagnosis.service import SETTINGS_DIRECTORY
from souverix.diagnosis.support_bundle import read_redacted_settings, write_bundle
from souverix.node.diagnosis.check import Installation, load, warnings_about
from souverix.node.diagnosis.doctor import examine
from souverix.node.diagnosis.pins import warnings_about_pins
from souverix.node.errors import AgentError, SettingsInvalid
from souverix.node.settings import Settings, split_addresses
from souverix.node.status import read_status
from souverix.node.storage.node_secrets import KEY_FILE
from souverix.settings.options import combined, option
from souverix.trust.errors import TrustError

DEFAULT_FILE = SETTINGS_DIRECTORY / "node.toml"

#: The unit that updates components, if the agent does not do it itself.
UPDATES_UNIT = "souverix-updates.service"

#: The field of a log line that quotes an updater, a script, a hook or a local program, up to the end of the line. These
#: can print the node's secret values, also earlier ones that nobody knows any more.
_QUOTED_OUTPUT = re.compile(
    r"( (?:update|inspect_failed|desired_state_not_applied|command_finished|step_postponed|wipe_failed"
    r"|event_write_failed) .*?\b(?:reason|cause|error|text)=).*"
)

_installation_options = combined(
    option(
        "--config FILE",
        f"Settings file of the agent, or of a relay. [{DEFAULT_FILE}, unless --controller is given]",
        type=click.Path(path_type=Path),
    ),
    option("--node ID", "As for `run`."),
    option(
        "--controller HOST:PORT[,…]",
        "As for `run`.",
        "controllers",
        multiple=True,
        callback=split_addresses,
    ),
    option("--tls DIR", "As for `run`."),
    option("--state-dir DIR", "As for `run`. [that of the package's service]"),
)


def _installation(config: Path | None, options: dict[str, Any]) -> Installation:
    return Installation.find(config or (None if options["controllers"] else DEFAULT_FILE), options)


@click.command("check")
@_installation_options
def check_command(config: Path | None, **options: Any) -> None:
    """Load the settings and their files as a start would, and say what is wrong.

    It changes nothing. Run by root, it has the rights of the service's user. It fails with the exit code of a start.
    """
    installation = _installation(config, options)
    with installation.service.as_user() as user:
        settings = load(installation).settings
        for each in (*warnings_about(settings), *warnings_about_pins(installation.file, settings)):
            click.echo(f"warning: {each.message}; {each.cure}", err=True)
    kind = "relay" if installation.is_relay else "node"
    click.echo(f"{kind} {settings.node}, loaded as user {user}")


@click.command("doctor")
@_installation_options
@doctor_options
def doctor_command(config: Path | None, timeout_s: float, as_json: bool, **options: Any) -> None:
    """Go along the path to the controller, and name the first thing that is wrong, with its cure.

    The steps are settings, name, route, proxy, TLS, clock, identity, role, and the running agent, which is not
    disturbed. Exit code 1: a step has failed.

    \b
      souverix-node doctor
      souverix-node doctor --config /etc/souverix/relay.toml
    """
    show_and_exit(examine(_installation(config, options), timeout_s), as_json)


@click.command("support-bundle")
@_installation_options
@bundle_options
def bundle_command(
    config: Path | None, out: Path | None, logs: list[str], timeout_s: float, **options: Any
) -> None:
    """Write settings, status, the result of `doctor`, logs and versions to one file, without secrets.

    \b
      souverix-node support-bundle --out edge-7.tar.gz
    """
    installation = _installation(config, options)
    redaction, service = Redaction(_QUOTED_OUTPUT), installation.service
    redaction.add_environment(service.environment)
    redaction.add_files([installation.state_dir / KEY_FILE])
    units = [service.unit] if service.unit else []
    with contextlib.suppress(SettingsInvalid):
        settings = installation.settings()
        redaction.add_files([settings.tls.key] if settings.tls else [])
        units += [UPDATES_UNIT] if units and settings.use_updater_service else []
    try:
        written = write_bundle(
            out,
            redaction,
            settings=read_redacted_settings(installation.file, Settings, redaction)
            if installation.file
            else {},
            status=_status(installation),
            findings=examine(installation, timeout_s),
            logs=[*units, *logs],
        )
    except OSError as error:
        raise click.ClickException(str(error)) from error
    click.echo(written)


def _status(installation: Installation) -> object:
    """Returns the status without the results of commands, which quote scripts and updaters."""
    try:
        with installation.service.as_user():
            nodes = read_status(installation.state_dir)
    except (AgentError, TrustError, OSError) as error:
        return {"error": str(error)}
    return [{**node, "newest_commands": WITHHELD} for node in nodes]
