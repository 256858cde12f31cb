"""Runs one script, and stops all of its processes: `python -P -m souverix.node.scripts.supervisor`.

Invariant: when the supervisor replies, no process of the script is left. The supervisor is a child subreaper, so even a
daemon that forks twice, calls setsid and clears its environment remains its descendant.

    The script exits                           Its remaining children get `LINGER_S`, and are then stopped.
    The timeout expires, or the agent cancels  All processes are stopped: SIGTERM, and SIGKILL after the grace period.
    The agent disconnects, the parent process  All processes are killed at once, so that they cannot overlap with a
    exits, or the supervisor gets SIGTERM      repetition. There is no reply, because the script did not cause its end.

Standard input is the socket to the agent (see `protocol`).
"""

import contextlib
import ctypes
import errno
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Final

from souverix.node.scripts.protocol import MAX_MESSAGE_BYTES, Capture, Invocation, Outcome, Reply, decode, encode
from souverix.node.updates.updater import RUN_VARIABLE, TERMINATION_GRACE_S

LINGER_S: Final = 1.0
"""How long the children of a finished script may keep running, so that a pipeline can flush its output."""

KILL_TIMEOUT_S: Final = 5.0
"""How long to wait for killed processes. One that is stuck in the kernel, such as on a dead NFS mount, is abandoned."""

_KILL_INTERVAL_S: Final = 0.05

_READ_BYTES: Final = 1024 * 1024
"""The largest size that an unprivileged script can give a pipe, so that one read empties it."""

#: From <linux/prctl.h>.
_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)

#: The return codes of a script that SIGTERM ended, directly or through its shell.
_TERMINATED: Final = (-signal.SIGTERM, 128 + signal.SIGTERM)


class _Run:
    """The processes and output of one script."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel.fileno()
        self._pid, self._has_children = 0, True
        self._returncode: int | None = None
        self._is_cancelled = self._is_interrupted = False
        #: The output so far, by the reading end of its pipe.
        self._captures: dict[int, Capture] = {}
        self._signals, signal_writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._poll = select.poll()
        self._poll.register(self._signals, select.POLLIN)
        self._poll.register(self._channel, select.POLLRDHUP)
        signal.set_wakeup_fd(signal_writer, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        for number in _STOP_SIGNALS:
            signal.signal(number, self._interrupt)
        _prctl(_PR_SET_CHILD_SUBREAPER, 1)
        _prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)

    def run(self, invocation: Invocation) -> Reply | None:
        """Runs the script. Returns None if it was interrupted."""
        stdout, stderr, json_output = self._open_pipe(), self._open_pipe(), self._open_pipe()
        variables = {
            # A pipe keeps secrets off the disk, and this path works even in a child that has closed its descriptors.
            "SOUVERIX_RESULT": f"/proc/{os.getpid()}/fd/{json_output}",
            RUN_VARIABLE: os.environ[RUN_VARIABLE],
        }
        # Values are UTF-8 even if this process has another locale.
        environment = {
            name: value.encode(errors="surrogateescape") for name, value in (invocation.environment | variables).items()
        }
        self._handle_events(0)  # The agent may have stopped the run while this process was starting.
        if self._is_stopping():
            return None if self._is_interrupted else Reply(outcome=Outcome(signal=signal.SIGTERM.name))
        start_s = time.monotonic()
        try:
            process = subprocess.Popen(
                [invocation.program],
                cwd="/",
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                process_group=0,  # The shared session identifies the script's processes if this one is killed.
            )
        except OSError as error:
            hint = "; check its #! line" if error.errno in (errno.ENOENT, errno.ENOEXEC) else ""
            return Reply(rejection=f"failed to start {invocation.program}: {error.strerror}{hint}")
        self._pid = process.pid
        try:
            self._wait(lambda: self._returncode is not None or self._is_stopping(), invocation.timeout_s)
            has_exited, end_s = self._returncode is not None, time.monotonic()
            timed_out = not (has_exited or self._is_cancelled)
            if has_exited:
                # A service manager that signals every process of a unit may reach the script before the supervisor.
                self._wait(lambda: not self._has_children and self._returncode not in _TERMINATED, LINGER_S)
            if self._has_children and not self._is_interrupted:
                _signal_descendants(signal.SIGTERM)
                self._wait(lambda: not self._has_children, TERMINATION_GRACE_S)
        finally:
            self._kill()
        if self._is_interrupted:
            return None
        returncode = -signal.SIGKILL if self._returncode is None else self._returncode
        if not has_exited and returncode >= 0:
            returncode = -signal.SIGTERM  # A script that handles the signal and exits with 0 has not succeeded.
        stdout_capture, stderr_capture, json_capture = self._captures.values()
        outcome = Outcome(
            exit_code=returncode if returncode >= 0 else None,
            signal=_name_signal(-returncode) if returncode < 0 else "",
            timed_out=timed_out,
            duration_s=(end_s if has_exited else time.monotonic()) - start_s,
            stdout=stdout_capture,
            stderr=stderr_capture,
            json=json_capture,
        )
        return Reply(outcome=outcome)

    def _is_stopping(self) -> bool:
        return self._is_interrupted or self._is_cancelled

    def _interrupt(self, *_: object) -> None:
        self._is_interrupted = True

    def _open_pipe(self) -> int:
        """Returns the writing end of a captured pipe. It stays open, so the end of the script never depends on EOF."""
        reader, writer = os.pipe()
        self._captures[reader] = Capture()
        self._poll.register(reader, select.POLLIN)
        return writer

    def _wait(self, is_done: Callable[[], bool], timeout_s: float) -> None:
        deadline_s = time.monotonic() + timeout_s
        while not (is_done() or self._is_interrupted) and (remaining_s := deadline_s - time.monotonic()) > 0:
            self._handle_events(remaining_s)

    def _kill(self) -> None:
        """Kills the remaining processes, repeatedly because they may be forking, and reads their last output."""
        deadline_s = time.monotonic() + KILL_TIMEOUT_S
        while self._has_children and time.monotonic() < deadline_s:
            _signal_descendants(signal.SIGKILL)
            self._handle_events(_KILL_INTERVAL_S)
        self._handle_events(0)

    def _handle_events(self, timeout_s: float) -> None:
        for descriptor, events in self._poll.poll(timeout_s * 1000):
            if descriptor == self._signals:
                os.read(descriptor, _READ_BYTES)
                self._reap()
            elif descriptor != self._channel:
                self._captures[descriptor] = self._captures[descriptor].append(os.read(descriptor, _READ_BYTES))
            elif events & (select.POLLHUP | select.POLLERR):
                self._is_interrupted = True
                self._poll.unregister(descriptor)
            else:
                self._is_cancelled = True
                self._poll.modify(descriptor, select.POLLHUP)

    def _reap(self) -> None:
        try:
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                if child[0] == self._pid and self._returncode is None:
                    self._returncode = os.waitstatus_to_exitcode(child[1])
        except ChildProcessError:
            self._has_children = False


def _prctl(option: int, value: int) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _signal_descendants(number: signal.Signals) -> None:
    """Signals parents before their children, so that a shell does not continue with its next command."""
    children = defaultdict(list)
    for path in Path("/proc").iterdir():
        if path.name.isdecimal():
            with contextlib.suppress(OSError, IndexError):  # The process has exited.
                # The parent's ID follows the command name, which can contain any character, and the state.
                parent = (path / "stat").read_bytes().rpartition(b")")[2].split()[1]
                children[int(parent)].append(int(path.name))
    pids = children.pop(os.getpid(), [])
    while pids:
        pid = pids.pop()
        pids += children.pop(pid, [])
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _name_signal(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"SIGRTMIN{number - signal.SIGRTMIN:+}"


def supervise(invocation: Invocation, channel: socket.socket) -> Reply | None:
    """Runs a script until it ends, or the agent at `channel` stops it. Returns None if the script was interrupted.

    This takes over the process's signals and children, so a process can call it only once. Raises OSError.
    """
    return _Run(channel).run(invocation)


def answer[T](kind: type[T], handle: Callable[[T, socket.socket], Reply | None]) -> None:
    """Reads one message from the socket on standard input, and sends the reply of `handle`, if there is one."""
    with socket.socket(fileno=sys.stdin.fileno()) as channel, contextlib.suppress(ConnectionError):
        channel.setblocking(True)
        with channel.makefile("rb") as stream:
            line = stream.readline(MAX_MESSAGE_BYTES)
        try:
            message = decode(kind, line)
        except ValueError as error:
            reply: Reply | None = Reply(rejection=f"invalid request: {error}")
        else:
            reply = handle(message, channel)
        if reply is not None:
            channel.sendall(encode(reply))


if __name__ == "__main__":
    answer(Invocation, supervise)
