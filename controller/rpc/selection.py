"""Selects nodes by a request's `node_filter` and `as_of_time`. Shared by all projections."""

import asyncio
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from controller.fleet.state_view import StateView
from controller.fleet.twin.freshness import Freshness
from controller.readmodel.columns import NodeColumns
from controller.readmodel.filter import Filter, Mask, compile_filter
from controller.readmodel.filter_checks import check_filter_values
from controller.readmodel.snapshot import ALL_ROWS, Snapshot
from controller.readmodel.subset import ROWS_PER_SLICE
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.rpc.history import compute_past_freshness, parse_as_of_time_ms, read_past_columns
from controller.rpc.scopes import is_historical_request
from federation.errors import InvalidWrite


class NodeSelection(NamedTuple):
    """The selected rows of the node index, with the state at the requested time. `mask` excludes rows added later."""

    state_view: StateView
    freshness: Freshness
    columns: NodeColumns
    mask: Mask

    def has(self, subject: str) -> bool:
        """Returns whether a node ("nodes/{id}") is selected."""
        row = self.columns.ids.find_row(subject.partition("/")[2])
        return row is not None and row < len(self.mask) and bool(self.mask[row])

    async def subjects(self) -> set[str]:
        """Returns the selected nodes, as "nodes/{id}"."""
        rows, subjects = np.flatnonzero(self.mask), set[str]()
        for start in range(0, len(rows), ROWS_PER_SLICE):
            subjects.update(self.columns.subjects(rows[start : start + ROWS_PER_SLICE]))
            await asyncio.sleep(0)
        return subjects


async def select_nodes(replica: Replica, request: Any, domains: Sequence[str]) -> NodeSelection:
    """Returns the nodes in `domains` that match a request. The caller must have authorized access to the domains.

    Raises `InvalidWrite` for an invalid filter. A historical request can also raise the errors of `read_past_columns`.
    """
    matches = compile_node_filter(request)
    state_view: StateView
    if is_historical_request(request):
        time_ms = parse_as_of_time_ms(request)
        view, columns = await read_past_columns(replica, domains, time_ms)
        state_view, freshness = view, compute_past_freshness(replica, view, time_ms)
    else:
        await replica.nodes.catch_up()
        state_view, freshness, columns = replica.state, get_current_freshness(replica), replica.nodes.columns
    mask = columns.in_domains(set(domains))
    if matches is not None:
        mask &= matches(Snapshot.from_freshness(columns, freshness, domains), ALL_ROWS)
    return NodeSelection(state_view, freshness, columns, mask)


def compile_node_filter(request: Any, field: str = "node_filter") -> Filter | None:
    """Compiles the node filter in a request's `field`, or returns None if there is none. Raises `InvalidWrite`."""
    text = getattr(request, field, "")
    try:
        check_filter_values(text)
        return compile_filter(text) if text else None
    except InvalidWrite as error:
        raise InvalidWrite(str(error), field=field) from error
