"""Fills requests from the options of a verb, and sends them.

Each option is named like its field; `constraints__min_battery_pct` is a field of `constraints`. Options without a field
are ignored.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from typing import Any, TypeVar

import click

from souverix.cli.documents import split_assignment
from souverix.cli.session import Session
from souverix.client.client import Unary
from souverix.client.errors import ETAG_MISMATCH, BadInput, Refused
from souverix.formatting import enum_name
from souverix.settings.options import Decorator, combined, option

Reply = TypeVar("Reply")

#: Attempts of a read-modify-write, and the seconds between them. A controller further up, which serves the read, learns
#: of a change a moment later.
MAX_ATTEMPTS = 5
ATTEMPT_INTERVAL_S = 0.2


def send(session: Session, request: Unary[Reply], option_values: Mapping[str, Any]) -> Reply:
    """Fills a request like `fill`, sends it, and returns the reply. Raises BadInput and Refused."""
    fill(request, option_values)
    return session.connection.call(request)


def repeat_if_changed(write: Callable[[], Reply]) -> Reply:
    """Calls `write`, a read-modify-write, and repeats it after an etag mismatch. Raises Refused."""
    for _ in range(MAX_ATTEMPTS - 1):
        try:
            return write()
        except Refused as error:
            if error.reason != ETAG_MISMATCH:
                raise
        time.sleep(ATTEMPT_INTERVAL_S)
    return write()


def fill(message: Any, option_values: Mapping[str, Any]) -> list[str]:
    """Sets the fields that options name, and returns their paths. Raises BadInput.

    Enums are given by their words, and maps as KEY=VALUE. An option that was not given has the value None or ().
    """
    paths = []
    for name, value in option_values.items():
        *parents, last = name.split("__")
        container = message
        for parent in parents:
            container = getattr(container, parent, None)
        field = container.DESCRIPTOR.fields_by_name.get(last) if container is not None else None
        if field is None or value is None or value == ():
            continue
        if field.enum_type is not None:
            words = [value] if isinstance(value, str) else value
            value = [_number(field.enum_type, word) for word in words]
            value = value if field.is_repeated else value[0]
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            container.ClearField(last)
            getattr(container, last).update(split_assignment(each) for each in value)
        elif field.is_repeated:
            container.ClearField(last)
            getattr(container, last).extend(value)
        elif field.message_type is not None:
            getattr(container, last).CopyFrom(value)
        else:
            setattr(container, last, value)
        paths.append(".".join((*parents, last)))
    return paths


def field_of(spec: Any, parameter: click.Parameter) -> tuple[str, Any] | None:
    """Returns the path and the descriptor of the field that an option sets as a whole, or None if there is none."""
    *parents, last = path = str(parameter.name).split("__")
    parent = reduce(lambda message, name: getattr(message, name, None), parents, spec)
    if parent is not None and (field := parent.DESCRIPTOR.fields_by_name.get(last)):
        return ".".join(path), field
    return None


def unset_option(spec: Any, spec_options: Sequence[Decorator]) -> Decorator:
    """Returns --unset, which removes what one of the other options has given. Verbs get the paths of the fields."""
    parameters = combined(*spec_options)(click.Command(None)).params
    paths = {p.opts[-1][2:]: found[0] for p in parameters if (found := field_of(spec, p))}
    if hasattr(spec, "strategy"):
        paths["strategy"] = "strategy"
    return option(
        "--unset OPTION",
        f"Remove the value of an option, such as {next(iter(paths), 'tag')}. Repeatable.",
        multiple=True,
        type=click.Choice(sorted(paths)),
        callback=lambda context, _, names: [paths[name] for name in dict.fromkeys(names)],
    )


def unset(spec: Any, paths: Sequence[str], set_paths: Sequence[str]) -> Sequence[str]:
    """Clears fields of a spec, and returns their paths. Raises `BadInput` for one that is also in `set_paths`."""
    for path in paths:
        if path in set_paths:
            raise BadInput(f"{path} is both set and unset", "remove one of the two options")
        *parents, last = path.split(".")
        reduce(getattr, parents, spec).ClearField(last)
    return paths


def _number(enum: Any, word: str) -> int:
    name = word.upper().replace("-", "_")
    return next(int(n) for n in enum.values_by_number if enum_name(enum, n) == name)
