"""Checks a command line against the commands and options of a program, without running it."""

from __future__ import annotations

import click

#: A placeholder for an argument that is computed at run time.
ANY = "\0"


def find_unknown_word(command: click.Command, arguments: list[str]) -> str | None:
    """Returns the first word that is no command or option of the program, or None if all are."""
    # With resilient parsing, an unknown command is None and no error.
    context = click.Context(command, resilient_parsing=True)
    known = _options_of(command)
    words = iter(arguments)
    for word in words:
        if word.startswith("-") and word != "-":
            name, equals, _ = word.partition("=")
            if name not in known:
                return word
            if known[name] and not equals:
                next(words, None)
        elif isinstance(command, click.Group):
            if ANY in word:
                return None
            _, found, _ = command.resolve_command(context, [word])
            if found is None:
                return word
            command, context = found, click.Context(found, parent=context, resilient_parsing=True)
            # Of the program's own options, a command has only those that it declares again.
            known = _options_of(command) | (known if isinstance(command, click.Group) else {})
    return None


def _options_of(command: click.Command) -> dict[str, bool]:
    """Returns the names of options, with whether they take a value."""
    takes_value = {"--help": False, "-h": False}
    for option in command.params:
        if isinstance(option, click.Option):
            for name in (*option.opts, *option.secondary_opts):
                takes_value[name] = not (option.is_flag or option.count)
    return takes_value
