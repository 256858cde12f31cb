"""Declares the options of command lines as their help shows them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

Decorator = Callable[[Any], Any]


def option(usage: str, help: str, field: str = "", **attributes: Any) -> Decorator:
    """Returns a click option, such as `option("--domain DOMAIN", "Only this domain.")`.

    Without a value and a type it is a flag. `field` is the name of the argument, if it is not that of the option. The
    other attributes are those of `click.option`; a default is shown in the help.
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
    """Returns one decorator for several options and arguments, in the order of the help."""

    def decorate(command: Any) -> Any:
        for add in reversed(decorators):
            command = add(command)
        return command

    return decorate
