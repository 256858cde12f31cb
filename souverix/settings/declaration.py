"""Builds settings from tables, such as those of a TOML file.

A dataclass declares each setting once: its type and rules, its default, and its description as a comment. A number
without a rule must be finite and not negative.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import MISSING, fields, is_dataclass
from enum import StrEnum
from pathlib import Path
from types import NoneType
from typing import Annotated, Any, NamedTuple, TypeVar, get_args, get_origin, get_type_hints

T = TypeVar("T")


class Rule(NamedTuple):
    """A condition for the value of a setting, for use in `Annotated`."""

    #: What the value must be: the end of a sentence.
    expected: str
    #: Returns something true for a valid value. It is called with values of the setting's type only.
    accepts: Callable[[Any], object]
    #: True: text that it accepts is no secret, and is shown in support bundles.
    is_public: bool = False


def at_least(minimum: float, maximum: float = math.inf) -> Rule:
    """Returns the rule for a finite number between two bounds."""
    expected = f"at least {minimum:g}" + (f" and at most {maximum:g}" if maximum < math.inf else "")
    return Rule(expected, lambda number: minimum <= number <= maximum and number < math.inf)


def above_zero(maximum: float) -> Rule:
    """Returns the rule for a number that is not 0 and at most `maximum`."""
    return Rule(f"above 0 and at most {maximum:g}", lambda number: 0 < number <= maximum)


def one_of(*choices: str) -> Rule:
    """Returns the rule for one of several words."""
    return Rule(f"one of {', '.join(choices)}", choices.__contains__, is_public=True)


def max_entries(maximum: int) -> Rule:
    """Returns the rule for a list or a table."""
    return Rule(f"at most {maximum} entries", lambda entries: len(entries) <= maximum)


#: For text that can also be written as a whole number, true or false.
AS_WRITTEN = Rule("text, a whole number, true or false", lambda text: True)

#: Types of settings, in words. Any other type is a dataclass.
TYPE_NAMES: Mapping[type, str] = {
    str: "text",
    Path: "a path",
    bool: "true or false",
    int: "a whole number",
    float: "a number",
    tuple: "a list",
}


def split_annotation(hint: Any) -> tuple[Any, tuple[Any, ...], tuple[Rule, ...]]:
    """Returns the type in a setting's annotation, the types of its items, and its rules."""
    if NoneType in get_args(hint):
        hint = get_args(hint)[0]
    hint, *rules = get_args(hint) if get_origin(hint) is Annotated else (hint,)
    if hint in (int, float) and not rules:
        rules = [at_least(0)]
    return get_origin(hint) or hint, get_args(hint), tuple(rules)


def from_table(kind: type[T], table: Mapping[str, object], prefix: str = "") -> T:
    """Returns the settings of a table as an instance of the dataclass `kind`.

    `prefix` comes before the names of settings in errors. Raises `ValueError`, which names the setting.
    """
    hints = get_type_hints(kind, include_extras=True)
    declared = {field.name: field for field in fields(kind)}  # type: ignore[arg-type]
    for name in table:
        if name not in declared:
            raise ValueError(f"{prefix}{name} is not a setting; known are {', '.join(declared)}")
    for name, field in declared.items():
        if name not in table and field.default is MISSING and field.default_factory is MISSING:
            raise ValueError(f"{prefix}{name} is required")
    return kind(
        **{
            name: _checked(hints[name], value, prefix + name, declared[name].default)
            for name, value in table.items()
        }
    )


def _checked(hint: Any, value: Any, prefix: str, default: object = MISSING) -> Any:
    """Returns the value in the declared type. The default is always accepted: "" can mean that there is none."""
    if value == default and type(value) is type(default):
        return value
    kind, items, rules = split_annotation(hint)
    if is_dataclass(kind) and isinstance(value, dict):
        value = from_table(kind, value, f"{prefix}.")  # type: ignore[arg-type]
    elif kind is tuple and isinstance(value, list | tuple):
        value = tuple(_checked(items[0], item, f"{prefix}[{i}]") for i, item in enumerate(value))
    elif kind is dict and isinstance(value, dict):
        value = {
            _checked(items[0], name, f"a name in {prefix}"): _checked(
                items[1], item, f"{prefix}.{name}"
            )
            for name, item in value.items()
        }
    elif (kind, type(value)) in ((float, int), (Path, str)) or (
        issubclass(kind, StrEnum) and value in tuple(kind)
    ):
        value = kind(value)
    elif AS_WRITTEN in rules and isinstance(value, int):
        value = json.dumps(value)
    if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
        expected = one_of(*kind).expected if issubclass(kind, StrEnum) else "a table"
        broken = [TYPE_NAMES.get(kind, expected)]
    else:
        broken = [rule.expected for rule in rules if not rule.accepts(value)]
    if broken:
        raise ValueError(f"{prefix} is {value!r:.80}, but must be {broken[0]}")
    return value
