"""The command line of `souverix-node`: options, help and subcommands."""

from __future__ import annotations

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
    split_addresses,
)
from souverix.node.status import lines, link_status, problem_in, read_status
from souverix.node.version import AGENT_VERSION
from souverix.node.work.event_socket import DEFAULT_SOCKET, SEVERITIES, send_event
from souverix.settings.commands import DeferredCommand, DeferringGroup
from souverix.settings.options import combined, option
from souverix.trust.channels import signing_channels

if "GRPC_VERBOSITY" not in os.environ:
    os.environ["GRPC_VERBOSITY"] = "ERROR"  # grpc reads this once, on import


def named_values(_context: object, _option: object, values: Sequence[str]) -> dict[str, str]:
    """Parses the values of a repeated NAME=VALUE option. Raises `click.BadParameter`."""
    pairs = [value.partition("=") for value in values]
    if any(not name or not equals for name, equals, _ in pairs):
        raise click.BadParameter("write NAME=VALUE, as in rack=12")
    return {name: value for name, _, value in pairs}


#: The options that describe a node and its controller, for this program and the fleet simulator.
node_options = combined(
    option(
        "--config FILE",
        "TOML file with the same settings; options here go before it.",
        type=click.Path(path_type=Path),
    ),
    option(
        "--controller HOST:PORT[,…]",
        "Replicas of the controller, or relays, tried in turn. Without --tls loopback only. May be repeated.",
        "controllers",
        multiple=True,
        callback=split_addresses,
    ),
    option(
        "--enrollment HOST:PORT[,…]",
        "Enrollment listeners, where the certificate is recovered if it ended while the node was away.",
        multiple=True,
        callback=split_addresses,
    ),
    option(
        "--state-dir DIR",
        "Where backlog, ledger and configuration are kept. Made if missing.",
        type=click.Path(),
    ),
    option(
        "--tls DIR",
        "Directory of identity.pem and roots.pem: dial by mutual TLS. The certificate is renewed in time. "
        "[in clear, on loopback only]",
    ),
    option("--component-type NAME", "Name of a component that has no updater. [app]"),
    option("--software-version TEXT", "Reported version of that component."),
    option(
        "--measure PATH",
        "File whose content the node attests (docs/security/hardware.md). May be repeated.",
        "measured_files",
        multiple=True,
    ),
    option("--boot-log PATH", "Boot log that the node's TPM attests. [the kernel's]"),
    option(
        "--connect-interval SECONDS",
        "Connect only at intervals, and leave when nothing is left to do. Not for relays. [stay connected]",
        "connect_interval_s",
        type=float,
    ),
    option(
        "--heartbeat SECONDS",
        f"Heartbeat interval where the controller names none. [{DEFAULT_HEARTBEAT_S:g}]",
        "heartbeat_s",
        type=float,
    ),
    option(
        "--report-interval SECONDS",
        "Time between two inspections of the node. Changes are reported; an applied configuration at once. "
        f"[{DEFAULT_REPORT_INTERVAL_S:g}]",
        "report_interval_s",
        type=float,
    ),
    option(
        "--max-report-age SECONDS",
        f"Report the state again after this time, even if nothing has changed. [{DEFAULT_MAX_REPORT_AGE_S:g}]",
        "max_report_age_s",
        type=float,
    ),
    option(
        "--log-level",
        "Least important events that are logged.",
        type=click.Choice(["info", "warning", "error"]),
        default="info",
    ),
)
_otlp_option = option(
    "--otlp-endpoint URL",
    "Where traces and metrics are sent, such as http://127.0.0.1:4317; more in [telemetry] of the file. [nowhere]",
)
_event_socket_option = option(
    "--event-socket PATH",
    "Unix socket on which programs of this host send events, as `observe` does. [none]",
)


STATE_DIR = "/var/lib/souverix-node"
"""The state directory of the agent's service."""

CHECK_PAUSE_S = 0.5
"""Pause between two checks of `status --check --wait`."""


class Program(DeferringGroup):
    """The program. If a command fails, it prints the cause in one line."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Runs as the process. After channels with a key in a TPM, it does not wait for gRPC's threads at its end."""
        try:
            return super().__call__(*args, **kwargs)
        except BaseException as end:
            if not signing_channels():
                raise
            code = end.code or 0 if isinstance(end, SystemExit) else None
            try:
                if not isinstance(code, int):
                    traceback.print_exc()
                sys.stdout.flush()
            finally:
                os._exit(code if isinstance(code, int) else 1)

    def invoke(self, ctx: click.Context) -> None:
        """Runs a command."""
        run_or_exit(lambda: click.Group.invoke(self, ctx))


@click.group(
    cls=Program, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100}
)
@click.version_option(AGENT_VERSION, prog_name="souverix-node")
def main() -> None:
    """The Souverix node agent.

    It keeps one stream to the controller of its domain: it says who it is, sends signs of life and reports, and
    carries out commands. Reports and results wait in the state directory while no controller answers, and are
    sent in order when one does.

    \b
    Make this host a node, with a token, once:
      souverix-node join --token-file edge-7.token
    Report this host to a controller:
      souverix-node run --node edge-7 --controller 127.0.0.1:7443 --state-dir /var/lib/souverix-node
    See what the agent knows, also while it runs:
      souverix-node status
    Find out why it does not reach its controller:
      souverix-node doctor
    Tell the agent about an event:
      souverix-node observe backup_failed "no space left" --program backup --severity error
    Carry many nodes to their controller over one stream:
      souverix-node relay --node relay-7 --listen 127.0.0.1:7600 --controller 127.0.0.1:7443 --state-dir /var/lib/relay
    """


for command in (join, enroll, recover):
    main.add_command(command)


@main.command()
@option("--node ID", "Id of this node. [that of the state directory, or of the certificate]")
@_otlp_option
@_event_socket_option
@node_options
def run(config: Path | None, log_level: str, **options: Any) -> None:
    """Be the agent of this host until SIGTERM or SIGINT.

    Starts whether or not a controller answers. Of several addresses the one that answers as leader is kept.
    """
    set_up_logs(log_level)
    asyncio.run(run_node(load_settings(config, options, *AGENT_REQUIRES), config))


@main.command()
@option("--node ID", "Id of the relay's own node. Required.")
@option("--listen HOST:PORT", "Where agents dial the relay. Without --tls loopback only. Required.")
@option(
    "--enrollment-listen HOST:PORT",
    "Where machines of the site enroll, and recover expired certificates. Needs --enrollment. [nowhere]",
)
@_otlp_option
@_event_socket_option
@node_options
def relay(config: Path | None, log_level: str, **options: Any) -> None:
    """Carry the streams of many nodes to their controller over one, until SIGTERM or SIGINT.

    Agents dial it as they would dial the controller (--controller HOST:PORT of the relay). It passes on what both
    say and answers nothing itself. While its controller cannot be reached, it keeps the reports that nodes hand over,
    and brings them first when it can be reached again. Its own host is a node too, of kind relay, that comes by
    the same way.

    \b
    A relay for a site, and an agent behind it:
      souverix-node relay --node relay-7 --listen 127.0.0.1:7600 --controller 127.0.0.1:7443 --state-dir /var/lib/relay
      souverix-node run --node edge-7 --controller 127.0.0.1:7600 --state-dir /var/lib/souverix-node
    """
    set_up_logs(log_level)
    from souverix.node.relay.process import run_relay  # An agent would keep it in its memory.

    asyncio.run(run_relay(load_settings(config, options, *RELAY_REQUIRES)))


@main.command()
@option(
    "--state-dir DIR",
    "The state directory of the agent.",
    type=click.Path(path_type=Path),
    default=STATE_DIR,
    show_default=True,
)
@option("--json", "For programs: one JSON list.", "as_json")
@option(
    "--check",
    "Only say whether the agent of this installation runs, and is linked now or between two visits. If not, the exit "
    "code is 1. For an updater (SOUVERIX_COMPONENT is set), it is enough that it was linked once.",
    "only_check",
)
@option(
    "--wait SECONDS",
    "With --check: wait until it is so, at most so long.",
    "wait_s",
    type=click.FloatRange(min=0),
    default=0.0,
)
def status(state_dir: Path, as_json: bool, only_check: bool, wait_s: float) -> None:
    """Print what a state directory knows: node, link, keys, fence, backlog, ledger, configuration."""
    if only_check:
        until_s = time.monotonic() + wait_s
        while not (found := _check(state_dir)).is_in_order and time.monotonic() < until_s:
            time.sleep(CHECK_PAUSE_S)
        click.echo(found.message)
        sys.exit(not found.is_in_order)
    nodes = read_status(state_dir)
    if as_json:
        click.echo(json.dumps(nodes, indent=2))
    else:
        for node in nodes:
            click.echo("\n".join(lines(node)))


def _check(state_dir: Path) -> LinkStatus:
    """Returns whether the agent is in order, also if it has not begun yet."""
    try:
        problem = problem_in(state_dir)
    except (StateDirUnusable, StateUnavailable) as error:
        return LinkStatus(False, str(error))
    if "SOUVERIX_COMPONENT" in os.environ:
        # An outage must neither degrade the component nor prevent the way back (decision 65).
        return LinkStatus(not problem, problem or "the agent runs, and has reached its controller")
    link = link_status(state_dir)
    if not link.is_in_order:
        return link
    return LinkStatus(not problem, problem or f"in order: {link.message}")


@main.command()
@click.argument("event_type", metavar="TYPE")
@click.argument("text", default="")
@option("--program NAME", "Name of the program that sends it, such as backup.", required=True)
@option("--severity", "How serious it is.", type=click.Choice(list(SEVERITIES)), default="info")
@option("--value NAME=VALUE", "Named value.", "values", multiple=True, callback=named_values)
@option("--socket PATH", "Where the agent listens.", default=DEFAULT_SOCKET, show_default=True)
def observe(socket: str, event_type: str, **fields: Any) -> None:
    """Tell the agent of this host about an event, for the timeline of the node.

    Returns when the event is stored. It reaches the controller as soon as possible, also after an outage.

    \b
      souverix-node observe backup_failed "no space left on /srv" --program backup --severity error --value size_gb=3
    """
    send_event(socket, type=event_type, **fields)


for deferred in (
    DeferredCommand(
        "check",
        "souverix.node.diagnosis.commands:check_command",
        "Load the settings and their files as a start would, and say what is wrong.",
    ),
    DeferredCommand(
        "doctor",
        "souverix.node.diagnosis.commands:doctor_command",
        "Go along the path to the controller, and name the first thing that is wrong, with its cure.",
    ),
    DeferredCommand(
        "support-bundle",
        "souverix.node.diagnosis.commands:bundle_command",
        "Write settings, status, the result of `doctor`, logs and versions to one file, without secrets.",
    ),
):
    main.add_command(deferred)


if __name__ == "__main__":
    main()
