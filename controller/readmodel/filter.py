"""Compiles the text of a filter into one condition over the columns.

An unset field has the empty value of its type. Missing times, durations, optional numbers and labels match no
comparison except `!=`, which is always the opposite of `=`.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from controller.fleet.facts import state_of
from controller.readmodel.column_types import NEVER, Field, FieldType
from controller.readmodel.columns import INTERNED, CachedPredicate, Rows
from controller.readmodel.fields import BY_NAME, FIELD_NAMES, field_of
from controller.readmodel.filter_syntax import (
    ORDERINGS,
    Comparison,
    Conjunction,
    Disjunction,
    Expression,
    Negation,
    Test,
    duration_of,
    parse_filter,
    refused,
    text_test,
    time_of,
    version_test,
)
from controller.readmodel.ids import IdIndex
from controller.readmodel.node_summary import hash_of
from controller.readmodel.snapshot import ALL_ROWS, Snapshot
from federation.errors import InvalidWrite
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from souverix.formatting import enum_prefix

Mask = npt.NDArray[np.bool_]


#: Returns which of some rows match.
Filter = Callable[[Snapshot, Rows], Mask]


def all_of(parts: Sequence[Filter]) -> Filter:
    """Matches rows that match all parts. Without parts, matches everything."""

    def evaluate(snapshot: Snapshot, rows: Rows) -> Mask:
        mask = np.ones(len(snapshot.columns.column("present", rows)), np.bool_)
        for part in parts:
            mask &= part(snapshot, rows)
            if not mask.any():
                break
        return mask

    return evaluate


def any_of(parts: Sequence[Filter]) -> Filter:
    """Matches rows that match at least one part."""

    def evaluate(snapshot: Snapshot, rows: Rows) -> Mask:
        return functools.reduce(np.logical_or, (part(snapshot, rows) for part in parts))

    return evaluate


def none_of(part: Filter) -> Filter:
    """Matches rows that do not match `part`."""
    return lambda snapshot, rows: ~part(snapshot, rows)


def with_text(column: str, text: str) -> Filter:
    """Matches rows with exactly this text."""

    def evaluate(snapshot: Snapshot, rows: Rows) -> Mask:
        code = snapshot.columns.values[column].existing_code(text)
        # Codes are never negative, so a text that no node has matches nothing.
        mask: Mask = snapshot.column(column, rows) == (-1 if code is None else code)
        return mask

    return evaluate


_EQUALITIES = ("=", "!=", ":")
_ANY = "*"

#: Sorts after every character that an id can contain.
_AFTER_ALL_IDS = "\x7f"


def condition_of(comparison: Comparison) -> Filter:
    """Returns the condition for a comparison. Raises `InvalidWrite` with position, expectation and fields."""
    resolved = field_of(comparison.path)
    if resolved is None:
        raise refused(
            comparison.position,
            f"{'.'.join(comparison.path)[:80]!r} is not a field; the fields are {FIELD_NAMES}",
        )
    field, key = resolved
    if comparison.operator == ":" and comparison.value == _ANY and not comparison.quoted:
        return _has_value(field, key)
    if not comparison.operator:
        if field.type is not FieldType.FLAG:
            raise refused(
                comparison.value_position,
                f'expected =, !=, <, <=, >, >= or ":" after {".".join(comparison.path)}, which is {field.type.value}',
            )
        return lambda snapshot, rows: snapshot.column(field.column, rows).copy()
    if comparison.operator == "!=":
        return none_of(_BINDERS[field.type](field, key, comparison, "="))
    return _BINDERS[field.type](field, key, comparison, comparison.operator)


def _has_value(field: Field, key: str) -> Filter:
    """Returns the condition that a value is present: the comparison with `:*`."""
    if key:
        return _of_values(field, lambda labels: any(name == key for name, _ in labels))
    if field.type in (FieldType.ID, FieldType.SEARCH):
        return all_of(())
    if field.column in INTERNED:
        return _of_values(field, bool)
    missing = NEVER if field.type in (FieldType.TIME, FieldType.DURATION) else field.empty
    return lambda snapshot, rows: snapshot.column(field.column, rows) != missing


def _only_equality(comparison: Comparison, field_type: FieldType, *allowed: str) -> None:
    if comparison.operator not in allowed:
        raise refused(
            comparison.position,
            f"{'.'.join(comparison.path)} is {field_type.value}: "
            f"it is compared by {', '.join(allowed)}, not by {comparison.operator}",
        )


def _wrong_value(comparison: Comparison, expected: str) -> InvalidWrite:
    return refused(
        comparison.value_position,
        f"expected {expected} after {comparison.operator}, not {comparison.value[:80]!r}",
    )


# Numeric columns.


def _enum(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    names = {value.name: value.number for value in field.descriptor.enum_type.values}
    prefix = enum_prefix(field.descriptor.enum_type)
    word = comparison.value.upper()
    number = names.get(word, names.get(prefix + word))
    if number is None:
        valid_names = ", ".join(name.removeprefix(prefix) for name in names)
        raise _wrong_value(comparison, f"one of {valid_names}")
    return _compared(field.column, comparator, number)


def _hashed(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    _only_equality(comparison, field.type, *_EQUALITIES)
    if "*" in comparison.value:
        raise _wrong_value(comparison, "the whole text, without wildcards")
    return _compared(field.column, comparator, hash_of(comparison.value))


def _number(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    try:
        number = float(comparison.value)
    except ValueError as error:
        raise _wrong_value(comparison, "a number") from error
    matches = _compared(field.column, comparator, number)
    if not field.empty:
        return matches
    is_set = _has_value(field, "")
    compare: Callable[[Any, Any], Any] = ORDERINGS.get(comparator, operator.eq)
    if field.unset_as is not None and compare(field.unset_as, number):
        return any_of([matches, none_of(is_set)])
    return all_of([matches, is_set])


def _flag(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    _only_equality(comparison, field.type, *_EQUALITIES)
    word = comparison.value.lower()
    if word not in ("true", "false"):
        raise _wrong_value(comparison, "true or false")
    if word == "true":
        return lambda snapshot, rows: snapshot.column(field.column, rows).copy()
    return lambda snapshot, rows: ~snapshot.column(field.column, rows)


def _compared(column: str, comparator: str, number: float) -> Filter:
    compare: Callable[[Any, Any], Mask] = ORDERINGS.get(comparator, operator.eq)
    return lambda snapshot, rows: compare(snapshot.column(column, rows), number)


def _time(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    parsed = time_of(comparison.value)
    if parsed is None:
        raise _wrong_value(comparison, "a time such as 2026-02-27T03:45:00Z")
    limit, between = parsed
    return _of_milliseconds(field.column, comparator, limit, between=between)


def _duration(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    milliseconds = duration_of(comparison.value)
    if milliseconds is None:
        raise _wrong_value(comparison, "a duration such as 90s or 1h30m (units ms, s, m, h, d)")
    if milliseconds >= 2**62:
        raise _wrong_value(comparison, "a duration of less than a hundred million years")
    limit = int(milliseconds)
    if field.column == "stale_ms":
        return _of_age(comparator, limit, between=milliseconds > limit)
    return _of_milliseconds(field.column, comparator, limit, between=milliseconds > limit)


def _of_milliseconds(column: str, comparator: str, limit: int, *, between: bool) -> Filter:
    """Compares whole milliseconds. `between`: the limit is between this millisecond and the next."""

    def evaluate(snapshot: Snapshot, rows: Rows) -> Mask:
        values = snapshot.column(column, rows)
        match comparator:
            case ">":
                mask = values > limit
            case ">=":
                mask = values >= limit + between
            case "<":
                mask = values < limit + between
            case "<=":
                mask = values <= limit
            case _:
                mask = (values == limit) & (not between)
        result: Mask = mask & (values != NEVER)
        return result

    return evaluate


def _of_age(comparator: str, limit: int, *, between: bool) -> Filter:
    """Like `_of_milliseconds` for the age of reports. It compares the stored times, so no ages are computed."""

    def evaluate(snapshot: Snapshot, rows: Rows) -> Mask:
        report = snapshot.column("unchanged_until_ms", rows)

        def is_older(milliseconds: int) -> Mask:
            # Ages are never negative: a time in the future counts as the present.
            older: Mask = (
                report < snapshot.now_ms - milliseconds if milliseconds >= 0 else report != NEVER
            )
            return older

        match comparator:
            case ">":
                mask = is_older(limit)
            case ">=":
                mask = is_older(limit + between - 1)
            case "<":
                mask = ~is_older(limit + between - 1)
            case "<=":
                mask = ~is_older(limit)
            case _:
                mask = is_older(limit - 1) & ~is_older(limit) & (not between)
        result: Mask = mask & (report != NEVER)
        return result

    return evaluate


# Interned columns. The condition is evaluated once for each distinct value, and looked up for each row.


def _text(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    if field.part is None and comparator not in ORDERINGS and "*" not in comparison.value:
        return with_text(field.column, comparison.value)
    return _of_values(field, text_test(comparison.value, comparator))


def _version(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    test = version_test(comparison.value, comparator)
    if test is None:
        raise _wrong_value(comparison, "a version such as 1.4.7 or souverix-rempart-1.4.7")
    return _of_values(field, test)


def _tags(field: Field, _: str, comparison: Comparison, __: str) -> Filter:
    _only_equality(comparison, field.type, ":")
    test = text_test(comparison.value, "=")
    return _of_values(field, lambda tags: any(map(test, tags)))


def _labels(field: Field, key: str, comparison: Comparison, comparator: str) -> Filter:
    if not key:
        _only_equality(comparison, field.type, ":")
        names = text_test(comparison.value, "=")
        return _of_values(field, lambda labels: any(names(name) for name, _ in labels))
    test = text_test(comparison.value, comparator)
    return _of_values(field, lambda labels: any(n == key and test(v) for n, v in labels))


def _of_values(field: Field, test: Test) -> Filter:
    predicate = CachedPredicate[Any](lambda value: test(field.value_in(value)))

    def evaluate(snapshot: Snapshot, rows: Rows) -> Mask:
        mask: Mask = predicate.where(snapshot.columns.values[field.column])[
            snapshot.column(field.column, rows)
        ]
        return mask

    return evaluate


# Ids. All of them are distinct.


def _id(_: Field, __: str, comparison: Comparison, comparator: str) -> Filter:
    def evaluate(snapshot: Snapshot, rows: Rows) -> Mask:
        ids = snapshot.columns.ids
        mask = np.zeros(len(ids), np.bool_)
        mask[_rows_of_ids(ids, comparator, comparison.value)] = True
        return mask if isinstance(rows, slice) and rows == ALL_ROWS else mask[rows]

    return evaluate


def _rows_of_ids(ids: IdIndex, comparator: str, value: str) -> npt.NDArray[np.int32] | list[int]:
    """Returns the rows whose id compares with a value, or matches it as a pattern."""
    match comparator:
        case "<":
            return ids.order()[: ids.position_of(value)]
        case "<=":
            return ids.order()[: ids.position_after(value)]
        case ">":
            return ids.order()[ids.position_after(value) :]
        case ">=":
            return ids.order()[ids.position_of(value) :]
    if "*" in value:
        return _like(ids, value)
    row = ids.row_of(value)
    return [row] if row is not None else []


def _like(ids: IdIndex, pattern: str) -> npt.NDArray[np.int32]:
    """Returns the rows whose id matches a pattern with wildcards. It checks only ids with the same beginning as the
    pattern. They are next to each other in the order.
    """
    first, *middle, last = pattern.encode().split(b"*")
    prefix = pattern.partition("*")[0]
    rows = ids.order()[ids.position_of(prefix) : ids.position_of(prefix + _AFTER_ALL_IDS)]
    if middle or last:
        candidates = ids.column(rows.astype(np.int64))
        mask = np.strings.endswith(candidates, last)
        positions = np.full(len(candidates), len(first))
        for piece in middle:
            index = np.strings.find(candidates, piece, positions)
            mask &= index >= 0
            positions = np.maximum(index, 0) + len(piece)
        rows = rows[mask & (np.strings.str_len(candidates) - len(last) >= positions)]
    return rows


def _search(field: Field, _: str, comparison: Comparison, __: str) -> Filter:
    _only_equality(comparison, field.type, ":")
    pattern = f"*{comparison.value.casefold()}*"
    test = text_test(pattern, "=")
    return any_of(
        [
            _id(field, "", replace(comparison, value=pattern), "="),
            _of_values(BY_NAME["tags"], lambda tags: any(test(tag.casefold()) for tag in tags)),
            _of_values(
                BY_NAME["labels"],
                lambda labels: any(test("=".join(label).casefold()) for label in labels),
            ),
        ]
    )


_BINDERS: dict[FieldType, Callable[[Field, str, Comparison, str], Filter]] = {
    FieldType.ID: _id,
    FieldType.TEXT: _text,
    FieldType.VERSION: _version,
    FieldType.ENUM: _enum,
    FieldType.HASHED: _hashed,
    FieldType.NUMBER: _number,
    FieldType.FLAG: _flag,
    FieldType.TIME: _time,
    FieldType.DURATION: _duration,
    FieldType.TAGS: _tags,
    FieldType.LABELS: _labels,
    FieldType.SEARCH: _search,
}


#: Compiled filters that are cached, with their results for shared values. Clients often repeat the same filter. A
#: result takes one byte for each distinct value.
FILTER_CACHE_SIZE = 128


@functools.lru_cache(FILTER_CACHE_SIZE)
def compile_filter(text: str, *, for_change: bool = False) -> Filter:
    """Compiles a filter. Raises `InvalidWrite` with the position, what was expected, and the known fields.

    `for_change` makes `phase` mean the recorded phase. Otherwise a rollout would lose the nodes that it updates.
    """
    return _bind(parse_filter(text), for_change)


def rollout_filter(text: str, owner: str) -> Filter:
    """Compiles a filter of a rollout of the domain `owner`. An empty one matches all. Raises `InvalidWrite`.

    A filter on the inventory matches no node whose domain keeps that from the owner: the counts would reveal it.
    With the values taken as not set, `firmware != 2` would update all these nodes.
    """

    def is_shared(snapshot: Snapshot, rows: Rows) -> Mask:
        columns = snapshot.columns
        assert columns.facts is not None  # noqa: S101 whoever filters nodes has made the columns from facts
        state, domains = state_of(columns.facts), columns.values["domain"].values
        shared = {d for d in domains if not restricting_domain(state, OBSERVATIONS, d, owner)}
        return columns.in_domains(shared, rows)

    matches = compile_filter(text, for_change=True) if text else all_of(())
    return all_of([is_shared, matches]) if reads_inventory(text) else matches


def reads_inventory(text: str) -> bool:
    """Tells whether a filter names a field of the inventory. Raises `InvalidWrite`."""

    def reads(expression: Expression) -> bool:
        if isinstance(expression, Comparison):
            resolved = field_of(expression.path)
            return resolved is not None and resolved[0].path.startswith("inventory.")
        if isinstance(expression, Negation):
            return reads(expression.of)
        return any(map(reads, expression.parts))

    return bool(text) and reads(parse_filter(text))


def _bind(expression: Expression, for_change: bool) -> Filter:
    match expression:
        case Comparison(path) if for_change and ".".join(path) in ("phase", "lifecycle.phase"):
            return condition_of(replace(expression, path=("recorded_phase",)))
        case Comparison(path) if for_change and _is_about_rollouts(path):
            # A rollout would select its nodes by its own selection.
            raise refused(
                expression.position,
                "pending_rollouts cannot select nodes for a change; select them by another field",
            )
        case Comparison():
            return condition_of(expression)
        case Negation(of):
            return none_of(_bind(of, for_change))
        case Conjunction(parts):
            return all_of([_bind(part, for_change) for part in parts])
        case Disjunction(parts):
            return any_of([_bind(part, for_change) for part in parts])


def _is_about_rollouts(path: tuple[str, ...]) -> bool:
    resolved = field_of(path)
    return resolved is not None and resolved[0].column == "pending_rollouts"
