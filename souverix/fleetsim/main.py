"""The command line of `souverix-fleetsim`."""

from __future__ import annotations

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
from souverix.node.errors import SettingsInvalid, with_exit_code
from souverix.node.logs import set_up_logs
from souverix.node.main import named_values, node_options
from souverix.node.settings import checked, load_settings
from souverix.v1 import node_pb2

MAX_NODES = 20_000
"""Most nodes in one process: one event loop cannot serve more in time."""

MAX_RELAYS = 100
"""Most relays of a fleet; each carries hundreds of nodes."""

MAX_LOGGED = 100
"""Up to this many nodes, each writes its own log lines. More would be unreadable."""


@click.command(context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.option(
    "--nodes",
    "--count",
    "count",
    type=click.IntRange(1, MAX_NODES),
    required=True,
    help="How many nodes.",
)
@click.option("--prefix", default="sim-", show_default=True, help="What their ids begin with.")
@click.option(
    "--seed",
    type=int,
    default=0,
    show_default=True,
    help="Same seed, same simulated hosts and faults.",
)
@click.option(
    "--scenario",
    type=click.Choice(list(SCENARIOS)),
    default="calm",
    show_default=True,
    help="How they behave; see above.",
)
@click.option("--relays", type=click.IntRange(1, MAX_RELAYS), help="Go through so many relays.")
@click.option("--streams", is_flag=True, help="Go by a stream each. [the default]")
@click.option(
    "--register",
    "registers",
    is_flag=True,
    help="Register the nodes first: a large fleet is there at once, where enrollment is slow or closed.",
)
@click.option(
    "--tag",
    "tags",
    metavar="TAG",
    multiple=True,
    help="With --register: a tag for all nodes. Repeatable.",
)
@click.option(
    "--label",
    "labels",
    metavar="NAME=VALUE",
    multiple=True,
    callback=named_values,
    help="With --register: a label for all nodes. Repeatable.",
)
@click.option(
    "--ca-dir",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="With --tls: the directory of the domain's authority (ca.pem, ca-key.pem in clear), which issues the "
    "simulated nodes' certificates. For trying out only.",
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
    """Run the agents of many simulated nodes in one process, until SIGTERM or SIGINT.

    They are real agents that speak the real protocol to a real controller, and carry out commands; only their hosts
    are simulated. Ids are PREFIX and a number, as in edge-a1-01. A line of progress is printed every two seconds. Up to
    a hundred nodes each log for themselves; larger fleets log errors only.

    Without --state-dir nothing is kept: a fleet that is started again starts empty. With it, each node has its own
    durable state, as a real one has.

    \b
    Scenarios (times and nodes follow from the seed):
      calm      every node works normally
      outages   half of the nodes are cut off now and then, for 5 to 40 s
      slow      a third of the nodes are a second or more away
      upgrades  a version that is declared comes into force, and is reported
      unruly    a tenth break the protocol: late, twice, out of order, garbage;
                with --register, their label "simulated" says which
      mixed     some of everything

    \b
    A hundred nodes with outages and upgrades, the same each time:
      souverix-fleetsim --nodes 100 --seed 7 --scenario mixed --controller 127.0.0.1:7443
    Five thousand nodes through four relays:
      souverix-fleetsim --nodes 5000 --relays 4 --register --controller 127.0.0.1:7443
    """
    set_up_logs("error" if count > MAX_LOGGED and log_level == "info" else log_level)

    def start() -> None:
        if relays and streams:
            raise SettingsInvalid("--relays and --streams exclude one another: name one of them")
        if (tags or labels) and not registers:
            raise SettingsInvalid("nodes cannot set their own tags or labels: add --register")
        settings = load_settings(config, options, "controllers")
        if (settings.tls is None) != (ca_dir is None):
            raise SettingsInvalid(
                "--tls and --ca-dir go together: by TLS each simulated node needs a certificate of its own"
            )
        nodes = node_names(prefix, count)
        spec = node_pb2.NodeSpec(
            kind=node_pb2.NODE_KIND_EDGE,
            component_type=settings.component_type,
            tags=tags,
            labels=labels,
        )
        fleet = FleetSettings(
            shared=replace(settings, node=checked(node=nodes[0]).node),
            nodes=nodes,
            seed=seed,
            scenario=scenario,
            relays=relays or 0,
            state_dir=Path(settings.state_dir) if settings.state_dir else None,
            registered_spec=spec if registers else None,
            echo=click.echo,
            tls=settings.tls.certificate.parent if settings.tls else None,
            authority=ca_dir,
        )
        asyncio.run(run_fleet(fleet))

    with_exit_code(start, "souverix-fleetsim")


if __name__ == "__main__":
    main()
