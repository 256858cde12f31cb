"""Commands whose modules are loaded when the commands are used, and with them the libraries that they need.

So a program's help, its completion and its small commands do not wait for libraries of other commands.
"""

from __future__ import annotations

from importlib import import_module

import click


class DeferredCommand(click.Command):
    """Stands for a command in the list of a group. The command itself is loaded when it is used."""

    def __init__(
        self, name: str, import_path: str, help: str | None = None, *, short_help: str | None = None
    ) -> None:
        """`import_path` is where the command is defined, as MODULE:NAME.

        `short_help` is that of the command. If it has none, `help` is the first sentence of its help, which click
        shortens in lists.
        """
        super().__init__(name, help=help, short_help=short_help)
        self._import_path = import_path

    def load(self) -> click.Command:
        """Returns the command."""
        module, _, name = self._import_path.partition(":")
        command: click.Command = getattr(import_module(module), name)
        return command


class DeferringGroup(click.Group):
    """A group that can have deferred commands."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Returns the command that the arguments name, and the arguments after its name."""
        name, command, rest = super().resolve_command(ctx, args)
        return name, command.load() if isinstance(command, DeferredCommand) else command, rest
