"""`souverixctl` as a process: shell completion, signals, closed pipes and lazy imports."""

import asyncio
import os
import signal
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from types import MappingProxyType

import pytest

from souverix.cli.command_index import COMPLETION_VARIABLE
from souverix.cli.exit_codes import ExitCode
from souverix.cli.kinds import MODULES
from souverix.cli.program import PROGRAM
from souverix.v1 import audit_pb2, node_pb2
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


async def run_redirected(redirection: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs `souverixctl` with a shell redirection, and with buffered streams whatever the environment says."""
    command = ["sh", "-c", f'unset PYTHONUNBUFFERED; exec "$@" {redirection}', "sh", *COMMAND, *arguments]
    return await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, check=False, timeout=DEADLINE_S
    )


#: Runs the entry point, and prints the modules that it has imported from an exit handler.
LOADED = """
import atexit, sys
preloaded = set(sys.modules)
atexit.register(lambda: print(*sys.modules.keys() - preloaded, file=sys.stderr))
from souverix.cli.main import main
main()
"""

#: Prints the number of garbage collections up to the exit, and whether they resume with the usual thresholds.
COLLECTIONS = """
import atexit, gc
from souverix.cli.main import FIRST_COLLECTION_OBJECTS, main
thresholds, phases = gc.get_threshold(), []
def report():
    count = len(phases)
    objects = [[] for _ in range(2 * FIRST_COLLECTION_OBJECTS)]
    print(count, gc.isenabled() and gc.get_threshold() == thresholds)
atexit.register(report)
gc.callbacks.append(lambda phase, _: phases.append(phase))
main()
"""


def run_script(script: str, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    command, variables = [sys.executable, "-c", script, *arguments], {**os.environ, **environment}
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=DEADLINE_S, env=variables)


def modules_for_completion(line: str) -> set[str]:
    variables = {COMPLETION_VARIABLE: "bash_complete", "COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}
    result = run_script(LOADED, **variables)
    assert result.stdout.startswith("plain,")
    return set(result.stderr.split())


async def test_a_write_whose_output_hits_a_full_disk_is_not_invalid_input(
    serve: Serve, controller: ScriptedController
) -> None:
    controller.on(node_pb2.CreateNodeRequest, node_pb2.CreateNodeResponse(node={"id": "n1"}))
    address = await serve(controller)

    result = await run_redirected(">/dev/full", "--server", address, "create", "node", "n1", "-o", "json")

    assert result.returncode == ExitCode.FAILED, result.stderr
    assert "it may have succeeded" in result.stderr.splitlines()[-1]


def test_help_imports_no_large_library() -> None:
    loaded = set(run_script(LOADED, "--help").stderr.split())
    assert "click" in loaded
    assert not loaded & {"cryptography", "google", "grpc", "rich", "souverix.v1", "yaml"}


async def test_listing_nodes_imports_only_what_it_needs(serve: Serve, controller: ScriptedController) -> None:
    reply = node_pb2.ListNodesResponse(nodes=[{"id": "n1"}], as_of_time=datetime.now(UTC) + timedelta(hours=1))
    controller.on(node_pb2.ListNodesRequest, reply)
    result = await asyncio.to_thread(run_script, LOADED, "get", "nodes", "--server", await serve(controller))
    loaded = set(result.stderr.split())
    assert "n1" in result.stdout
    assert "grpc" in loaded
    assert not loaded & {
        "cryptography",
        "jinja2",
        "opentelemetry",
        "rich.console",
        "souverix.v1.controller_pb2",
        "yaml",
    }


@pytest.mark.parametrize("line", ["souverixctl ", "souverixctl get no", "souverixctl rollout "])
def test_completing_a_command_or_kind_imports_only_the_index(line: str) -> None:
    own_modules = {"souverix", "souverix.cli", "souverix.cli.command_index", "souverix.cli.main"}
    assert modules_for_completion(line) - {"gc"} == own_modules


@pytest.mark.parametrize(
    ("line", "modules"),
    [("souverixctl get nodes --dom", {"souverix.cli.commands.fleet.nodes"}), ("souverixctl --no-color get no", set())],
)
def test_other_completions_import_only_their_command(line: str, modules: set[str]) -> None:
    kind_modules = {f"souverix.cli.commands.{module}" for module in " ".join(MODULES.values()).split()}
    assert modules_for_completion(line) & kind_modules == modules


def test_garbage_collection_skips_the_imports_and_then_resumes() -> None:
    assert run_script(COLLECTIONS, "get", "nodes", "--help").stdout.splitlines()[-1] == "0 True"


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


@pytest.mark.parametrize(
    "variables", [{}, {COMPLETION_VARIABLE: "bash_complete", "COMP_WORDS": "souverixctl g", "COMP_CWORD": "1"}]
)
def test_broken_pipe_exits_without_a_traceback(variables: dict[str, str]) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    try:
        result = subprocess.run(
            [*COMMAND, "--version"],
            stdout=writer,
            stderr=subprocess.PIPE,
            env={**os.environ, **variables},
            check=False,
            timeout=DEADLINE_S,
        )
    finally:
        os.close(writer)
    assert result.returncode == ExitCode.FAILED
    assert result.stderr == b""


@pytest.mark.parametrize("redirection", [">&-", "2>&-"])
async def test_a_closed_stream_does_not_fail_the_command(
    serve: Serve, controller: ScriptedController, redirection: str
) -> None:
    controller.on(node_pb2.ListNodesRequest, node_pb2.ListNodesResponse(nodes=[{"id": "n1"}]))
    result = await run_redirected(redirection, "get", "nodes", "--server", await serve(controller))
    assert result.returncode == ExitCode.OK, result.stderr
