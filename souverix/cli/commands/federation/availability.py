"""`souverixctl get availability`, which reports node uptime as a table or CSV file."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.commands.federation.bundle import create_file_atomically
from souverix.cli.output.output import as_document
from souverix.cli.output.times import duration_seconds, format_time, time_ago
from souverix.cli.session import Session
from souverix.client.errors import BadInput, ClientError
from souverix.formatting import format_count, format_duration
from souverix.settings.options import option
from souverix.v1 import availability_pb2

#: The CSV columns. Durations are in seconds.
CSV_COLUMNS = (
    "month", "domain", "node", "availability_percent", "up_s", "down_s", "unknown_s", "outages", "complete",
)  # fmt: skip
COLUMNS = ("DOMAIN", "NODES", "AVAILABILITY", "UP", "DOWN", "UNKNOWN", "OUTAGES")


@dataclass(slots=True)
class AvailabilityTotals:
    """Total uptime, downtime and unknown time, in seconds, for one node or a whole domain."""

    nodes: int = 0
    up_s: float = 0.0
    down_s: float = 0.0
    unknown_s: float = 0.0
    outages: int = 0

    def add(self, node: availability_pb2.NodeAvailability) -> None:
        """Adds a node's durations and outages to the totals."""
        self.nodes += 1
        self.up_s += duration_seconds(node.up)
        self.down_s += duration_seconds(node.down)
        self.unknown_s += duration_seconds(node.unknown)
        self.outages += node.outages

    @property
    def percent(self) -> str:
        """Uptime as a percentage of uptime plus downtime, or an empty string if both are zero."""
        known_s = self.up_s + self.down_s
        # Round down, so that 100% always means no downtime.
        return f"{int(self.up_s / known_s * 100_000) / 1000:.3f}" if known_s else ""


@verbs.get.command("availability")
@options.scope_options
@projections.node_options()
@option(
    "--since TIME",
    "Start of the period, as a timestamp or a relative duration such as 7d. Alternative to --month.",
    type=time_ago,
)
@option("--until TIME", "End of the period. Requires --since. Default: now.", type=time_ago)
@option("--month YYYY-MM", "Month to report on (UTC). Default: the previous month.")
@option(
    "--out FILE",
    "Also write per-node results to this CSV file. An existing file is not overwritten.",
    "path",
    type=options.FILE,
)
@listing.options(has_node_filter=True)
def get_availability(
    session: Session,
    domain: str | None,
    include_subtree: bool,
    node_filter: str | None,
    since: Timestamp | None,
    until: Timestamp | None,
    month: str | None,
    path: Path | None,
) -> None:
    """Show node availability by domain for a month or a custom period.

    Availability is calculated from recorded connectivity changes. A node is up while it is connected or connecting at
    its usual intervals, and down while it is AUTONOMOUS or DISCONNECTED. Periods when the node's controller was
    unreachable, or that predate the retained history, are reported as unknown and excluded from the percentage.

    \b
    souverixctl get availability
    souverixctl get availability --month 2026-11 --domain region-a --out november.csv
    """
    if (since and month) or (until and not since):
        raise BadInput(
            "invalid combination of --month, --since and --until",
            "use either --month, or --since with an optional --until",
        )
    projections.check_window(since, until)
    start, end = (since, until) if since else _parse_month_range(month)
    request = availability_pb2.ReportAvailabilityRequest(
        domain=domain or "", include_subtree=include_subtree, start_time=start, end_time=end, node_filter=node_filter
    )
    nodes, summary = _fetch_report(session, request)
    if path is not None:
        with create_file_atomically(path) as file:
            text = io.TextIOWrapper(file, "utf-8", newline="", write_through=True)
            writer = csv.writer(text)
            writer.writerow(CSV_COLUMNS)
            period = f"{start.ToJsonString()}/{summary.end_time.ToJsonString()}"
            writer.writerows(_iter_csv_rows(period if since else f"{start.ToDatetime():%Y-%m}", nodes))
            text.detach()
    _present_report(session, nodes, summary)
    if not (month or since):
        session.output.note(
            f"showing {start.ToDatetime():%Y-%m}, the last complete month; use --month to select another"
        )
    if path is not None:
        session.output.note(f"{path}: {format_count(len(nodes), 'node')}")


def _fetch_report(
    session: Session, request: availability_pb2.ReportAvailabilityRequest
) -> tuple[list[availability_pb2.NodeAvailability], availability_pb2.AvailabilitySummary]:
    """Returns per-node availability, sorted by domain and node ID, and the report summary."""
    nodes: list[availability_pb2.NodeAvailability] = []
    with session.output.progress() as progress:
        task = progress.add_task("reading node history", total=None)
        for reply in session.connection.stream(request):
            if reply.HasField("node"):
                nodes.append(reply.node)
            elif reply.HasField("progress"):
                progress_report = reply.progress
                progress.update(task, total=progress_report.nodes_total or None, completed=progress_report.nodes_done)
            elif reply.HasField("summary"):
                return sorted(nodes, key=lambda node: (node.domain, node.node)), reply.summary
    raise ClientError(
        "the availability report is incomplete: the controller closed the stream without sending a summary"
    )


def _parse_month_range(month: str | None) -> tuple[Timestamp, Timestamp]:
    """Returns the start and exclusive end of a month, which defaults to the previous month. Raises BadInput."""
    now = datetime.now(UTC)
    try:
        start = datetime.strptime(month, "%Y-%m").replace(tzinfo=UTC) if month else None
    except ValueError as error:
        raise BadInput(f"invalid month {month!r}", "use the format YYYY-MM, such as 2026-11") from error
    if start is None:
        start = _month_start(now.year, now.month - 1)
    elif start > now:
        raise BadInput(f"month {month} is in the future")
    bounds = Timestamp(), Timestamp()
    for bound, time in zip(bounds, (start, _month_start(start.year, start.month + 1)), strict=True):
        bound.FromDatetime(time)
    return bounds


def _month_start(year: int, month: int) -> datetime:
    """Returns the first day of a month. Month 0 is the previous December, and month 13 is the next January."""
    extra_years, month = divmod(month - 1, 12)
    return datetime(year + extra_years, month + 1, 1, tzinfo=UTC)


def _iter_csv_rows(month: str, nodes: Iterable[availability_pb2.NodeAvailability]) -> Iterable[tuple[object, ...]]:
    for node in nodes:
        totals = AvailabilityTotals()
        totals.add(node)
        durations_s = (round(duration_s, 3) for duration_s in (totals.up_s, totals.down_s, totals.unknown_s))
        completeness_text = "no" if node.earlier_events_missing else "yes"
        yield (month, node.domain, node.node, totals.percent, *durations_s, node.outages, completeness_text)


def _present_report(
    session: Session, nodes: Iterable[availability_pb2.NodeAvailability], summary: availability_pb2.AvailabilitySummary
) -> None:
    domains: dict[str, AvailabilityTotals] = {}
    for node in nodes:
        domains.setdefault(node.domain, AvailabilityTotals()).add(node)
    if session.output.is_table:
        rows = [
            (
                domain,
                str(totals.nodes),
                f"{totals.percent} %" if totals.percent else "",
                *map(format_duration, (totals.up_s, totals.down_s, totals.unknown_s)),
                str(totals.outages),
            )
            for domain, totals in domains.items()
        ]
        session.output.table(COLUMNS, rows, "no nodes had connected by the end of this period")
    else:
        session.output.document({"nodes": list(map(as_document, nodes)), "summary": as_document(summary)})
    if summary.incomplete_nodes:
        session.output.warn(
            f"the retained history of {format_count(summary.incomplete_nodes, 'node')} starts after "
            f"{format_time(summary.start_time)}; the missing time is counted as unknown"
        )
