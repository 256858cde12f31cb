"""Click commands whose modules are imported only when the command runs.

This keeps help, shell completion and small commands from loading the dependencies of other commands.
"""

from __future__ import annotations

from importlib import import_module

import click


class DeferredCommand(click.Command):
    """A placeholder in a group's command list. The real command is imported on first use."""

    def __init__(
        self, name: str, import_path: str, help: str | None = None, *, short_help: str | None = None
    ) -> None:
        """`import_path` locates the real command, as MODULE:NAME.

        `short_help` must match the real command's. If that has none, set `help` to the first sentence of its help text.
        """
        super().__init__(name, help=help, short_help=short_help)
        self._import_path = import_path

    def load(self) -> click.Command:
        """Imports and returns the real command."""
        module, _, name = self._import_path.partition(":")
        command: click.Command = getattr(import_module(module), name)
        return command


class DeferringGroup(click.Group):
    """A group that supports deferred commands."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolves the subcommand in `args`, importing it if it is deferred."""
        name, command, remaining_args = super().resolve_command(ctx, args)
        return (
            name,
            command.load() if isinstance(command, DeferredCommand) else command,
            remaining_args,
        )
