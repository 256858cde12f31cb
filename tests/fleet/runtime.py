"""Runs the product's programs in the test's process, as if each had a host of its own.

Daemons are tasks on one event loop. Command lines run in the test's thread. The loop runs only while the test waits:
in a gRPC call, in `time.sleep`, in `asyncio.run` or in `Fleet.advance`.
"""

import asyncio
import contextlib
import json
import logging
import shutil
import time
import tomllib
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import click
import pytest
import tomlkit
from click.testing import CliRunner

from souverix.fleetsim.host import SyntheticHost
from souverix.node.logs import EventFormatter
from souverix.v1.node_pb2 import RuntimeState
from tests.support.clock import Clock, virtual_clock
from tests.support.declared_topics import check_declared_topics
from tests.support.fakes.memory_channel import Machine, current_machine

#: A daemon that takes longer than this to handle SIGTERM fails the test. It is systemd's default.
STOP_TIMEOUT_S = 90.0


@dataclass(frozen=True)
class Output:
    """The exit code, standard output and standard error of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The standard output, parsed as one JSON document."""
        return json.loads(self.out)


def run_command(
    program: click.Command,
    arguments: Sequence[object],
    code: int | None = 0,
    environment: Mapping[str, str] | None = None,
    stdin: str | bytes | None = None,
) -> Output:
    """Runs a command line to its end, and asserts its exit code unless `code` is None."""
    words = [str(argument) for argument in arguments]
    result = CliRunner().invoke(program, words, stdin, environment, catch_exceptions=False)
    output = Output(result.exit_code, result.stdout, result.stderr)
    assert code in (None, output.code), f"{' '.join(words)}: exit code {output.code}\n{result.output}"
    return output


class Hardware(SyntheticHost):
    """Simulated hardware whose battery charge and serial number a test can change."""

    battery_pct: int | None = None

    def replace_board(self, serial: str) -> None:
        self._serial = serial

    def runtime(self) -> RuntimeState:
        return RuntimeState(uptime=super().runtime().uptime, battery_pct=self.battery_pct)


@dataclass(eq=False)
class Host(Machine):
    """A machine with one daemon, which `serve` runs from its settings file."""

    name: str
    directory: Path
    serve: Callable[[Path], Coroutine[Any, Any, None]] = field(repr=False)
    #: The host that the daemon dials: its parent controller, its controller or its relay.
    upstream: Host | None = field(default=None, repr=False)
    #: Where the daemon listens, if it does.
    address: str = ""

    def __post_init__(self) -> None:
        self.settings_file = self.directory / f"{self.name}.toml"
        self.data_dir = self.directory / "data" / self.name
        #: What an agent on this host observes. Tests may change it.
        self.hardware = Hardware(self.name, seed=1)
        #: How far this host's wall clock is ahead. Tests may change it.
        self.clock_skew_s = 0
        #: Everything that the daemon has logged, across restarts.
        self.log = ""
        self.on_sigterm: Callable[[], object] = lambda: None
        self._daemon: asyncio.Task[None] | None = None

    def configure(self, settings: Mapping[str, Any]) -> None:
        """Edits the settings file for the next start. Keys are dotted paths, such as `log.budget_mib`."""
        document = tomllib.loads(self.settings_file.read_text())
        for path, value in settings.items():
            *sections, key = path.split(".")
            table = document
            for section in sections:
                table = table.setdefault(section, {})
            table[key] = value
        self.settings_file.write_text(tomlkit.dumps(document))

    def start(self) -> None:
        """Starts the daemon, and runs it until it waits. Raises the error that prevents its start."""

        async def launch() -> None:
            current_machine.set(self)
            self._daemon = asyncio.create_task(self.serve(self.settings_file))
            await Clock.running().idle()

        assert self._daemon is None, f"{self.name} is already running"
        Clock.running().run(launch())
        self.raise_if_crashed()

    def stop(self) -> None:
        """Sends SIGTERM to the daemon if it is running, and waits for its exit."""
        daemon, self._daemon = self._daemon, None
        if daemon is not None:
            Clock.running().run(_terminate(daemon, self.on_sigterm))

    def kill(self) -> None:
        """Ends the daemon at once, as SIGKILL does: it sends nothing more, and writes nothing more to `data_dir`."""
        daemon, self._daemon = self._daemon, None
        if daemon is None:
            return
        frozen_dir = shutil.copytree(self.data_dir, self.directory / "frozen")
        peers = set(self.calls.values()) - self.unreachable
        for peer in peers:
            self.disconnect(peer)
        daemon.cancel()
        Clock.running().run(asyncio.wait([daemon]))
        for peer in peers:
            self.reconnect(peer)
        shutil.rmtree(self.data_dir)
        frozen_dir.rename(self.data_dir)

    @property
    def is_running(self) -> bool:
        """Whether the daemon has been started, and not stopped since."""
        return self._daemon is not None

    @contextlib.contextmanager
    def replace_daemon(self) -> Iterator[None]:
        """Starts a second daemon from the current settings. Leaving the block stops the first daemon."""
        old_daemon, on_sigterm, self._daemon = self._daemon, self.on_sigterm, None
        assert old_daemon is not None, f"{self.name} is not running"
        try:
            self.start()
            yield
        finally:
            Clock.running().run(_terminate(old_daemon, on_sigterm))

    def restart(self) -> None:
        """Stops the daemon and starts it again."""
        self.stop()
        self.start()

    def raise_if_crashed(self) -> None:
        """Raises the exception that has ended the daemon, if there is one."""
        if self._daemon is not None and self._daemon.done():
            daemon, self._daemon = self._daemon, None
            daemon.result()


async def _terminate(daemon: asyncio.Task[None], on_sigterm: Callable[[], object]) -> None:
    on_sigterm()
    await asyncio.wait_for(daemon, STOP_TIMEOUT_S)


class _HostLogs(logging.Handler):
    """Appends each record to the log of the host that wrote it."""

    def emit(self, record: logging.LogRecord) -> None:
        if isinstance(host := current_machine.get(), Host):
            host.log += EventFormatter().format(record) + "\n"


def _current_host() -> Host:
    host = current_machine.get()
    assert isinstance(host, Host)
    return host


def _add_signal_handler(_signal: int, handler: Callable[[], object]) -> None:
    _current_host().on_sigterm = handler


def _clock_skew_ns() -> int:
    host = current_machine.get()
    return host.clock_skew_s * 10**9 if isinstance(host, Host) else 0


@contextlib.contextmanager
def simulated_hosts(patch: pytest.MonkeyPatch) -> Iterator[Clock]:
    """Replaces the operating system's time, signals, hardware and logging with per-host equivalents."""
    with contextlib.ExitStack() as stack:
        loop = stack.enter_context(asyncio.Runner()).get_loop()
        clock = stack.enter_context(virtual_clock(loop))

        # These two must be undone before the virtual clock is removed.
        skew, true_time_ns = stack.enter_context(patch.context()), time.time_ns
        skew.setattr(time, "time_ns", lambda: true_time_ns() + _clock_skew_ns())
        skew.setattr(time, "time", lambda: time.time_ns() / 1e9)
        check_declared_topics(patch)
        patch.setattr(loop, "add_signal_handler", _add_signal_handler)
        patch.setattr("souverix.node.process.LinuxHost", lambda: _current_host().hardware)
        for module in ("souverix.node.process", "souverix.node.relay.process"):
            patch.setattr(f"{module}.RANDOM_SOURCE", lambda: 0.5)
            # `souverix-node status` talks to the agent over a real socket.
            patch.setattr(f"{module}.serve_status", lambda *_: contextlib.nullcontext())

        logger, handler = logging.getLogger(), _HostLogs()
        stack.callback(logger.setLevel, logger.level)
        stack.callback(logger.removeHandler, handler)
        logger.setLevel(logging.INFO)
        logger.addHandler(handler)
        yield clock
