"""Arguments and exit codes of the `souverix-controller` command. The server itself is in `controller/app.py`."""

import dataclasses
import os
import sys
import time
from collections.abc import Awaitable
from pathlib import Path

if "GRPC_VERBOSITY" not in os.environ:
    os.environ["GRPC_VERBOSITY"] = "NONE"  # Read once, when grpc is imported. gRPC's own log lines are not JSON.
# uvloop forks to start subprocesses. With gRPC's fork handlers, the child could write to open connections or crash.
if "GRPC_ENABLE_FORK_SUPPORT" not in os.environ:
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
# numpy would otherwise start one linear algebra thread per CPU, which the controller never uses.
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
from controller.rpc.health import LIVENESS, is_serving
from controller.rpc.health_listener import LIVE_PATH, READY_PATH, passes_check
from controller.telemetry import gc_tuning, logs
from controller.telemetry.loop_monitor import LOOP_MONITOR
from souverix.settings.commands import DeferredCommand, DeferringGroup
from souverix.tasks import restart_on_failure, spawn
from souverix.trust.channels import ClientTls
from souverix.trust.transient_errors import is_transient
from souverix.version import FEATURE_LEVEL

#: How long another thread may hold the GIL while the event loop waits for it. With Python's default of 5 ms, a request
#: that arrives during a store write would incur that delay several times.
SWITCH_INTERVAL_S = 0.0002

#: Exit code for an invalid configuration (`EX_CONFIG` in `sysexits.h`).
EXIT_CONFIG = 78

#: Exit code for a temporary failure (`EX_TEMPFAIL` in `sysexits.h`).
EXIT_TEMPFAIL = 75

#: Polling interval for `health --wait`.
HEALTH_POLL_INTERVAL_S = 0.5


async def _run_monitored(replica: Awaitable[None], lease_ttl_s: float) -> None:
    """Runs a replica while monitoring the event loop and the heap, which belong to the whole process."""
    spawn(restart_on_failure(gc_tuning.collect_on_heap_growth), on_failure=None)
    with LOOP_MONITOR.watch(lease_ttl_s):
        await replica


@click.group(cls=DeferringGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="souverix-control-plane")
def main() -> None:
    """Run the controller for one domain of a Souverix federation.

    \b
    Try a temporary controller and node, without root or configuration:
      souverix-controller dev
    Create a federation, on the root controller's host:
      souverix-controller init global --trust-domain fleet.example --host hq.fleet.example --admin alice
    Add a child controller, on its own host:
      souverix-controller join --host zone-1.fleet.example --token-file zone-1.token
    Both `init` and `join` start a service that runs:
      souverix-controller run --config /etc/souverix/global.toml
    """


@main.command()
@click.option(
    "--config",
    "path",
    type=click.Path(path_type=Path),
    required=True,
    help="TOML configuration file. See deploy/ for examples.",
)
@click.option("--etcd-binary", default=None, help="etcd executable to run if log.endpoints is not set.")
@click.option(
    "--abandon-log",
    metavar="ID",
    help="ID of a lost event log, as shown in the startup error. Starts the controller without that "
    "log, accepting the data loss.",
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"], case_sensitive=False),
    default="info",
    show_default=True,
    help="Minimum severity of log messages.",
)
def run(path: Path, etcd_binary: str | None, abandon_log: str | None, log_level: str) -> None:
    """Run a controller replica until SIGTERM or SIGINT.

    Exits with code 75 after a temporary failure, which a restart may fix, and with code 78 if the configuration is
    invalid.
    """
    with gc_tuning.freeze_after_imports():
        from controller import app  # Imported lazily to keep frequent `health` probes fast.

    logs.set_up(log_level)
    gc_tuning.set_normal_thresholds()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    os.umask(0o077)  # Make all of the controller's files private, wherever they are stored.
    try:
        config = load_config(path)
        log = dataclasses.replace(
            config.log, etcd_binary=etcd_binary or config.log.etcd_binary, abandon=abandon_log or config.log.abandon
        )
        replica = app.serve(dataclasses.replace(config, log=log), path)
        uvloop.run(_run_monitored(replica, log.lease_ttl_s))
    except ConfigError as error:
        click.echo(f"souverix-controller: {error}", err=True)
        sys.exit(EXIT_TEMPFAIL if is_transient(error) else EXIT_CONFIG)
    except LogError as error:
        click.echo(f"souverix-controller: event log error: {error}", err=True)
        sys.exit(EXIT_TEMPFAIL if isinstance(error, LogUnavailable) else 1)
    except StoreError as error:
        click.echo(f"souverix-controller: state store error: {error}", err=True)
        sys.exit(EXIT_TEMPFAIL if isinstance(error, StoreInUse) else 1)
    except OSError as error:
        click.echo(f"souverix-controller: {error}", err=True)
        sys.exit(EXIT_TEMPFAIL if is_transient(error) else 1)


@main.command()
@click.option("--config", "path", type=click.Path(path_type=Path), required=True)
@click.option("--liveness", is_flag=True, help="Check only that the process responds. Use this for liveness probes.")
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(min=0),
    default=0.0,
    metavar="SECONDS",
    help="How long to wait for the replica to become healthy.",
)
def health(path: Path, liveness: bool, wait_s: float) -> None:
    """Check whether a replica is ready to serve requests.

    Exits with code 75 if the replica is running but cannot read its event log, and with code 1 if it does not respond.
    """
    deadline_s = time.monotonic() + wait_s
    try:
        config = load_config(path)
        code, message = _probe_health(config, liveness)
        while code != 0 and time.monotonic() < deadline_s:
            time.sleep(HEALTH_POLL_INTERVAL_S)
            code, message = _probe_health(config, liveness)
    except ConfigError as error:
        click.echo(f"souverix-controller: {error}", err=True)
        sys.exit(EXIT_CONFIG)
    click.echo(message)
    sys.exit(code)


def _probe_health(config: ControllerConfig, liveness: bool) -> tuple[int, str]:
    """Probes a replica once, and returns the exit code and a message. Raises `ConfigError`.

    The certificate is reloaded for every probe, because a starting replica may renew an expired certificate.
    """
    # Prefer the HTTP health listener, which also responds during log replay.
    credentials = None if config.listen.health_address else read_credentials(config)
    address = config.listen.health_address or config.listen.address
    tls = (
        None
        if credentials is None
        else ClientTls.from_credentials(credentials.current, credentials.current.controller_name())
    )
    try:
        if config.listen.health_address:
            is_healthy = passes_check(address, LIVE_PATH if liveness else READY_PATH)
        else:
            is_healthy = is_serving(address, tls, LIVENESS if liveness else "")
    except OSError as error:
        return 1, f"no response from {address}: {error.strerror or error}"
    except grpc.RpcError as error:
        return 1, f"no response from {address}: {error.details()}"
    if is_healthy:
        return 0, "replica is running" if liveness else "replica is ready"
    return EXIT_TEMPFAIL, "replica is running but cannot read its event log"


@main.command()
@click.option("--out", type=click.Path(path_type=Path), required=True, help="PEM file to write.")
def keygen(out: Path) -> None:
    """Generate an Ed25519 signing key and print its public key for `souverixctl federation register-child`."""
    signer = Ed25519Signer.generate()
    try:
        signer.save(out)
    except OSError as error:
        raise click.ClickException(f"{out}: {error.strerror}; nothing was changed") from error
    click.echo(signer.public_key.hex())
    click.echo(
        "if this is a child controller's key, register it at the parent with: "
        f"souverixctl federation register-child DOMAIN --public-key KEY --feature-level {FEATURE_LEVEL}",
        err=True,
    )


for deferred in (
    DeferredCommand(
        "dev",
        "controller.install.dev:dev_command",
        short_help="Run a temporary controller and node to try out Souverix.",
    ),
    DeferredCommand(
        "genesis",
        "controller.install.genesis:genesis_command",
        short_help="Grant the root controller's signing key with the offline root key.",
    ),
    DeferredCommand(
        "bootstrap",
        "controller.install.bootstrap:bootstrap_command",
        short_help="Let a manually configured root create a new federation.",
    ),
    DeferredCommand(
        "init",
        "controller.install.init:init_command",
        short_help="Create a federation with its root controller on this host.",
    ),
    DeferredCommand(
        "join",
        "controller.install.join:join_command",
        short_help="Join a federation as a child controller or a replica.",
    ),
    DeferredCommand(
        "issue-user",
        "controller.install.users:issue_user_command",
        short_help="Issue a user certificate without a join token.",
    ),
    DeferredCommand(
        "check",
        "controller.diagnosis.commands:check_command",
        "Validate the configuration and the files that it refers to.",
    ),
    DeferredCommand(
        "doctor",
        "controller.diagnosis.commands:doctor_command",
        "Diagnose this replica and its connection to the parent controller.",
    ),
    DeferredCommand(
        "support-bundle",
        "controller.diagnosis.commands:bundle_command",
        "Collect configuration, status, diagnostics, logs and versions into an archive, with secrets redacted.",
    ),
    DeferredCommand(
        "move-log",
        "controller.features.replicas.command_line:move_log_command",
        "Move the event log to an etcd cluster that several replicas can share.",
    ),
    DeferredCommand(
        "restore",
        "controller.install.restore:restore_command",
        "Restore a controller from a manual or scheduled backup.",
    ),
    DeferredCommand(
        "restore-drill",
        "controller.features.backup.command_line:drill_command",
        "Test a backup by restoring it to a temporary directory and verifying the restored log.",
    ),
):
    main.add_command(deferred)


if __name__ == "__main__":
    main()
