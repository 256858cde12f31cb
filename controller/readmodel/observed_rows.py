"""Refreshes rows after a report, a link change or rollout progress, without summarizing the nodes again.

This shortcut applies only while a node's `report_digest` stays the same (see `node_summary.py`). A report with a state
change or a crossed limit has a different digest, and the node is then read in full.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import numpy.typing as npt

from controller.fleet.assignment.record import (
    has_only_progressed,
    needs_reassignment,
    read_assignment,
    serialize_outline,
)
from controller.fleet.held_reports import may_hold_reports
from controller.fleet.twin.measurements import NodeChange
from controller.fleet.twin.value_limits import DomainLimits
from controller.readmodel.columns import NodeColumns
from controller.readmodel.drift_cache import UNCACHEABLE, DomainInputsCache
from controller.readmodel.node_summary import NOT_BEFORE_REPORT, measured_fields, observed_fields
from federation.events.aspects import ACTUAL_STATE
from federation.state.scan import StateScan
from federation.state.state import FederationState

#: Summary fields by name.
_Fields = dict[str, Any]


def observe_rows(
    columns: NodeColumns,
    state: FederationState,
    domain_inputs: DomainInputsCache,
    subjects: Sequence[str],
    change: NodeChange,
) -> tuple[npt.NDArray[np.int64], list[str]]:
    """Refreshes the measurement, link state and rollout progress fields of the given nodes.

    Args:
        columns: The node table to update.
        state: The replicated state to read. Evicted nodes stay evicted.
        domain_inputs: Provides the value limits.
        subjects: The nodes that have changed, as "nodes/ID".
        change: Any combination of a new report (MEASUREMENTS), link state (Records) and assignment progress (PROGRESS).

    Returns:
        The updated rows, and the nodes that need a full read instead.
    """
    digests, report_ms = columns.column("report_digest"), columns.column("report_ms")
    fields_by_row: dict[int, _Fields] = {}
    to_read = dict.fromkeys(subjects)
    for domain, nodes in _find_eligible_rows(columns, subjects, change).items():
        # After an error, the remaining nodes are read in full, which isolates and logs it.
        with suppress(Exception):
            limits = domain_inputs.get_limits(domain)
            for subject, fields in (
                _read_reports(state, domain, nodes, limits)
                if change is NodeChange.MEASUREMENTS and not may_hold_reports(state, domain)
                else _read_nodes(columns, StateScan(state, nodes), domain, nodes, limits, change)
            ):
                row = nodes[subject]
                is_same_state = fields["report_digest"] == digests.item(row)
                if is_same_state and fields["report_ms"] >= report_ms.item(row):
                    fields_by_row[row] = fields
                    del to_read[subject]
    rows = np.array(list(fields_by_row), np.int64)
    if fields_by_row:
        columns.put_fields(rows, list(fields_by_row.values()))
        for name in NOT_BEFORE_REPORT:
            column = columns.column(name)
            column[rows] = np.maximum(column[rows], report_ms[rows])
    return rows, list(to_read)


def _find_eligible_rows(columns: NodeColumns, subjects: Sequence[str], change: NodeChange) -> dict[str, dict[str, int]]:
    """Returns the rows that may not need a full read, by domain and subject."""
    found = (columns.ids.find_row(subject.partition("/")[2]) for subject in subjects)
    rows = np.array([row for row in found if row is not None], np.int64)
    is_eligible = columns.column("present", rows) & ~columns.column("conflicted", rows)
    if NodeChange.MEASUREMENTS in change:
        # A waiver can cover one particular value outside a limit, which the digest does not reveal.
        may_have_waiver = columns.column("inputs", rows) == UNCACHEABLE
        violates = (columns.column("violations", rows) | columns.column("drift_waived", rows)) > 0
        is_eligible &= ~(columns.column("has_limits", rows) & may_have_waiver & violates)
    rows, domains = rows[is_eligible], columns.values["domain"].values
    by_domain: dict[str, dict[str, int]] = defaultdict(dict)
    for code, subject, row in zip(
        columns.column("domain", rows).tolist(), columns.subjects(rows), rows.tolist(), strict=True
    ):
        by_domain[domains[code]][subject] = row
    return by_domain


def _read_reports(
    state: FederationState, domain: str, nodes: Mapping[str, int], limits: DomainLimits
) -> Iterator[tuple[str, _Fields]]:
    """Yields the measured fields of the nodes that have exactly one report."""
    reports = state.table.peek_cold_reports(domain, nodes)
    for subject in nodes:
        aspects = state.table.get_if_hot(domain, subject)
        if aspects and len(siblings := aspects.get(ACTUAL_STATE, ())) == 1:
            reports[subject] = siblings[0]
    for subject, report in reports.items():
        yield subject, measured_fields(state, domain, subject, report, limits)


def _read_nodes(
    columns: NodeColumns,
    state_view: StateScan,
    domain: str,
    nodes: Mapping[str, int],
    limits: DomainLimits,
    change: NodeChange,
) -> Iterator[tuple[str, _Fields]]:
    """Yields the observed fields and rollout progress of the nodes that have no concurrent writes or new pins."""
    has_steps = NodeChange.PROGRESS in change
    for subject, row in nodes.items():
        progress = _read_progress(columns, row, state_view, domain, subject) if has_steps else {}
        if progress is not None and (fields := observed_fields(state_view, domain, subject, limits)):
            yield subject, fields | progress


def _read_progress(columns: NodeColumns, row: int, state_view: StateScan, domain: str, subject: str) -> _Fields | None:
    """Returns the updated "steps" field, or None if the node's pins or recorded tags may have changed too."""

    def get_old(column: str) -> Any:
        return columns.values[column].values[columns.column(column).item(row)]

    record = read_assignment(state_view, domain, subject)
    if record.HasField("tags") and (
        tuple(record.tags.values) != get_old("tags") or needs_reassignment(get_old("policy_statuses"))
    ):
        return None
    old_outline, new_outline = get_old("steps"), serialize_outline(record)
    return {"steps": new_outline} if has_only_progressed(old_outline, new_outline) else None
