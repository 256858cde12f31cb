"""The availability of nodes in a month, as a table and as a file."""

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
from souverix.cli.commands.federation.bundle import new_file
from souverix.cli.output.output import as_document
from souverix.cli.output.times import format_time, seconds_of, time_ago
from souverix.cli.session import Session
from souverix.client.errors import BadInput, ClientError
from souverix.formatting import counted, format_duration
from souverix.settings.options import option
from souverix.v1 import availability_pb2

#: Columns of the file. Times are in seconds.
FILE_COLUMNS = (
    "month", "domain", "node", "availability_percent", "up_s", "down_s", "unknown_s", "outages", "complete",
)  # fmt: skip
COLUMNS = ("DOMAIN", "NODES", "AVAILABILITY", "UP", "DOWN", "UNKNOWN", "OUTAGES")


@dataclass(slots=True)
class AvailabilityTotals:
    """The times of one node, or of all nodes of a domain, in seconds."""

    nodes: int = 0
    up_s: float = 0.0
    down_s: float = 0.0
    unknown_s: float = 0.0
    outages: int = 0

    def add(self, node: availability_pb2.NodeAvailability) -> None:
        """Adds the times of a node."""
        self.nodes += 1
        self.up_s += seconds_of(node.up)
        self.down_s += seconds_of(node.down)
        self.unknown_s += seconds_of(node.unknown)
        self.outages += node.outages

    @property
    def percent(self) -> str:
        """The share of the known time in which the nodes were up; empty if no time is known."""
        known_s = self.up_s + self.down_s
        # Rounded down: 100 means that there was no outage.
        return f"{int(self.up_s / known_s * 100_000) / 1000:.3f}" if known_s else ""


@verbs.get.command("availability")
@options.scope_options
@projections.node_options()
@option(
    "--since TIME",
    "Start of the period, in place of --month: a time, or a DURATION ago.",
    type=time_ago,
)
@option("--until TIME", "With --since: end of the period. Default: now.", type=time_ago)
@option("--month YYYY-MM", "The month, in UTC. Default: the last one that is over.")
@option(
    "--out FILE",
    "Also write the times of each node to this CSV file. An existing file is not overwritten.",
    "path",
    type=options.FILE,
)
@listing.options(of_nodes=True)
def availability(
    session: Session,
    domain: str | None,
    include_subtree: bool,
    node_filter: str | None,
    since: Timestamp | None,
    until: Timestamp | None,
    month: str | None,
    path: Path | None,
) -> None:
    """Show for how long the nodes of each domain were connected in a month, or in another period.

    The times are counted from the recorded changes of connectivity. A node is up while it is connected, or connects at
    its usual intervals, and down while it is AUTONOMOUS or DISCONNECTED. Unknown time is counted separately, and is not
    part of the availability: the node's controller could not be reached, or the log no longer reaches back.

    \b
    souverixctl get availability
    souverixctl get availability --month 2026-11 --domain region-a --out november.csv
    """
    if (since and month) or (until and not since):
        raise BadInput("the period is not clear", "give --month, --since, or --since and --until")
    projections.check_window(since, until)
    start, end = (since, until) if since else _bounds(month)
    request = availability_pb2.ReportAvailabilityRequest(
        domain=domain or "",
        include_subtree=include_subtree,
        start_time=start,
        end_time=end,
        node_filter=node_filter,
    )
    nodes, summary = _fetch(session, request)
    if path is not None:
        with new_file(path) as file:
            text = io.TextIOWrapper(file, "utf-8", newline="", write_through=True)
            rows = csv.writer(text)
            rows.writerow(FILE_COLUMNS)
            period = f"{start.ToJsonString()}/{summary.end_time.ToJsonString()}"
            rows.writerows(_file_rows(period if since else f"{start.ToDatetime():%Y-%m}", nodes))
            text.detach()
    _present(session, nodes, summary)
    if not (month or since):
        session.output.note(
            f"this is {start.ToDatetime():%Y-%m}, the last month that is over; --month names another one"
        )
    if path is not None:
        session.output.note(f"{path}: {counted(len(nodes), 'node')}")


def _fetch(
    session: Session, request: availability_pb2.ReportAvailabilityRequest
) -> tuple[list[availability_pb2.NodeAvailability], availability_pb2.AvailabilitySummary]:
    """Returns the nodes, sorted by domain and id, and what the report covers."""
    nodes: list[availability_pb2.NodeAvailability] = []
    with session.output.progress() as progress:
        task = progress.add_task("reading the history of nodes", total=None)
        for reply in session.connection.stream(request):
            if reply.HasField("node"):
                nodes.append(reply.node)
            elif reply.HasField("progress"):
                reported = reply.progress
                progress.update(
                    task, total=reported.nodes_total or None, completed=reported.nodes_done
                )
            elif reply.HasField("summary"):
                return sorted(nodes, key=lambda each: (each.domain, each.node)), reply.summary
    raise ClientError("the report ended without a summary; it is not complete", "run it again")


def _bounds(month: str | None) -> tuple[Timestamp, Timestamp]:
    """Returns the start of a month, and that of the next one. Raises BadInput."""
    now = datetime.now(UTC)
    try:
        start = datetime.strptime(month, "%Y-%m").replace(tzinfo=UTC) if month else None
    except ValueError as error:
        raise BadInput(f"{month!r} is not a month", "write a month such as 2026-11") from error
    if start is None:
        start = _first_of(now.year, now.month - 1)
    elif start > now:
        raise BadInput(f"{month} has not begun yet", "give an earlier month")
    bounds = Timestamp(), Timestamp()
    for bound, time in zip(bounds, (start, _first_of(start.year, start.month + 1)), strict=True):
        bound.FromDatetime(time)
    return bounds


def _first_of(year: int, month: int) -> datetime:
    """Returns the first day of a month. Month 0 is the December before, month 13 the January after."""
    years, month = divmod(month - 1, 12)
    return datetime(year + years, month + 1, 1, tzinfo=UTC)


def _file_rows(
    month: str, nodes: Iterable[availability_pb2.NodeAvailability]
) -> Iterable[tuple[object, ...]]:
    for node in nodes:
        totals = AvailabilityTotals()
        totals.add(node)
        times = (round(each, 3) for each in (totals.up_s, totals.down_s, totals.unknown_s))
        complete = "no" if node.earlier_events_missing else "yes"
        yield month, node.domain, node.node, totals.percent, *times, node.outages, complete


def _present(
    session: Session,
    nodes: Iterable[availability_pb2.NodeAvailability],
    summary: availability_pb2.AvailabilitySummary,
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
        session.output.table(COLUMNS, rows, "no node was connected before the end of this period")
    else:
        session.output.document(
            {"nodes": list(map(as_document, nodes)), "summary": as_document(summary)}
        )
    if summary.incomplete_nodes:
        session.output.warn(
            f"the log no longer reaches back to {format_time(summary.start_time)} for"
            f" {counted(summary.incomplete_nodes, 'node')}; that time is counted as unknown"
        )
