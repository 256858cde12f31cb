"""Stores the members of group items in arrays, so that a problem on a million nodes creates no object per node."""

from typing import Final, NamedTuple

import numpy as np

from controller.features.attention.node_check import Times
from controller.readmodel.columns import Column, Interner, NodeColumns
from controller.readmodel.ids import GROWTH_FRACTION
from controller.readmodel.row_groups import Rows, split_rows

_NO_ROWS: Final[Rows] = np.zeros(0, np.int64)


class PackedCondition(NamedTuple):
    """One node's entry in `PackedConditions`."""

    domain: str
    severity: int
    since_ms: int


class PackedConditions:
    """The conditions of one kind, indexed by node row. A condition takes 21 bytes. Row arguments must be sorted.

    Args:
        columns: The node table.
        source_prefix: Identifies the node check that finds the conditions (see `NodeCheck.source_prefix`).
        keeps_first_time: Whether a condition keeps the earliest start time that it was stored with.
    """

    def __init__(self, columns: NodeColumns, source_prefix: str, *, keeps_first_time: bool) -> None:
        self.source_prefix = source_prefix
        self._columns = columns
        self._keeps_first_time = keeps_first_time
        self._domains = Interner("")
        #: The code of each condition's domain, or 0 for a node without a condition.
        self._domain_codes = np.zeros(0, np.int32)
        self._severities = np.zeros(0, np.uint8)
        self._since_ms = np.zeros(0, np.int64)
        self._rows_by_domain: dict[str, Rows] = {}

    def put(self, rows: Rows, severities: Column, since_ms: Times) -> set[str]:
        """Stores a condition for each row, in the node's current domain. Returns the domains that have changed."""
        self._grow()
        codes = self._encode_domains(rows)
        is_new = self._domain_codes[rows] != codes
        if self._keeps_first_time:
            since_ms = np.where(is_new, since_ms, np.minimum(since_ms, self._since_ms[rows]))
        is_changed = is_new | (self._severities[rows] != severities) | (self._since_ms[rows] != since_ms)
        former_domains = self.drop(rows[is_new])
        self._domain_codes[rows] = codes
        self._severities[rows], self._since_ms[rows] = severities, since_ms
        for added in split_rows(rows[is_new], codes[is_new]):
            domain = self._get_domain(added[0])
            members = self.get_rows(domain)
            self._rows_by_domain[domain] = np.insert(members, members.searchsorted(added), added)
        changed_codes = np.unique(codes[is_changed]).tolist()
        return former_domains.union(self._domains.values[code] for code in changed_codes)

    def drop(self, rows: Rows) -> set[str]:
        """Removes the conditions of `rows`, if they have any. Returns the domains that have changed."""
        self._grow()
        rows, domains = rows[self._domain_codes[rows] != 0], set()
        for removed in split_rows(rows, self._domain_codes[rows]):
            domains.add(domain := self._get_domain(removed[0]))
            members = self.get_rows(domain)
            self._rows_by_domain[domain] = np.delete(members, members.searchsorted(removed))
        self._domain_codes[rows] = 0
        return domains

    def get(self, row: int) -> PackedCondition | None:
        """Returns a node's condition, or None if it has none."""
        if row >= len(self._domain_codes) or not (domain := self._get_domain(row)):
            return None
        return PackedCondition(domain, self._severities.item(row), self._since_ms.item(row))

    def get_rows(self, domain: str) -> Rows:
        """Returns the sorted rows that have a condition in a domain. Do not modify the result."""
        return self._rows_by_domain.get(domain, _NO_ROWS)

    def find_max_severity(self, domain: str) -> int:
        """Returns the highest severity in a domain, or 0 if it has no conditions."""
        return int(self._severities[self.get_rows(domain)].max(initial=0))

    def find_oldest(self, domain: str, limit: int) -> list[tuple[int, str]]:
        """Returns the `limit` smallest (start time, subject) pairs in a domain, in no particular order."""
        rows = self.get_rows(domain)
        if len(rows) > limit:
            since_ms = self._since_ms[rows]
            cutoff_ms = np.partition(since_ms, limit - 1)[limit - 1]
            older, tied = rows[since_ms < cutoff_ms], rows[since_ms == cutoff_ms]
            by_id = np.argsort(self._columns.ids.column(tied), kind="stable")
            rows = np.concatenate([older, tied[by_id[: limit - len(older)]]])
        return list(zip(self._since_ms[rows].tolist(), self._columns.subjects(rows), strict=True))

    def _get_domain(self, row: int) -> str:
        return self._domains.values[int(self._domain_codes[row])]

    def _encode_domains(self, rows: Rows) -> Column:
        names = self._columns.values["domain"].values
        codes, indexes = np.unique(self._columns.column("domain", rows), return_inverse=True)
        own_codes = [self._domains.code(names[code]) for code in codes.tolist()]
        return np.array(own_codes, np.int32)[indexes]

    def _grow(self) -> None:
        if (missing_rows := len(self._columns) - len(self._since_ms)) > 0:
            padding = (0, max(missing_rows, int(len(self._since_ms) * GROWTH_FRACTION)))
            self._domain_codes = np.pad(self._domain_codes, padding)
            self._severities = np.pad(self._severities, padding)
            self._since_ms = np.pad(self._since_ms, padding)
