"""Per-domain node totals, updated incrementally as rows change. Domains are identified by their interned codes.

Enums, numbers and flags are stored in one matrix, so summing a thousand domains is a single NumPy call. Open-ended
values, such as versions and policies, use one counter per domain. Merging a thousand counters per request would be too
slow, so each group of domains that has been queried also maintains its own counters.
"""

from collections import Counter, OrderedDict
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any

import numpy as np
import numpy.typing as npt

from controller.fleet.twin.connectivity import PRESENT_MS
from controller.fleet.twin.last_known import DRIFT_PROBLEMS, LIMITED_STATUSES, REPORTED_STATUSES
from controller.readmodel.node_summary import NodeSummary

#: The enum fields to count, and how many values each has. Out-of-range values are counted as 0.
ENUMS: dict[str, int] = {
    "mode": 8,
    "phase": 9,
    "health": 5,
    "drift_state": 5,
    "drift_severity": 5,
    "kind": 6,
    "compliance": 5,
}

#: The fields that count a node's pending updates.
UPDATES = ("version_updates", "config_updates", "policy_updates")

#: Numbers and flags that are summed.
SUMMED = (
    *("drift_objects", "drift_waived", "drift_score", "unconfirmed", "conflicted"),
    *("rules", "violations", *UPDATES),
)

#: Open-ended fields, which are counted per distinct value.
DISTRIBUTIONS = ("release", "lifecycle_state", "target_versions", "governing_policy", "drift_score", "drift_kinds")

#: The fields behind `NodeSums.count_confirmed` and `NodeSums.count_limited`.
EVIDENCE_FIELDS = frozenset({*REPORTED_STATUSES, "unchanged_until_ms", "has_limits"})
_CONFIRMED_TOTALS = {status: f"confirmed_{status}" for status in REPORTED_STATUSES}
_LIMITED_TOTALS = {status: f"limited_{status}" for status in LIMITED_STATUSES}
_CURRENT_DRIFT_TOTALS: dict[int, str] = {state: f"current_drift_{state}" for state in DRIFT_PROBLEMS}
_EVIDENCE_TOTALS = (*_CONFIRMED_TOTALS.values(), *_LIMITED_TOTALS.values(), *_CURRENT_DRIFT_TOTALS.values())

#: All fields that the totals depend on.
COUNTED_FIELDS = frozenset({*ENUMS, *SUMMED, *DISTRIBUTIONS, *EVIDENCE_FIELDS})

#: Minimum number of domains for which group counters are cached. Smaller groups are cheap to sum.
MIN_GROUP_SIZE = 4

#: Capacity of the LRU cache of groups. A group is a subtree, so there is at most one per domain that has children.
MAX_GROUPS = 1_024

#: Counters by name of the distribution.
Distributions = dict[str, Counter[Any]]

#: Matrix layout: the width and first column of each field. Column 0 is the node count.
_SIZES = {**ENUMS, **dict.fromkeys((*SUMMED, *_EVIDENCE_TOTALS), 1)}
_STARTS = dict(zip(_SIZES, accumulate(_SIZES.values(), initial=1), strict=False))
_WIDTH = 1 + sum(_SIZES.values())


class NodeSums:
    """Totals for one or more domains. Read-only, and only valid until the next change."""

    __slots__ = ("_row", "distributions")

    def __init__(self, row: npt.NDArray[np.float64], distributions: Distributions) -> None:
        self._row = row
        self.distributions = distributions

    @property
    def nodes(self) -> int:
        """Number of nodes."""
        return int(self._row[0])

    def counts_by(self, enum: str) -> list[int]:
        """Returns the number of nodes for each value of an enum."""
        start = _STARTS[enum]
        return [int(count) for count in self._row[start : start + ENUMS[enum]]]

    def total(self, name: str) -> float:
        """Returns the sum of a field from `SUMMED`."""
        return float(self._row[_STARTS[name]])

    def count_confirmed(self, status: str) -> int:
        """Returns how many nodes have a good `status` (see `REPORTED_STATUSES`) that is current at their controller."""
        return int(self._row[_STARTS[_CONFIRMED_TOTALS[status]]])

    def count_current_drift(self, state: int) -> int:
        """Returns how many nodes have a `state` from `DRIFT_PROBLEMS` that is current at their controller."""
        return int(self.total(_CURRENT_DRIFT_TOTALS[state]))

    def count_limited(self, status: str) -> int:
        """Like `count_confirmed`, but only for the nodes whose `status` depends on value limits."""
        return int(self.total(_LIMITED_TOTALS[status])) if status in _LIMITED_TOTALS else 0


class Totals:
    """Totals for all domains. `change_count` is incremented on every update, so that callers can cache derived
    values."""

    def __init__(self) -> None:
        self.change_count = 0
        self._matrix = np.zeros((16, _WIDTH), np.float64)
        #: Number of changes in each domain.
        self._change_counts = np.zeros(16, np.int64)
        self._distributions: dict[int, Distributions] = {}
        self._groups: OrderedDict[tuple[int, ...], Distributions] = OrderedDict()
        #: For each domain, the counters of the groups that contain it.
        self._groups_by_domain: dict[int, list[Distributions]] = {}

    def count(self, domain: int, node: NodeSummary, delta: int) -> None:
        """Adds a node (`delta` is 1) or removes it (-1)."""
        self.change_count += 1
        self._grow(domain)
        self._change_counts[domain] += 1
        row = self._matrix[domain]
        row[0] += delta
        if node.unchanged_until_ms == PRESENT_MS:
            for name, status in REPORTED_STATUSES.items():
                if getattr(node, name) == status.good:
                    row[_STARTS[_CONFIRMED_TOTALS[name]]] += delta
                    if node.has_limits and name in _LIMITED_TOTALS:
                        row[_STARTS[_LIMITED_TOTALS[name]]] += delta
            if node.drift_state in _CURRENT_DRIFT_TOTALS:
                row[_STARTS[_CURRENT_DRIFT_TOTALS[node.drift_state]]] += delta
        for name, size in ENUMS.items():
            value = getattr(node, name)
            row[_STARTS[name] + (value if value < size else 0)] += delta
        for name in SUMMED:
            value = getattr(node, name)
            if value:
                row[_STARTS[name]] += delta * value
        for name in DISTRIBUTIONS:
            self._add(domain, name, getattr(node, name), delta)

    def count_many(
        self,
        domains: npt.NDArray[np.int32],
        values: Mapping[str, npt.NDArray[Any]],
        interned_values: Mapping[str, Sequence[Any]],
        delta: int,
        *,
        count_nodes: bool,
    ) -> None:
        """Adds the field values of many nodes to the totals, or subtracts them.

        Args:
            domains: The domain code of each node.
            values: One array per field. Must contain either all or none of `EVIDENCE_FIELDS`.
            interned_values: The lookup tables for the fields whose arrays contain interned codes.
            delta: 1 to add, or -1 to subtract.
            count_nodes: True if entire nodes are added or removed, so that the node count changes too.
        """
        if not len(domains):
            return
        self.change_count += 1
        self._grow(int(domains.max()))
        self._change_counts[domains] += 1  # Increments once per distinct domain.
        matrix, rows = self._matrix.reshape(-1), domains.astype(np.int64) * _WIDTH
        if count_nodes:
            np.add.at(matrix, rows, float(delta))  # An integer operand is much slower.
        if "unchanged_until_ms" in values:
            is_current = values["unchanged_until_ms"] == PRESENT_MS
            for name, status in REPORTED_STATUSES.items():
                is_good = is_current & (values[name] == status.good)
                np.add.at(matrix, rows[is_good] + _STARTS[_CONFIRMED_TOTALS[name]], float(delta))
                if name in _LIMITED_TOTALS:
                    limited_rows = rows[is_good & values["has_limits"]]
                    np.add.at(matrix, limited_rows + _STARTS[_LIMITED_TOTALS[name]], float(delta))
            for state, name in _CURRENT_DRIFT_TOTALS.items():
                np.add.at(matrix, rows[is_current & (values["drift_state"] == state)] + _STARTS[name], float(delta))
        for name, array in values.items():
            if name in ENUMS:
                offsets = np.where(array < ENUMS[name], array, 0).astype(np.int64)
                np.add.at(matrix, rows + _STARTS[name] + offsets, float(delta))
            if name in SUMMED:
                np.add.at(matrix, rows + _STARTS[name], delta * array.astype(np.float64))
            if name in DISTRIBUTIONS:
                self._update_distribution(name, domains, array, interned_values.get(name), delta)

    def _update_distribution(
        self,
        name: str,
        domains: npt.NDArray[np.int32],
        array: npt.NDArray[Any],
        interned_values: Sequence[Any] | None,
        delta: int,
    ) -> None:
        codes = array
        if interned_values is None:
            distinct_values, codes = np.unique(array, return_inverse=True)
            interned_values = distinct_values.tolist()
        pairs, counts = np.unique(domains * np.int64(len(interned_values)) + codes, return_counts=True)
        for pair, count in zip(pairs.tolist(), counts.tolist(), strict=True):
            domain, code = divmod(pair, len(interned_values))
            self._add(domain, name, interned_values[code], delta * count)

    def _grow(self, domain: int) -> None:
        if domain >= len(self._matrix):
            added_rows = max(domain + 1 - len(self._matrix), len(self._matrix))
            self._matrix = np.pad(self._matrix, ((0, added_rows), (0, 0)))
            self._change_counts = np.pad(self._change_counts, (0, added_rows))

    def _add(self, domain: int, name: str, value: Any, delta: int) -> None:
        """Counts a value in its domain and in all groups that contain the domain."""
        distribution = self._distributions.get(domain)
        if distribution is None:
            distribution = self._distributions[domain] = _new_distributions()
        for counters in (distribution, *self._groups_by_domain.get(domain, ())):
            counter = counters[name]
            new_count = counter[value] + delta
            if new_count:
                counter[value] = new_count
            else:
                del counter[value]

    def aggregate(self, domains: Sequence[int]) -> NodeSums:
        """Returns the combined totals for the given domain codes."""
        codes = tuple(code for code in domains if code < len(self._matrix))
        if len(codes) < MIN_GROUP_SIZE:
            return NodeSums(self._sum_rows(codes), self._sum_distributions(codes))
        cached = self._groups.get(codes)
        if cached is None:
            cached = self._create_group(codes)
        self._groups.move_to_end(codes)
        return NodeSums(self._sum_rows(codes), cached)

    def aggregate_part(self, domains: Sequence[int], subtree: Sequence[int]) -> NodeSums:
        """Like `aggregate`, for a part of `subtree` whose members change too often to cache it as a group.

        A large part, such as the healthy zones of a region, is computed by subtracting the rest from the subtree.
        """
        sums, rest = self.aggregate_numeric(domains), list(set(subtree).difference(domains))
        if len(rest) < len(domains):
            whole, excess = self.aggregate(subtree).distributions, self._sum_distributions(rest)
            sums.distributions = {name: whole[name] - excess[name] for name in DISTRIBUTIONS}
        else:
            sums.distributions = self._sum_distributions(domains)
        return sums

    def count_by_domain(self, enum: str, *values: int) -> npt.NDArray[np.float64]:
        """Returns, by domain code, how many nodes have one of `values` in an enum. Trailing zeros may be missing."""
        columns = [_STARTS[enum] + value for value in values]
        counts: npt.NDArray[np.float64] = self._matrix[:, columns].sum(axis=1)
        return counts

    def count_unconfirmed_by_domain(self, status: str) -> npt.NDArray[np.float64]:
        """Like `count_by_domain`, for the nodes that `NodeSums.count_confirmed` does not count."""
        return self._matrix[:, 0] - self._matrix[:, _STARTS[_CONFIRMED_TOTALS[status]]]

    def change_count_in(self, domains: Sequence[int]) -> int:
        """Returns a counter that increases whenever the totals of any of the given domains change."""
        return int(self._change_counts[[code for code in domains if code < len(self._change_counts)]].sum())

    def aggregate_numeric(self, domains: Sequence[int]) -> NodeSums:
        """Like `aggregate`, but omits the distributions and caches nothing. Use this for ad hoc groups of domains."""
        return NodeSums(self._sum_rows([code for code in domains if code < len(self._matrix)]), _new_distributions())

    def clear_groups(self) -> None:
        """Drops all cached groups. Call this when the domain tree changes."""
        self._groups.clear()
        self._groups_by_domain.clear()

    def _sum_rows(self, codes: Sequence[int]) -> npt.NDArray[np.float64]:
        row: npt.NDArray[np.float64] = self._matrix[list(codes)].sum(axis=0)
        return row

    def _create_group(self, codes: tuple[int, ...]) -> Distributions:
        if len(self._groups) == MAX_GROUPS:
            evicted_codes, evicted = self._groups.popitem(last=False)
            for code in evicted_codes:
                self._groups_by_domain[code] = [group for group in self._groups_by_domain[code] if group is not evicted]
        sums = self._groups[codes] = self._sum_distributions(codes)
        for code in codes:
            self._groups_by_domain.setdefault(code, []).append(sums)
        return sums

    def _sum_distributions(self, codes: Sequence[int]) -> Distributions:
        merged = _new_distributions()
        for code in codes:
            for name, counter in self._distributions.get(code, {}).items():
                merged[name].update(counter)
        return merged


def _new_distributions() -> Distributions:
    return {name: Counter() for name in DISTRIBUTIONS}
