"""Builds validated settings dataclasses from tables, such as those in a TOML file.

Each dataclass field declares a setting's type, rules and default, and its comment is the setting's documentation.
Numbers without an explicit rule must be finite and non-negative.
"""

import json
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from enum import StrEnum
from functools import cache
from pathlib import Path
from types import NoneType
from typing import Annotated, Any, NamedTuple, get_args, get_origin, get_type_hints

from souverix.formatting import quote_truncated


class Rule(NamedTuple):
    """A validation rule for a setting, for use in `Annotated`."""

    #: A description of valid values, which follows "must be" in error messages.
    expected: str
    #: Returns a truthy result for a valid value. Called only with values of the setting's type.
    accepts: Callable[[Any], object]
    #: Whether accepted strings are known not to be secret, so that support bundles can include them.
    is_public: bool = False


def at_least(minimum: float, maximum: float = math.inf) -> Rule:
    """Returns a rule for a finite number in an inclusive range."""
    description = f"at least {minimum:g}" + (f" and at most {maximum:g}" if maximum < math.inf else "")
    return Rule(description, lambda number: minimum <= number <= maximum and number < math.inf)


def above_zero(maximum: float) -> Rule:
    """Returns a rule for a positive number up to `maximum`."""
    return Rule(f"greater than 0 and at most {maximum:g}", lambda number: 0 < number <= maximum)


def one_of(*choices: str) -> Rule:
    """Returns a rule that accepts only the given strings."""
    return Rule(f"one of {', '.join(choices)}", choices.__contains__, is_public=True)


def max_entries(maximum: int) -> Rule:
    """Returns a rule that limits the size of a list or table."""
    return Rule(f"at most {maximum} entries", lambda entries: len(entries) <= maximum)


#: Marks a string setting that also accepts integers and booleans, which are converted to strings.
COERCE_TO_STRING = Rule("a string, an integer, true or false", lambda text: True)

#: Display names for setting types. Tables and enums are described separately.
TYPE_NAMES: Mapping[type, str] = {
    str: "a string",
    Path: "a path",
    bool: "true or false",
    int: "an integer",
    float: "a number",
    tuple: "a list",
}


def split_annotation(type_hint: Any) -> tuple[Any, tuple[Any, ...], tuple[Rule, ...]]:
    """Splits a setting's annotation into its type, item types and rules."""
    if NoneType in get_args(type_hint):
        type_hint = get_args(type_hint)[0]
    type_hint, *rules = get_args(type_hint) if get_origin(type_hint) is Annotated else (type_hint,)
    if type_hint in (int, float) and not rules:
        rules = [at_least(0)]
    return get_origin(type_hint) or type_hint, get_args(type_hint), tuple(rules)


def get_field_types(kind: type) -> Mapping[str, Any]:
    """Returns the annotated type of each field of a dataclass. Agents need them every second, so they are cached."""
    return _get_cached_type_hints(kind, include_extras=True)


_get_cached_type_hints = cache(get_type_hints)


def from_table[T](kind: type[T], table: Mapping[str, object], prefix: str = "") -> T:
    """Validates a table and converts it to an instance of the dataclass `kind`.

    Raises `ValueError` with the name of the invalid setting, preceded by `prefix`.
    """
    hints = get_field_types(kind)
    fields_by_name = {field.name: field for field in fields(kind)}  # type: ignore[arg-type]
    for name in table:
        if name not in fields_by_name:
            raise ValueError(f"unknown setting {prefix}{name}; valid settings: {', '.join(fields_by_name)}")
    for name, field in fields_by_name.items():
        if name not in table and field.default is MISSING and field.default_factory is MISSING:
            raise ValueError(f"{prefix}{name} is required")
    return kind(
        **{
            name: _validate_value(hints[name], value, prefix + name, fields_by_name[name].default)
            for name, value in table.items()
        }
    )


def _validate_value(type_hint: Any, value: Any, prefix: str, default: object = MISSING) -> Any:
    """Validates a value and converts it to the declared type. The default is always valid, so "" can mean unset."""
    if value == default and type(value) is type(default):
        return value
    kind, item_types, rules = split_annotation(type_hint)
    if is_dataclass(kind) and isinstance(value, dict):
        value = from_table(kind, value, f"{prefix}.")  # type: ignore[arg-type]
    elif kind is tuple and isinstance(value, list | tuple):
        value = tuple(_validate_value(item_types[0], item, f"{prefix}[{index}]") for index, item in enumerate(value))
    elif kind is dict and isinstance(value, dict):
        value = {
            _validate_value(item_types[0], name, f"a key in {prefix}"): _validate_value(
                item_types[1], item, f"{prefix}.{name}"
            )
            for name, item in value.items()
        }
    elif (kind, type(value)) in ((float, int), (Path, str)) or (issubclass(kind, StrEnum) and value in tuple(kind)):
        with suppress(OverflowError):  # An integer that no float can represent is rejected below.
            value = kind(value)
    elif COERCE_TO_STRING in rules and isinstance(value, int):
        value = json.dumps(value)
    if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
        expected_text = one_of(*kind).expected if issubclass(kind, StrEnum) else "a table"
        violations = [TYPE_NAMES.get(kind, expected_text)]
    else:
        violations = [rule.expected for rule in rules if not rule.accepts(value)]
    if violations:
        raise ValueError(f"{prefix} is {quote_truncated(value)}, but must be {violations[0]}")
    return value
