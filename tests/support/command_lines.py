"""Checks a command line against the commands and options of a program, without running it."""

import click

#: A placeholder for an argument that is computed at run time.
ANY = "\0"


def find_unknown_word(command: click.Command, arguments: list[str]) -> str | None:
    """Returns the first word that is not one of the program's commands or options, or None."""
    # With resilient parsing, an unknown command resolves to None instead of raising.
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
            _, subcommand, _ = command.resolve_command(context, [word])
            if subcommand is None:
                return word
            command, context = subcommand, click.Context(subcommand, parent=context, resilient_parsing=True)
            # A command accepts only those top-level options that it redeclares.
            known = _options_of(command) | (known if isinstance(command, click.Group) else {})
    return None


def _options_of(command: click.Command) -> dict[str, bool]:
    """Maps each option name to whether the option takes a value."""
    takes_value = {"--help": False, "-h": False}
    for option in command.params:
        if isinstance(option, click.Option):
            for name in (*option.opts, *option.secondary_opts):
                takes_value[name] = not (option.is_flag or option.count)
    return takes_value
