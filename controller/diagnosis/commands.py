"""Command-line entry points for `souverix-controller check`, `doctor` and `support-bundle`."""

import contextlib
import os
import re
import sys
from pathlib import Path

import click
from google.protobuf.json_format import MessageToDict

from controller.config.file import load_config
from controller.config.referenced_files import list_referenced_files
from controller.config.sections import ConfigError, ControllerConfig
from controller.config.service import find_service
from controller.diagnosis.doctor import diagnose, load_as_service
from controller.eventlog.errors import LogError
from souverix.diagnosis.options import bundle_options, doctor_options, show_and_exit
from souverix.diagnosis.redaction import Redaction
from souverix.diagnosis.service import SETTINGS_DIRECTORY
from souverix.diagnosis.support_bundle import read_redacted_settings, write_bundle
from souverix.settings.commands import StrictCommand
from souverix.settings.options import option


def _resolve_config_path(context: click.Context, parameter: click.Parameter, path: Path | None) -> Path:
    """Returns `path`, defaulting to the only controller configuration on this host. Raises `click.UsageError`."""
    if path is not None:
        return path
    config_files = [file for file in sorted(SETTINGS_DIRECTORY.glob("*.toml")) if _is_controller_config(file)]
    if len(config_files) != 1:
        names = ", ".join(file.name for file in config_files) or "no readable configuration"
        raise click.UsageError(
            f"--config is required unless {SETTINGS_DIRECTORY} contains exactly one controller "
            f"configuration; found {names}"
        )
    return config_files[0]


def _is_controller_config(path: Path) -> bool:
    """Returns whether a file has a [controller] section. Avoids parsing, so that invalid files are found too."""
    try:
        return re.search(r"(?m)^\s*\[controller]", path.read_text("utf-8-sig", "replace")) is not None
    except OSError:
        return False


_config_option = option(
    "--config FILE",
    "Configuration file. Default: the only controller configuration in /etc/souverix.",
    "path",
    type=click.Path(path_type=Path),
    callback=_resolve_config_path,
)


@click.command("check", cls=StrictCommand)
@_config_option
def check_command(path: Path) -> None:
    """Validate the configuration and the files that it refers to.

    Run this command on the controller's host. It makes no changes and is safe while the controller is running. When run
    as root, it uses the service user's permissions. Exits with code 78 if the controller would fail to start.
    """
    try:
        summary, *findings = load_as_service(path, find_service(path))[1].findings
    except (ConfigError, LogError, OSError) as error:
        click.echo(f"souverix-controller: {error}", err=True)
        sys.exit(os.EX_CONFIG)
    for finding in findings:
        click.echo(f"{finding.outcome}: {finding.message}; {finding.fix}".removesuffix("; "), err=True)
    click.echo(f"{path}: {summary.message}")


@click.command("doctor", cls=StrictCommand)
@_config_option
@doctor_options
def doctor_command(path: Path, timeout_s: float, as_json: bool) -> None:
    """Diagnose this replica and its connection to the parent controller.

    Checks the configuration, the event log and the local listener. For each parent address, it then checks DNS,
    routing, proxy, TLS, clock, identity and role. The first failure is reported with a suggested fix. The command is
    safe while the controller is running, and exits with code 1 if a check fails.

    \b
      souverix-controller doctor --config /etc/souverix/region-a.toml
    """
    show_and_exit(diagnose(path, find_service(path), timeout_s).findings, as_json)


@click.command("support-bundle", cls=StrictCommand)
@_config_option
@bundle_options
def bundle_command(path: Path, out: Path | None, logs: list[str], timeout_s: float) -> None:
    """Collect configuration, status, diagnostics, logs and versions into an archive, with secrets redacted.

    \b
      souverix-controller support-bundle --config /etc/souverix/region-a.toml --out region-a.tar.gz
    """
    service, redaction = find_service(path), Redaction()
    redaction.add_environment(service.environment)
    with contextlib.suppress(ConfigError):
        redaction.add_files(file.path for file in list_referenced_files(load_config(path)) if file.is_secret)
    diagnosis = diagnose(path, service, timeout_s)
    responses = {"replica": diagnosis.status, "links": diagnosis.peers}
    try:
        bundle_path = write_bundle(
            out,
            redaction,
            settings=read_redacted_settings(path, ControllerConfig, redaction),
            status={name: response and MessageToDict(response) for name, response in responses.items()},
            findings=diagnosis.findings,
            logs=[*filter(None, [service.unit]), *logs],
        )
    except OSError as error:
        raise click.ClickException(str(error)) from error
    click.echo(bundle_path)
