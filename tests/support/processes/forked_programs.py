"""Forks Souverix programs from a process that has already imported them, because imports dominate startup time.

A forked program is a process like any other: it has its own pid, environment, log and exit status, and obeys signals.
`tests/unit/controller/test_app.py` starts programs without the fork server.
"""

import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from importlib import import_module
from multiprocessing.context import ForkServerProcess
from pathlib import Path

from tools.lab import processes as local_processes
from tools.lab.processes import RunningProcess

PROGRAMS = ("controller.main", "souverix.node.main", "souverix.fleetsim.main", "souverix.cli.main")

#: The timeout for a program to exit.
DEADLINE_S = 120.0

_PR_SET_PDEATHSIG = 1

#: Module constant overrides for new programs, by qualified name. Tests shorten intervals with `monkeypatch.setitem`.
CONSTANTS: dict[str, float] = {}

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(["__main__", __name__, "tests.support.processes.preloaded"])


class ForkedProcess:
    """Implements `tools.lab.processes.Process` for a child of the fork server."""

    def __init__(self, process: ForkServerProcess) -> None:
        self._process = process

    @property
    def pid(self) -> int:
        assert self._process.pid is not None
        return self._process.pid

    @property
    def returncode(self) -> int | None:
        return self._process.exitcode

    def poll(self) -> int | None:
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        if self._process.exitcode is None:
            raise subprocess.TimeoutExpired(self._process.name, timeout or 0)
        return self._process.exitcode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            try:
                os.kill(self.pid, number)
            except ProcessLookupError:  # The process has just exited, and its status has yet to arrive.
                self.wait(DEADLINE_S)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def start_process(
    directory: Path, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None
) -> RunningProcess:
    """A forking replacement for `tools.lab.processes.start_process`."""
    # A fork would ignore PYTHONPATH, because its modules are already imported.
    if not _is_ours(command) or "PYTHONPATH" in (environment or {}):
        return local_processes.start_process(directory, name, command, environment)
    log_path = directory / (name.replace("/", "-") + ".log")
    output = log_path.open("ab")
    process = _fork(command, {**os.environ, **(environment or {})}, log_path, log_path)
    return RunningProcess(name, command, log_path, process, output)


def run(command: Sequence[str | Path], env: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """Runs a Souverix program like `subprocess.run`, and captures its output."""
    with tempfile.NamedTemporaryFile("r") as out, tempfile.NamedTemporaryFile("r") as errors:
        words = [str(word) for word in command]
        assert _is_ours(words), words
        process = _fork(words, env or os.environ, Path(out.name), Path(errors.name))
        code = process.wait(DEADLINE_S)
        return subprocess.CompletedProcess(words, code, out.read(), errors.read())


def _is_ours(command: Sequence[str]) -> bool:
    python, option, module, *_ = *_without_safe_path(command), "", ""
    return python == sys.executable and option == "-m" and module in PROGRAMS


def _without_safe_path(command: Sequence[str]) -> Sequence[str]:
    """Leaves out Python's option -P, which has no effect on modules that are imported already."""
    return [command[0], *command[2:]] if list(command[1:2]) == ["-P"] else command


def _fork(command: Sequence[str], environment: Mapping[str, str], out: Path, errors: Path) -> ForkedProcess:
    command = _without_safe_path(command)
    arguments = (command[2], command[3:], dict(environment), out, errors, CONSTANTS)
    process = _context.Process(target=_become, args=arguments, daemon=True)
    process.start()
    return ForkedProcess(process)


def _become(
    module: str,
    arguments: Sequence[str],
    environment: Mapping[str, str],
    out: Path,
    errors: Path,
    constants: Mapping[str, float],
) -> None:
    """Runs a program in the process that was forked for it."""
    assert "tests.support.processes.preloaded" in sys.modules, "the fork server ignores an `ImportError`"
    os.setpgid(0, 0)
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    for path, descriptor in ((out, 1), (errors, 2)):
        os.dup2(os.open(path, os.O_WRONLY | os.O_APPEND), descriptor)
    os.environ.clear()
    os.environ.update(environment)
    if module == "controller.main":
        # The module sets this on import, but that was in the fork server. gRPC's fork handlers can hang a controller.
        os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    sys.argv = [module, *arguments]
    sys.orig_argv = [sys.executable, "-P", "-m", module, *arguments]  # An agent restarts with these.
    for name, value in constants.items():
        owner, _, constant = name.rpartition(".")
        assert hasattr(sys.modules[owner], constant), name
        setattr(sys.modules[owner], constant, value)
    import_module(module).main()
