"""Runs processes on this machine: finds programs and free ports, starts processes, and stops them by pid."""

import contextlib
import functools
import itertools
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Protocol

from controller.eventlog import die_with_parent

#: Programs that `make tools` installed.
TOOLS = Path(__file__).resolve().parents[2] / ".tools"

#: Few arenas, and free memory is returned within a second. This needs a fifth less memory, at the same speed.
MALLOC_CONF = "narenas:2,dirty_decay_ms:1000,muzzy_decay_ms:0"

#: Seconds between SIGTERM and SIGKILL.
STOP_TIMEOUT_S = 10.0

#: Listeners use ports below the ephemeral range, because one of a federation's hundreds of outgoing connections could
#: otherwise take a port between its selection and its use. Another process that selects ports could too, so each
#: process claims its own share of the ports while any are left.
PORT_SPAN = 10_000
PORT_SHARES = 32
MAX_PORT_ATTEMPTS = 100

#: Linux's default start of the ephemeral port range, used if the system does not report it.
DEFAULT_OUTGOING_PORT = 32_768


class Process(Protocol):
    """The part of `subprocess.Popen` that manages a running process."""

    @property
    def pid(self) -> int:
        """The process ID."""

    @property
    def returncode(self) -> int | None:
        """The exit code, or None if the process is not known to have exited."""

    def poll(self) -> int | None:
        """Returns the exit code, or None if the process is running."""

    def wait(self, timeout: float | None = None) -> int:
        """Waits for the process to exit, and returns its exit code. Raises `subprocess.TimeoutExpired`."""

    def send_signal(self, number: int, /) -> None:
        """Sends a signal, unless the process has exited."""

    def terminate(self) -> None:
        """Sends SIGTERM."""

    def kill(self) -> None:
        """Sends SIGKILL."""


@dataclass(slots=True)
class RunningProcess:
    """A process that we started."""

    name: str
    command: Sequence[str]
    log_path: Path
    process: Process
    _output: IO[bytes]

    @property
    def pid(self) -> int:
        """The process ID."""
        return self.process.pid

    def kill(self) -> None:
        """Sends SIGKILL, and waits for the process to exit."""
        self.process.kill()
        self.process.wait()
        self._output.close()

    def pause(self) -> None:
        """Sends SIGSTOP."""
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Sends SIGCONT."""
        self.process.send_signal(signal.SIGCONT)

    def stop(self) -> None:
        """Sends SIGTERM, and then SIGKILL if the process does not exit."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGCONT)
            self.process.terminate()
            try:
                self.process.wait(STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        if not self._output.closed:
            self._output.close()


def start_process(
    directory: Path, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None
) -> RunningProcess:
    """Starts a program that ends when this process ends. Its output goes to a log file in the directory.

    `environment` is added to this process's variables.
    """
    log_path = directory / (name.replace("/", "-") + ".log")
    output = log_path.open("ab")
    # A separate process group keeps Ctrl-C from reaching the child, so that children are stopped in order.
    process = subprocess.Popen(
        [sys.executable, "-I", "-S", die_with_parent.__file__, str(os.getpid()), *command],
        env={**os.environ, **(environment or {})},
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT,
        process_group=0,
    )
    return RunningProcess(name, command, log_path, process, output)


def find_program(name: str) -> str:
    """Path of an external program, from the project's tools or from PATH. Raises `FileNotFoundError`.

    If `SOUVERIX_TEST_ETCD` names a release series, such as 3.7, no other etcd or etcdutl is accepted.
    """
    if name in ("etcd", "etcdutl") and (series := os.environ.get("SOUVERIX_TEST_ETCD")):
        program = TOOLS / f"etcd-{series}" / name
        if not program.exists():
            raise FileNotFoundError(f"{program} is missing; run `python3 tools/install.py etcd-{series}`")
        return str(program)
    program = TOOLS / "bin" / name
    if program.exists():
        return str(program)
    path = shutil.which(name)
    if path is None:
        raise FileNotFoundError(f"{name} is neither in .tools/bin nor on PATH; run `make tools`")
    return path


def is_installed(name: str) -> bool:
    """Returns whether `find_program` finds a program."""
    try:
        find_program(name)
    except FileNotFoundError:
        return False
    return True


def allocator_environment() -> dict[str, str]:
    """Environment variables that select a controller's memory allocator, as in its systemd unit (`deploy/systemd`).

    Empty if `make tools` did not find the library.
    """
    library = TOOLS / "lib" / "libjemalloc.so.2"
    return {"LD_PRELOAD": str(library), "MALLOC_CONF": MALLOC_CONF} if library.exists() else {}


def free_port(taken: Collection[int]) -> int:
    """Returns a free port outside the ephemeral range. Raises `OSError`.

    It is not returned again until hundreds of others have been.
    """
    for port in itertools.islice(_ports(), MAX_PORT_ATTEMPTS):
        with contextlib.suppress(OSError), socket.socket() as probe:
            if port not in taken:
                probe.bind(("127.0.0.1", port))
                return port
    raise OSError(f"no free port among {MAX_PORT_ATTEMPTS} tried below {_first_outgoing_port()}")


@functools.cache
def _ports() -> Iterator[int]:
    """Cycles through this process's port range, from a random start."""
    ports = _claim_share()
    begin = random.randrange(len(ports))
    return itertools.cycle([*ports[begin:], *ports[:begin]])


def _claim_share() -> range:
    """Claims a share of the ports until this process exits. If all are taken, returns a random one.

    The lock is a socket bound to the share's first port. Unlike a lock file, it also excludes processes that run as
    another user or with another temporary directory.
    """
    size, first = PORT_SPAN // PORT_SHARES, _first_outgoing_port() - PORT_SPAN
    shares = [range(first + n * size, first + (n + 1) * size) for n in range(PORT_SHARES)]
    for share in shares:
        with contextlib.suppress(OSError), socket.socket() as lock:
            lock.bind(("127.0.0.1", share[0]))
            lock.detach()
            return share[1:]
    return random.choice(shares)[1:]


def _first_outgoing_port() -> int:
    """Returns the start of the kernel's ephemeral port range."""
    try:
        return int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    except OSError, ValueError:
        return DEFAULT_OUTGOING_PORT
