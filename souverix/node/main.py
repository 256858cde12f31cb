"""The command line of `souverix-node`: options, help and subcommands."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from souverix.join.token import MAX_FILE_CHARACTERS, find_token
from souverix.node.errors import SettingsInvalid, StateDirUnusable, StateUnavailable, with_exit_code
from souverix.node.join import join
from souverix.node.link.addresses import AddressBook
from souverix.node.link.joining import enroll_into, pinned_roots, recover_in
from souverix.node.link.link_status import LinkStatus
from souverix.node.logs import set_up_logs
from souverix.node.process import run_node
from souverix.node.settings import (
    AGENT_REQUIRES,
    DEFAULT_HEARTBEAT_S,
    DEFAULT_MAX_REPORT_AGE_S,
    DEFAULT_REPORT_INTERVAL_S,
    KINDS,
    RELAY_REQUIRES,
    Settings,
    load_settings,
    split_addresses,
)
from souverix.node.status import lines, link_status, problem_in, read_status
from souverix.node.version import AGENT_VERSION
from souverix.node.work.event_socket import DEFAULT_SOCKET, SEVERITIES, send_event
from souverix.settings.commands import DeferredCommand, DeferringGroup
from souverix.settings.options import combined, option
from souverix.trust.files import IDENTITY_FILE, TrustFiles

if "GRPC_VERBOSITY" not in os.environ:
    os.environ["GRPC_VERBOSITY"] = "ERROR"  # grpc reads this once, on import


def _named_values(_context: object, _option: object, labels: Sequence[str]) -> dict[str, str]:
    pairs = [label.partition("=") for label in labels]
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
    option("--kind", "Kind of node. [edge]", type=click.Choice(list(KINDS))),
    option("--component-type NAME", "Component the node runs."),
    option("--region NAME", "Region of the node, as text for people."),
    option("--zone NAME", "Zone of the node, as text for people."),
    option("--tag WORD", "Tag of the node; may be repeated.", "tags", multiple=True),
    option("--label NAME=VALUE", "Named value.", "labels", multiple=True, callback=_named_values),
    option("--software-version TEXT", "Version of the software the node runs, as reported."),
    option(
        "--measure PATH",
        "File whose content the node attests (docs/how-to/attest-nodes.md). May be repeated.",
        "measured_files",
        multiple=True,
    ),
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


DEFAULT_WAIT_S = 3600.0
"""How long `enroll` waits for approval by default: enough to call an operator."""

DEFAULT_TIMEOUT_S = 60.0
"""How long `recover` tries by default."""

STATE_DIR = "/var/lib/souverix-node"
"""The state directory of the agent's service."""

CHECK_PAUSE_S = 0.5
"""Pause between two checks of `status --check --wait`."""

#: Where a machine gets its certificate, and where it keeps it.
_certificate_options = combined(
    option(
        "--config FILE",
        "Settings file of the agent. Its `node`, `enrollment` and `tls` are used where options are missing.",
        type=click.Path(path_type=Path),
    ),
    option(
        "--controller HOST:PORT[,…]",
        "Enrollment listeners of the domain's controller or of its relays, tried in turn.",
        "enrollment",
        multiple=True,
        callback=split_addresses,
    ),
    option(
        "--tls DIR",
        "Directory for identity.pem and roots.pem, as `run --tls` takes it.",
        type=click.Path(file_okay=False),
    ),
)


class Program(DeferringGroup):
    """The program. If a command fails, it prints the cause in one line."""

    def invoke(self, ctx: click.Context) -> None:
        """Runs a command."""
        with_exit_code(lambda: click.Group.invoke(self, ctx))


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


main.add_command(join)


@main.command()
@option("--node ID", "Id of this node. Known from the state directory after the first run.")
@option("--display-name TEXT", "Name of the node, as text for people.")
@_otlp_option
@_event_socket_option
@node_options
def run(config: Path | None, log_level: str, **options: Any) -> None:
    """Be the agent of this host until SIGTERM or SIGINT.

    Starts whether or not a controller answers. Of several addresses the one that answers as master is kept.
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
@option("--display-name TEXT", "Name of the node, as text for people.")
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

    asyncio.run(run_relay(load_settings(config, options, *RELAY_REQUIRES, kind="relay")))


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
    """Print what a state directory knows: node, link, fence, backlog, ledger, configuration."""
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
@option("--value NAME=VALUE", "Named value.", "values", multiple=True, callback=_named_values)
@option("--socket PATH", "Where the agent listens.", default=DEFAULT_SOCKET, show_default=True)
def observe(socket: str, event_type: str, **fields: Any) -> None:
    """Tell the agent of this host about an event, for the timeline of the node.

    Returns when the event is stored. It reaches the controller as soon as possible, also after an outage.

    \b
      souverix-node observe backup_failed "no space left on /srv" --program backup --severity error --value size_gb=3
    """
    send_event(socket, type=event_type, **fields)


@main.command()
@option("--node ID", "Id of this node, or of the relay's node.")
@_certificate_options
@option("--token TEXT", "The token. Others on this machine may see it in the list of processes.")
@option(
    "--token-file FILE",
    "File with the token and the root's fingerprint, as `souverixctl create token --out` writes it. - reads one line "
    "from standard input.",
    type=click.Path(path_type=Path, allow_dash=True),
)
@option("--root-fingerprint HEX", "SHA-256 of the root, as given with the token.")
@option(
    "--roots FILE",
    "In its place, PEM file of the trusted roots. Default: roots.pem in the directory, if it is there.",
    type=click.Path(path_type=Path),
)
@option("--replace", "Put it in place of a certificate that is there.")
@option(
    "--wait SECONDS",
    "How long to wait for an answer and, if the token needs it, for approval.",
    "wait_s",
    type=click.FloatRange(min=0),
    default=DEFAULT_WAIT_S,
)
def enroll(
    config: Path | None,
    token: str | None,
    token_file: Path | None,
    root_fingerprint: str | None,
    roots: Path | None,
    replace: bool,
    wait_s: float,
    **options: Any,
) -> None:
    """Get a certificate with a token, and do nothing else: for images, relays and tools. People use `join`.

    The private key is made here and never leaves this machine. The controller must prove that it is that of the token's
    domain, under the root that is named, before it is shown the token. If somebody must approve first, this waits;
    ended and run again with the same options it goes on.

    \b
    An operator creates the token and gives you both lines:
      souverixctl create token --node edge-7
    On the machine:
      souverix-node enroll --node edge-7 --controller 192.0.2.7:7444 --token-file token --root-fingerprint HEX --tls tls
      souverix-node run --node edge-7 --controller 192.0.2.7:7443 --tls tls --state-dir /var/lib/souverix-node
    With the Debian package, after /etc/souverix/node.toml was written:
      souverix-node enroll --config /etc/souverix/node.toml --token-file token
      systemctl enable --now souverix-node
    """
    settings, directory = _certificate_settings(config, options)
    if not settings.node:
        raise SettingsInvalid("which node is this? Add --node ID, or node in the file")
    if (directory / IDENTITY_FILE).exists() and not replace:
        raise SettingsInvalid(
            f"{directory / IDENTITY_FILE} is there: this machine has a certificate. Add --replace to enroll anew, "
            "or renew an expired one by souverix-node recover"
        )
    secret, token_fingerprint = _token(token, token_file)
    pinned = pinned_roots(
        directory, root_fingerprint or ("" if roots else token_fingerprint), roots
    )
    is_relay = bool(settings.listen)
    asyncio.run(
        enroll_into(directory, settings.enrollment, secret, settings.node, pinned, wait_s, is_relay)
    )


@main.command()
@_certificate_options
@option(
    "--timeout SECONDS",
    "How long to try.",
    "timeout_s",
    type=click.FloatRange(min=0),
    default=DEFAULT_TIMEOUT_S,
)
@option(
    "--state-dir DIR", "The agent's state directory, with the key that its controller has pinned."
)
@option(
    "--root-fingerprint HEX",
    "After a theft of the root: SHA-256 of the new one, which is then trusted in place of the old.",
    default="",
)
def recover(config: Path | None, timeout_s: float, root_fingerprint: str, **options: Any) -> None:
    """Replace a certificate that expired, or whose authority or root was replaced, while this machine was offline.

    The old key proves the identity; if the authority is withdrawn, the agent's key must do so, too. This works for 90
    days after the expiry, unless the controller is set otherwise.
    `run --enrollment` does this by itself.

    \b
      souverix-node recover --controller 192.0.2.7:7444 --tls tls
    """
    settings, directory = _certificate_settings(config, options)
    if root_fingerprint:
        root_fingerprint = pinned_roots(directory, root_fingerprint, None).fingerprint
    addresses = AddressBook(settings).enrollment
    asyncio.run(recover_in(directory, addresses, timeout_s, settings.state_dir, root_fingerprint))


def _certificate_settings(config: Path | None, options: dict[str, Any]) -> tuple[Settings, Path]:
    """Returns the settings that a certificate needs, and the directory for it. Raises SettingsInvalid."""
    settings = load_settings(config, options)
    if not settings.enrollment:
        raise SettingsInvalid(
            "no controller is named: add --controller HOST:PORT, or enrollment in the file"
        )
    directory = settings.tls.certificate.parent if settings.tls else None
    if directory is None or settings.tls != TrustFiles.in_directory(directory):
        raise SettingsInvalid(
            "where is the certificate kept? Add --tls DIR, or a directory as tls in the file"
        )
    return settings, directory


def _token(text: str | None, file: Path | None) -> tuple[str, str]:
    """Returns the token, and the root's fingerprint if the file has it. Raises SettingsInvalid."""
    if (text is None) == (file is None):
        raise SettingsInvalid("the token is given by --token-file, or by --token")
    try:
        if text is None and str(file) == "-":
            text = sys.stdin.readline(MAX_FILE_CHARACTERS)
        elif text is None:
            with open(str(file), encoding="ascii") as opened:
                text = opened.read(MAX_FILE_CHARACTERS)
    except (OSError, UnicodeDecodeError) as error:
        raise SettingsInvalid(f"{file} cannot be read: {error}") from error
    if full := find_token(text):
        return full.secret, full.details.root_sha256.hex()
    secret, root_fingerprint = [*text.split(), "", ""][:2]
    return secret, root_fingerprint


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
