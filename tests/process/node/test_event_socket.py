"""The node event socket, with a real agent and CLI."""

import asyncio
import json
import socket as sockets
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from souverix.node.main import main
from souverix.node.storage.backlog import Backlog
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.statedir import Database
from souverix.node.work import event_socket
from souverix.node.work.event_socket import MAX_CONNECTIONS, MAX_LINE_BYTES
from tests.unit.node.agent_fixtures import NODE, running_agent
from tests.unit.node.scripted_controller import ScriptedController, serve_controller
from tools.lab.waiting import until


@pytest.fixture
async def socket(tmp_path: Path) -> AsyncIterator[str]:
    """The event socket of an agent whose controller is unreachable."""
    path = tmp_path / "events.sock"
    async with running_agent(tmp_path / "state", "127.0.0.1:1", event_socket=str(path)):
        await until(path.exists)
        yield str(path)


async def observe(socket: str, *arguments: str) -> Result:
    command = ["observe", "--socket", socket, *arguments]
    return await asyncio.to_thread(CliRunner().invoke, main, command)


async def answers(socket: str, *lines: str | bytes) -> list[str]:
    """Sends lines over one connection, and returns the answers."""
    reader, writer = await asyncio.open_unix_connection(socket)
    for line in lines:
        writer.write((line if isinstance(line, bytes) else line.encode()) + b"\n")
    writer.write_eof()
    received = (await reader.read()).decode().splitlines()
    writer.close()
    await writer.wait_closed()
    return received


async def test_event_reported_by_a_script_reaches_the_controller(tmp_path: Path) -> None:
    controller = ScriptedController()
    path = tmp_path / "events.sock"
    async with (
        serve_controller(controller),
        running_agent(tmp_path / "state", controller.address, event_socket=str(path)),
    ):
        await until(path.exists)
        result = await observe(
            str(path), "backup_failed", "no space left", "--program", "backup", "--severity", "error",
            "--value", "size_gb=3",
        )  # fmt: skip
        assert (result.exit_code, result.output) == (0, "")
        rejection = await observe(str(path), "backup failed", "--program", "backup")
        assert rejection.exit_code == 1
        assert "souverix-node: type must be" in rejection.stderr
        await until(lambda: any(report.HasField("local_event") for report in controller.reports))
    [event] = [report.local_event for report in controller.reports if report.HasField("local_event")]
    assert (event.program, event.type, event.text) == ("backup", "backup_failed", "no space left")
    assert dict(event.values) == {"size_gb": "3"}


async def test_invalid_line_returns_an_error_without_affecting_other_lines(socket: str) -> None:
    good = json.dumps({"program": "cron", "type": "ran"})
    wrong = {
        "{": "not valid JSON",
        "[" * 10_000: "not valid JSON",
        "[]": "a JSON object",
        "{}": "program must be",
        '{"program": "cron", "type": "ran", "severity": ["error"]}': "severity must be one of info",
        '{"program": "cron", "type": "ran", "severe": 1}': "severe",
        '{"program": "cron", "type": "ran", "text": "\\ud800"}': "",
        '{"program": "cron", "type": "ran", "event_time": "2027-01-15T08:00:00Z"}': "event_time must not be set",
    }
    replies = await answers(socket, good, *wrong, good)
    assert replies[0] == replies[-1] == "ok"
    assert len(replies) == len(wrong) + 2
    for answer, problem in zip(replies[1:-1], wrong.values(), strict=True):
        assert answer.startswith("error: ")
        assert problem in answer
    assert "must not exceed" in (await answers(socket, b"x" * (MAX_LINE_BYTES + 1)))[0]


async def test_connections_are_limited(socket: str) -> None:
    held = [await asyncio.open_unix_connection(socket) for _ in range(MAX_CONNECTIONS)]
    result = await observe(socket, "ran", "--program", "cron")
    assert "too many programs are connected" in result.stderr
    for _, writer in held:
        writer.close()
        await writer.wait_closed()


async def test_command_reports_that_the_agent_is_not_running(tmp_path: Path) -> None:
    result = await observe(str(tmp_path / "events.sock"), "ran", "--program", "cron")
    assert result.exit_code == 1
    assert "failed to reach the agent at" in result.stderr
    assert "--socket" in result.stderr


async def test_agent_runs_even_if_the_socket_cannot_be_opened(tmp_path: Path) -> None:
    def waiting(store: Database) -> int:
        return Backlog(store, AgentIdentity(store, NODE)).waiting

    missing = str(tmp_path / "missing" / "events.sock")
    async with running_agent(tmp_path / "state", "127.0.0.1:1", event_socket=missing) as store:
        await until(lambda: waiting(store) == 2)


async def test_client_that_does_not_read_responses_is_disconnected(
    socket: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_socket, "REJECTION_DELAY_S", 0)
    monkeypatch.setattr(event_socket, "MAX_IDLE_S", 0.5)
    with sockets.socket(sockets.AF_UNIX) as connection:
        connection.connect(socket)
        connection.setblocking(False)

        def is_cut() -> bool:
            try:
                connection.send(b"no event\n" * 1_000)
            except BlockingIOError:
                return False
            except BrokenPipeError, ConnectionResetError:
                return True
            return False

        await until(is_cut)
