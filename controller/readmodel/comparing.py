"""Recomputes drift after a policy change, reading only one node from each group of equivalent nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from controller.readmodel.columns import NodeColumns
from controller.readmodel.drift_cache import DomainInputsCache, DriftCacheKey
from controller.readmodel.summariser import Summarizer


class CompareResult(NamedTuple):
    """The result of `compare_rows`."""

    #: The rows whose drift comparison was refreshed.
    rows: npt.NDArray[np.int64]
    #: The nodes ("nodes/{id}") whose rows changed.
    changed: list[str]
    #: How many nodes were read.
    reads: int


def compare_rows(
    columns: NodeColumns,
    summariser: Summarizer,
    rows: npt.NDArray[np.int64],
    read: Callable[[Iterable[str]], list[str]],
    max_reads: int,
) -> CompareResult:
    """Refreshes the drift comparison of the given rows.

    Args:
        columns: The node table to update.
        summariser: Provides the comparison cache and the domain inputs.
        rows: The rows to refresh.
        read: Reads nodes in full, which also fills the cache, and returns the subjects that changed.
        max_reads: The maximum number of nodes to read. Rows that would need further reads remain stale.
    """
    changed: list[str] = []
    results, members, domain_inputs = [], [], []
    reads = 0
    for (cache_key, code), group in _group_by_cache_key(
        columns, summariser.domain_inputs, rows
    ).items():
        comparison = summariser.comparisons.get(cache_key)
        if comparison is None and reads < max_reads:
            reads += 1
            changed += read(columns.subjects(np.array(group[:1])))
            comparison = summariser.comparisons.get(cache_key)
            if comparison is None:
                columns.read_again(np.array(group[1:], np.int64))
        if comparison is not None:
            results.append(comparison)
            members.append(group)
            domain_inputs.append(code)
    compared_rows = np.array([row for group in members for row in group], np.int64)
    if results:
        result_indexes = np.repeat(np.arange(len(results)), [len(group) for group in members])
        codes = np.array(domain_inputs, np.int32)[result_indexes]
        changed += columns.subjects(
            columns.put_comparisons(compared_rows, result_indexes, results, codes)
        )
    return CompareResult(compared_rows, changed, reads)


def _group_by_cache_key(
    columns: NodeColumns, inputs_cache: DomainInputsCache, rows: npt.NDArray[np.int64]
) -> dict[tuple[DriftCacheKey, int], list[int]]:
    """Groups rows by drift cache key and by the interned code of their domain inputs."""
    domains, tags = columns.values["domain"].values, columns.values["tags"].values
    domain_inputs = {
        domain: (current := inputs_cache.of(domains[domain]), columns.domain_inputs.code(current))
        for domain in np.unique(columns.column("domain", rows)).tolist()
    }
    groups: dict[tuple[DriftCacheKey, int], list[int]] = {}
    for row, domain, inputs, tags_code in zip(
        rows.tolist(),
        *(columns.column(name, rows).tolist() for name in ("domain", "inputs", "tags")),
        strict=True,
    ):
        current, code = domain_inputs[domain]
        key = inputs_cache.cache_key(current, inputs, tags[tags_code]), code
        groups.setdefault(key, []).append(row)
    return groups
