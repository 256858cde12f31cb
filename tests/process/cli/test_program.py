"""`souverixctl` as a process: shell completion, signals, closed pipes and lazy imports."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from types import MappingProxyType

import pytest

from souverix.cli.command_index import COMPLETION_VARIABLE
from souverix.cli.exit_codes import ExitCode
from souverix.cli.program import PROGRAM
from souverix.v1 import audit_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import NoReply, ScriptedController
from tools.lab.waiting import DEADLINE_S

COMMAND = (sys.executable, "-m", "souverix.cli.main")
NO_VARIABLES: MappingProxyType[str, str] = MappingProxyType({})


def real_run(
    *arguments: str, environment: MappingProxyType[str, str] = NO_VARIABLES
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*COMMAND, *arguments],
        capture_output=True,
        text=True,
        check=False,
        timeout=DEADLINE_S,
        env={**os.environ, **environment},
    )


LOADED = """
import sys
from souverix.cli.invocation import run
run(sys.argv[1:])
print(*sys.modules, file=sys.stderr)
"""


@pytest.mark.parametrize(
    ("arguments", "needless"),
    [
        (("--help",), {"cryptography", "google", "grpc", "rich", "souverix.v1", "yaml"}),
        (("get", "nodes", "--help"), {"cryptography", "yaml"}),
    ],
)
def test_libraries_are_imported_lazily(arguments: tuple[str, ...], needless: set[str]) -> None:
    result = subprocess.run(
        [sys.executable, "-c", LOADED, *arguments], capture_output=True, text=True, check=True, timeout=DEADLINE_S
    )
    loaded = set(result.stderr.split())
    assert "click" in loaded
    assert not loaded & needless


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_scripts_invoke_the_cli(shell: str) -> None:
    result = real_run("completion", shell)
    assert result.returncode == ExitCode.OK
    assert COMPLETION_VARIABLE in result.stdout
    assert PROGRAM in result.stdout


@pytest.mark.parametrize(
    ("words", "offered"),
    [
        ("souverixctl fed", {"federation"}),
        ("souverixctl get no", {"nodes"}),
        ("souverixctl set lifecycle n1 quar", {"quarantine"}),
        ("souverixctl get nodes -o y", {"yaml"}),
    ],
)
def test_bash_completion_offers_matching_candidates(words: str, offered: set[str]) -> None:
    result = real_run(
        environment=MappingProxyType(
            {COMPLETION_VARIABLE: "bash_complete", "COMP_WORDS": words, "COMP_CWORD": str(len(words.split()) - 1)}
        )
    )
    assert {line.partition(",")[2] for line in result.stdout.splitlines()} == offered


def test_the_bash_script_is_valid_bash() -> None:
    script = real_run("completion", "bash").stdout
    checked = subprocess.run(
        ["bash", "-n"], input=script, text=True, capture_output=True, check=False, timeout=DEADLINE_S
    )
    assert checked.returncode == 0, checked.stderr


async def test_interrupted_watch_exits_quietly(serve: Serve, controller: ScriptedController) -> None:
    entry = audit_pb2.WatchAuditEntriesResponse(changed=audit_pb2.AuditEntry(record={"principal": "user:c1"}))
    bookmark = audit_pb2.WatchAuditEntriesResponse(bookmark=True)
    controller.on(audit_pb2.WatchAuditEntriesRequest, [bookmark, entry, NoReply()])
    process = await asyncio.create_subprocess_exec(
        *COMMAND, "get", "audit", "-w", "--server", await serve(controller),
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    if process.stdout is None or process.stderr is None:
        raise AssertionError("both are pipes")
    try:
        async with asyncio.timeout(DEADLINE_S):
            await process.stdout.readuntil(b"c1")
            process.send_signal(signal.SIGINT)
            errors = await process.stderr.read()
            assert await process.wait() == ExitCode.INTERRUPTED
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert errors.decode().splitlines()[1:] == ["", "interrupted"]


def test_broken_pipe_exits_without_a_traceback() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    try:
        result = subprocess.run(
            [*COMMAND, "--version"], stdout=writer, stderr=subprocess.PIPE, check=False, timeout=DEADLINE_S
        )
    finally:
        os.close(writer)
    assert result.returncode == ExitCode.FAILED
    assert result.stderr == b""
