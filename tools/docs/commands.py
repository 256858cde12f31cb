"""Generates the reference of all programs from their trees of click commands: it shows what `--help` prints."""

from collections.abc import Iterator

import click

import controller.main
import souverix.cli.program
import souverix.console.main
import souverix.export.main
import souverix.fleetsim.main
import souverix.node.main
from tools.docs.markdown import escape, table

PROGRAMS: dict[str, click.Command] = {
    "souverixctl": souverix.cli.program.program,
    "souverix-controller": controller.main.main,
    "souverix-node": souverix.node.main.main,
    "souverix-console": souverix.console.main.main,
    "souverix-export": souverix.export.main.main,
    "souverix-fleetsim": souverix.fleetsim.main.main,
}

#: The width of help output.
WIDTH = 96


def pages() -> dict[str, str]:
    """Returns the text of each page, by its file name."""
    rows = [(f"[`{name}`]({name}.md)", escape(program.get_short_help_str(WIDTH))) for name, program in PROGRAMS.items()]
    return {
        "README.md": f"# Commands\n\n{table(('Command', 'Description'), rows)}",
        **{f"{name}.md": _page(name, program) for name, program in PROGRAMS.items()},
    }


def contexts(command: click.Command, name: str, parent: click.Context | None = None) -> Iterator[click.Context]:
    """Yields the context of a command, then those of all commands below it that are not hidden."""
    settings = {**command.context_settings, "terminal_width": WIDTH, "max_content_width": WIDTH}
    context = command.context_class(command, parent, name, **settings)
    yield context
    if isinstance(command, click.Group):
        for child_name in command.list_commands(context):
            _, child, _ = command.resolve_command(context, [child_name])  # loads it
            if child is not None and not child.hidden:
                yield from contexts(child, child_name, context)


def _page(name: str, program: click.Command) -> str:
    sections = []
    for context in contexts(program, name):
        level = min(len(context.command_path.split()), 3)
        sections.append(f"{'#' * level} {context.command_path}\n\n```text\n{context.get_help()}\n```\n")
    return "\n".join(sections)
