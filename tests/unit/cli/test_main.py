"""The program itself: help, completion, interruption, and a reader that goes away."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import signal
import subprocess
import sys
from types import MappingProxyType

import click
import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.cli.program import COMPLETION_VARIABLE, PROGRAM, program
from souverix.v1 import audit_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, Silence, ctl, verbs_of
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


def leaves(group: click.Group, path: tuple[str, ...] = ()) -> list[tuple[str, ...]]:
    found: list[tuple[str, ...]] = []
    for name, command in verbs_of(group).items():
        inner = (*path, name)
        found += leaves(command, inner) if isinstance(command, click.Group) else [inner]
    return found


async def test_help_lists_every_exit_code() -> None:
    ran = await ctl("--help")
    for code in ExitCode:
        assert f"{code.value:<3}  {code.meaning}" in ran.out


async def test_every_verb_has_help() -> None:
    for path in leaves(program):
        ran = await ctl(*path, "--help")
        assert ran.exit_code == ExitCode.OK, path
        assert "Usage: souverixctl" in ran.out, path


def test_summaries_in_the_list_are_those_of_the_verbs() -> None:
    for name, verb in verbs_of(program).items():
        for limit in (45, 200):  # of completion, and more than any
            listed = program.commands[name].get_short_help_str(limit)
            assert listed == verb.get_short_help_str(limit), name


LOADED = """
import sys
from souverix.cli.main import run
run(sys.argv[1:])
print(*sys.modules, file=sys.stderr)
"""


@pytest.mark.usefixtures("outside")
@pytest.mark.parametrize(
    ("arguments", "needless"),
    [
        (("--help",), {"cryptography", "google", "grpc", "rich", "souverix.v1", "yaml"}),
        (("get", "nodes", "--help"), {"cryptography", "yaml"}),
    ],
)
def test_libraries_are_loaded_when_they_are_used(
    arguments: tuple[str, ...], needless: set[str]
) -> None:
    ran = subprocess.run(
        [sys.executable, "-c", LOADED, *arguments],
        capture_output=True,
        text=True,
        check=True,
        timeout=DEADLINE_S,
    )
    loaded = set(ran.stderr.split())
    assert "click" in loaded
    assert not loaded & needless


def command_at(path: tuple[str, ...]) -> click.Command:
    command: click.Command = program
    for name in path:
        assert isinstance(command, click.Group)
        command = verbs_of(command)[name]
    return command


def examples(command: click.Command) -> list[str]:
    """Lines of a help text that can be typed as they stand, without what the shell does with them."""
    lines = [line.strip() for line in (command.help or "").splitlines()]
    typed = [line for line in lines if line.startswith(f"{PROGRAM} ")]
    return [re.split(r" [|>#] |  +#", line)[0] for line in typed]


async def test_every_help_shows_examples_that_the_program_understands() -> None:
    for path in [(), *leaves(program)]:
        shown = examples(command_at(path))
        assert shown or path == ("completion",)
        for example in shown:
            ran = await ctl(*shlex.split(example)[1:])
            if path[:1] == ("config",) and ran.exit_code == ExitCode.OK:
                continue  # It needs no server.
            assert ran.exit_code == ExitCode.USAGE, example
            # It ends where its server, its file or an abbreviated id is missing; wrong usage begins otherwise.
            assert ran.err.startswith("error: "), ran.err


def test_every_option_says_what_it_does_and_what_it_takes() -> None:
    for path in leaves(program):
        options = [each for each in command_at(path).params if isinstance(each, click.Option)]
        for option in options:
            assert option.help, (path, option.name)
            if not option.is_flag and not isinstance(option.type, click.Choice):
                assert option.metavar, (path, option.name)


@pytest.mark.parametrize(
    "arguments",
    [
        (),
        ("get",),
        ("bogus",),
        ("get", "nothing"),
        ("get", "nodes", "--what"),
        ("-o", "xml", "get", "nodes"),
    ],
)
async def test_wrong_usage_is_said_on_stderr(arguments: tuple[str, ...]) -> None:
    ran = await ctl(*arguments)
    assert ran.exit_code == ExitCode.USAGE
    assert ran.out == ""
    assert "Usage: souverixctl" in ran.err


async def test_the_version_is_printed() -> None:
    assert (await ctl("--version")).out.startswith("souverixctl ")
    assert '"souverixctl"' in (await ctl("--version", "-o", "json")).out


@pytest.mark.usefixtures("outside")
@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_scripts_call_the_program_back(shell: str) -> None:
    ran = real_run("completion", shell)
    assert ran.returncode == ExitCode.OK
    assert COMPLETION_VARIABLE in ran.stdout
    assert PROGRAM in ran.stdout


@pytest.mark.usefixtures("outside")
@pytest.mark.parametrize(
    ("words", "offered"),
    [
        ("souverixctl fed", {"federation"}),
        ("souverixctl get no", {"nodes"}),
        ("souverixctl set lifecycle n1 quar", {"quarantine"}),
        ("souverixctl get nodes -o y", {"yaml"}),
    ],
)
def test_bash_completion_offers_what_fits(words: str, offered: set[str]) -> None:
    ran = real_run(
        environment=MappingProxyType(
            {
                COMPLETION_VARIABLE: "bash_complete",
                "COMP_WORDS": words,
                "COMP_CWORD": str(len(words.split()) - 1),
            }
        )
    )
    assert {line.partition(",")[2] for line in ran.stdout.splitlines()} == offered


@pytest.mark.usefixtures("outside")
def test_the_bash_script_is_valid_bash() -> None:
    script = real_run("completion", "bash").stdout
    checked = subprocess.run(
        ["bash", "-n"],
        input=script,
        text=True,
        capture_output=True,
        check=False,
        timeout=DEADLINE_S,
    )
    assert checked.returncode == 0, checked.stderr


@pytest.mark.usefixtures("outside")
async def test_an_interrupted_watch_ends_quietly(
    serve: Serve, controller: ScriptedController
) -> None:
    entry = audit_pb2.WatchAuditEntriesResponse(changed=audit_pb2.AuditEntry(controller="c1"))
    bookmark = audit_pb2.WatchAuditEntriesResponse(bookmark=True)
    controller.on(audit_pb2.WatchAuditEntriesRequest, [bookmark, entry, Silence()])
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


@pytest.mark.usefixtures("outside")
def test_a_reader_that_is_gone_ends_the_run_without_a_traceback() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    try:
        ran = subprocess.run(
            [*COMMAND, "--version"],
            stdout=writer,
            stderr=subprocess.PIPE,
            check=False,
            timeout=DEADLINE_S,
        )
    finally:
        os.close(writer)
    assert ran.returncode == ExitCode.FAILED
    assert ran.stderr == b""
