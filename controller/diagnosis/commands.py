"""The commands `check`, `doctor` and `support-bundle` of `souverix-controller`."""

from __future__ import annotations

import contextlib
import os
import re
import sys
from pathlib import Path

import click
from google.protobuf.json_format import MessageToDict

from controller.config.file import load_config
from controller.config.named_files import list_referenced_files
from controller.config.sections import ConfigError, ControllerConfig
from controller.config.service import service_of
from controller.diagnosis.doctor import examine, load_as_service
from controller.eventlog.errors import LogError
from souverix.diagnosis.options import bundle_options, doctor_options, show_and_exit
from souverix.diagnosis.redaction import Redaction
from souverix.diagnosis.service import SETTINGS_DIRECTORY
from souverix.diagnosis.support_bundle import settings_in, write_bundle
from souverix.settings.options import option


def _only_controller(context: click.Context, parameter: click.Parameter, path: Path | None) -> Path:
    """Returns the given settings, or else those of this host's only controller. Raises `click.UsageError`."""
    if path is not None:
        return path
    found = [each for each in sorted(SETTINGS_DIRECTORY.glob("*.toml")) if _is_of_controller(each)]
    if len(found) != 1:
        names = ", ".join(each.name for each in found) or "no controller that you may read"
        raise click.UsageError(f"give --config: {SETTINGS_DIRECTORY} has the settings of {names}")
    return found[0]


def _is_of_controller(path: Path) -> bool:
    """Does not parse the file: these commands are needed most when it is broken."""
    try:
        return re.search(rb"(?m)^\s*\[controller]", path.read_bytes()) is not None
    except OSError:
        return False


_config_option = option(
    "--config FILE",
    "The replica's settings. [those of the only controller in /etc/souverix]",
    "path",
    type=click.Path(path_type=Path),
    callback=_only_controller,
)


@click.command("check")
@_config_option
def check_command(path: Path) -> None:
    """Load the settings and their files as a start would, and say what is wrong.

    Run it on the controller's host. It changes nothing, and works while the controller runs. Run by root, it has the
    rights of the service's user. Exit code 78: a start would fail.
    """
    try:
        loaded, *others = load_as_service(path, service_of(path))[1].findings
    except (ConfigError, LogError, OSError) as error:
        click.echo(f"souverix-controller: {error}", err=True)
        sys.exit(os.EX_CONFIG)
    for each in others:
        click.echo(f"{each.outcome}: {each.message}; {each.cure}".removesuffix("; "), err=True)
    click.echo(f"{path}: {loaded.message}")


@click.command("doctor")
@_config_option
@doctor_options
def doctor_command(path: Path, timeout_s: float, as_json: bool) -> None:
    """Test this replica and the path to its parent, and name the first thing that is wrong, with its cure.

    The steps are settings, event log, own listener, and then name, route, proxy, TLS, clock, identity and role at each
    address of the parent. The running controller is not disturbed. Exit code 1: a step has failed.

    \b
      souverix-controller doctor --config /etc/souverix/region-a.toml
    """
    show_and_exit(examine(path, service_of(path), timeout_s).findings, as_json)


@click.command("support-bundle")
@_config_option
@bundle_options
def bundle_command(path: Path, out: Path | None, logs: list[str], timeout_s: float) -> None:
    """Write settings, status, the result of `doctor`, logs and versions to one file, without secrets.

    \b
      souverix-controller support-bundle --config /etc/souverix/region-a.toml --out region-a.tar.gz
    """
    service, redaction = service_of(path), Redaction()
    redaction.add_environment(service.environment)
    with contextlib.suppress(ConfigError):
        redaction.add_files(
            each.path for each in list_referenced_files(load_config(path)) if each.is_secret
        )
    found = examine(path, service, timeout_s)
    answers = {"replica": found.status, "links": found.peers}
    try:
        written = write_bundle(
            out,
            redaction,
            settings=settings_in(path, ControllerConfig, redaction),
            status={name: each and MessageToDict(each) for name, each in answers.items()},
            findings=found.findings,
            logs=[*filter(None, [service.unit]), *logs],
        )
    except OSError as error:
        raise click.ClickException(str(error)) from error
    click.echo(written)
