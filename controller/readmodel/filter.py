"""Compiles a filter expression into a predicate over the node columns.

An unset field has the zero value of its type. Missing timestamps, durations, optional numbers and labels match no
comparison except `!=`, which is always the negation of `=`.
"""

import functools
import json
import operator
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from controller.fleet.state_view import committed_state
from controller.readmodel.column_types import NEVER, Field, FieldType
from controller.readmodel.columns import INTERNED_COLUMNS, CachedPredicate, Rows
from controller.readmodel.fields import BY_NAME, FIELD_NAMES, WAITING, resolve_field
from controller.readmodel.filter_syntax import (
    ORDERINGS,
    Comparison,
    Conjunction,
    Disjunction,
    Expression,
    Negation,
    ValuePredicate,
    build_version_predicate,
    filter_error,
    iter_comparisons,
    parse_duration,
    parse_filter,
    parse_time,
    text_predicate,
)
from controller.readmodel.ids import IdIndex
from controller.readmodel.node_summary import hash_text
from controller.readmodel.snapshot import ALL_ROWS, CURRENT_PREFIX, Snapshot
from federation.errors import InvalidWrite
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from souverix.formatting import enum_prefix

Mask = npt.NDArray[np.bool_]


#: A compiled filter. Returns a mask of the given rows that match.
Filter = Callable[[Snapshot, Rows], Mask]


def all_of(filters: Sequence[Filter]) -> Filter:
    """Matches rows that match all parts. Without parts, matches everything."""

    def evaluate(snapshot: Snapshot, rows: Rows) -> Mask:
        mask = np.ones(len(snapshot.columns.column("present", rows)), np.bool_)
        for part in filters:
            mask &= part(snapshot, rows)
            if not mask.any():
                break
        return mask

    return evaluate


def any_of(filters: Sequence[Filter]) -> Filter:
    """Matches rows that match at least one part."""

    def evaluate(snapshot: Snapshot, rows: Rows) -> Mask:
        return functools.reduce(np.logical_or, (part(snapshot, rows) for part in filters))

    return evaluate


def none_of(part: Filter) -> Filter:
    """Matches rows that do not match `part`."""
    return lambda snapshot, rows: ~part(snapshot, rows)


def with_text(column: str, text: str) -> Filter:
    """Matches rows in which an interned column equals `text`."""

    def evaluate(snapshot: Snapshot, rows: Rows) -> Mask:
        code = snapshot.columns.values[column].existing_code(text)
        # Codes are never negative, so a string that is not interned matches no row.
        mask: Mask = snapshot.column(column, rows) == (-1 if code is None else code)
        return mask

    return evaluate


_EQUALITIES = ("=", "!=", ":")
_ANY = "*"

#: The enum values that the console and the CLI display as other words.
_MEANT_VALUES = {"HEALTHY": "OK"}

#: Sorts after every character that is valid in an ID.
_AFTER_ALL_IDS = "\x7f"


def compile_comparison(comparison: Comparison, *, for_change: bool = False) -> Filter:
    """Compiles one comparison for `compile_filter`. Raises `InvalidWrite` for an invalid field, operator or value."""
    resolved_field = resolve_field(comparison.path)
    if resolved_field is None:
        raise filter_error(
            comparison.position, f"unknown field {'.'.join(comparison.path)[:80]!r}; valid fields are {FIELD_NAMES}"
        )
    field, key = resolved_field
    if for_change:
        field = replace(field, column=field.column.removeprefix(CURRENT_PREFIX))
    if comparison.operator == ":" and comparison.value == _ANY and not comparison.quoted:
        return _has_value(field, key)
    if not comparison.operator:
        if field.type is not FieldType.FLAG:
            raise filter_error(
                comparison.value_position,
                f'expected =, !=, <, <=, >, >= or ":" after {".".join(comparison.path)}, which is {field.type.value}',
            )
        return lambda snapshot, rows: snapshot.column(field.column, rows).copy()
    if comparison.operator == "!=":
        return none_of(_COMPILERS[field.type](field, key, comparison, "="))
    return _COMPILERS[field.type](field, key, comparison, comparison.operator)


def _has_value(field: Field, key: str) -> Filter:
    """Compiles the presence test `field:*`."""
    if key:
        return _match_interned(field, lambda labels: any(name == key for name, _ in labels))
    if field.type in (FieldType.ID, FieldType.SEARCH):
        return all_of(())
    if field.column in INTERNED_COLUMNS:
        return _match_interned(field, bool)
    missing_value = NEVER if field.type in (FieldType.TIME, FieldType.DURATION) else field.empty
    return lambda snapshot, rows: snapshot.column(field.column, rows) != missing_value


def _require_operator(comparison: Comparison, field_type: FieldType, *allowed_operators: str) -> None:
    if comparison.operator not in allowed_operators:
        hint = f"; use {_rewrite_as_has(comparison)}" if comparison.operator in _EQUALITIES else ""
        raise filter_error(
            comparison.position,
            f"operator {comparison.operator} is not supported for {'.'.join(comparison.path)}, which "
            f"is {field_type.value} (supported: {', '.join(allowed_operators)}){hint}",
        )


def _rewrite_as_has(comparison: Comparison) -> str:
    """Returns an equality in the form that tags, label keys and searches support, such as `NOT tags:qa`."""
    value = json.dumps(comparison.value[:80], ensure_ascii=False) if comparison.quoted else comparison.value[:80]
    return f"{'NOT ' if comparison.operator == '!=' else ''}{'.'.join(comparison.path)}:{value}"


def _build_value_error(comparison: Comparison, expected: str, hint: str = "") -> InvalidWrite:
    return filter_error(
        comparison.value_position,
        f"expected {expected} after {comparison.operator}, got {comparison.value[:80]!r}{hint}",
    )


# Numeric columns.


def _compile_enum(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    return _compare_column(field.column, comparator, _parse_enum(field, comparison))


def _compile_enum_set(field: Field, _: str, comparison: Comparison, __: str) -> Filter:
    _require_operator(comparison, field.type, *_EQUALITIES)
    bit = 1 << _parse_enum(field, comparison)
    return lambda snapshot, rows: (snapshot.column(field.column, rows) & bit).astype(np.bool_)


def _parse_enum(field: Field, comparison: Comparison) -> int:
    names = {value.name: value.number for value in field.descriptor.enum_type.values}
    prefix = enum_prefix(field.descriptor.enum_type)
    word = comparison.value.upper()
    number = names.get(word, names.get(prefix + word))
    if number is None:
        valid_names = ", ".join(name.removeprefix(prefix) for name in names)
        meant = _MEANT_VALUES.get(word, "")
        hint = f"; use {'.'.join(comparison.path)} {comparison.operator} {meant}" if prefix + meant in names else ""
        raise _build_value_error(comparison, f"one of {valid_names}", hint)
    return int(number)


def _compile_hashed(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    _require_operator(comparison, field.type, *_EQUALITIES)
    if "*" in comparison.value:
        raise _build_value_error(comparison, "an exact value without wildcards")
    return _compare_column(field.column, comparator, hash_text(comparison.value))


def _compile_number(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    try:
        number = float(comparison.value)
    except ValueError as error:
        raise _build_value_error(comparison, "a number") from error
    matches = _compare_column(field.column, comparator, number)
    if not field.empty:
        return matches
    is_set = _has_value(field, "")
    compare: Callable[[Any, Any], Any] = ORDERINGS.get(comparator, operator.eq)
    if field.unset_as is not None and compare(field.unset_as, number):
        return any_of([matches, none_of(is_set)])
    return all_of([matches, is_set])


def _compile_flag(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    _require_operator(comparison, field.type, *_EQUALITIES)
    word = comparison.value.lower()
    if word not in ("true", "false"):
        raise _build_value_error(comparison, "true or false")
    if word == "true":
        return lambda snapshot, rows: snapshot.column(field.column, rows).copy()
    return lambda snapshot, rows: ~snapshot.column(field.column, rows)


def _compare_column(column: str, comparator: str, number: float) -> Filter:
    compare: Callable[[Any, Any], Mask] = ORDERINGS.get(comparator, operator.eq)
    return lambda snapshot, rows: compare(snapshot.column(column, rows), number)


def _compile_time(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    parsed_time = parse_time(comparison.value)
    if parsed_time is None:
        raise _build_value_error(comparison, "a timestamp such as 2026-02-27T03:45:00Z")
    limit, has_fraction = parsed_time
    return _compare_milliseconds(field.column, comparator, limit, has_fraction=has_fraction)


def _compile_duration(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    milliseconds = parse_duration(comparison.value)
    if milliseconds is None:
        raise _build_value_error(comparison, "a duration such as 90s or 1h30m (units ms, s, m, h, d)")
    if milliseconds >= 2**62:
        raise _build_value_error(comparison, "a duration of less than a hundred million years")
    limit = int(milliseconds)
    if field.column == "stale_ms":
        return _compare_age(comparator, limit, has_fraction=milliseconds > limit)
    return _compare_milliseconds(field.column, comparator, limit, has_fraction=milliseconds > limit)


def _compare_milliseconds(column: str, comparator: str, limit: int, *, has_fraction: bool) -> Filter:
    """Compiles a comparison on a millisecond column. `has_fraction` means that `limit` was rounded down."""

    def evaluate(snapshot: Snapshot, rows: Rows) -> Mask:
        values = snapshot.column(column, rows)
        match comparator:
            case ">":
                mask = values > limit
            case ">=":
                mask = values >= limit + has_fraction
            case "<":
                mask = values < limit + has_fraction
            case "<=":
                mask = values <= limit
            case _:
                mask = (values == limit) & (not has_fraction)
        result: Mask = mask & (values != NEVER)
        return result

    return evaluate


def _compare_age(comparator: str, limit: int, *, has_fraction: bool) -> Filter:
    """Like `_compare_milliseconds`, but for report age. Compares the stored timestamps to avoid computing ages."""

    def evaluate(snapshot: Snapshot, rows: Rows) -> Mask:
        report_ms = snapshot.column("unchanged_until_ms", rows)

        def is_older(milliseconds: int) -> Mask:
            # Ages are never negative: a future timestamp has age zero.
            older_mask: Mask = report_ms < snapshot.now_ms - milliseconds if milliseconds >= 0 else report_ms != NEVER
            return older_mask

        match comparator:
            case ">":
                mask = is_older(limit)
            case ">=":
                mask = is_older(limit + has_fraction - 1)
            case "<":
                mask = ~is_older(limit + has_fraction - 1)
            case "<=":
                mask = ~is_older(limit)
            case _:
                mask = is_older(limit - 1) & ~is_older(limit) & (not has_fraction)
        result: Mask = mask & (report_ms != NEVER)
        return result

    return evaluate


# Interned columns. The condition is evaluated once for each distinct value, and looked up for each row.


def _compile_text(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    if field.part is None and comparator not in ORDERINGS and "*" not in comparison.value:
        return with_text(field.column, comparison.value)
    return _match_interned(field, text_predicate(comparison.value, comparator))


def _compile_version(field: Field, _: str, comparison: Comparison, comparator: str) -> Filter:
    predicate = build_version_predicate(comparison.value, comparator)
    if predicate is None:
        raise _build_value_error(comparison, "a version such as 1.4.7 or souverix-rempart-1.4.7")
    return _match_interned(field, predicate)


def _compile_tags(field: Field, _: str, comparison: Comparison, __: str) -> Filter:
    _require_operator(comparison, field.type, ":")
    predicate = text_predicate(comparison.value, "=")
    return _match_interned(field, lambda tags: any(map(predicate, tags)))


def _compile_labels(field: Field, key: str, comparison: Comparison, comparator: str) -> Filter:
    if not key:
        _require_operator(comparison, field.type, ":")
        matches_name = text_predicate(comparison.value, "=")
        return _match_interned(field, lambda labels: any(matches_name(name) for name, _ in labels))
    predicate = text_predicate(comparison.value, comparator)
    return _match_interned(
        field, lambda labels: any(label_name == key and predicate(label_value) for label_name, label_value in labels)
    )


def _match_interned(field: Field, test: ValuePredicate) -> Filter:
    """Builds a filter that evaluates `test` once for each distinct value in an interned column."""
    predicate = CachedPredicate[Any](lambda value: test(field.extract_value(value)))

    def evaluate(snapshot: Snapshot, rows: Rows) -> Mask:
        mask: Mask = predicate.evaluate(snapshot.columns.values[field.column])[snapshot.column(field.column, rows)]
        return mask

    return evaluate


# Node IDs, which are unique and therefore not interned.


def _compile_id(_: Field, __: str, comparison: Comparison, comparator: str) -> Filter:
    def evaluate(snapshot: Snapshot, rows: Rows) -> Mask:
        ids = snapshot.columns.ids
        mask = np.zeros(len(ids), np.bool_)
        mask[_find_rows_by_id(ids, comparator, comparison.value)] = True
        return mask if isinstance(rows, slice) and rows == ALL_ROWS else mask[rows]

    return evaluate


def _find_rows_by_id(ids: IdIndex, comparator: str, value: str) -> npt.NDArray[np.int32] | list[int]:
    """Returns the rows whose ID satisfies the comparison. Equality supports wildcards."""
    match comparator:
        case "<":
            return ids.order()[: ids.position_before(value)]
        case "<=":
            return ids.order()[: ids.position_after(value)]
        case ">":
            return ids.order()[ids.position_after(value) :]
        case ">=":
            return ids.order()[ids.position_before(value) :]
    if "*" in value:
        return _match_id_pattern(ids, value)
    row = ids.find_row(value)
    return [row] if row is not None else []


def _match_id_pattern(ids: IdIndex, pattern: str) -> npt.NDArray[np.int32]:
    """Returns the rows whose ID matches a wildcard pattern.

    Only IDs that start with the pattern's literal prefix are checked. They form a contiguous range in sorted order.
    """
    first, *middle, last = pattern.encode().split(b"*")
    prefix = pattern.partition("*")[0]
    rows = ids.order()[ids.position_before(prefix) : ids.position_before(prefix + _AFTER_ALL_IDS)]
    if middle or last:
        candidates = ids.column(rows.astype(np.int64))
        mask = np.strings.endswith(candidates, last)
        positions = np.full(len(candidates), len(first))
        for segment in middle:
            index = np.strings.find(candidates, segment, positions)
            mask &= index >= 0
            positions = np.maximum(index, 0) + len(segment)
        rows = rows[mask & (np.strings.str_len(candidates) - len(last) >= positions)]
    return rows


def _compile_search(field: Field, _: str, comparison: Comparison, __: str) -> Filter:
    _require_operator(comparison, field.type, ":")
    pattern = f"*{comparison.value.casefold()}*"
    predicate = text_predicate(pattern, "=")
    return any_of(
        [
            _compile_id(field, "", replace(comparison, value=pattern), "="),
            _match_interned(BY_NAME["tags"], lambda tags: any(predicate(tag.casefold()) for tag in tags)),
            _match_interned(
                BY_NAME["labels"], lambda labels: any(predicate("=".join(label).casefold()) for label in labels)
            ),
        ]
    )


_COMPILERS: dict[FieldType, Callable[[Field, str, Comparison, str], Filter]] = {
    FieldType.ID: _compile_id,
    FieldType.TEXT: _compile_text,
    FieldType.VERSION: _compile_version,
    FieldType.ENUM: _compile_enum,
    FieldType.ENUM_SET: _compile_enum_set,
    FieldType.HASHED: _compile_hashed,
    FieldType.NUMBER: _compile_number,
    FieldType.FLAG: _compile_flag,
    FieldType.TIME: _compile_time,
    FieldType.DURATION: _compile_duration,
    FieldType.TAGS: _compile_tags,
    FieldType.LABELS: _compile_labels,
    FieldType.SEARCH: _compile_search,
}


#: Number of compiled filters to cache, because clients often repeat a filter. Each comparison also caches one byte per
#: distinct interned value.
FILTER_CACHE_SIZE = 128

WAITING_UNSUPPORTED = (
    "`waiting` can be used only to list or count nodes as they are now, and not in a watch, a point-in-time query, "
    "another query or the selection of a change's targets"
)


@functools.lru_cache(FILTER_CACHE_SIZE)
def compile_filter(text: str, *, for_change: bool = False, has_waits: bool = False) -> Filter:
    """Compiles a filter expression. A filter that is not stored must also pass `check_filter_values`.

    Set `for_change` if the filter selects nodes to modify. `phase` then refers to the recorded phase, and statuses to
    the last report, so that nodes do not drop out of a rollout while they are updating or offline.

    Set `has_waits` if the caller fills in `Snapshot.wait_reasons`. Otherwise, the field `waiting` is invalid.

    Raises:
        InvalidWrite: If the filter is invalid. The message includes the position of the error.
    """
    expression = parse_filter(text)
    if not has_waits and (comparison := next(filter(_is_about_waits, iter_comparisons(expression)), None)):
        raise filter_error(comparison.position, WAITING_UNSUPPORTED)
    return _compile_expression(expression, for_change)


@functools.lru_cache(FILTER_CACHE_SIZE)
def compile_possible_matches(text: str) -> Filter:
    """Compiles a filter that selects the nodes that may match `text`, whatever they wait for. Raises `InvalidWrite`."""

    def assume(expression: Expression, is_true: bool) -> Filter:
        match expression:
            case Comparison() if _is_about_waits(expression):
                return all_of(()) if is_true else none_of(all_of(()))
            case Comparison():
                return compile_comparison(expression)
            case Negation(of):
                return none_of(assume(of, not is_true))
            case Conjunction(parts):
                return all_of([assume(part, is_true) for part in parts])
            case Disjunction(parts):
                return any_of([assume(part, is_true) for part in parts])

    return assume(parse_filter(text), is_true=True) if text else all_of(())


def build_rollout_filter(text: str, owner: str) -> Filter:
    """Compiles the node filter of a rollout that belongs to domain `owner`. An empty filter matches all nodes.

    A filter on inventory fields never matches a node whose inventory a data policy hides from `owner`, because the
    rollout's node counts would leak the values. Treating hidden values as unset would be unsafe: `firmware != 2` would
    then match every such node.

    Raises:
        InvalidWrite: If the filter is invalid.
    """

    def is_inventory_visible(snapshot: Snapshot, rows: Rows) -> Mask:
        columns = snapshot.columns
        assert columns.state_view is not None  # noqa: S101 always set for columns that are queried
        state, domains = committed_state(columns.state_view), columns.values["domain"].values
        unrestricted_domains = {
            domain for domain in domains if not restricting_domain(state, OBSERVATIONS, domain, owner)
        }
        return columns.in_domains(unrestricted_domains, rows)

    matches = compile_filter(text, for_change=True) if text else all_of(())
    return all_of([is_inventory_visible, matches]) if reads_inventory(text) else matches


def reads_inventory(text: str) -> bool:
    """Returns whether a filter references an inventory field. Raises `InvalidWrite` on a syntax error."""
    comparisons = iter_comparisons(parse_filter(text)) if text else ()
    fields = filter(None, (resolve_field(comparison.path) for comparison in comparisons))
    return any(field.path.startswith("inventory.") for field, _ in fields)


def reads_waits(text: str) -> bool:
    """Returns whether a filter references the field `waiting`. Raises `InvalidWrite` on a syntax error."""
    return bool(text) and any(map(_is_about_waits, iter_comparisons(parse_filter(text))))


def _is_about_waits(comparison: Comparison) -> bool:
    return BY_NAME.get(".".join(comparison.path)) is WAITING


def _compile_expression(expression: Expression, for_change: bool) -> Filter:
    match expression:
        case Comparison(path) if for_change and ".".join(path) in ("phase", "lifecycle.phase"):
            return compile_comparison(replace(expression, path=("recorded_phase",)))
        case Comparison(path) if for_change and _is_pending_rollouts_field(path):
            # The rollout's selection would depend on itself.
            raise filter_error(
                expression.position,
                "pending_rollouts is only supported in queries and cannot select the targets of a change",
            )
        case Comparison():
            return compile_comparison(expression, for_change=for_change)
        case Negation(of):
            return none_of(_compile_expression(of, for_change))
        case Conjunction(parts):
            return all_of([_compile_expression(part, for_change) for part in parts])
        case Disjunction(parts):
            return any_of([_compile_expression(part, for_change) for part in parts])


def _is_pending_rollouts_field(path: tuple[str, ...]) -> bool:
    resolved_field = resolve_field(path)
    return resolved_field is not None and resolved_field[0].column == "pending_rollouts"
