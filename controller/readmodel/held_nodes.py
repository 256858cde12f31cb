"""Finds the nodes that are or may be held after a restore (`controller/fleet/assignment/restore_holds.py`)."""

from collections import defaultdict

import numpy as np

from controller.readmodel.column_types import NEVER
from controller.readmodel.columns import Column, NodeColumns
from controller.readmodel.row_groups import Rows, split_rows
from federation.events.clock import hlc_to_ms
from federation.events.incarnations import FIRST_INCARNATION, get_start_time_ms
from federation.state.state import FederationState
from souverix.internal.v1.assignment_pb2 import NodePolicyStatuses


def select_held_rows(columns: NodeColumns, rows: Rows) -> Rows:
    """Returns those of `rows` whose node has a held component."""
    is_held = np.array([bool(_parse_changes(value)) for value in columns.values["policy_statuses"].values], np.bool_)
    return rows[is_held[columns.column("policy_statuses", rows)]]


def group_by_held_changes(columns: NodeColumns, rows: Rows) -> dict[str, list[int]]:
    """Groups the rows of held nodes by the description of what lifting the hold would change, largest group first."""
    groups = defaultdict[str, list[int]](list)
    for group in split_rows(rows, columns.column("policy_statuses", rows)):
        groups[_parse_changes(columns.get_value("policy_statuses", group[0]))] += group.tolist()
    return dict(sorted(groups.items(), key=lambda group: (-len(group[1]), group[0])))


def has_report_from_before_loss(state: FederationState, columns: NodeColumns, rows: Rows) -> Column:
    """Returns a mask over `rows` of the nodes whose last report is unconfirmed since their controller lost writes.

    Such a node may run anything, and may be held when it reports. An unchanged node confirms its report by connecting.
    """
    domain_codes, until_ms = columns.column("domain", rows), columns.column("unchanged_until_ms", rows)
    codes, positions = np.unique(domain_codes, return_inverse=True)
    domains = columns.values["domain"].values
    loss_ms = np.array([_find_loss_ms(state, domains[code]) for code in codes.tolist()], np.int64)
    is_outdated: Column = (until_ms != NEVER) & (until_ms < loss_ms[positions])
    return is_outdated


def _find_loss_ms(state: FederationState, domain: str) -> int:
    """Returns the time of the last known loss of a domain's controller, in milliseconds since the epoch, or 0."""
    incarnations = {
        stream.origin.incarnation
        for controller in state.authority.controllers_on_path(domain)[:1]
        for stream in state.stream_directory.list_written_by(controller)
    }
    # A time in the future is from a wrong clock, and would outdate every report.
    times_ms = map(get_start_time_ms, incarnations - {FIRST_INCARNATION})
    return max((time_ms for time_ms in times_ms if time_ms <= hlc_to_ms(state.clock)), default=0)


def _parse_changes(policy_statuses: bytes) -> str:
    return NodePolicyStatuses.FromString(policy_statuses).held_changes
