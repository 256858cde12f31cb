"""Compares configuration documents field by field, and hashes them the same way that agents do.

A document's fields are its leaves, meaning all values other than objects. A list is a single leaf. Values are
normalised so that formatting differences are not reported as drift: nulls and empty objects are treated as absent,
numbers are compared by value, and strings such as "5" and "true" equal the corresponding number or boolean.
"""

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
from souverix.field_paths import quote_segment
from souverix.trust.documents import sha256_digest, struct_to_document
from souverix.v1 import drift_pb2

#: Limits of the hash cache, which is keyed by the serialised document because many nodes often share a configuration.
#: Larger documents bypass the cache, which keeps it under 4 MiB.
HASH_CACHE_SIZE = 1024
MAX_CACHED_BYTES = 4096


def compute_configuration_hash(document: Struct) -> str:
    """Returns the SHA-256 of the document's canonical JSON (RFC 8785), as "sha256:<hex>".

    Raises:
        InvalidWrite: If the document is nested too deeply, or contains a non-finite number, an unset value or invalid
            Unicode.
    """
    if document.ByteSize() <= MAX_CACHED_BYTES:
        return _cached_hash(document.SerializeToString())
    return _hash(document)


@functools.lru_cache(maxsize=HASH_CACHE_SIZE)
def _cached_hash(data: bytes) -> str:
    return _hash(Struct.FromString(data))


def _hash(document: Struct) -> str:
    try:
        return sha256_digest(rfc8785.dumps(struct_to_document(document)))
    except ValueError as error:
        raise InvalidWrite(f"the configuration is not valid JSON: {error}", field="configuration") from error


#: A field value: a string, number, boolean or list. Lists can also contain objects and null.
Leaf = str | float | bool | None | list["Leaf"] | dict[str, "Leaf"]

#: The keys that lead from the document root to a field.
Path = tuple[str, ...]

_NUMBER = re.compile(r"-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?", re.ASCII)

#: Maximum length of a string that is parsed as a number. JSON encoders produce shorter numbers.
MAX_NUMBER_LENGTH = 32

#: Default severity for a desired field that is missing or has a different value.
MISMATCH_SEVERITY = drift_pb2.DRIFT_SEVERITY_MEDIUM

#: Default severity for a field that is not in the desired configuration.
EXTRA_SEVERITY = drift_pb2.DRIFT_SEVERITY_LOW


class FieldDifference(NamedTuple):
    """A field whose actual value differs from its desired value. None stands for an absent field."""

    path: Path
    desired: Leaf
    actual: Leaf
    severity: drift_pb2.DriftSeverity

    @property
    def field(self) -> str:
        """The dotted path, for example "stir.enforcement_mode"."""
        return format_path(self.path)


@dataclass(frozen=True, slots=True)
class ComparisonRules:
    """Rules for comparing documents. String keys are dotted paths, as in `FieldDifference.field`."""

    defaults: Mapping[Path, Leaf] = field(default_factory=dict)
    severities: Mapping[str, drift_pb2.DriftSeverity] = field(default_factory=dict)
    unordered: frozenset[str] = frozenset()

    def get_severity(self, path: Path, default: drift_pb2.DriftSeverity) -> drift_pb2.DriftSeverity:
        """Returns the severity configured for a field or its closest enclosing object, falling back to `default`."""
        if self.severities:
            for length in range(len(path), 0, -1):
                severity = self.severities.get(format_path(path[:length]))
                if severity:
                    return severity
        return default


def format_path(path: Path) -> str:
    """Formats a path in dotted notation. Ambiguous keys are quoted as JSON strings."""
    return ".".join(map(quote_segment, path))


def flatten_document(document: Struct) -> dict[Path, Leaf]:
    """Flattens a document into a mapping from path to leaf value."""
    return dict(_iter_leaves(document, ()))


def merge_drift_rules(levels: Iterable[tuple[drift_pb2.DriftRules, bool]]) -> ComparisonRules:
    """Merges drift rules given as (rules, is enforced) pairs, ordered from the root domain down.

    For each field, the most specific level wins unless an earlier level that sets the field is enforced.
    """
    defaults: dict[Path, Leaf] = {}
    severities: dict[str, drift_pb2.DriftSeverity] = {}
    unordered_paths: set[str] = set()
    enforced_defaults: set[Path] = set()
    enforced_severities: set[str] = set()
    for rules, is_enforced in levels:
        level_defaults = flatten_document(rules.defaults)
        defaults.update((path, leaf) for path, leaf in level_defaults.items() if path not in enforced_defaults)
        severities.update(
            (name, severity) for name, severity in rules.severities.items() if name not in enforced_severities
        )
        unordered_paths.update(rules.unordered_fields)
        if is_enforced:
            enforced_defaults.update(level_defaults)
            enforced_severities.update(rules.severities)
    return ComparisonRules(defaults, severities, frozenset(unordered_paths))


def compare_fields(
    desired: Mapping[Path, Leaf], actual: Mapping[Path, Leaf], rules: ComparisonRules
) -> list[FieldDifference]:
    """Returns the fields that differ, sorted by path."""
    differences = []
    for path in desired.keys() | actual.keys():
        default = rules.defaults.get(path)
        desired_value, actual_value = desired.get(path, default), actual.get(path, default)
        is_unordered = bool(rules.unordered) and format_path(path) in rules.unordered
        if not are_values_equal(desired_value, actual_value, unordered=is_unordered):
            default_severity = EXTRA_SEVERITY if desired_value is None else MISMATCH_SEVERITY
            differences.append(
                FieldDifference(path, desired_value, actual_value, rules.get_severity(path, default_severity))
            )
    return sorted(differences, key=lambda difference: difference.path)


def are_values_equal(left: Leaf, right: Leaf, *, unordered: bool = False) -> bool:
    """Returns whether two values are equal after normalisation. If `unordered` is set, list order is ignored."""
    if isinstance(left, bool) or isinstance(right, bool):
        return _as_bool(left) is not None and _as_bool(left) == _as_bool(right)
    if isinstance(left, float) or isinstance(right, float):
        return _is_same_number(left, right)
    if isinstance(left, list) and isinstance(right, list):
        if len(left) != len(right):
            return False
        if unordered:
            left, right = sorted(left, key=_sort_key), sorted(right, key=_sort_key)
        return all(are_values_equal(a, b) for a, b in zip(left, right, strict=True))
    if isinstance(left, dict) and isinstance(right, dict):
        return left.keys() == right.keys() and all(are_values_equal(left[name], right[name]) for name in left)
    return left == right


def value_to_leaf(value: Value) -> Leaf:
    """Converts a protobuf `Value` to a leaf. Null and unset values become None."""
    kind = value.WhichOneof("kind")
    if kind == "struct_value":
        items = ((name, value_to_leaf(child)) for name, child in value.struct_value.fields.items())
        return {name: leaf for name, leaf in items if leaf is not None}
    if kind == "list_value":
        return [value_to_leaf(item) for item in value.list_value.values]
    if kind is None or kind == "null_value":
        return None
    leaf: Leaf = getattr(value, kind)
    return leaf


def leaf_to_value(leaf: Leaf) -> Value | None:
    """Converts a leaf to a protobuf `Value`, or returns None for an absent field."""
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


def _iter_leaves(struct: Struct, path: Path) -> Iterator[tuple[Path, Leaf]]:
    for name, value in struct.fields.items():
        if value.HasField("struct_value"):
            yield from _iter_leaves(value.struct_value, (*path, name))
        else:
            leaf = value_to_leaf(value)
            if leaf is not None:
                yield (*path, name), leaf


def _as_bool(leaf: Leaf) -> bool | None:
    if isinstance(leaf, bool):
        return leaf
    return {"true": True, "false": False}.get(leaf) if isinstance(leaf, str) else None


def _is_same_number(left: Leaf, right: Leaf) -> bool:
    left_number, right_number = _as_number(left), _as_number(right)
    if left_number is None or right_number is None:
        return False
    return left_number == right_number or (math.isnan(left_number) and math.isnan(right_number))


def _as_number(leaf: Leaf) -> float | None:
    if isinstance(leaf, float):
        return leaf
    if isinstance(leaf, str) and len(leaf) <= MAX_NUMBER_LENGTH and _NUMBER.fullmatch(leaf):
        return float(leaf)
    return None


def _sort_key(leaf: Leaf) -> str:
    """Returns a sort key that is the same for values that are equal after normalisation."""
    number = _as_number(leaf)
    if number is not None:
        return repr(number + 0.0)
    return leaf if isinstance(leaf, str) else json.dumps(leaf, sort_keys=True)


def difference_message(component: str, difference: FieldDifference) -> drift_pb2.ConfigDifference:
    """Returns the API message for a difference in a component's configuration."""
    return drift_pb2.ConfigDifference(
        component=component,
        field=difference.field,
        desired=leaf_to_value(difference.desired),
        actual=leaf_to_value(difference.actual),
        severity=difference.severity,
    )
