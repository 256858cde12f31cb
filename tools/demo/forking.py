"""Starts controllers through the fork server in `controllers`, and manages them like child processes."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from tools.lab.federation import LocalFederation
from tools.lab.processes import RunningProcess, allocator_environment

_COMMAND = (sys.executable, "-P", "-m", "tools.demo.controllers")

POLL_INTERVAL_S = 0.05


class ForkServer:
    """A running fork server. Use `running_fork_server` to create it."""

    def __init__(self, server: subprocess.Popen[bytes]) -> None:
        self._server = server

    def start_controller(self, federation: LocalFederation, domain: str) -> None:
        """Installs and starts a domain's first replica, as `LocalFederation.start_controller` does.

        Raises `AssertionError` if the server has exited, and `TimeoutError` if the parent controller is not ready.
        """
        federation.install(domain)
        name, log = f"{domain}/r1", federation.directory / f"{domain}-r1.log"
        request = json.dumps([str(federation.config_path(domain)), str(log)])
        assert self._server.stdin
        assert self._server.stdout
        with contextlib.suppress(BrokenPipeError):
            self._server.stdin.write(f"{request}\n".encode())
        reply = self._server.stdout.readline()
        assert reply, f"failed to start {name}, because the fork server has exited"
        federation.processes[name] = RunningProcess(name, _COMMAND, log, ForkedProcess(int(reply)), log.open("ab"))


@contextlib.contextmanager
def running_fork_server() -> Iterator[ForkServer]:
    """Runs a fork server until the block ends, which kills the controllers that are still running."""
    # A separate process group keeps Ctrl-C from reaching the controllers, so that processes are stopped in order.
    with subprocess.Popen(
        _COMMAND,
        env=os.environ | allocator_environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
        process_group=0,
    ) as server:
        try:
            yield ForkServer(server)
        finally:
            server.kill()  # After an early Ctrl-C, it would otherwise still serve a pending request.


class ForkedProcess:
    """Implements `tools.lab.processes.Process` for a child of the fork server, which this process cannot wait for."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        """Returns the exit code, or None if the process is running."""
        if self.returncode is None:
            try:
                fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
            except FileNotFoundError, ProcessLookupError:  # The server has exited, which kills its children.
                self.returncode = -signal.SIGKILL
            else:
                state, wait_status = fields[0], int(fields[49])  # Fields 3 and 52 in proc(5).
                self.returncode = os.waitstatus_to_exitcode(wait_status) if state == "Z" else None
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Waits for the process to exit, and returns its exit code. Raises `subprocess.TimeoutExpired`."""
        start_s = time.monotonic()
        while (code := self.poll()) is None:
            if timeout is not None and time.monotonic() - start_s > timeout:
                raise subprocess.TimeoutExpired(_COMMAND, timeout)
            time.sleep(POLL_INTERVAL_S)
        return code

    def send_signal(self, number: int) -> None:
        """Sends a signal, unless the process has exited."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        """Sends SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Sends SIGKILL."""
        self.send_signal(signal.SIGKILL)
