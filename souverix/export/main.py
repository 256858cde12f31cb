"""The `souverix-export` command."""

import asyncio
import logging
import signal
import sys
import time
from pathlib import Path
from typing import NoReturn

import click
import uvloop

from souverix.client import ClientError
from souverix.diagnosis.service import Service
from souverix.export.exporter import Exporter, explain_error
from souverix.export.port import KafkaFailure, Topic
from souverix.export.settings import ExportSettings, load_settings
from souverix.settings.commands import StrictGroup
from souverix.settings.options import option
from souverix.tasks import first_done
from souverix.telemetry import startup
from souverix.telemetry.port import Telemetry, TelemetryUnavailable
from souverix.trust.errors import TrustError
from souverix.trust.transient_errors import is_transient

#: Exit code for an invalid configuration (EX_CONFIG in `sysexits.h`).
EXIT_CONFIG = 78

#: Exit code for a temporary startup failure (EX_TEMPFAIL in `sysexits.h`).
EXIT_TEMPFAIL = 75

_config_option = option(
    "--config FILE", "Path to the TOML configuration file.", "path", type=click.Path(path_type=Path), required=True
)


@click.group(cls=StrictGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="souverix-control-plane")
def main() -> None:
    """Export a domain's nodes, policies, rollouts, conflicts and audit log to Kafka.

    Run one exporter per region or zone, as a user with the auditor role. Its progress is stored in Kafka, so it can be
    restarted on any host.

    \b
      souverix-export check --config /etc/souverix/export.toml
      souverix-export run --config /etc/souverix/export.toml
    """


@main.command()
@_config_option
def run(path: Path) -> None:
    """Export until SIGTERM or SIGINT.

    This instance replaces any running exporter for the same domain, which then stands by.
    """
    settings, exporter = _load(path)
    logging.Formatter.converter = time.gmtime
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s", datefmt="%FT%TZ")
    # Certificate checks are redirected from a standby to the leader, which the client would log every time.
    logging.getLogger("souverix.client").setLevel(logging.WARNING)
    try:
        resource = {"souverix.domain": settings.domain}
        telemetry = startup.start(settings.telemetry, "souverix-export", resource)
    except TelemetryUnavailable as error:
        _fail(error, EXIT_TEMPFAIL)
    try:
        uvloop.run(serve(exporter, telemetry))
    finally:
        telemetry.stop()


@main.command()
@_config_option
def check(path: Path) -> None:
    """Validate the configuration, and connect to the controller and to Kafka.

    The check writes nothing, and does not affect a running exporter. When run as root, it uses the permissions of the
    service user.
    """
    with Service.find("souverix-export.service", path, None).as_user():
        settings, exporter = _load(path)
        try:
            asyncio.run(exporter.check_controller())
            click.echo(f"controller: {exporter.source} is readable")
            if problem := asyncio.run(exporter.find_renewal_problem()):
                _fail(problem, 1)
            topics = asyncio.run(exporter.check_kafka())
        except ClientError as error:
            _fail(f"failed to read from the controller: {explain_error(error)}", 1)
        except KafkaFailure as error:
            _fail(error, 1)
    for topic in Topic:
        status = "valid" if topic in topics else "will be created"
        click.echo(f"topic {settings.kafka.topic_prefix}.{topic}: {status}")


async def serve(exporter: Exporter, telemetry: Telemetry) -> None:
    """Runs an exporter until SIGTERM or SIGINT."""
    stop = asyncio.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signal_number, stop.set)
    await first_done(exporter.run(telemetry), stop.wait())


def _load(path: Path) -> tuple[ExportSettings, Exporter]:
    try:
        from souverix.export.kafka import ConfluentConnection, build_client_config
    except ImportError as error:
        hint = "reinstall from the clone with the kafka extra: pip install '.[kafka]'"
        _fail(f"{error}; {hint}", EXIT_CONFIG)
    try:
        settings = load_settings(path)
        build_client_config(settings.kafka)
        startup.import_exporters(settings.telemetry)
        return settings, Exporter(settings, ConfluentConnection)
    except (ValueError, OSError, ClientError, TrustError, TelemetryUnavailable) as error:
        _fail(error, EXIT_TEMPFAIL if is_transient(error) else EXIT_CONFIG)


def _fail(problem: object, exit_code: int) -> NoReturn:
    click.echo(f"souverix-export: {problem}", err=True)
    sys.exit(exit_code)


if __name__ == "__main__":
    main()
