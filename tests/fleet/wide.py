"""Gives the real root controller up to a thousand zones, at a fraction of the cost of real controllers."""

import asyncio
from pathlib import Path

from controller.config.file import load_config
from controller.fleet.connectivity.spectrum import AUTONOMOUS_AFTER_S
from controller.pki.credentials import load_signer, read_credentials
from federation.events.identifiers import Identity
from tests.fleet.fleet import JOIN_TIME_S, Controller, Fleet
from tools.benchmarks.growth.simulated_region import SimulatedRegion
from tools.benchmarks.growth.simulated_zone import ZoneConfig


def add_regions(fleet: Fleet, *, regions: int, zones: int, nodes_per_zone: int = 1) -> list[SimulatedRegion]:
    """Adds `region-0`, `region-1` and so on, and divides the zones `z0000`, `z0001` and so on among them.

    Of every 50 zones, number 3 is partitioned, number 5 has a failed node, and number 7 has a drifting node. The
    regions run no rollouts, and do not answer forwarded writes.
    """
    added = [_join_region(fleet, f"region-{number}") for number in range(regions)]
    for number, region in enumerate(added):
        numbers = range(zones * number // regions, zones * (number + 1) // regions)
        region.add_zones(numbers, nodes_per_zone)
    # The root trusts a region's link records only after the region has had time to correct them.
    fleet.advance(seconds=AUTONOMOUS_AFTER_S + 2 * JOIN_TIME_S)
    assert all(region.is_in_sync() for region in added)
    return added


def _join_region(fleet: Fleet, domain: str) -> SimulatedRegion:
    """Installs a regional controller, and runs a simulated region in its place."""
    host = Controller(fleet, domain, fleet.root)
    host.install("join", fleet.root.create_token("--child", domain, "--level", "regional"))
    config = load_config(host.settings_file)
    credentials = read_credentials(config)
    assert credentials is not None
    region = SimulatedRegion(
        ZoneConfig(
            Identity(host.id, domain, "1"),
            load_signer(config).current,
            credentials.current,
            bytes.fromhex(config.trust.root_public_key),
            fleet.root.id,
            [fleet.root.address],
        )
    )

    async def serve(_: Path) -> None:
        async with asyncio.TaskGroup() as tasks:
            host.on_sigterm = tasks.create_task(region.run()).cancel

    host.serve = serve
    fleet.launch(host)
    return region
