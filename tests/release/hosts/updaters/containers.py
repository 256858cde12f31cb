"""A machine with podman, and the prerequisites for running images on it."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.processes.machine import Machine
from tools.lab.layers import layer

# The test's container has the machine's network and control group, and limits that every machine permits.
OPTIONS = "--network=host --cgroups=disabled --ulimit=nofile=1000:1000 --ulimit=nproc=1000:1000 --stop-timeout=1"

# The same as a containers.conf, for containers that have networks of their own.
SETTINGS = """\
[containers]
cgroups = "disabled"
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
"""


@contextmanager
def podman_machine(shared: Path, *packages: str) -> Iterator[Machine]:
    """Starts a machine with podman, busybox and more Debian packages."""
    with Machine(shared, "podman", "busybox-static", *packages) as machine:
        # podman's images need a file system that is not an overlay.
        machine.run("mkdir", "-p", "/var/lib/containers")
        machine.run("mount", "-t", "tmpfs", "tmpfs", "/var/lib/containers")
        yield machine


def shell_layer(machine: Machine) -> bytes:
    """A layer with `sh`, `cat` and `sleep`."""
    busybox = (machine.root / "usr/bin/busybox").read_bytes()
    return layer(dict.fromkeys(("bin/sh", "bin/cat", "bin/sleep"), busybox))
