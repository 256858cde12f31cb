"""Compares two configuration documents field by field, and hashes them as the agents do. Values are normalised first,
so that a different spelling is not reported as drift.

The fields of a document are its leaves: all values that are not objects. A list is one leaf. A field that is null, and
an object without fields, count as absent. Numbers are compared by value. A text that spells a number or a boolean
equals that number or boolean.
"""

from __future__ import annotations

import functools
import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import rfc8785
from google.protobuf.struct_pb2 import Struct, Value

from federation.errors import InvalidWrite
from souverix.trust.documents import document_of, sha256_digest
from souverix.v1 import drift_pb2

#: Size of the cache for hashes, by the document's bytes. The same configuration is often declared for many nodes and
#: reported by them. Larger documents are not cached, so that the cache stays below 4 MiB.
HASH_CACHE_SIZE = 1024
MAX_CACHED_BYTES = 4096


def configuration_hash(document: Struct) -> str:
    """Returns the SHA-256 of the document in canonical JSON, as "sha256:" and 64 hexadecimal digits.

    Raises `InvalidWrite` if the document cannot be written as JSON: it is nested too deep, or it has a number that is
    not finite, an unset value, or invalid Unicode.
    """
    if document.ByteSize() <= MAX_CACHED_BYTES:
        return _cached_hash(document.SerializeToString())
    return _hash(document)


@functools.lru_cache(maxsize=HASH_CACHE_SIZE)
def _cached_hash(data: bytes) -> str:
    return _hash(Struct.FromString(data))


def _hash(document: Struct) -> str:
    try:
        return sha256_digest(rfc8785.dumps(document_of(document)))
    except ValueError as error:
        raise InvalidWrite(
            f"the configuration is no JSON document: {error}", field="configuration"
        ) from error


#: The value of a field: text, number, boolean or list. Lists can also contain objects and null.
Leaf = str | float | bool | None | list["Leaf"] | dict[str, "Leaf"]

#: The names from the document's root to a field.
Path = tuple[str, ...]

_PLAIN_NAME = re.compile(r'[^."\\\x00-\x20]+')
_SPELLED_NAME = re.compile(r'"(?:[^"\\]|\\.)*"|[^."]+')
_NUMBER = re.compile(r"-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?", re.ASCII)

#: Longest text that is read as a number. Numbers written by JSON encoders are shorter.
MAX_NUMBER_LENGTH = 32

#: Severity if a desired field is missing or has another value.
DIFFERS_SEVERITY = drift_pb2.DRIFT_SEVERITY_MEDIUM

#: Severity if a field is present that is not desired.
EXTRA_SEVERITY = drift_pb2.DRIFT_SEVERITY_LOW


class FieldDifference(NamedTuple):
    """One field that differs. A value of None means that the field is absent, or should be."""

    path: Path
    desired: Leaf
    actual: Leaf
    severity: drift_pb2.DriftSeverity

    @property
    def field(self) -> str:
        """The path as text, for example "stir.enforcement_mode"."""
        return spell_path(self.path)


@dataclass(frozen=True, slots=True)
class ComparisonRules:
    """Rules for the comparison of documents. Fields are spelled as in `FieldDifference.field`."""

    defaults: Mapping[Path, Leaf] = field(default_factory=dict)
    severities: Mapping[str, drift_pb2.DriftSeverity] = field(default_factory=dict)
    unordered: frozenset[str] = frozenset()

    def severity_of(self, path: Path, default: drift_pb2.DriftSeverity) -> drift_pb2.DriftSeverity:
        """Returns the severity set for a field, or for the nearest object around it; `default` if none is set."""
        if self.severities:
            for length in range(len(path), 0, -1):
                severity = self.severities.get(spell_path(path[:length]))
                if severity:
                    return severity
        return default


def spell_path(path: Path) -> str:
    """Returns a path as text, with dots between the names. Names that would be ambiguous are quoted as in JSON."""
    return ".".join(
        name if _PLAIN_NAME.fullmatch(name) else json.dumps(name, ensure_ascii=False)
        for name in path
    )


def read_path(text: str) -> Path:
    """Parses a path written by `spell_path`. Raises `ValueError`."""
    names = _SPELLED_NAME.findall(text)
    if ".".join(names) != text:
        raise ValueError(f"{text[:80]!r} is no path: names with a dot or a quote stand in quotes")
    return tuple(json.loads(name) if name.startswith('"') else name for name in names)


def fields_of(document: Struct) -> dict[Path, Leaf]:
    """Returns the fields of a document by path."""
    return dict(_fields_below(document, ()))


def join_rules(levels: Iterable[tuple[drift_pb2.DriftRules, bool]]) -> ComparisonRules:
    """Merges the rules of several levels. `levels` goes from the root down; each entry tells whether the level is
    enforced. For each field the nearer level wins, unless a level above it is enforced.
    """
    defaults: dict[Path, Leaf] = {}
    severities: dict[str, drift_pb2.DriftSeverity] = {}
    unordered: set[str] = set()
    enforced_defaults: set[Path] = set()
    enforced_severities: set[str] = set()
    for rules, enforced in levels:
        level_defaults = fields_of(rules.defaults)
        defaults.update(
            (path, leaf) for path, leaf in level_defaults.items() if path not in enforced_defaults
        )
        severities.update(
            (name, each)
            for name, each in rules.severities.items()
            if name not in enforced_severities
        )
        unordered.update(rules.unordered_fields)
        if enforced:
            enforced_defaults.update(level_defaults)
            enforced_severities.update(rules.severities)
    return ComparisonRules(defaults, severities, frozenset(unordered))


def compare_fields(
    desired: Mapping[Path, Leaf], actual: Mapping[Path, Leaf], rules: ComparisonRules
) -> list[FieldDifference]:
    """Returns the fields that differ, sorted by path."""
    differences = []
    for path in desired.keys() | actual.keys():
        default = rules.defaults.get(path)
        desired_value, actual_value = desired.get(path, default), actual.get(path, default)
        unordered = bool(rules.unordered) and spell_path(path) in rules.unordered
        if not equal(desired_value, actual_value, unordered=unordered):
            default_severity = EXTRA_SEVERITY if desired_value is None else DIFFERS_SEVERITY
            differences.append(
                FieldDifference(
                    path, desired_value, actual_value, rules.severity_of(path, default_severity)
                )
            )
    return sorted(differences, key=lambda difference: difference.path)


def equal(one: Leaf, other: Leaf, *, unordered: bool = False) -> bool:
    """Tells whether two values are equal after normalising. With `unordered`, the order of list items is ignored."""
    if isinstance(one, bool) or isinstance(other, bool):
        return _as_bool(one) is not None and _as_bool(one) == _as_bool(other)
    if isinstance(one, float) or isinstance(other, float):
        return _same_number(one, other)
    if isinstance(one, list) and isinstance(other, list):
        if len(one) != len(other):
            return False
        if unordered:
            one, other = sorted(one, key=_sort_key), sorted(other, key=_sort_key)
        return all(equal(a, b) for a, b in zip(one, other, strict=True))
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(equal(one[name], other[name]) for name in one)
    return one == other


def leaf_of(value: Value) -> Leaf:
    """Converts a message value to a leaf. Null and an unset value become None."""
    kind = value.WhichOneof("kind")
    if kind == "struct_value":
        items = ((name, leaf_of(each)) for name, each in value.struct_value.fields.items())
        return {name: leaf for name, leaf in items if leaf is not None}
    if kind == "list_value":
        return [leaf_of(each) for each in value.list_value.values]
    if kind is None or kind == "null_value":
        return None
    leaf: Leaf = getattr(value, kind)
    return leaf


def value_of(leaf: Leaf) -> Value | None:
    """Converts a leaf to a message value; None for an absent field."""
    if leaf is None:
        return None
    value = Value()
    if isinstance(leaf, bool):
        value.bool_value = leaf
    elif isinstance(leaf, float):
        value.number_value = leaf
    elif isinstance(leaf, str):
        value.string_value = leaf
    elif isinstance(leaf, dict):
        value.struct_value.SetInParent()
        value.struct_value.update(leaf)
    else:
        value.list_value.SetInParent()
        value.list_value.extend(leaf)  # type: ignore[arg-type] # nested values are made of the same
    return value


def _fields_below(struct: Struct, path: Path) -> Iterator[tuple[Path, Leaf]]:
    for name, value in struct.fields.items():
        if value.HasField("struct_value"):
            yield from _fields_below(value.struct_value, (*path, name))
        else:
            leaf = leaf_of(value)
            if leaf is not None:
                yield (*path, name), leaf


def _as_bool(leaf: Leaf) -> bool | None:
    if isinstance(leaf, bool):
        return leaf
    return {"true": True, "false": False}.get(leaf) if isinstance(leaf, str) else None


def _same_number(one: Leaf, other: Leaf) -> bool:
    a, b = _as_number(one), _as_number(other)
    if a is None or b is None:
        return False
    return a == b or (math.isnan(a) and math.isnan(b))


def _as_number(leaf: Leaf) -> float | None:
    if isinstance(leaf, float):
        return leaf
    if isinstance(leaf, str) and len(leaf) <= MAX_NUMBER_LENGTH and _NUMBER.fullmatch(leaf):
        return float(leaf)
    return None


def _sort_key(leaf: Leaf) -> str:
    """Returns a sort key. Equal items get the same key, even if they are spelled differently."""
    number = _as_number(leaf)
    if number is not None:
        return repr(number + 0.0)
    return leaf if isinstance(leaf, str) else json.dumps(leaf, sort_keys=True)


def difference_message(component: str, difference: FieldDifference) -> drift_pb2.ConfigDifference:
    """Returns the API message for a difference in a component's configuration."""
    return drift_pb2.ConfigDifference(
        component=component,
        field=difference.field,
        desired=value_of(difference.desired),
        actual=value_of(difference.actual),
        severity=difference.severity,
    )
