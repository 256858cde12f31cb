"""Declares click options using the same syntax as their help output."""

from collections.abc import Callable
from typing import Any

import click

Decorator = Callable[[Any], Any]


def option(usage: str, help: str, field: str = "", **attributes: Any) -> Decorator:
    """Returns a click option, such as `option("--domain DOMAIN", "Only this domain.")`.

    An option without a metavar or type is a flag. `field` overrides the Python parameter name. Other attributes are
    passed to `click.option`, and any default is shown in the help.
    """
    words = usage.split()
    names = [word for word in words if word.startswith("-")]
    if len(names) < len(words):
        attributes["metavar"] = words[-1]
    elif not attributes.keys() & {"type", "flag_value"}:
        attributes["is_flag"] = True
    attributes.setdefault("show_default", bool(attributes.get("default")))
    return click.option(*names, *filter(None, [field]), help=help, **attributes)


def combined(*decorators: Decorator) -> Decorator:
    """Combines option and argument decorators into one, preserving their order in the help."""

    def decorate(command: Any) -> Any:
        for decorator in reversed(decorators):
            command = decorator(command)
        return command

    return decorate
