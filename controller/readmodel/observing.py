"""Brings rows up to date after new measurements or link states, without reading the whole nodes."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from controller.fleet.twin.measurements import Change
from controller.readmodel.columns import NodeColumns
from controller.readmodel.node_summary import NOT_BEFORE_REPORT, measured_fields, observed_fields
from federation.state.scan import Scan

_READ_COLUMNS = ("domain", "present", "conflicted", "has_limits", "report_digest", "report_ms")


def observe_rows(
    columns: NodeColumns, facts: Scan, subjects: list[str], change: Change
) -> tuple[npt.NDArray[np.int64], list[str]]:
    """Updates the rows of nodes that have a new report (MEASUREMENTS), a new link state (FACTS), or both. Returns these
    rows, and the nodes that must be read in full instead.
    """
    has_report, has_link = Change.MEASUREMENTS in change, Change.FACTS in change
    fields_of = observed_fields if has_link else measured_fields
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
            fields = fields_of(facts, domains[codes[row]], subject)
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
