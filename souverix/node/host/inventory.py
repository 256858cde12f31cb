"""Host inventory: the platform interface, change detection and health evaluation.

LinuxHost and the simulated hosts implement the Host protocol.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol

from souverix.node.clock import timestamp
from souverix.node.host.measurements import Register
from souverix.node.host.packages import Blob, Packages, build_packages_blob
from souverix.node.host.sbom import build_sbom_blob
from souverix.v1 import node_pb2, observation_pb2, supply_chain_pb2

FREE_SPACE_STEPS = 20
"""Free space changes constantly, so it triggers a report only when it crosses a multiple of 5% of capacity."""

MIN_FREE_SPACE_CHANGE = 0.01
"""Hysteresis, as a fraction of capacity, so that free space that hovers around such a multiple is not reported."""

MIN_FREE_FRACTION = 0.05
"""Fraction of a file system that must be free for the node to be healthy."""


class Host(Protocol):
    """The platform that a node runs on. Methods run in a worker thread and may block on disk I/O, but not the
    network.
    """

    def inventory(self) -> observation_pb2.Inventory:
        """Returns the current inventory without a timestamp or blobs. Unreadable values are left unset."""
        ...

    def packages(self) -> Packages:
        """Returns the installed packages, sorted."""
        ...

    def hardware(self) -> supply_chain_pb2.HardwareIdentity | None:
        """Returns the hardware identity reported by the firmware, or None."""
        ...

    def runtime(self) -> node_pb2.RuntimeState:
        """Returns runtime metrics, excluding health. Unknown values are left unset. Runs on the event loop."""
        ...

    def registers(self) -> list[Register]:
        """Returns integrity measurements of the platform and the agent's code."""
        ...


@dataclass(frozen=True, slots=True)
class ObservedInventory:
    """An inventory ready to be reported, and the chunks of its blobs keyed by digest."""

    inventory: observation_pb2.Inventory
    chunks: dict[str, bytes]
    package_count: int


def collect_inventory(host: Host, now_us: int) -> ObservedInventory:
    """Collects the host's inventory and packages. Blocks on disk I/O."""
    inventory = host.inventory()
    inventory.observe_time.CopyFrom(timestamp(now_us))
    if hardware := host.hardware():
        inventory.hardware.CopyFrom(hardware)
    packages = host.packages()
    inventory.packages_error = packages.error
    chunks: dict[str, bytes] = {}
    package_count = len(packages.debian) + len(packages.rpm) + len(packages.python)
    if package_count:
        for blob in _build_package_blobs(packages, inventory.os.SerializeToString(deterministic=True)):
            inventory.blobs.append(blob.reference)
            chunks |= blob.chunks
    return ObservedInventory(inventory, chunks, package_count)


@lru_cache(maxsize=1)
def _build_package_blobs(packages: Packages, os: bytes) -> list[Blob]:
    """Builds the package list and SBOM blobs. Cached, because packages rarely change and 800 packages take 0.1 s."""
    operating_system = observation_pb2.OperatingSystem.FromString(os)
    blobs = build_packages_blob(packages), build_sbom_blob(packages, operating_system)
    return [blob for blob in blobs if blob is not None]


def change_digest(inventory: observation_pb2.Inventory, reported_free_bytes: Mapping[str, int] | None = None) -> bytes:
    """Returns a digest that changes only when the inventory changes enough to be reported.

    Free space counts as unchanged if it is close to its mount point's entry in `reported_free_bytes`.
    """
    normalized_inventory = observation_pb2.Inventory()
    normalized_inventory.CopyFrom(inventory)
    normalized_inventory.ClearField("observe_time")
    for filesystem in normalized_inventory.filesystems:
        if filesystem.capacity_bytes:
            free_bytes = filesystem.available_bytes
            reported_bytes = (reported_free_bytes or {}).get(filesystem.mount_point, free_bytes)
            if abs(free_bytes - reported_bytes) < filesystem.capacity_bytes * MIN_FREE_SPACE_CHANGE:
                free_bytes = reported_bytes
            filesystem.available_bytes = free_bytes * FREE_SPACE_STEPS // filesystem.capacity_bytes
    return hashlib.sha256(normalized_inventory.SerializeToString(deterministic=True)).digest()


def evaluate_health(inventory: observation_pb2.Inventory) -> tuple[node_pb2.RuntimeHealth, str]:
    """Returns the node's health based on free disk space, and the reason if it is degraded."""
    full_mounts = [
        filesystem.mount_point
        for filesystem in inventory.filesystems
        if filesystem.HasField("available_bytes")
        and filesystem.available_bytes < filesystem.capacity_bytes * MIN_FREE_FRACTION
    ]
    if full_mounts:
        return node_pb2.RUNTIME_HEALTH_DEGRADED, f"file system nearly full: {', '.join(full_mounts)}"
    return node_pb2.RUNTIME_HEALTH_OK, ""
