"""Updates rows for new measurements, link states and assignment progress, without reading nodes in full."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from controller.fleet.assignment.record import assignment_of, has_only_progressed, outline_of
from controller.fleet.twin.measurements import NodeChange
from controller.readmodel.columns import NodeColumns
from controller.readmodel.node_summary import NOT_BEFORE_REPORT, measured_fields, observed_fields
from federation.events.aspects import ACTUAL_STATE, LINK_STATE, NODE_ASSIGNMENT
from federation.events.identifiers import Aspect
from federation.state.scan import StateScan

#: The aspects that `observe_rows` can handle, and the kind of change that each represents.
CHANGE_BY_ASPECT: Final[Mapping[Aspect, NodeChange]] = {
    ACTUAL_STATE: NodeChange.MEASUREMENTS,
    LINK_STATE: NodeChange.FACTS,
    NODE_ASSIGNMENT: NodeChange.PROGRESS,
}

_READ_COLUMNS = ("domain", "present", "conflicted", "has_limits", "report_digest", "report_ms")


def observe_rows(
    columns: NodeColumns, facts: StateScan, subjects: list[str], change: NodeChange
) -> tuple[npt.NDArray[np.int64], list[str]]:
    """Updates the observed fields of the given nodes.

    Args:
        columns: The node table to update.
        facts: The replicated state to read.
        subjects: The nodes that have changed, as "nodes/ID".
        change: Any combination of a new report (MEASUREMENTS), link state (FACTS) and assignment progress (PROGRESS).

    Returns:
        The updated rows, and the subjects that need a full read instead.
    """
    has_report, has_steps = NodeChange.MEASUREMENTS in change, NodeChange.PROGRESS in change
    read_fields = measured_fields if change is NodeChange.MEASUREMENTS else observed_fields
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
            progress = _read_progress(columns, row, facts, domain, subject) if has_steps else {}
            fields = None if progress is None else read_fields(facts, domain, subject)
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


def _read_progress(
    columns: NodeColumns, row: int, facts: StateScan, domain: str, subject: str
) -> dict[str, Any] | None:
    """Returns the updated "steps" field, or None if the node's pinned revisions may have changed too."""
    before = columns.values["steps"].values[columns.column("steps").item(row)]
    after = outline_of(assignment_of(facts, domain, subject))
    return {"steps": after} if has_only_progressed(before, after) else None
