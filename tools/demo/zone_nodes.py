"""`python -m tools.demo.zone_nodes`: the connected zone's relay, ferries, redundant pair and simulated nodes.

They share one process, because a Python process per agent would dominate the demo's start-up time and memory.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Sequence
from pathlib import Path

import click

from souverix.fleetsim.fleet import Fleet, FleetSettings
from souverix.node.logs import set_up_logs
from souverix.node.relay.process import run_relay
from souverix.node.settings import load_settings
from souverix.node.storage.statedir import open_in_memory
from souverix.tasks import first_done
from tools.demo.appliances import SEED, Appliance
from tools.demo.ferries import FERRIES, Ferry

RELAY = "harbour-relay"

#: Two session border controllers that back each other up. They install real files.
PAIR = ("sbc-a", "sbc-b")

#: The name of the configuration and the certificate that the simulated nodes share.
SIMULATOR = "simulator"

#: The signal that starts the ferries' voyages.
DEPARTURE_SIGNAL = signal.SIGUSR1


@click.command()
@click.argument("directory", type=Path)
@click.argument("ca_dir", type=Path)
@click.argument("simulated", nargs=-1)
def main(directory: Path, ca_dir: Path, simulated: Sequence[str]) -> None:
    """Run the agents that DIRECTORY configures, and the SIMULATED nodes with certificates from CA_DIR."""
    set_up_logs("info")
    asyncio.run(_run(directory, ca_dir, simulated))


async def _run(directory: Path, ca_dir: Path, simulated: Sequence[str]) -> None:
    stop, departure = asyncio.Event(), asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(DEPARTURE_SIGNAL, departure.set)
    relay = load_settings(directory / f"{RELAY}.toml", {})
    async with asyncio.TaskGroup() as tasks:
        for node in PAIR:
            tasks.create_task(Appliance(directory / f"{node}.toml").run(stop))
        for node in FERRIES:
            ferry = Ferry(Appliance(directory / f"{node}.toml"), relay.listen)
            tasks.create_task(first_done(ferry.run(departure), stop.wait()))
        tasks.create_task(_create_fleet(directory, ca_dir, simulated).run(stop))
        await run_relay(relay)  # Returns on SIGTERM.
        stop.set()


def _create_fleet(directory: Path, ca_dir: Path, nodes: Sequence[str]) -> Fleet:
    shared = load_settings(directory / f"{SIMULATOR}.toml", {})
    assert shared.tls is not None
    settings = FleetSettings(
        shared=shared,
        nodes=nodes,
        seed=SEED,
        scenario="upgrades",
        relays=0,
        state_dir=None,
        registered_spec=None,
        echo=click.echo,
        tls=shared.tls.certificate.parent,
        ca_dir=ca_dir,
    )
    return Fleet(settings, open_in_memory(), Path(shared.state_dir))


if __name__ == "__main__":
    main()
