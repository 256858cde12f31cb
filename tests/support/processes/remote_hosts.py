"""SSH hosts on an isolated network, without Souverix installed."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.processes.machine import Machine, Network

BUILT = Path(__file__).parents[3] / "build" / "packages"

OPERATOR, OPERATOR_ADDRESS = "operator", "192.0.2.100"

#: The project's package dependencies, and SSH. The machines cannot reach a mirror.
INSTALLED = ("libjemalloc2", "openssh-client", "openssh-server")

#: Lets root log in at all machines of one image, and gives them a journal.
PREPARE = """
set -e
# SSH runs it before each command. That of a developer's machine can take longer than the command.
rm -f ~root/.bashrc
mkdir -p ~root/.ssh
ssh-keygen -q -t ed25519 -N "" -f ~root/.ssh/id_ed25519
cp ~root/.ssh/id_ed25519.pub ~root/.ssh/authorized_keys
printf '%s\\n' "StrictHostKeyChecking accept-new" "LogLevel ERROR" "KexAlgorithms curve25519-sha256" > ~root/.ssh/config
systemctl add-wants multi-user.target ssh.service
systemctl add-wants sysinit.target systemd-journald.service
"""


def built_packages() -> list[Path]:
    """Returns the project's Debian packages. Skips the test if there are none."""
    packages = [*BUILT.glob("*.deb")]
    if not packages:
        pytest.skip("there are no packages: try `make packages`")
    return packages


@contextmanager
def remote_hosts(
    directory: Path, addresses: Mapping[str, str], *packages: str, preparation: str = ""
) -> Iterator[tuple[Network, dict[str, Machine]]]:
    """Starts a host for each name and address, and the operator's machine, which is named `OPERATOR`.

    All machines start from one image, which has the Debian packages, resolves the host names, and has run the commands
    of `preparation`. Each machine shares a directory named after it with the test's host.
    """
    addresses = {OPERATOR: OPERATOR_ADDRESS, **addresses}
    image = directory / "disks" / "image"
    with pytest.MonkeyPatch.context() as environment, ExitStack() as stack:
        # Commands in the machines inherit these. They would run this project's programs instead of the installed ones.
        environment.setenv("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
        environment.setenv("HOME", "/root")
        environment.delenv("PYTHONPATH", raising=False)
        with Machine(directory, *INSTALLED, *packages, disk=image) as machine:
            machine.run("sh", "-c", PREPARE + preparation)
            names = {"localhost": "127.0.0.1", **addresses}
            machine.write("/etc/hosts", "".join(f"{at} {name}\n" for name, at in names.items()))
        network = stack.enter_context(Network(*addresses.values()))
        machines = {}
        for name, address in addresses.items():
            (directory / name).mkdir(exist_ok=True)
            disk, namespace = image.with_name(name), network.path(address)
            machine = Machine(directory / name, network=namespace, disk=disk, image=image)
            machines[name] = stack.enter_context(machine)
            machine.run("hostname", name.partition(".")[0])
            machine.run("systemctl", "start", "ssh")
        yield network, machines
