"""Generates the index from which `souverixctl` completes commands and kinds: `python -m tools.command_index`."""

from collections.abc import Iterator
from pathlib import Path

import click

from souverix.cli.command_index import INDEX_FILE
from souverix.cli.program import program


def build_index() -> str:
    """Returns the content of the index for the current commands."""
    return "".join(_iter_lines(program, ""))


def _iter_lines(group: click.Group, prefix: str) -> Iterator[str]:
    context = click.Context(group)
    for name in group.list_commands(context):
        _, command, _ = group.resolve_command(context, [name])
        if command is not None and not command.hidden:
            # The placeholder of a deferred command has the summary that click shows.
            yield f"{prefix}{name}\t{group.commands[name].get_short_help_str()}\n"
            if isinstance(command, click.Group):
                yield from _iter_lines(command, f"{prefix}{name} ")


if __name__ == "__main__":
    Path(INDEX_FILE).write_text(build_index(), encoding="utf-8")
