"""The `souverix-fleetsim` command."""

import asyncio
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

if "GRPC_VERBOSITY" not in os.environ:
    os.environ["GRPC_VERBOSITY"] = "ERROR"  # grpc reads this once, on import

from souverix.fleetsim.faults import SCENARIOS
from souverix.fleetsim.fleet import FleetSettings, node_names, run_fleet
from souverix.node.errors import SettingsInvalid, run_or_exit
from souverix.node.logs import set_up_logs
from souverix.node.main import node_options, parse_named_values
from souverix.node.settings import load_settings, parse_settings
from souverix.settings.commands import StrictCommand
from souverix.v1 import node_pb2

MAX_NODES = 20_000
"""The maximum number of nodes that one event loop can keep up with."""

MAX_RELAYS = 100
"""The maximum number of relays. Each relay serves hundreds of nodes."""

MAX_NODES_FOR_INFO_LOGS = 100
"""Fleets with more nodes than this log only errors, to keep the output readable."""


@click.command(cls=StrictCommand, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.option(
    "--nodes", "--count", "count", type=click.IntRange(1, MAX_NODES), required=True, help="Number of nodes to simulate."
)
@click.option("--prefix", default="sim-", show_default=True, help="Node ID prefix.")
@click.option(
    "--seed",
    type=int,
    default=0,
    show_default=True,
    help="Random seed. The same seed produces the same hosts and faults.",
)
@click.option(
    "--scenario",
    type=click.Choice(list(SCENARIOS)),
    default="calm",
    show_default=True,
    help="Fault scenario; see the list above.",
)
@click.option("--relays", type=click.IntRange(1, MAX_RELAYS), help="Connect through this many simulated relays.")
@click.option("--streams", is_flag=True, help="Give each node its own stream to the controller (the default).")
@click.option(
    "--register",
    "registers",
    is_flag=True,
    help="Register the nodes through the API before starting them. Useful if enrollment is slow or disabled.",
)
@click.option(
    "--tag", "tags", metavar="TAG", multiple=True, help="Tag to set on all nodes. Requires --register. Repeatable."
)
@click.option(
    "--label",
    "labels",
    metavar="NAME=VALUE",
    multiple=True,
    callback=parse_named_values,
    help="Label to set on all nodes. Requires --register. Repeatable.",
)
@click.option(
    "--ca-dir",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Directory with the domain CA (ca.pem and an unencrypted ca-key.pem) that issues the "
    "simulated nodes' certificates. Required with --tls. For testing only.",
)
@node_options
def main(
    count: int,
    prefix: str,
    seed: int,
    scenario: str,
    relays: int | None,
    streams: bool,
    registers: bool,
    tags: tuple[str, ...],
    labels: dict[str, str],
    ca_dir: Path | None,
    config: Path | None,
    log_level: str,
    **options: Any,
) -> None:
    """Simulate a fleet of nodes in one process, until SIGTERM or SIGINT.

    Each node runs a real agent that connects to a real controller and executes commands; only the hosts are simulated.
    Node IDs are PREFIX plus a number, as in edge-a1-01. Progress is printed every two seconds. Fleets with more than
    100 nodes log only errors.

    By default, all state is discarded on exit. With --state-dir, each node persists its state like a real node.

    \b
    Scenarios (the seed determines the timing and the affected nodes):
      calm      every node works normally
      outages   half of the nodes go offline periodically, for 5 to 40 s
      slow      a third of the nodes have more than a second of latency
      upgrades  nodes apply and report their desired version
      unruly    a tenth of the nodes send late, duplicate, reordered or invalid frames;
                with --register, the "simulated" label shows the behaviour
      mixed     a combination of all scenarios

    \b
    100 nodes with reproducible outages and upgrades:
      souverix-fleetsim --nodes 100 --seed 7 --scenario mixed --controller 127.0.0.1:7443
    5,000 nodes through four relays:
      souverix-fleetsim --nodes 5000 --relays 4 --register --controller 127.0.0.1:7443
    """
    set_up_logs("error" if count > MAX_NODES_FOR_INFO_LOGS and log_level == "info" else log_level)

    def start() -> None:
        if relays and streams:
            raise SettingsInvalid("--relays and --streams are mutually exclusive")
        if (tags or labels) and not registers:
            raise SettingsInvalid(
                "--tag and --label require --register, because nodes cannot set their own tags or labels"
            )
        settings = load_settings(config, options, "controllers")
        if (settings.tls is None) != (ca_dir is None):
            raise SettingsInvalid(
                "--tls and --ca-dir must be used together, because each simulated node needs its own certificate"
            )
        nodes = node_names(prefix, count)
        spec = node_pb2.NodeSpec(
            kind=node_pb2.NODE_KIND_EDGE, component_type=settings.component_type, tags=tags, labels=labels
        )
        fleet = FleetSettings(
            shared=replace(settings, node=parse_settings(node=nodes[0]).node),
            nodes=nodes,
            seed=seed,
            scenario=scenario,
            relays=relays or 0,
            state_dir=Path(settings.state_dir) if settings.state_dir else None,
            registered_spec=spec if registers else None,
            echo=click.echo,
            tls=settings.tls.certificate.parent if settings.tls else None,
            ca_dir=ca_dir,
        )
        asyncio.run(run_fleet(fleet))

    run_or_exit(start, "souverix-fleetsim")


if __name__ == "__main__":
    main()
