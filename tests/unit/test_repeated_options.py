"""No command of any program silently drops a repeated option."""

from collections.abc import Iterator

import click
import pytest

from tools.docs.commands import PROGRAMS


def walk(command: click.Command, path: str) -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            _, subcommand, _ = command.resolve_command(context, [name])
            assert subcommand is not None
            yield from walk(subcommand, f"{path} {name}")


def conflicting_arguments(command: click.Command) -> Iterator[list[str]]:
    for option in command.params:
        if not isinstance(option, click.Option) or option.multiple:
            continue
        if option.secondary_opts:
            yield [option.opts[0], option.secondary_opts[0]]
        elif not option.is_flag:
            yield [option.opts[0], "1", f"{option.opts[-1]}=2"]


def parse_error(command: click.Command, arguments: list[str]) -> str:
    try:
        command.make_context(command.name, list(arguments))
    except click.UsageError as error:
        return error.format_message()
    return ""


@pytest.mark.parametrize("program", PROGRAMS)
def test_every_single_valued_option_rejects_a_second_value(program: str) -> None:
    cases = [
        (path, command, arguments)
        for path, command in walk(PROGRAMS[program], program)
        for arguments in conflicting_arguments(command)
    ]
    assert cases
    for path, command, arguments in cases:
        error = parse_error(command, arguments)
        assert "more than once" in error, (path, arguments)
        assert arguments[0] in error, (path, arguments)


def test_named_values_reject_a_repeated_name() -> None:
    arguments = ["--label", "rack=1", "--label", "rack=2"]
    assert "rack is specified more than once" in parse_error(PROGRAMS["souverix-fleetsim"], arguments)


def test_none_cannot_be_combined_with_other_values() -> None:
    command = dict(walk(PROGRAMS["souverixctl"], ""))[" set domain"]
    arguments = ["zone", "--restrict-data=none", "--restrict-data=none"]
    assert not parse_error(command, arguments)
    assert "cannot be combined" in parse_error(command, [*arguments, "--restrict-data=blobs"])
