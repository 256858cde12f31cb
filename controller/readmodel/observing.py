"""Brings rows up to date after measurements, link states or the progress of steps, without reading whole nodes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from controller.fleet.assignment.record import assignment_of, has_only_progressed, outline_of
from controller.fleet.twin.measurements import Change
from controller.readmodel.columns import NodeColumns
from controller.readmodel.node_summary import NOT_BEFORE_REPORT, measured_fields, observed_fields
from federation.events.aspects import ACTUAL_STATE, LINK_STATE, NODE_ASSIGNMENT
from federation.events.identifiers import Aspect
from federation.state.scan import StateScan

#: The aspects for which `observe_rows` may be enough.
CHANGE_OF: Final[Mapping[Aspect, Change]] = {
    ACTUAL_STATE: Change.MEASUREMENTS,
    LINK_STATE: Change.FACTS,
    NODE_ASSIGNMENT: Change.PROGRESS,
}

_READ_COLUMNS = ("domain", "present", "conflicted", "has_limits", "report_digest", "report_ms")


def observe_rows(
    columns: NodeColumns, facts: StateScan, subjects: list[str], change: Change
) -> tuple[npt.NDArray[np.int64], list[str]]:
    """Updates the rows of nodes that have a new report (MEASUREMENTS), a new link state (FACTS), new steps
    (PROGRESS), or several of these. Returns these rows, and the nodes that must be read in full instead.
    """
    has_report, has_steps = Change.MEASUREMENTS in change, Change.PROGRESS in change
    fields_of = measured_fields if change is Change.MEASUREMENTS else observed_fields
    domains = columns.values["domain"].values
    codes, present, conflicted, has_limits, digests, report_ms = map(columns.column, _READ_COLUMNS)
    updated: dict[int, dict[str, Any]] = {}
    to_read = []
    for subject in subjects:
        row = columns.ids.row_of(subject.partition("/")[2])
        if row is None or not present[row] or conflicted[row] or (has_report and has_limits[row]):
            to_read.append(subject)
            continue
        try:
            domain = domains[codes[row]]
            progress = _progress(columns, row, facts, domain, subject) if has_steps else {}
            fields = None if progress is None else fields_of(facts, domain, subject)
            if fields and progress:
                fields |= progress
        except Exception:  # noqa: BLE001 the full read meets it again, and logs it
            fields = None
        if (
            fields
            and fields["report_digest"] == digests.item(row)
            and fields["report_ms"] >= report_ms.item(row)
        ):
            updated[row] = fields
        else:
            to_read.append(subject)
    rows = np.array(list(updated), np.int64)
    if updated:
        columns.put_fields(rows, list(updated.values()))
        for name in NOT_BEFORE_REPORT:
            column = columns.column(name)
            column[rows] = np.maximum(column[rows], report_ms[rows])
    return rows, to_read


def _progress(
    columns: NodeColumns, row: int, facts: StateScan, domain: str, subject: str
) -> dict[str, Any] | None:
    """Returns the field of a node's steps, or None if its pins may have changed."""
    before = columns.values["steps"].values[columns.column("steps").item(row)]
    after = outline_of(assignment_of(facts, domain, subject))
    return {"steps": after} if has_only_progressed(before, after) else None
