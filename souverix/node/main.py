"""The `souverix-node` command line."""

import asyncio
import json
import os
import sys
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from souverix.node.enroll import enroll, recover
from souverix.node.errors import StateDirUnusable, StateUnavailable, run_or_exit
from souverix.node.join import join
from souverix.node.link.link_status import LinkStatus
from souverix.node.logs import set_up_logs
from souverix.node.process import run_node
from souverix.node.settings import (
    AGENT_REQUIRES,
    DEFAULT_HEARTBEAT_S,
    DEFAULT_MAX_REPORT_AGE_S,
    DEFAULT_REPORT_INTERVAL_S,
    RELAY_REQUIRES,
    load_settings,
)
from souverix.node.status import find_startup_problem, format_status, link_status, read_status
from souverix.node.version import AGENT_VERSION
from souverix.node.work.event_socket import DEFAULT_SOCKET, SEVERITIES, send_event
from souverix.settings.addresses import split_addresses
from souverix.settings.commands import DeferredCommand, DeferringGroup
from souverix.settings.options import combined, option
from souverix.trust.channels import tpm_channel_count

# Imported lazily to save agent memory.
lazy from souverix.node.relay.process import run_relay

if "GRPC_VERBOSITY" not in os.environ:
    os.environ["GRPC_VERBOSITY"] = "ERROR"  # grpc reads this once, on import


def parse_named_values(_context: object, _option: object, values: Sequence[str]) -> dict[str, str]:
    """Parses the values of a repeated NAME=VALUE option. Raises `click.BadParameter`."""
    pairs = [value.partition("=") for value in values]
    if any(not name or not equals for name, equals, _ in pairs):
        raise click.BadParameter("expected NAME=VALUE, for example rack=12")
    named_values: dict[str, str] = {}
    for name, _, value in pairs:
        if named_values.setdefault(name, value) != value:
            raise click.BadParameter(f"{name} is specified more than once")
    return named_values


#: Node and controller options, shared with the fleet simulator.
node_options = combined(
    option(
        "--config FILE",
        "TOML configuration file. Command-line options take precedence.",
        type=click.Path(path_type=Path),
    ),
    option(
        "--controller HOST:PORT[,…]",
        "Controller replica or relay addresses, tried in order. Must be loopback without --tls. Repeatable.",
        "controllers",
        multiple=True,
        callback=split_addresses,
    ),
    option(
        "--enrollment HOST:PORT[,…]",
        "Enrollment listener addresses, used to recover a certificate that expired while the node was offline.",
        multiple=True,
        callback=split_addresses,
    ),
    option(
        "--state-dir DIR",
        "Directory for the report backlog, command ledger and applied configuration. Created if missing.",
        type=click.Path(),
    ),
    option(
        "--tls DIR",
        "Directory that contains identity.pem and roots.pem. Enables mTLS and automatic certificate "
        "renewal. [default: plaintext, loopback only]",
    ),
    option(
        "--component-type NAME", "Name of an unmanaged component (one without an updater) to report. [default: app]"
    ),
    option("--software-version TEXT", "Version to report for the unmanaged component."),
    option(
        "--measure PATH",
        "File to include in the node's attestation (see docs/security/hardware.md). Repeatable.",
        "measured_files",
        multiple=True,
    ),
    option("--boot-log PATH", "Measured boot log for TPM attestation. [default: the kernel's log]"),
    option(
        "--connect-interval SECONDS",
        "Connect at this interval and disconnect when idle. Not supported for relays. [default: stay connected]",
        "connect_interval_s",
        type=float,
    ),
    option(
        "--heartbeat SECONDS",
        f"Heartbeat interval to use if the controller does not set one. [default: {DEFAULT_HEARTBEAT_S:g}]",
        "heartbeat_s",
        type=float,
    ),
    option(
        "--report-interval SECONDS",
        "Interval for checking the node for changes to report. Applied configuration is reported "
        f"immediately. [default: {DEFAULT_REPORT_INTERVAL_S:g}]",
        "report_interval_s",
        type=float,
    ),
    option(
        "--max-report-age SECONDS",
        f"Report the state at least this often, even if it has not changed. [default: {DEFAULT_MAX_REPORT_AGE_S:g}]",
        "max_report_age_s",
        type=float,
    ),
    option("--log-level", "Minimum log level.", type=click.Choice(["info", "warning", "error"]), default="info"),
)
_otlp_option = option(
    "--otlp-endpoint URL",
    "OTLP endpoint for traces and metrics, such as http://127.0.0.1:4317. See also [telemetry] in "
    "the configuration file. [default: disabled]",
)
_event_socket_option = option(
    "--event-socket PATH",
    "Unix socket for receiving events from local processes, such as `souverix-node observe`. [default: disabled]",
)


STATE_DIR = "/var/lib/souverix-node"
"""The packaged agent service's state directory."""

CHECK_PAUSE_S = 0.5
"""Poll interval for `status --check --wait`."""


class NodeCommandGroup(DeferringGroup):
    """The top-level command group, which prints failures as one-line errors."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Runs the CLI. If any channel used a TPM key, exits without waiting for gRPC's threads."""
        try:
            return super().__call__(*args, **kwargs)
        except BaseException as error:
            if not tpm_channel_count():
                raise
            code = error.code or 0 if isinstance(error, SystemExit) else None
            try:
                if not isinstance(code, int):
                    traceback.print_exc()
                sys.stdout.flush()
            finally:
                os._exit(code if isinstance(code, int) else 1)

    def invoke(self, ctx: click.Context) -> None:
        """Runs a command."""
        run_or_exit(lambda: click.Group.invoke(self, ctx))


@click.group(cls=NodeCommandGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.version_option(AGENT_VERSION, prog_name="souverix-node")
def main() -> None:
    """The Souverix node agent.

    The agent maintains a single stream to its domain's controller, over which it sends heartbeats and reports and
    receives commands. While the controller is unreachable, reports and command results are buffered in the state
    directory and sent in order after reconnecting.

    \b
    Join this host as a node (one-time setup):
      souverix-node join --token-file edge-7.token
    Run the agent:
      souverix-node run --node edge-7 --controller 127.0.0.1:7443 --state-dir /var/lib/souverix-node
    Show the agent's status:
      souverix-node status
    Diagnose connection problems:
      souverix-node doctor
    Record an event:
      souverix-node observe backup_failed "no space left" --program backup --severity error
    Relay many nodes to their controller over one stream:
      souverix-node relay --node relay-7 --listen 127.0.0.1:7600 --controller 127.0.0.1:7443 --state-dir /var/lib/relay
    """


for command in (join, enroll, recover):
    main.add_command(command)


@main.command()
@option("--node ID", "Node ID. [default: from the state directory or the certificate]")
@_otlp_option
@_event_socket_option
@node_options
def run(config: Path | None, log_level: str, **options: Any) -> None:
    """Run the agent until SIGTERM or SIGINT.

    The agent starts even if no controller is reachable. Given several addresses, it connects to the leader.
    """
    set_up_logs(log_level)
    asyncio.run(run_node(load_settings(config, options, *AGENT_REQUIRES), config))


@main.command()
@option("--node ID", "Node ID of the relay. Required.")
@option("--listen HOST:PORT", "Address to listen on for agents. Must be loopback without --tls. Required.")
@option(
    "--enrollment-listen HOST:PORT",
    "Address to listen on for enrollment and certificate recovery. Requires --enrollment. [default: disabled]",
)
@_otlp_option
@_event_socket_option
@node_options
def relay(config: Path | None, log_level: str, **options: Any) -> None:
    """Run a relay that multiplexes many nodes over one controller stream, until SIGTERM or SIGINT.

    Point the agents' --controller option at the relay. The relay forwards frames in both directions and cannot issue
    commands or acknowledge reports itself. While the controller is unreachable, the relay buffers the nodes' reports
    and delivers them first after reconnecting. The relay's host also appears as a node, of kind relay.

    \b
    Run a relay for a site, and an agent behind it:
      souverix-node relay --node relay-7 --listen 127.0.0.1:7600 --controller 127.0.0.1:7443 --state-dir /var/lib/relay
      souverix-node run --node edge-7 --controller 127.0.0.1:7600 --state-dir /var/lib/souverix-node
    """
    set_up_logs(log_level)
    asyncio.run(run_relay(load_settings(config, options, *RELAY_REQUIRES)))


@main.command()
@option(
    "--state-dir DIR", "Agent state directory.", type=click.Path(path_type=Path), default=STATE_DIR, show_default=True
)
@option("--json", "Print the status as a JSON list.", "as_json")
@option(
    "--check",
    "Run a health check: exit with code 1 unless the installed agent is running and is either "
    "connected or between scheduled connections. When run by an updater (SOUVERIX_COMPONENT is set), "
    "the check passes if the agent has connected at least once.",
    "only_check",
)
@option(
    "--wait SECONDS",
    "With --check, how long to wait for the agent to become healthy.",
    "wait_s",
    type=click.FloatRange(min=0),
    default=0.0,
)
def status(state_dir: Path, as_json: bool, only_check: bool, wait_s: float) -> None:
    """Show the agent's status: node, link, keys, fence, backlog, command ledger and configuration."""
    if only_check:
        deadline_s = time.monotonic() + wait_s
        while not (health := _check_health(state_dir)).is_healthy and time.monotonic() < deadline_s:
            time.sleep(CHECK_PAUSE_S)
        click.echo(health.message)
        sys.exit(not health.is_healthy)
    nodes = read_status(state_dir)
    if as_json:
        click.echo(json.dumps(nodes, indent=2))
    else:
        for node in nodes:
            click.echo("\n".join(format_status(node)))


def _check_health(state_dir: Path) -> LinkStatus:
    """Returns the agent's health. An agent that has not started yet is unhealthy."""
    try:
        problem = find_startup_problem(state_dir)
    except (StateDirUnusable, StateUnavailable) as error:
        return LinkStatus(False, str(error))
    if "SOUVERIX_COMPONENT" in os.environ:
        # Ignore the current link state, because a network outage must not degrade the component or block a rollback.
        return LinkStatus(not problem, problem or "the agent is running and has connected to its controller")
    link = link_status(state_dir)
    if not link.is_healthy:
        return link
    return LinkStatus(not problem, problem or f"healthy: {link.message}")


@main.command()
@click.argument("event_type", metavar="TYPE")
@click.argument("text", default="")
@option("--program NAME", "Name of the program that reports the event, such as backup.", required=True)
@option("--severity", "Event severity.", type=click.Choice(list(SEVERITIES)), default="info")
@option(
    "--value NAME=VALUE",
    "Key-value pair to attach to the event. Repeatable.",
    "values",
    multiple=True,
    callback=parse_named_values,
)
@option("--socket PATH", "Path of the agent's event socket.", default=DEFAULT_SOCKET, show_default=True)
def observe(socket: str, event_type: str, **fields: Any) -> None:
    """Record an event on this node's timeline.

    The command returns once the local agent has stored the event. The agent delivers it to the controller as soon as
    possible, even after an outage.

    \b
      souverix-node observe backup_failed "no space left on /srv" --program backup --severity error --value size_gb=3
    """
    send_event(socket, type=event_type, **fields)


for deferred in (
    DeferredCommand(
        "check",
        "souverix.node.diagnosis.commands:check_command",
        "Validate the configuration and the files that it references.",
    ),
    DeferredCommand(
        "doctor",
        "souverix.node.diagnosis.commands:doctor_command",
        "Diagnose the connection to the controller and suggest a fix for the first problem found.",
    ),
    DeferredCommand(
        "support-bundle",
        "souverix.node.diagnosis.commands:bundle_command",
        "Collect the configuration, status, `doctor` results, logs and versions in an archive, with secrets redacted.",
    ),
):
    main.add_command(deferred)


if __name__ == "__main__":
    main()
