"""Nodes that reconnect with a backlog: their progress."""

from __future__ import annotations

import time
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.output.table import Minor
from souverix.cli.requests import fill
from souverix.cli.results import Columns, cells, columns_of, present_rows
from souverix.cli.session import Session
from souverix.formatting import counted, format_duration
from souverix.settings.options import option
from souverix.v1 import node_pb2, reconnect_pb2


def _done(replay: reconnect_pb2.Reconnect) -> int:
    return max(replay.reports_staged, replay.reports_applied)


def _percent(replay: reconnect_pb2.Reconnect) -> str:
    total = replay.reports_total
    return f"{min(100, 100 * _done(replay) // total)} %" if total else ""


def _remaining(replay: reconnect_pb2.Reconnect) -> str:
    if not replay.HasField("estimated_end_time"):
        return ""
    return format_duration(max(0.0, replay.estimated_end_time.seconds - time.time()))


COLUMNS: Columns = {
    **columns_of("node", "domain", "state"),
    Minor("STARTED"): "start_time",
    "DONE": lambda replay: str(_done(replay)),
    "TOTAL": "reports_total",
    "PERCENT": _percent,
    Minor("RATE"): lambda replay: (
        f"{replay.rate_per_s:.4g}/s" if replay.HasField("rate_per_s") else ""
    ),
    "REMAINING": _remaining,
    Minor("ELAPSED"): "elapsed",
    "DRIFT": "drift_objects",
    "REASON": "reason",
}

# Interval between two polls of a watch, in seconds.
POLL_INTERVAL_S = 1.0


@verbs.get.command("reconnects")
@click.argument("node", metavar="[NODE]", default="")
@options.scope_options
@option("--running", "Leave out finished ones.", "running_only")
@listing.options(node_pb2.ListReconnectsRequest, watch=True)
def get_reconnects(session: Session, watch: bool, limit: int, **given: Any) -> None:
    """Show nodes that reconnect with a backlog, and the newest finished ones.

    Ask the controller to which the nodes connect; only this one knows the progress. DONE counts the reports that have
    arrived. They take effect after all of them have been verified.

    \b
    souverixctl get reconnects
    souverixctl get reconnects a1-gw-1 --watch
    souverixctl get reconnects --domain edge-zone-a1 --running
    """
    request = node_pb2.ListReconnectsRequest()
    fill(request, given)

    def fetch(limit: int) -> node_pb2.ListReconnectsResponse:
        # This request always includes the domains below.
        is_alone = request.domain and not given["include_subtree"]
        keep = (lambda each: each.domain == request.domain) if is_alone else None
        return listing.fetch_list(session, request, limit, keep)

    last_progress: dict[str, tuple[int, int, int]] = {}
    write = session.output.open_table(tuple(COLUMNS))
    while watch:
        rows = []
        for each in fetch(0).reconnects:
            progress = (each.state, each.reports_staged, each.reports_applied)
            if last_progress.get(each.node) != progress and session.output.is_table:
                rows.append(cells(COLUMNS, each))
            elif last_progress.get(each.node) != progress:
                session.output.stream_message(each)
            last_progress[each.node] = progress
        write(rows)
        time.sleep(POLL_INTERVAL_S)
    reply = fetch(limit)
    present_rows(session, reply, COLUMNS, reply.reconnects, "no node is replaying a backlog")
    if reply.deferred_nodes:
        session.output.note(
            f"at least {counted(reply.deferred_nodes, 'more node')} waiting to connect"
        )
