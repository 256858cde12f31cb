"""`souverixctl get reconnects`, which shows the progress of nodes that replay a backlog after reconnecting."""

import time
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.output.table import Minor
from souverix.cli.requests import apply_options
from souverix.cli.results import Columns, build_field_columns, format_row, present_rows
from souverix.cli.session import Session
from souverix.formatting import format_count, format_duration
from souverix.settings.options import option
from souverix.v1 import node_pb2, reconnect_pb2


def _count_received_reports(replay: reconnect_pb2.Reconnect) -> int:
    return max(replay.reports_staged, replay.reports_applied)


def _format_progress(replay: reconnect_pb2.Reconnect) -> str:
    total = replay.reports_total
    return f"{min(100, 100 * _count_received_reports(replay) // total)} %" if total else ""


def _format_time_remaining(replay: reconnect_pb2.Reconnect) -> str:
    if not replay.HasField("estimated_end_time"):
        return ""
    return format_duration(max(0.0, replay.estimated_end_time.seconds - time.time()))


COLUMNS: Columns = {
    **build_field_columns("node", "domain", "state"),
    Minor("STARTED"): "start_time",
    "DONE": lambda replay: str(_count_received_reports(replay)),
    "TOTAL": "reports_total",
    "PERCENT": _format_progress,
    Minor("RATE"): lambda replay: f"{replay.rate_per_s:.4g}/s" if replay.HasField("rate_per_s") else "",
    "REMAINING": _format_time_remaining,
    Minor("ELAPSED"): "elapsed",
    "DRIFT": "drift_objects",
    "REASON": "reason",
}

# The polling interval for --watch.
POLL_INTERVAL_S = 1.0


@verbs.get.command("reconnects")
@click.argument("node", metavar="[NODE]", default="")
@options.scope_options
@option("--running", "Show only reconnects that are still in progress.", "running_only")
@listing.options(node_pb2.ListReconnectsRequest, watch=True)
def get_reconnects(session: Session, watch: bool, limit: int, **option_values: Any) -> None:
    """Show current and recent backlog replays by reconnecting nodes.

    Progress is only available from the controller that the nodes connect to. DONE is the number of reports received.
    The reports are applied once all of them have been verified.

    \b
    souverixctl get reconnects
    souverixctl get reconnects a1-gw-1 --watch
    souverixctl get reconnects --domain edge-zone-a1 --running
    """
    request = node_pb2.ListReconnectsRequest()
    apply_options(request, option_values)

    def fetch(limit: int) -> node_pb2.ListReconnectsResponse:
        # The API always includes subdomains, so --no-subtree is applied on the client.
        excludes_subtree = request.domain and not option_values["include_subtree"]
        predicate = (lambda replay: replay.domain == request.domain) if excludes_subtree else None
        return listing.fetch_list(session, request, limit, predicate)

    last_progress: dict[str, tuple[int, int, int]] = {}
    write_rows = session.output.open_table(tuple(COLUMNS))
    while watch:
        rows = []
        for reconnect in fetch(0).reconnects:
            progress = (reconnect.state, reconnect.reports_staged, reconnect.reports_applied)
            if last_progress.get(reconnect.node) != progress and session.output.is_table:
                rows.append(format_row(COLUMNS, reconnect))
            elif last_progress.get(reconnect.node) != progress:
                session.output.stream_message(reconnect)
            last_progress[reconnect.node] = progress
        write_rows(rows)
        time.sleep(POLL_INTERVAL_S)
    reply = fetch(limit)
    present_rows(session, reply, COLUMNS, reply.reconnects, "no nodes are replaying a backlog")
    if reply.deferred_nodes:
        session.output.note(f"at least {format_count(reply.deferred_nodes, 'more node')} waiting to connect")
