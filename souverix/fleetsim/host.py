"""Synthetic host data for a simulated node, generated deterministically from the seed and node ID."""

import random
import time

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.node.clock import duration
from souverix.node.host.measurements import Register, measure_text
from souverix.node.host.packages import DebianPackage, Packages, PythonPackage
from souverix.v1 import node_pb2, observation_pb2, supply_chain_pb2

GIB = 1024**3

DAY_S = 86_400
MAX_UPTIME_S = 90 * DAY_S

SOFTWARE_VERSIONS = ("souverix-rempart-1.4.6", "souverix-rempart-1.4.7")
PACKAGE_SETS = 4
"""Simulated nodes share a few images, as real fleets do, so there are only a few different package lists."""

_MODELS = (
    ("Example Systems", "EdgeBox 4", "Example Atom E4", 4, 8, 64),
    ("Example Systems", "EdgeBox 8", "Example Atom E8", 8, 16, 128),
    ("Sample Networks", "Gateway G2", "Sample Arm N2", 16, 32, 512),
    ("Sample Networks", "Rack R1", "Sample Xeon S1", 32, 128, 1024),
)
_DEBIAN_PACKAGES = ("base-files", "bash", "chrony", "coreutils", "libc6", "nftables", "openssl", "systemd")
_PYTHON_PACKAGES = ("cryptography", "grpcio", "protobuf", "souverix-control-plane")


class SyntheticHost:
    """The host of one simulated node."""

    def __init__(self, node: str, seed: int) -> None:
        # A seeded generator makes runs reproducible. It is not used for security.
        rng = random.Random(f"{seed}/{node}")  # noqa: S311
        self._node = node
        self._model = rng.choice(_MODELS)
        self._serial = f"SX{rng.randrange(10**8):08d}"
        self._package_set = rng.randrange(PACKAGE_SETS)
        self._free_part = rng.uniform(0.3, 0.9)
        self._boot_s = time.time() - rng.uniform(0, MAX_UPTIME_S)
        self._has_accelerator = rng.random() < 0.2
        self.software_version = rng.choice(SOFTWARE_VERSIONS)

    def inventory(self) -> observation_pb2.Inventory:
        """Returns the host's inventory, which never changes."""
        _, _, cpu, cores, memory_gib, storage_gib = self._model
        inventory = observation_pb2.Inventory(
            cpu=observation_pb2.Cpu(model=cpu, cores=cores, logical_processors=cores),
            memory_bytes=memory_gib * GIB,
            disks=[observation_pb2.Disk(device="nvme0n1", capacity_bytes=storage_gib * GIB)],
            filesystems=[
                observation_pb2.Filesystem(
                    mount_point="/",
                    source="/dev/nvme0n1p1",
                    type="ext4",
                    capacity_bytes=storage_gib * GIB,
                    available_bytes=int(storage_gib * GIB * self._free_part),
                )
            ],
            os=observation_pb2.OperatingSystem(id="debian", name="Debian GNU/Linux", version="12 (bookworm)"),
            kernel="Linux 6.1.0-simulated",
            architecture="aarch64" if "Arm" in cpu else "x86_64",
            hostname=self._node,
            boot_time=Timestamp(seconds=int(self._boot_s)),
        )
        if self._has_accelerator:
            inventory.gpus.add(model="Example A2", vendor="Example Systems", memory_bytes=16 * GIB)
        return inventory

    def packages(self) -> Packages:
        """Returns the host's installed packages."""
        patch = self._package_set
        architecture = "arm64" if "Arm" in self._model[2] else "amd64"
        return Packages(
            tuple(DebianPackage(name, architecture, f"1.{patch}-1") for name in _DEBIAN_PACKAGES),
            tuple(PythonPackage(name, f"2.{patch}.0") for name in _PYTHON_PACKAGES),
        )

    def hardware(self) -> supply_chain_pb2.HardwareIdentity | None:
        """Returns the host's hardware identity."""
        manufacturer, model = self._model[:2]
        return supply_chain_pb2.HardwareIdentity(manufacturer=manufacturer, model=model, serial=self._serial)

    def registers(self) -> list[Register]:
        """Returns the image measurements. Nodes with the same package set have the same software measurements."""
        image = f"image {self._package_set}"
        return [
            *(
                Register(name, (measure_text(name, f"{image} {name}"),))
                for name in ("agent.program", "agent.runtime", "kernel", "kernel.cmdline", "os.release")
            ),
            Register("boot.id", (measure_text("boot_id", f"{self._node} {self._boot_s}"),)),
            Register("firmware", (measure_text("bios_version", self._model[1]),)),
        ]

    def runtime(self) -> node_pb2.RuntimeState:
        """Returns the runtime state, which contains only the uptime."""
        return node_pb2.RuntimeState(uptime=duration(max(time.time() - self._boot_s, 0.0)))
