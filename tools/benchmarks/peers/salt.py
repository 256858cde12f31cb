"""A Salt master and its minions on loopback, with default settings. They need no root access."""

import getpass
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from tools.benchmarks.client import node_ids
from tools.benchmarks.growth.common import REST_S, TIMEOUT_S
from tools.benchmarks.operations import summarize_calls
from tools.benchmarks.reports import Figures
from tools.benchmarks.resident import group_cpu_s
from tools.install import program_path
from tools.lab.processes import RunningProcess, free_port, start_process

_HOST = "127.0.0.1"
_PROGRAMS = program_path("salt").parent
_CLIENT = Path(__file__).with_name("salt_client.py")


@contextmanager
def start_salt(directory: Path, minions: int) -> Iterator[Salt]:
    """Starts a master, minions and a client, and waits until they are at rest."""
    ids, request_port, publish_port = node_ids(minions), free_port(()), free_port(())
    master_settings = {"interface": _HOST, "ret_port": request_port, "publish_port": publish_port, "auto_accept": True}
    with ExitStack() as stack:
        master = stack.enter_context(_run_daemon(directory / "master", "master", master_settings))
        for minion in ids:
            settings = {"id": minion, "master": _HOST, "master_port": request_port}
            stack.enter_context(_run_daemon(directory / minion, "minion", settings))
        master_config = directory / "master" / "master"
        command = [str(_PROGRAMS / "python"), "-I", str(_CLIENT), str(master_config), str(TIMEOUT_S), *ids]
        client = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        stack.callback(client.kill)
        salt = Salt(master, client)
        # A minion loads its modules on the first job.
        salt.ping(minions, per_s=1)
        time.sleep(REST_S)
        yield salt


class Salt:
    """A running master, and a process that runs `salt_client.py`."""

    def __init__(self, master: RunningProcess, client: subprocess.Popen[str]) -> None:
        self._master = master
        self._client = client

    def ping(self, count: int, per_s: float) -> Figures:
        """Pings the minions in turn at a fixed rate, without waiting for the results.

        Returns the CPU time of all the master's processes per ping, the median latency, and the rate that was achieved.
        Raises `RuntimeError` unless every ping succeeds.
        """
        assert self._client.stdout is not None
        before_cpu_s, began_s = group_cpu_s(self._master.pid), time.perf_counter()
        print(count, per_s, file=self._client.stdin, flush=True)
        if not (answer := self._client.stdout.readline()):
            raise RuntimeError(f"the Salt client has failed; the master's log is: {self._master.log_path.read_text()}")
        took_s, used_cpu_s = time.perf_counter() - began_s, group_cpu_s(self._master.pid) - before_cpu_s
        return {"master_ms": used_cpu_s / count * 1000} | summarize_calls(json.loads(answer), took_s)


@contextmanager
def _run_daemon(directory: Path, role: str, settings: Mapping[str, Any]) -> Iterator[RunningProcess]:
    """Runs a master or minion that keeps all its files in a new directory."""
    directory.mkdir(parents=True)
    (directory / role).write_text(json.dumps({"root_dir": str(directory), "user": getpass.getuser(), **settings}))
    process = start_process(directory, role, [str(_PROGRAMS / f"salt-{role}"), f"--config-dir={directory}"])
    try:
        yield process
    finally:
        process.stop()
        # Worker processes survive a daemon that had to be killed.
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
