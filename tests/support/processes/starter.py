"""Processes for tests. Each is stopped by its pid when its test ends.

All waits are for a condition, with a deadline. If the process ends meanwhile, the wait fails at once and shows the
log.
"""

import os
import signal
import socket
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tools.lab import processes as local_processes
from tools.lab.waiting import wait_until

READY_WITHIN_S = 60.0
"""The startup timeout. etcd or a controller needs about one second, and more on a busy machine."""

STOP_WITHIN_S = 60.0
"""Seconds between SIGTERM and SIGKILL."""


LOG_TAIL_BYTES = 4_000
"""How much of the log an error message includes."""


def free_port() -> int:
    """Returns a free TCP port on 127.0.0.1, outside the ephemeral range."""
    return local_processes.free_port(())


def accepts_connections(port: int) -> bool:
    """Returns whether a TCP port of 127.0.0.1 accepts connections."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=1.0):
            return True
    except OSError:
        return False


class RunningProcess:
    """A started program. Its output goes to `log_path`."""

    def __init__(self, name: str, process: subprocess.Popen[bytes], log_path: Path) -> None:
        self.name = name
        self.log_path = log_path
        self._process = process

    @property
    def pid(self) -> int:
        """The process ID."""
        return self._process.pid

    def is_running(self) -> bool:
        """Returns whether the process is running. A paused process counts as running."""
        return self._process.poll() is None

    def log(self) -> str:
        """Returns the combined stdout and stderr so far."""
        return self.log_path.read_text(errors="replace")

    def wait_until(self, condition: Callable[[], bool], what: str, *, within_s: float = READY_WITHIN_S) -> None:
        """Waits until the condition holds. Fails at the deadline, or if the process ends."""

        def holds() -> bool:
            was_running = self.is_running()
            if condition():
                return True
            assert was_running, f"ended with {self._process.returncode} before: {what}"
            return False

        try:
            wait_until(holds, what, within_s)
        except AssertionError as error:
            raise AssertionError(f"{self.name}: {error}\n{self._tail()}") from None

    def wait_for_log(self, text: str, *, within_s: float = READY_WITHIN_S) -> None:
        """Waits until the log contains this text."""
        self.wait_until(lambda: text in self.log(), f"{text!r} in its log", within_s=within_s)

    def wait_for_port(self, port: int, *, within_s: float = READY_WITHIN_S) -> None:
        """Waits until this port of 127.0.0.1 accepts connections."""
        self.wait_until(lambda: accepts_connections(port), f"port {port} open", within_s=within_s)

    def wait_for_exit(self, *, within_s: float = STOP_WITHIN_S) -> int:
        """Returns the exit status. After a signal, it is the negative signal number."""
        try:
            return self._process.wait(within_s)
        except subprocess.TimeoutExpired:
            message = f"{self.name} still runs after {within_s:g} s\n{self._tail()}"
            raise AssertionError(message) from None

    def pause(self) -> None:
        """Pauses the process with SIGSTOP, like a suspended virtual machine."""
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resumes the process after `pause`."""
        self._process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        """Kills the process, and waits for it to exit."""
        self._process.kill()
        self._process.wait()

    def stop(self) -> int:
        """Sends SIGTERM, and SIGKILL after STOP_WITHIN_S. Returns the exit status."""
        if self.is_running():
            self._process.terminate()
            self.resume()
            try:
                self._process.wait(STOP_WITHIN_S)
            except subprocess.TimeoutExpired:
                self.kill()
        return self._process.wait()

    def _tail(self) -> str:
        return f"--- end of {self.log_path}\n{self.log()[-LOG_TAIL_BYTES:]}"


class ProcessStarter:
    """Starts processes for one test, and stops them in reverse order afterwards."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._started: list[RunningProcess] = []

    def __call__(
        self, name: str, command: Sequence[str | Path], *, env: Mapping[str, str] | None = None, cwd: Path | None = None
    ) -> RunningProcess:
        """Starts `command` with its output in `<name>.log`. A restart gets a new log file.

        `env` is added to the environment. The caller must wait until the process is ready.
        """
        earlier = sum(process.name == name for process in self._started)
        log_path = self._directory / (f"{name}.{earlier}.log" if earlier else f"{name}.log")
        with log_path.open("wb") as log:
            process = subprocess.Popen(
                [str(part) for part in command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env={**os.environ, **(env or {})},
                cwd=cwd or self._directory,
            )
        started = RunningProcess(name, process, log_path)
        self._started.append(started)
        return started

    def stop_all(self) -> None:
        """Stops all processes that still run."""
        for process in reversed(self._started):
            process.stop()
