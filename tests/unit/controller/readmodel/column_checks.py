"""Reads all columns, and checks their totals."""

from __future__ import annotations

from collections import Counter
from typing import Any

from controller.readmodel.columns import NodeColumns
from controller.readmodel.node_summary import NodeSummary
from controller.readmodel.totals import DISTRIBUTIONS, ENUMS, SUMMED
from tests.unit.controller.readmodel.fleets import DOMAINS


def contents(columns: NodeColumns) -> dict[str, NodeSummary | None]:
    return {columns.ids.id_of(row): columns.summary(row) for row in columns.rows()}


def check_totals(columns: NodeColumns) -> None:
    """Sums kept in step are those counted from the rows."""
    for domains in (*((d,) for d in DOMAINS), DOMAINS):
        codes = [columns.values["domain"].existing_code(domain) for domain in domains]
        sums = columns.totals.of([code for code in codes if code])
        held = [s for s in contents(columns).values() if s is not None and s.domain in domains]
        assert sums.nodes == len(held)
        for name in ENUMS:
            counts: Counter[Any] = Counter(getattr(summary, name) for summary in held)
            assert {v: n for v, n in enumerate(sums.by(name)) if n} == counts
        for name in SUMMED:
            assert sums.total(name) == sum(getattr(summary, name) for summary in held)
        for name in DISTRIBUTIONS:
            assert sums.distributions[name] == Counter(getattr(s, name) for s in held)
