"""Refreshes drift comparisons after a policy change. Python code runs once per group of equivalent rows."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from controller.readmodel.columns import COMPARE, READ, Column, NodeColumns
from controller.readmodel.drift_cache import DomainInputsCache, DriftComparison
from controller.readmodel.summarizer import Summarizer


class CompareResult(NamedTuple):
    """The result of `compare_rows`."""

    #: The rows that received a cached comparison.
    rows: npt.NDArray[np.int64]
    #: The subset of `rows` whose values changed.
    changed_rows: npt.NDArray[np.int64]
    #: How many nodes were read.
    reads: int
    #: How many groups of equivalent rows were found.
    groups: int


def compare_rows(
    columns: NodeColumns,
    summariser: Summarizer,
    rows: npt.NDArray[np.int64],
    read: Callable[[Iterable[str]], object],
    max_reads: int,
) -> CompareResult:
    """Refreshes the drift comparison of the given rows.

    Args:
        columns: The node table to update.
        summariser: Provides the comparison cache and the domain inputs.
        rows: The rows to refresh.
        read: Reads nodes in full, which also fills the cache.
        max_reads: The maximum number of nodes to read. Rows that would need further reads remain stale.
    """
    domain_inputs = _find_current_inputs(columns, summariser.domain_inputs, rows)
    inputs, tags = columns.column("inputs", rows), columns.column("tags", rows)
    examples, groups = _group_by(domain_inputs, tags, *inputs.view(np.uint64).reshape(len(rows), -1).T)
    comparisons: list[DriftComparison] = []
    comparison_by_group, read_count = np.full(len(examples), -1), 0
    for group, example in enumerate(examples.tolist()):
        cache_key = summariser.domain_inputs.cache_key(
            columns.domain_inputs.values[domain_inputs.item(example)],
            inputs.item(example),
            columns.values["tags"].values[tags.item(example)],
        )
        comparison = summariser.comparisons.get(cache_key)
        if comparison is None and read_count < max_reads:
            read_count += 1
            read(columns.subjects(rows[example : example + 1]))
            comparison = summariser.comparisons.get(cache_key)
            if comparison is None:  # The change affects the node inputs too, as a new value limit does.
                columns.mark_for_read(rows[groups == group][1:])
        if comparison is not None:
            comparison_by_group[group] = len(comparisons)
            comparisons.append(comparison)
    indexes = comparison_by_group[groups]
    is_compared = (indexes >= 0) & (columns.column("stale", rows) == COMPARE)
    changed_rows = rows = rows[is_compared]
    if len(rows):
        changed_rows = columns.put_comparisons(rows, indexes[is_compared], comparisons, domain_inputs[is_compared])
    return CompareResult(rows, changed_rows, read_count, len(examples))


def mark_changed_inputs(columns: NodeColumns, inputs_cache: DomainInputsCache) -> None:
    """Marks rows as stale if they were computed from other domain inputs than the current ones."""
    current_codes = _find_current_inputs(columns, inputs_cache, slice(None))
    stored_codes = columns.column("domain_inputs")
    is_changed = current_codes != stored_codes
    columns.mark_stale(is_changed, COMPARE)
    values = columns.domain_inputs.values
    pairs = current_codes[is_changed] * np.int64(len(values)) + stored_codes[is_changed]
    pairs_to_read = [
        pair
        for pair in np.unique(pairs).tolist()
        if not values[pair // len(values)].differs_only_in_policies(values[pair % len(values)])
    ]
    needs_read = np.zeros_like(is_changed)
    needs_read[is_changed] = np.isin(pairs, pairs_to_read)
    columns.mark_stale(needs_read, READ)


def _find_current_inputs(
    columns: NodeColumns, inputs_cache: DomainInputsCache, rows: npt.NDArray[np.int64] | slice
) -> npt.NDArray[np.int32]:
    """Returns, for each row, the interned code of its domain's current inputs."""
    domains, names = columns.column("domain", rows), columns.values["domain"].values
    codes = np.zeros(len(names), np.int32)
    for domain in np.flatnonzero(np.bincount(domains)).tolist():
        codes[domain] = columns.domain_inputs.code(inputs_cache.get(names[domain]))
    return codes.take(domains)


def _group_by(*keys: Column) -> tuple[Column, Column]:
    """Groups the positions at which all `keys` are equal.

    Returns the first position of each group, in ascending order, and the group number of each position.
    """
    order = np.lexsort(keys)
    is_first = np.arange(len(order)) == 0
    for key in keys:
        sorted_key = key[order]
        is_first[1:] |= sorted_key[1:] != sorted_key[:-1]
    examples, numbers = np.unique(order[is_first], return_inverse=True)
    groups = np.empty_like(order)
    groups[order] = numbers[np.cumsum(is_first) - 1]
    return examples, groups
