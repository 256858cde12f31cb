"""The command `souverix-controller`: its arguments and exit codes. `controller/app.py` does the work."""

from __future__ import annotations

import dataclasses
import os
import sys
import time
from pathlib import Path

from souverix.pkcs11.keys import (
    as_signing_key,
    open_key,
    stored_key,
)
from souverix.pkcs11.options import ask_pin
from souverix.pkcs11.uri import is_uri
from souverix.trust.errors import TrustError

if "GRPC_VERBOSITY" not in os.environ:
    os.environ["GRPC_VERBOSITY"] = (
        "NONE"  # Read once, when grpc is imported. gRPC's own log lines are not JSON.
    )
# uvloop forks to start a program. gRPC's handlers for forks would let the copy write to open connections, or crash it.
if "GRPC_ENABLE_FORK_SUPPORT" not in os.environ:
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
# numpy starts a thread for each processor, for linear algebra, which a controller never uses.
if "OPENBLAS_NUM_THREADS" not in os.environ:
    os.environ["OPENBLAS_NUM_THREADS"] = "1"

import click
import grpc
import uvloop

from controller.config.file import load_config
from controller.config.sections import ConfigError, ControllerConfig
from controller.eventlog.errors import LogError, LogUnavailable
from controller.pki.credentials import read_credentials
from controller.pki.signing import Ed25519Signer
from controller.readmodel.store.connections import StoreError, StoreInUse
from controller.replica.genesis import make_genesis
from controller.rpc.health import LIVENESS, is_serving
from controller.rpc.health_listener import LIVE_PATH, READY_PATH, passes_check
from controller.telemetry import gc_tuning, logs
from souverix.settings.commands import DeferredCommand, DeferringGroup
from souverix.trust.channels import ClientTls
from souverix.trust.transient_errors import is_transient

#: Longest time in seconds that another thread holds the interpreter lock while the event loop waits for it. With
#: Python's default (5 ms), a request that arrives while the store writes would wait that long several times.
SWITCH_INTERVAL_S = 0.0002

#: Exit code for a wrong configuration, as in `sysexits.h`.
EXIT_CONFIG = 78

#: Exit code for something that should be repeated later, as in `sysexits.h`.
EXIT_NOT_NOW = 75

#: Pause between two questions of `health --wait`.
HEALTH_PAUSE_S = 0.5


@click.group(cls=DeferringGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="souverix-control-plane")
def main() -> None:
    """Serve one domain of a Souverix federation.

    \b
    A temporary controller and node, without root or configuration:
      souverix-controller dev
    A new federation, on the host of its root:
      souverix-controller init global --trust-domain fleet.example --host hq.fleet.example --admin alice
    A controller below it, on its own host:
      souverix-controller join --host zone-1.fleet.example --token-file zone-1.token
    Both start a service, which runs:
      souverix-controller run --config /etc/souverix/global.toml
    """


@main.command()
@click.option(
    "--config",
    "path",
    type=click.Path(path_type=Path),
    required=True,
    help="TOML file; see deploy/.",
)
@click.option(
    "--etcd-binary", default=None, help="etcd to start where no endpoints are configured."
)
@click.option(
    "--abandon-log",
    metavar="ID",
    help="Start although this log is lost, with all that it held. The refusal to start names the id.",
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"], case_sensitive=False),
    default="info",
    show_default=True,
    help="Least severe messages to log.",
)
def run(path: Path, etcd_binary: str | None, abandon_log: str | None, log_level: str) -> None:
    """Run one replica of a controller until SIGTERM or SIGINT.

    Exit code 75: something is not there yet, so start it again. Exit code 78: the configuration is wrong.
    """
    with gc_tuning.loading():
        from controller import app  # Not at the top: `health` starts often, and needs a part of it.

    logs.set_up(log_level)
    gc_tuning.begin()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    os.umask(0o077)  # Everything that a controller writes is private, wherever its settings put it.
    try:
        config = load_config(path)
        log = dataclasses.replace(
            config.log,
            etcd_binary=etcd_binary or config.log.etcd_binary,
            abandon=abandon_log or config.log.abandon,
        )
        uvloop.run(app.serve(dataclasses.replace(config, log=log), path))
    except ConfigError as error:
        click.echo(f"souverix-controller: {error}", err=True)
        sys.exit(EXIT_NOT_NOW if is_transient(error) else EXIT_CONFIG)
    except LogError as error:
        click.echo(f"souverix-controller: the event log: {error}", err=True)
        sys.exit(EXIT_NOT_NOW if isinstance(error, LogUnavailable) else 1)
    except StoreError as error:
        click.echo(f"souverix-controller: the store: {error}", err=True)
        sys.exit(EXIT_NOT_NOW if isinstance(error, StoreInUse) else 1)
    except OSError as error:
        click.echo(f"souverix-controller: {error}", err=True)
        sys.exit(EXIT_NOT_NOW if is_transient(error) else 1)


@main.command()
@click.option("--config", "path", type=click.Path(path_type=Path), required=True)
@click.option(
    "--liveness",
    is_flag=True,
    help="Say only whether the process answers. For supervisors that restart it if not.",
)
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(min=0),
    default=0.0,
    metavar="SECONDS",
    help="Wait until it serves, at most so long.",
)
def health(path: Path, liveness: bool, wait_s: float) -> None:
    """Say whether the replica with this configuration file serves.

    Exit code 75: it runs, but cannot read its log now. Exit code 1: it does not answer.
    """
    until_s = time.monotonic() + wait_s
    try:
        config = load_config(path)
        code, message = _health_of(config, liveness)
        while code != 0 and time.monotonic() < until_s:
            time.sleep(HEALTH_PAUSE_S)
            code, message = _health_of(config, liveness)
    except ConfigError as error:
        click.echo(f"souverix-controller: {error}", err=True)
        sys.exit(EXIT_CONFIG)
    click.echo(message)
    sys.exit(code)


def _health_of(config: ControllerConfig, liveness: bool) -> tuple[int, str]:
    """Asks a replica once. Returns the exit code and the answer in words. Raises `ConfigError`.

    The certificate is read each time: a replica that starts with an expired one renews it.
    """
    # Its listener for health checks answers also while the log is replayed.
    credentials = None if config.listen.health_address else read_credentials(config)
    address = config.listen.health_address or config.listen.address
    tls = (
        None
        if credentials is None
        else ClientTls.of(credentials.current, credentials.current.controller_name())
    )
    try:
        if config.listen.health_address:
            is_healthy = passes_check(address, LIVE_PATH if liveness else READY_PATH)
        else:
            is_healthy = is_serving(address, tls, LIVENESS if liveness else "")
    except OSError as error:
        return 1, f"no answer at {address}: {error.strerror or error}"
    except grpc.RpcError as error:
        return 1, f"no answer at {address}: {error.details()}"
    if is_healthy:
        return 0, "it runs" if liveness else "it serves"
    return EXIT_NOT_NOW, "it runs, but cannot read its log now"


@main.command()
@click.option("--out", type=click.Path(path_type=Path), required=True, help="PEM file to write.")
def keygen(out: Path) -> None:
    """Make an Ed25519 signing key, and print its public key for `souverixctl federation register-child`."""
    signer = Ed25519Signer.generate()
    try:
        signer.save(out)
    except OSError as error:
        raise click.ClickException(f"{out}: {error.strerror}; nothing was changed") from error
    click.echo(signer.public_key.hex())


@main.command()
@click.option(
    "--root-key",
    metavar="PATH",
    required=True,
    help="PEM file of the root key, or its pkcs11: URI.",
)
@click.option(
    "--key",
    type=click.Path(path_type=Path),
    required=True,
    help="PEM file of the root controller's key.",
)
@click.option("--controller", required=True, help="Id of the root controller.")
@click.option("--domain", default="global", show_default=True, help="Id of the root domain.")
@click.option("--out", type=click.Path(path_type=Path), required=True, help="File to write.")
def genesis(root_key: str, key: Path, controller: str, domain: str, out: Path) -> None:
    """Sign the beginning of a federation, and print the root public key for every configuration."""
    try:
        if is_uri(stored := stored_key(root_key)):
            root = Ed25519Signer(as_signing_key(open_key(stored, ask_pin)))
        else:
            root = Ed25519Signer.load(Path(root_key))
        signed = make_genesis(root, Ed25519Signer.load(key), controller, domain)
        with out.open("xb") as file:
            file.write(signed.SerializeToString())
    except (OSError, TrustError) as error:
        raise click.ClickException(f"{error}; nothing was changed") from error
    click.echo(root.public_key.hex())


for deferred in (
    DeferredCommand(
        "dev",
        "controller.install.dev:dev_command",
        short_help="Run a temporary controller and node, for trying Souverix.",
    ),
    DeferredCommand(
        "init",
        "controller.install.init:init_command",
        short_help="Make a new federation, with its root's controller on this host.",
    ),
    DeferredCommand(
        "join",
        "controller.install.join:join_command",
        short_help="Make this host a controller below another one, with a token.",
    ),
    DeferredCommand(
        "issue-user",
        "controller.install.users:issue_user_command",
        short_help="Issue a certificate for a person, without a token.",
    ),
    DeferredCommand(
        "check",
        "controller.diagnosis.commands:check_command",
        "Load the settings and their files as a start would, and say what is wrong.",
    ),
    DeferredCommand(
        "doctor",
        "controller.diagnosis.commands:doctor_command",
        "Test this replica and the path to its parent, and name the first thing that is wrong, with its cure.",
    ),
    DeferredCommand(
        "support-bundle",
        "controller.diagnosis.commands:bundle_command",
        "Write settings, status, the result of `doctor`, logs and versions to one file, without secrets.",
    ),
    DeferredCommand(
        "move-log",
        "controller.features.replicas.command_line:move_log_command",
        "Move the log from SQLite, or from the controller's own single etcd, to an etcd that"
        " replicas can share.",
    ),
    DeferredCommand(
        "restore",
        "controller.install.restore:restore_command",
        "Restore a backup that `souverixctl backup create` or the schedule made.",
    ),
    DeferredCommand(
        "restore-drill",
        "controller.features.backup.command_line:drill_command",
        "Restore a backup on trial, read the restored log to its end, and delete everything again.",
    ),
):
    main.add_command(deferred)


if __name__ == "__main__":
    main()
