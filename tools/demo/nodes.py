"""`python -m tools.demo.nodes`: the demo's relay, ferries, redundant pair and simulated nodes.

They share one process, because a Python process per agent would dominate the demo's start-up time and memory.
"""

import asyncio
import signal
from collections.abc import Sequence
from pathlib import Path

import click

from souverix.fleetsim.fleet import Fleet, FleetSettings, node_names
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

#: The signal that starts the ferries' voyages.
DEPARTURE_SIGNAL = signal.SIGUSR1


@click.command()
@click.argument("directory", type=Path)
@click.option("--simulate", "fleets", type=(str, int, Path), multiple=True, metavar="ZONE COUNT CA_DIR")
def main(directory: Path, fleets: Sequence[tuple[str, int, Path]]) -> None:
    """Run the agents that DIRECTORY configures, and COUNT simulated nodes per ZONE with certificates from CA_DIR."""
    set_up_logs("info")
    asyncio.run(_run(directory, fleets))


def simulated_node_names(zone: str, count: int) -> list[str]:
    """Returns the IDs of a zone's simulated nodes."""
    return node_names(f"{zone}-n", count)


async def _run(directory: Path, fleets: Sequence[tuple[str, int, Path]]) -> None:
    stop = asyncio.Event()
    relay = load_settings(directory / f"{RELAY}.toml", {})
    ferries = [Ferry(Appliance(directory / f"{node}.toml"), relay.listen) for node in FERRIES]

    def depart() -> None:
        for ferry in ferries:
            ferry.depart()

    asyncio.get_running_loop().add_signal_handler(DEPARTURE_SIGNAL, depart)
    async with asyncio.TaskGroup() as tasks:
        for node in PAIR:
            tasks.create_task(Appliance(directory / f"{node}.toml").run(stop))
        for ferry in ferries:
            tasks.create_task(first_done(ferry.run(), stop.wait()))
        for zone, count, ca_dir in fleets:
            tasks.create_task(_create_fleet(directory, zone, count, ca_dir).run(stop))
        await run_relay(relay)  # Returns on SIGTERM.
        stop.set()


def _create_fleet(directory: Path, zone: str, count: int, ca_dir: Path) -> Fleet:
    shared = load_settings(directory / f"{zone}.toml", {})
    assert shared.tls is not None
    settings = FleetSettings(
        shared=shared,
        nodes=simulated_node_names(zone, count),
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
