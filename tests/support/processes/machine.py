"""An isolated machine, built from Linux namespaces, for tests that install software or start services.

The machine sees the host's files or another root file system, and its changes go to an overlay. Its processes and
mounts are removed when it stops. It runs a real systemd, and uses either the host's network or an address in a
`Network`. Requires root.
"""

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
"""Startup takes a second, plus the time to download any packages."""


SWITCH = "switch"

BOOT = r"""
set -e
mount --make-rprivate /
mount -t tmpfs tmpfs /srv
[ -e "$DISK/changes" ] || [ "$IMAGE" ] || is_new=yes
mkdir -p "$DISK/changes" "$DISK/work" /srv/root
below=${IMAGE:+$IMAGE/changes:}$ROOT
mount -t overlay overlay -o "lowerdir=$below,upperdir=$DISK/changes,workdir=$DISK/work" /srv/root
cd /srv/root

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

# Only systemd itself starts, and what tests ask for or enable.
[ ! "$is_new" ] || rm -rf lib/systemd/system/*.wants etc/systemd/system/*.wants
# The developer's default context would redirect the test's commands. This removes it only from the overlay.
[ ! "$is_new" ] || rm -rf root/.config/souverix
# Manual pages are not indexed, which would take half of the time of an installation.
rm -f var/lib/man-db/auto-update
pivot_root . srv
umount --lazy /srv
if [ $# -gt 0 ]; then
    # With these settings, apt would parse its lists again at each call, and index the programs of desktops.
    rm -f /etc/apt/apt.conf.d/docker-clean /etc/apt/apt.conf.d/50appstream
    apt-get -qq update
    DEBIAN_FRONTEND=noninteractive apt-get -qq install --yes --no-install-recommends "$@"
fi
exec ${NETWORK:+nsenter "--net=$NETWORK"} env --ignore-environment container=test PATH="$PATH" \
    /lib/systemd/systemd --unit="$TARGET" --show-status=no
"""


class Network:
    """An isolated /24 network, in which each address has its own network namespace."""

    def __init__(self, *addresses: str) -> None:
        self._addresses = addresses
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        own = Path("/proc/self/ns/net").readlink()
        for name in (SWITCH, *self._addresses):
            self._processes[name] = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
            wait_until(lambda: self.path(name).readlink() != own, "the namespace is there")  # noqa: B023 called at once
        self._ip(SWITCH, "link add name switch up type bridge")
        for port, address in enumerate(self._addresses):
            peer = f"peer name eth0 netns {self._processes[address].pid}"
            self._ip(SWITCH, f"link add name port{port} master switch up type veth {peer}")
            self._ip(address, "link set lo up", "link set eth0 up")
            self.give(address)
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()

    def path(self, address: str) -> Path:
        """Returns the namespace of an address."""
        return Path(f"/proc/{self._processes[address].pid}/ns/net")

    def give(self, address: str) -> None:
        """Assigns an address to its namespace."""
        self._ip(address, f"address add {address}/24 dev eth0")

    def take(self, address: str) -> None:
        """Removes an address from its namespace."""
        self._ip(address, "address flush dev eth0")

    def call(self, address: str, action: Callable[[], None]) -> None:
        """Calls a function in a thread within the namespace of an address. Sockets that it opens stay there."""
        with ThreadPoolExecutor(1, initializer=self._enter, initargs=(address,)) as threads:
            threads.submit(action).result()

    def _ip(self, name: str, *commands: str) -> None:
        command = ["nsenter", f"--net={self.path(name)}", "ip", "-batch", "-"]
        subprocess.run(command, input="\n".join([*commands, ""]), text=True, check=True)

    def _enter(self, address: str) -> None:
        with self.path(address).open() as network:
            os.setns(network, os.CLONE_NEWNET)


class Machine:
    """A machine that installs Debian packages at startup, and shares one directory with the host.

    `network` is a network namespace. With `disk`, changes persist in that directory, so the machine can be restarted or
    serve as another machine's `image`. A machine with an image starts its enabled services.
    """

    def __init__(
        self,
        shared: Path,
        *packages: str,
        network: Path | None = None,
        root: Path = Path("/"),
        disk: Path | None = None,
        image: Path | None = None,
    ) -> None:
        self._shared = shared
        self._packages = packages
        self._network = network
        self._environment = {
            "ROOT": str(root),
            "SHARED": str(shared),
            "DISK": str(disk or "/srv"),
            "IMAGE": str(image or ""),
            "TARGET": "multi-user.target" if image else "basic.target",
        }
        self._log = shared / "machine.log"
        self.is_on = False

    def __enter__(self) -> Self:
        self.power_on()
        return self

    def __exit__(self, *_: object) -> None:
        if self.is_on:
            self.power_off()

    def power_on(self) -> None:
        """Starts the machine, and waits until its systemd answers."""
        # The machine's systemd manages this cgroup's subtree.
        self._group = Path(tempfile.mkdtemp(prefix="souverix-test-", dir=control_groups()))
        network = os.open(self._network, os.O_RDONLY) if self._network else None
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [
                    *("sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', self._group),
                    *("unshare", "--mount", "--pid", "--ipc", "--uts", "--cgroup"),
                    *("--fork", "--kill-child", "sh", "-c", BOOT, "boot", *self._packages),
                ],
                env={**os.environ, **self._environment, "NETWORK": f"/proc/self/fd/{network}" if network else ""},
                pass_fds=[network] if network else [],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        if network:
            os.close(network)
        self.is_on = True
        try:
            wait_until(self._is_up, "the machine is up", timeout_s=START_WITHIN_S)
        except BaseException:
            self.power_off()
            raise

    def power_off(self) -> None:
        """Kills all processes of the machine."""
        self.is_on = False
        self._process.kill()
        self._process.wait()
        wait_until(lambda: not is_populated(self._group), "all processes of the machine ended")
        groups = [path for path in self._group.rglob("*") if path.is_dir()]
        for group in (*reversed(groups), self._group):
            group.rmdir()

    def _is_up(self) -> bool:
        assert self._process.poll() is None, self._log.read_text()
        started = [Path(f"/proc/{pid}/comm").read_text() for pid in list_children(self._process.pid)]
        return started == ["systemd\n"] and (self.call("systemctl", "is-active", "basic.target").returncode == 0)

    @property
    def enter(self) -> tuple[str, ...]:
        """The prefix that runs a command inside the machine."""
        (init,) = list_children(self._process.pid)
        return "nsenter", "--all", f"--target={init}"

    @property
    def root(self) -> Path:
        """The machine's root directory, as seen from the host."""
        (init,) = list_children(self._process.pid)
        return Path(f"/proc/{init}/root")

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
        """Writes a file in the machine, and creates its directory if needed."""
        self.run("sh", "-c", 'mkdir -p "$(dirname "$0")" && printf %s "$1" > "$0"', path, text)

    def change_boot_id(self) -> None:
        """Changes the boot ID, so that the machine's programs detect a reboot."""
        boot_id = self._shared / "boot-id"
        if not boot_id.exists():
            boot_id.touch()
            self.run("mount", "--bind", boot_id, "/proc/sys/kernel/random/boot_id")
        boot_id.write_text(f"{uuid.uuid4()}\n")


def control_groups() -> Path:
    """Returns the cgroup v2 mount point."""
    mounts = (line.split() for line in Path("/proc/mounts").read_text().splitlines())
    return next(Path(where) for _, where, kind, *_ in mounts if kind == "cgroup2")


def is_populated(group: Path) -> bool:
    """Returns whether a cgroup or any of its descendants has processes."""
    return "populated 1" in group.joinpath("cgroup.events").read_text()


def list_children(pid: int) -> list[str]:
    """Returns the ids of a process's children."""
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
