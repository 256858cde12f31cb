"""Top-level CLI behaviour: help, usage errors and version output."""

import re
import shlex

import click
import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.cli.program import PROGRAM, program
from tests.unit.cli.scripted import ctl, load_verbs


def leaves(group: click.Group, path: tuple[str, ...] = ()) -> list[tuple[str, ...]]:
    found: list[tuple[str, ...]] = []
    for name, command in load_verbs(group).items():
        inner = (*path, name)
        found += leaves(command, inner) if isinstance(command, click.Group) else [inner]
    return found


async def test_help_lists_every_exit_code() -> None:
    result = await ctl("--help")
    for code in ExitCode:
        assert f"{code.value:<3}  {code.meaning}" in result.out


async def test_every_verb_has_help() -> None:
    for path in leaves(program):
        result = await ctl(*path, "--help")
        assert result.exit_code == ExitCode.OK, path
        assert "Usage: souverixctl" in result.out, path


def test_command_list_summaries_match_each_verbs_help() -> None:
    for name, verb in load_verbs(program).items():
        for limit in (45, 200):  # The completion limit, and a length that no summary reaches.
            listed = program.commands[name].get_short_help_str(limit)
            assert listed == verb.get_short_help_str(limit), name


def command_at(path: tuple[str, ...]) -> click.Command:
    command: click.Command = program
    for name in path:
        assert isinstance(command, click.Group)
        command = load_verbs(command)[name]
    return command


def examples(command: click.Command) -> list[str]:
    """Returns the runnable examples in a help text, without their shell syntax."""
    lines = [line.strip() for line in (command.help or "").splitlines()]
    typed = [line for line in lines if line.startswith(f"{PROGRAM} ")]
    return [re.split(r" [|>#] |  +#", line)[0] for line in typed]


async def test_every_help_page_has_valid_examples() -> None:
    for path in [(), *leaves(program)]:
        shown = examples(command_at(path))
        assert shown or path == ("completion",)
        for example in shown:
            result = await ctl(*shlex.split(example)[1:])
            if path[:1] == ("config",) and result.exit_code == ExitCode.OK:
                continue  # It needs no server.
            assert result.exit_code == ExitCode.USAGE, example
            # The command fails on a missing server, file or abbreviated ID. Usage errors have a different prefix.
            assert result.err.startswith("error: "), result.err


async def test_the_examples_of_command_groups_use_existing_options() -> None:
    for path in sorted({leaf[:-1] for leaf in leaves(program)}):
        for example in examples(command_at(path)):
            result = await ctl(*shlex.split(example)[1:], "--help")
            assert result.exit_code == ExitCode.OK, (example, result.err)


def test_every_option_documents_its_purpose_and_value() -> None:
    for path in leaves(program):
        options = [parameter for parameter in command_at(path).params if isinstance(parameter, click.Option)]
        for option in options:
            assert option.help, (path, option.name)
            if not option.is_flag and not isinstance(option.type, click.Choice):
                assert option.metavar, (path, option.name)


@pytest.mark.parametrize(
    "arguments",
    [(), ("get",), ("bogus",), ("get", "nothing"), ("get", "nodes", "--what"), ("-o", "xml", "get", "nodes")],
)
async def test_usage_errors_are_printed_to_stderr(arguments: tuple[str, ...]) -> None:
    result = await ctl(*arguments)
    assert result.exit_code == ExitCode.USAGE
    assert result.out == ""
    assert "Usage: souverixctl" in result.err


async def test_the_version_is_printed() -> None:
    assert (await ctl("--version")).out.startswith("souverixctl ")
    assert '"souverixctl"' in (await ctl("--version", "-o", "json")).out
