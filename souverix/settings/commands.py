"""The click command classes that all programs use.

Strict commands reject conflicting values for an option. Deferred commands are imported only when they run, which keeps
help, shell completion and small commands from loading the dependencies of other commands.
"""

from copy import copy
from importlib import import_module

import click

#: The key in click's `meta`, which a command shares with its groups, for the first value of each option.
_FIRST_VALUES = "souverix.first_option_values"


class StrictCommand(click.Command):
    """A command that rejects conflicting values for a single-valued option, of which click would use only the last."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parses `args` into `ctx`. Raises `click.UsageError` if they are invalid."""
        if not ctx.resilient_parsing:
            self._reject_conflicting_values(ctx, args)
        return super().parse_args(ctx, args)

    def _reject_conflicting_values(self, ctx: click.Context, args: list[str]) -> None:
        options = [option for option in self.params if isinstance(option, click.Option)]
        # Parse with repeatable copies of the options to see every value. This runs no conversions or callbacks.
        collector = click.Command(self.name, params=[*map(_as_repeatable, options)])
        values, _, _ = collector.make_parser(ctx).parse_args(list(args))
        first_values = ctx.meta.setdefault(_FIRST_VALUES, {})
        for option in options:
            for value in () if option.multiple else values.get(str(option.name), ()):
                if first_values.setdefault(option.name, value) != value:
                    # The message omits the values, because they may be secrets.
                    flags = "/".join([*option.opts, *option.secondary_opts])
                    ctx.fail(f"Option {flags} takes one value, but is specified more than once.")


def _as_repeatable(option: click.Option) -> click.Option:
    repeatable = copy(option)
    repeatable.multiple = True
    return repeatable


class StrictGroup(StrictCommand, click.Group):
    """A group of strict commands. An option may not have different values before and after the command name."""

    command_class = StrictCommand


class DeferredCommand(click.Command):
    """A placeholder in a group's command list. The real command is imported on first use."""

    def __init__(self, name: str, import_path: str, help: str | None = None, *, short_help: str | None = None) -> None:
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


class DeferringGroup(StrictGroup):
    """A group that supports deferred commands."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolves the subcommand in `args`, importing it if it is deferred."""
        name, command, remaining_args = super().resolve_command(ctx, args)
        return name, command.load() if isinstance(command, DeferredCommand) else command, remaining_args
