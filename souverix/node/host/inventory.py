"""The inventory of a host: the interface to the platform, and the assessment of what was found.

LinuxHost and simulated hosts implement the Host protocol. This module also decides which changes are worth a report.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol

from souverix.node.clock import timestamp
from souverix.node.host.measurements import Register
from souverix.node.host.packages import Blob, Packages, packages_value
from souverix.node.host.sbom import sbom_value
from souverix.v1 import node_pb2, observation_pb2, supply_chain_pb2

FREE_SPACE_STEPS = 20
"""Free space counts as changed when it crosses a twentieth of the capacity, because it changes all the time."""

NEARLY_FULL = 0.05
"""Fraction of a file system that must be free for the node to be healthy."""


class Host(Protocol):
    """The platform that a node runs on. Called in its own thread; may block on the disk, never on the network."""

    def inventory(self) -> observation_pb2.Inventory:
        """The host as it is now, without time and blobs. Values that cannot be read are absent."""
        ...

    def packages(self) -> Packages:
        """The installed packages, sorted."""
        ...

    def hardware(self) -> supply_chain_pb2.HardwareIdentity | None:
        """The hardware as the firmware describes it, or None."""
        ...

    def runtime(self) -> node_pb2.RuntimeState:
        """What the host measures of itself, without its health. Unknown values are absent. Called in the event loop."""
        ...

    def registers(self) -> list[Register]:
        """Measurements of the platform and of the agent's own program."""
        ...


@dataclass(frozen=True, slots=True)
class Observed:
    """An inventory as it is reported, with the chunks of the blobs that it names, by digest."""

    inventory: observation_pb2.Inventory
    chunks: dict[str, bytes]
    package_count: int


def observe(host: Host, now_us: int) -> Observed:
    """Inspect the host. Blocks on the disk."""
    inventory = host.inventory()
    inventory.observe_time.CopyFrom(timestamp(now_us))
    if hardware := host.hardware():
        inventory.hardware.CopyFrom(hardware)
    packages = host.packages()
    chunks: dict[str, bytes] = {}
    package_count = len(packages.debian) + len(packages.python)
    if package_count:
        for value in _package_values(packages, inventory.os.SerializeToString(deterministic=True)):
            inventory.blobs.append(value.reference)
            chunks |= value.chunks
    return Observed(inventory, chunks, package_count)


@lru_cache(maxsize=1)
def _package_values(packages: Packages, os: bytes) -> list[Blob]:
    """The package list and the SBOM. The last ones are kept: packages change rarely, and 800 of them take 0.1 s."""
    operating_system = observation_pb2.OperatingSystem.FromString(os)
    values = packages_value(packages), sbom_value(packages, operating_system)
    return [value for value in values if value is not None]


def change_digest(inventory: observation_pb2.Inventory) -> bytes:
    """A digest that differs when two inventories differ in a way worth a report."""
    essential = observation_pb2.Inventory()
    essential.CopyFrom(inventory)
    essential.ClearField("observe_time")
    for filesystem in essential.filesystems:
        if filesystem.capacity_bytes:
            step = filesystem.available_bytes * FREE_SPACE_STEPS // filesystem.capacity_bytes
            filesystem.available_bytes = step
    return hashlib.sha256(essential.SerializeToString(deterministic=True)).digest()


def evaluate_health(inventory: observation_pb2.Inventory) -> tuple[node_pb2.RuntimeHealth, str]:
    """The node's health, derived from its host, and the reason if it is not OK."""
    full = [
        filesystem.mount_point
        for filesystem in inventory.filesystems
        if filesystem.HasField("available_bytes")
        and filesystem.available_bytes < filesystem.capacity_bytes * NEARLY_FULL
    ]
    if full:
        return node_pb2.RUNTIME_HEALTH_DEGRADED, f"nearly full: {', '.join(full)}"
    return node_pb2.RUNTIME_HEALTH_OK, ""
