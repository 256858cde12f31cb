"""Compares rows with changed policies. Of each group of equal nodes, only one is read."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from controller.readmodel.columns import NodeColumns
from controller.readmodel.drift_cache import DomainInputsCache, DriftCacheKey
from controller.readmodel.summariser import Summariser


class Compared(NamedTuple):
    """What `compare_rows` has done."""

    #: The rows that got a comparison.
    rows: npt.NDArray[np.int64]
    #: The nodes ("nodes/{id}") whose rows changed.
    changed: list[str]
    #: How many nodes were read.
    reads: int


def compare_rows(
    columns: NodeColumns,
    summariser: Summariser,
    rows: npt.NDArray[np.int64],
    read: Callable[[Iterable[str]], list[str]],
    max_reads: int,
) -> Compared:
    """Gives rows their present comparisons. Rows that would need more than `max_reads` reads stay as they are. `read`
    reads nodes into their rows, and returns those that changed.
    """
    changed: list[str] = []
    results, members, domain_inputs = [], [], []
    reads = 0
    for (cache_key, code), group in _groups(columns, summariser.domain_inputs, rows).items():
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
    compared = np.array([row for group in members for row in group], np.int64)
    if results:
        which = np.repeat(np.arange(len(results)), [len(group) for group in members])
        codes = np.array(domain_inputs, np.int32)[which]
        changed += columns.subjects(columns.put_comparisons(compared, which, results, codes))
    return Compared(compared, changed, reads)


def _groups(
    columns: NodeColumns, inputs_cache: DomainInputsCache, rows: npt.NDArray[np.int64]
) -> dict[tuple[DriftCacheKey, int], list[int]]:
    """Groups rows by what their comparison depends on, and by the code of their domain's inputs."""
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
