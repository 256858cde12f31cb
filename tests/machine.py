"""A machine of its own for tests that install software or start services, made from namespaces of this one.

It has the files of this machine, or another root. Its changes to them are kept in memory, and are gone when it ends,
like its processes and mounts. It runs a real systemd, and has the network of this machine, or one that several machines
share. All this needs root permissions.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import tempfile
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Self

from tools.lab.waiting import wait_until

START_WITHIN_S = 300.0
"""Without packages, it takes a second. Their download takes longer."""

CLONE_NEWNET = 0x40000000
"""From <sched.h>. Python 3.12 has `os.setns`."""

BOOT = r"""
set -e
mount --make-rprivate /
mount -t tmpfs tmpfs /srv
cd /srv
mkdir changes work root
mount -t overlay overlay -o "lowerdir=$ROOT",upperdir=changes,workdir=work root
cd root

mount -t proc proc proc
mount --bind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
mount -t tmpfs -o mode=1777 tmpfs dev/shm
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
for device in null zero full random urandom tty fuse loop-control loop0 loop1 loop2 loop3 loop4 loop5 loop6 loop7; do
    touch "dev/$device"
    mount --bind "/dev/$device" "dev/$device"
done
mkdir -p "./$SHARED"
mount --bind "$SHARED" "./$SHARED"

# Only systemd itself starts, and what tests ask for.
rm -rf lib/systemd/system/*.wants etc/systemd/system/*.wants
# Manual pages are not indexed, which would take half of the time of an installation.
rm -f var/lib/man-db/auto-update
pivot_root . srv
umount --lazy /srv
if [ $# -gt 0 ]; then
    apt-get -qq update
    DEBIAN_FRONTEND=noninteractive apt-get -qq install --yes --no-install-recommends "$@"
fi
exec ${NETWORK:+nsenter "--net=$NETWORK"} env --ignore-environment container=test PATH="$PATH" \
    /lib/systemd/systemd --unit=basic.target --show-status=no
"""


class Network:
    """A network without a way out. Its machines share one loopback interface, which has all of their addresses."""

    def __init__(self, *addresses: str) -> None:
        self._addresses = addresses

    def __enter__(self) -> Self:
        self._process = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
        own = Path("/proc/self/ns/net").readlink()
        self.path = Path(f"/proc/{self._process.pid}/ns/net")
        wait_until(lambda: self.path.readlink() != own, "the network is there")
        enter = ("nsenter", f"--net={self.path}", "ip")
        subprocess.run([*enter, "link", "set", "lo", "up"], check=True)
        for address in self._addresses:
            subprocess.run([*enter, "address", "add", address, "dev", "lo"], check=True)
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()

    def call(self, action: Callable[[], None]) -> None:
        """Calls a function in a thread within the network. Sockets that it opens stay there."""
        with ThreadPoolExecutor(1, initializer=self._enter) as threads:
            threads.submit(action).result()

    def _enter(self) -> None:
        with self.path.open() as network:
            entered = ctypes.CDLL(None).setns(network.fileno(), CLONE_NEWNET)
        assert entered == 0


class Machine:
    """A machine with Debian packages that are installed when it starts. It shares one directory with this machine."""

    def __init__(
        self, shared: Path, *packages: str, network: Network | None = None, root: Path = Path("/")
    ) -> None:
        self._root = root
        self._shared = shared
        self._packages = packages
        self._network = network
        self._log = shared / "machine.log"

    def __enter__(self) -> Self:
        # Its systemd manages the processes below this control group.
        self._group = Path(tempfile.mkdtemp(prefix="souverix-test-", dir=control_groups()))
        network = os.open(self._network.path, os.O_RDONLY) if self._network else None
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [
                    *("sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', self._group),
                    *("unshare", "--mount", "--pid", "--ipc", "--uts", "--cgroup"),
                    *("--fork", "--kill-child", "sh", "-c", BOOT, "boot", *self._packages),
                ],
                env={
                    **os.environ,
                    "ROOT": str(self._root),
                    "SHARED": str(self._shared),
                    "NETWORK": f"/proc/self/fd/{network}" if network else "",
                },
                pass_fds=[network] if network else [],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        if network:
            os.close(network)
        try:
            wait_until(self._is_up, "the machine is up", timeout_s=START_WITHIN_S)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        wait_until(lambda: not is_populated(self._group), "all processes of the machine ended")
        groups = [path for path in self._group.rglob("*") if path.is_dir()]
        for group in (*reversed(groups), self._group):
            group.rmdir()

    def _is_up(self) -> bool:
        assert self._process.poll() is None, self._log.read_text()
        started = [Path(f"/proc/{pid}/comm").read_text() for pid in children_of(self._process.pid)]
        return started == ["systemd\n"] and (
            self.call("systemctl", "is-active", "basic.target").returncode == 0
        )

    @property
    def enter(self) -> tuple[str, ...]:
        """The words before a command that runs it within the machine."""
        (init,) = children_of(self._process.pid)
        return ("nsenter", "--all", f"--target={init}")

    def call(self, *command: str | Path) -> subprocess.CompletedProcess[str]:
        """Runs a command within the machine."""
        return subprocess.run(
            [*self.enter, *command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )

    def run(self, *command: str | Path) -> str:
        """Runs a command that must succeed, and returns its output."""
        done = self.call(*command)
        assert done.returncode == 0, f"{command}: {done.returncode}\n{done.stdout}"
        return done.stdout

    def write(self, path: str, text: str) -> None:
        """Writes a file of the machine, with its directory."""
        self.run("sh", "-c", 'mkdir -p "$(dirname "$0")" && printf %s "$1" > "$0"', path, text)

    def change_boot_id(self) -> None:
        """Lets the machine's programs believe that it has restarted."""
        boot_id = self._shared / "boot-id"
        if not boot_id.exists():
            boot_id.touch()
            self.run("mount", "--bind", boot_id, "/proc/sys/kernel/random/boot_id")
        boot_id.write_text(f"{uuid.uuid4()}\n")


def control_groups() -> Path:
    """Returns where version 2 of the control groups is mounted."""
    mounts = (line.split() for line in Path("/proc/mounts").read_text().splitlines())
    return next(Path(where) for _, where, kind, *_ in mounts if kind == "cgroup2")


def is_populated(group: Path) -> bool:
    """Returns whether a control group or one below it has processes."""
    return "populated 1" in group.joinpath("cgroup.events").read_text()


def children_of(pid: int) -> list[str]:
    """Returns the ids of a process's children."""
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
