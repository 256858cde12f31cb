"""Command groups with untruncated summaries and suggestions for mistyped commands."""

import sys
from collections.abc import Iterable

import click

from souverix.cli.suggestions import suggest
from souverix.settings.commands import DeferringGroup


class Group(DeferringGroup):
    """A `souverixctl` command group."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolves the subcommand in `args`. Raises `click.UsageError` if it does not exist."""
        is_unknown = args[0][:1].isalnum() and self.get_command(ctx, args[0]) is None
        if is_unknown and not ctx.resilient_parsing:
            self.reject_unknown_command(ctx, args[0], suggest(ctx, args))
        return super().resolve_command(ctx, args)

    def reject_unknown_command(self, ctx: click.Context, word: str, suggestion: str) -> None:
        """Raises `click.UsageError` for an unknown command if there is a suggestion. Otherwise click's default error
        applies.
        """
        if suggestion:
            ctx.fail(f"No such command {word!r}. {suggestion}")

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the commands."""
        self.write_commands(formatter, "Commands", self.list_commands(ctx))

    def write_commands(
        self, formatter: click.HelpFormatter, heading: str, names: Iterable[str], width: int = 0
    ) -> None:
        """Lists commands with their full summaries, which click would truncate. Names are padded to `width`."""
        rows = [(name.ljust(width), self.commands[name].get_short_help_str(sys.maxsize)) for name in names]
        with formatter.section(heading):
            formatter.write_dl(rows)
