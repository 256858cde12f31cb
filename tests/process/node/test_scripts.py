"""Real scripts and their processes, under the agent and under the updater service."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import tomlkit
from google.protobuf.json_format import MessageToDict

from souverix.node.errors import CommandRejected, ScriptInterrupted
from souverix.node.scripts.protocol import Reply, decode
from souverix.node.scripts.runner import Scripts
from souverix.node.settings import load_settings
from souverix.node.updates.declaration import get_service_directory
from souverix.node.updates.records import Target, write_record
from souverix.node.updates.script_socket import SOCKET_FILE
from souverix.v1.command_pb2 import RunScript
from souverix.v1.script_pb2 import ScriptResult
from tests.support.builders.scripts import write_script
from tools.lab.waiting import until, wait_until

#: Starts children that try to get away, records their IDs in $PIDS, and then creates $PIDS.ready.
FAMILY = """
echo $$ > $PIDS
sleep 1000 & echo $! >> $PIDS
(setsid env -i sleep 1000 & echo $! >> $PIDS)
echo started
echo $PPID > $PIDS.supervisor
touch $PIDS.ready
"""

#: An updater that never finishes staging.
STUCK_UPDATER = '[ "$1" != stage ] || { touch "$(dirname "$0")/staging"; exec sleep 1000; }'

AGENT = """
import asyncio, pathlib, sys
from souverix.node.scripts.runner import Scripts
from souverix.node.settings import load_settings
from souverix.v1.command_pb2 import RunScript
scripts = Scripts(load_settings(pathlib.Path(sys.argv[1]), {}), pathlib.Path(sys.argv[2]))
asyncio.run(scripts.run(RunScript(script="test"), 0, asyncio.Event()))
"""


@dataclass
class Node:
    """A node with one script, named `test`."""

    directory: Path
    scripts: Scripts
    service: subprocess.Popen[bytes] | None = None

    def write(self, commands: str, **declaration: Any) -> Path:
        return write_script(
            self.directory / "scripts", "test", f"PIDS={self.directory}/pids\n{commands}", **declaration
        )

    async def run(self, cancelled: asyncio.Event | None = None, **parameters: str) -> ScriptResult:
        request = RunScript(script="test", parameters=parameters)
        return await self.scripts.run(request, 4096, cancelled or asyncio.Event())

    async def start_family(self, cancelled: asyncio.Event | None = None) -> asyncio.Task[ScriptResult]:
        task = asyncio.create_task(self.run(cancelled))
        await until(lambda: self.is_ready() or task.done())
        assert self.is_ready(), task.result()
        return task

    def is_ready(self) -> bool:
        return (self.directory / "pids.ready").exists()

    def list_survivors(self) -> list[str]:
        pids = (self.directory / "pids").read_text().split()
        assert pids
        return [pid for pid in pids if Path(f"/proc/{pid}/cwd").exists()]

    def signal_supervisor(self, number: signal.Signals) -> None:
        os.kill(int((self.directory / "pids.supervisor").read_text()), number)


@pytest.fixture
def directory() -> Iterator[Path]:
    """Unlike `tmp_path`, this is never in /dev/shm, from which the updater service runs no scripts."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        yield Path(name)


@pytest.fixture(params=["agent", "service"])
def node(request: pytest.FixtureRequest, directory: Path) -> Iterator[Node]:
    file, state_dir, uses_service = directory / "node.toml", directory / "state", request.param == "service"
    settings = {
        "use_updater_service": uses_service,
        "scripts": {"directories": [f"{directory}/scripts"]},
        "components": {"app": {"updater": str(write_script(directory, "updater", STUCK_UPDATER))}},
    }
    file.write_text(tomlkit.dumps(settings))
    node = Node(directory, Scripts(load_settings(file, {}), state_dir))
    if not uses_service:
        yield node
        return
    with subprocess.Popen([sys.executable, "-m", "souverix.node.updates", file, state_dir]) as node.service:
        try:
            wait_until(lambda: _is_listening(get_service_directory(state_dir)), "the service listens")
            yield node
        finally:
            node.service.terminate()


def _is_listening(service_directory: Path) -> bool:
    """The socket's file exists before the service listens on it, so only a connection shows that."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(service_directory / SOCKET_FILE)) == 0


async def test_a_failed_script_returns_its_output_and_exit_code(node: Node) -> None:
    node.write("""printf 'eth1 is down\\neth2 ok\\n'; echo oops >&2; echo '{"down": 1}' > $SOUVERIX_RESULT; exit 117""")
    result = await node.run()
    assert (result.exit_code, result.stdout, result.stderr) == (117, "eth1 is down\neth2 ok\n", "oops\n")
    assert MessageToDict(result)["json"] == {"down": 1}
    assert (result.signal, result.timed_out, result.stdout_dropped_bytes) == ("", False, 0)


async def test_long_output_keeps_its_start_and_end_and_is_marked(node: Node) -> None:
    node.write("echo FIRST-LINE; head -c 50000000 /dev/zero | tr '\\0' x; echo LAST-LINE")
    result = await node.run()
    start, marker, end = result.stdout.partition(f"\n[... {result.stdout_dropped_bytes} bytes truncated ...]\n")
    assert start.startswith("FIRST-LINE\nxx")
    assert marker
    assert end.endswith("xxLAST-LINE\n")
    assert len(start + end) + result.stdout_dropped_bytes == 50_000_021
    assert result.ByteSize() <= 4096


async def test_a_script_gets_only_its_parameters(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("https_proxy", "http://user:password@proxy.example")
    parameters = {"text": {}, "count": {"type": "integer", "default": 3}}
    node.write('printf "%s" "$#$(cat)"; cat /proc/$$/environ >&2', parameters=parameters)
    text = "--help $(echo no) `echo no`; 'a' \"b\" *\nPATH=/nowhere é"
    result = await node.run(text=text)
    environment = dict(entry.split("=", 1) for entry in result.stderr.split("\0")[:-1])
    assert result.stdout == "0"
    assert (environment.pop("SOUVERIX_PARAM_TEXT"), environment.pop("SOUVERIX_PARAM_COUNT")) == (text, "3")
    assert environment.keys() == {"HOME", "LANG", "PATH", "SOUVERIX_RESULT", "SOUVERIX_RUN"}


async def test_a_new_script_is_listed_and_validated(node: Node) -> None:
    (node.directory / "scripts").mkdir(mode=0o755)
    assert not (await node.scripts.list_scripts()).scripts
    node.write("touch $PIDS", timeout_s=7, parameters={"mode": {"type": "choice", "choices": ["a"], "default": "a"}})
    script = await node.scripts.find(RunScript(script="test"))
    assert list((await node.scripts.list_scripts()).scripts) == [script]
    assert (script.timeout.seconds, list(script.parameters[0].choices)) == (7, ["a"])
    with pytest.raises(CommandRejected, match="must be one of a"):
        await node.run(mode="b")
    with pytest.raises(CommandRejected, match="not declared read-only"):
        await node.scripts.run(RunScript(script="test", read_only=True), 0, asyncio.Event())
    assert not (node.directory / "pids").exists()


async def test_a_script_that_cannot_start_is_rejected(node: Node) -> None:
    node.write("").write_text("#!/nowhere/python\n")
    with pytest.raises(CommandRejected, match=r"failed to start .*check its #! line"):
        await node.run()


async def test_a_script_that_a_signal_ends_has_no_exit_code(node: Node) -> None:
    node.write("kill -KILL 0")
    result = await node.run()
    assert (result.signal, result.HasField("exit_code")) == ("SIGKILL", False)


async def test_children_that_hold_the_pipes_open_end_with_the_script(node: Node) -> None:
    node.write(FAMILY)
    result = await node.run()
    assert (result.HasField("exit_code"), result.exit_code, result.stdout) == (True, 0, "started\n")
    assert not node.list_survivors()


async def test_cancelling_stops_all_processes_and_is_never_a_success(node: Node) -> None:
    node.write(f"trap 'echo cleaned up; exit 0' TERM\n{FAMILY}wait")
    task = await node.start_family(cancelled := asyncio.Event())
    cancelled.set()
    result = await task
    assert (result.stdout, result.signal, result.timed_out) == ("started\ncleaned up\n", "SIGTERM", False)
    assert not result.HasField("exit_code")
    assert not node.list_survivors()


@pytest.mark.parametrize("node", ["agent"], indirect=True)
async def test_processes_that_ignore_sigterm_are_killed(node: Node) -> None:
    node.write(f"trap '' TERM\n{FAMILY}wait")
    task = await node.start_family(cancelled := asyncio.Event())
    cancelled.set()
    assert (await task).signal == "SIGKILL"
    assert not node.list_survivors()


async def test_a_script_whose_command_was_cancelled_first_does_not_succeed(node: Node) -> None:
    node.write("sleep 1000")
    (cancelled := asyncio.Event()).set()
    assert (await node.run(cancelled)).signal == "SIGTERM"


async def test_endless_output_ends_at_the_timeout(node: Node) -> None:
    node.write("exec yes", timeout_s=0.5)
    result = await node.run()
    assert (result.timed_out, result.signal) == (True, "SIGTERM")
    assert result.ByteSize() <= 4096


async def test_cancelling_the_task_kills_all_processes(node: Node) -> None:
    node.write(f"trap '' TERM\n{FAMILY}wait")
    task = await node.start_family()
    task.cancel()
    await asyncio.wait([task])
    await until(lambda: not node.list_survivors())


def test_a_script_does_not_outlive_a_killed_agent(node: Node) -> None:
    node.write(f"{FAMILY}wait")
    with subprocess.Popen([sys.executable, "-c", AGENT, "node.toml", "state"], cwd=node.directory) as agent:
        wait_until(node.is_ready, "the script has started")
        agent.kill()
    wait_until(lambda: not node.list_survivors(), "the script's processes have ended")


async def test_a_signal_to_the_supervisor_is_an_interruption_and_not_a_failure(node: Node) -> None:
    node.write(f"{FAMILY}wait")
    task = await node.start_family()
    node.signal_supervisor(signal.SIGTERM)
    with pytest.raises(ScriptInterrupted):
        await task
    assert not node.list_survivors()


@pytest.mark.parametrize("launcher", ["", "env -i"])
async def test_the_script_of_a_killed_supervisor_is_killed(node: Node, launcher: str) -> None:
    node.write(
        f'echo $$ > $PIDS; echo $PPID > $PIDS.supervisor; exec {launcher} /bin/sh -c "touch $PIDS.ready; exec sleep 60"'
    )
    task = await node.start_family()
    node.signal_supervisor(signal.SIGKILL)
    with pytest.raises(ScriptInterrupted):
        await task
    assert not node.list_survivors()


@pytest.mark.parametrize("node", ["service"], indirect=True)
@pytest.mark.parametrize("line", [b"[]", b"\xff", b'{"program": "/bin/true", "environment": {}, "timeout_s": 1}'])
def test_the_service_accepts_no_program_from_the_agent(node: Node, line: bytes) -> None:
    with socket.socket(socket.AF_UNIX) as channel, channel.makefile("rb") as replies:
        channel.connect(str(get_service_directory(node.directory / "state") / SOCKET_FILE))
        channel.sendall(line + b"\n")
        assert decode(Reply, replies.readline()).rejection.startswith("invalid request")


@pytest.mark.parametrize("node", ["service"], indirect=True)
async def test_scripts_and_updates_do_not_wait_for_each_other(node: Node) -> None:
    node.write(f"{FAMILY}wait")
    task = await node.start_family(cancelled := asyncio.Event())
    write_record(node.directory / "state/components/app", Target(version="2"))
    await until((node.directory / "staging").exists)
    write_script(node.directory / "scripts", "quick", "echo done")
    assert (await node.scripts.run(RunScript(script="quick"), 0, asyncio.Event())).stdout == "done\n"
    cancelled.set()
    assert (await task).signal == "SIGTERM"


@pytest.mark.parametrize("node", ["service"], indirect=True)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
async def test_the_end_of_the_service_interrupts_its_scripts(node: Node, number: signal.Signals) -> None:
    node.write(f"{FAMILY}wait")
    task = await node.start_family()
    assert node.service is not None
    node.service.send_signal(number)
    with pytest.raises(ScriptInterrupted):
        await task
    assert not node.list_survivors()
    node.service.wait()
    with pytest.raises(CommandRejected, match="cannot reach the updater service"):
        await node.run()
