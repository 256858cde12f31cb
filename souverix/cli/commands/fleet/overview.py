"""`souverixctl get overview`, which shows node counts by connectivity, phase, health, version and drift.

The controller computes the counts for each domain.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import click
from google.protobuf.timestamp_pb2 import Timestamp
from rich.text import Text

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.commands.federation.domains import fetch_domains, print_headline, with_cluster_members
from souverix.cli.output.output import styled
from souverix.cli.output.table import Minor
from souverix.cli.results import (
    Columns,
    age,
    build_status_cell,
    enum_cell,
    format_due_time,
    last_known_cell,
    present_rows,
    print_data_age,
    show_table,
)
from souverix.cli.session import Session
from souverix.client.absences import is_upstream
from souverix.client.headline import lists_all_unreachable
from souverix.formatting import enum_field_name
from souverix.v1 import controller_pb2, domain_pb2

#: The number of most common versions to show per domain.
MAX_VERSIONS_SHOWN = 3


def _format_counts(counts: Iterable[Any], field: str) -> Text:
    """Formats node counts as a coloured cell, such as "LIVE 48, DELAYED 2".

    Nodes without a value are counted as UNKNOWN.
    """
    parts = [
        Text(" ").join([build_status_cell(enum_field_name(count, field) or "UNKNOWN"), Text(str(count.node_count))])
        for count in counts
    ]
    return Text(", ").join(parts) if parts else styled("")


def _format_connectivity(domain: domain_pb2.Domain) -> Text:
    """Formats node counts by mode. Nodes behind an unreachable controller have their last known mode: "was LIVE 6"."""
    summary = domain.summary
    parts = [_format_counts([count], "mode") for count in summary.modes if count.mode]
    unknown_count = sum(count.node_count for count in summary.modes if not count.mode)
    for count in summary.last_known_modes:
        if count.mode:
            mode = enum_cell(count, "mode")
            parts.append(last_known_cell(mode, f"was {mode.plain} {count.node_count}"))
            unknown_count -= count.node_count
    if unknown_count > 0:
        parts.append(styled(f"UNKNOWN {unknown_count}"))
    return Text(", ").join(parts)


def _format_health(domain: domain_pb2.Domain) -> Text:
    summary = domain.summary
    cell = _format_counts((count for count in summary.healths if count.health), "health")
    if last_known_count := summary.last_known_healthy_node_count:
        cell.append(f" ({last_known_count} last known OK, up to {age(summary, 'oldest_report_time')} ago)")
    return cell


def _format_versions(domain: domain_pb2.Domain) -> str:
    versions = [f"{count.value} {count.node_count}" for count in domain.summary.versions.values]
    ellipsis = ["..."] if len(versions) > MAX_VERSIONS_SHOWN else []
    return ", ".join([*versions[:MAX_VERSIONS_SHOWN], *ellipsis])


COLUMNS: Columns = {
    "DOMAIN": "id",
    "CONTROLLER": "controller_mode",
    "NODES": "summary.subtree_node_count",
    "DRIFTING": "summary.drift.drifting_node_count",
    Minor("OBJECTS"): "summary.drift.drifting_object_count",
    Minor("SEVERITY"): "summary.drift.severity",
    "CONFLICTS": "summary.open_conflict_count",
    "AS OF": "as_of_time",
    Minor("NEXT SYNC"): lambda domain: format_due_time(domain, "next_sync_time"),
    # Wide columns come last, so that the numeric columns still fit on a narrow terminal.
    "CONNECTIVITY": _format_connectivity,
    Minor("PHASES"): lambda domain: _format_counts(domain.summary.phases, "phase"),
    Minor("HEALTH"): _format_health,
    Minor("VERSIONS"): _format_versions,
}


def _build_columns(session: Session) -> Columns:
    """Returns `COLUMNS` for the serving controller, which cannot know the state of the other side of a partition."""
    if not session.output.is_table:
        return COLUMNS
    site = session.connection.call(controller_pb2.GetSiteRequest())

    def format_controller(domain: domain_pb2.Domain) -> Text:
        is_unknown = domain.HasField("unreachable_since_time") and is_upstream(domain, site)
        return styled("UNKNOWN") if is_unknown else enum_cell(domain, "controller_mode")

    return {**COLUMNS, "CONTROLLER": format_controller}


def _add_omitted_domains(
    session: Session, rows: Sequence[domain_pb2.Domain], domain: str, as_of_time: Timestamp | None
) -> Sequence[domain_pb2.Domain]:
    """Appends the subdomains that `--limit` has omitted, if the headline needs them to name an unreachable site."""
    if not session.output.is_table or session.output.rows_only or lists_all_unreachable(rows):
        return rows
    request = domain_pb2.ListDomainsRequest(domain=domain, include_subtree=True, as_of_time=as_of_time)
    ids, others = {row.id for row in rows}, session.connection.fetch_all(request).domains
    return [*rows, *(other for other in others if other.id not in ids and not ids.isdisjoint(other.path))]


@verbs.get.command("overview", short_help="Show a fleet summary for each domain.")
@click.argument("target", metavar="[DOMAIN]", default="")
@projections.domain_option
@projections.node_options()
@projections.window_options()
@listing.options(watch=True, has_node_filter=True)
@options.limit_option
def get_overview(session: Session, target: str, domain: str | None, watch: bool, limit: int, **selection: Any) -> None:
    """Show node counts by connectivity, phase, health, version and drift for a domain and its subdomains.

    Without DOMAIN, all domains are shown. Each row includes the domain's subdomains, and a cluster includes its
    members. Unless you filter the nodes, a headline sums up the table.

    CONTROLLER is the state of the link from this controller to the domain's controller. Nodes behind an unreachable
    controller have their last known mode, such as "was LIVE". A controller that syncs periodically and is on schedule
    is EDGE_CACHED. Failures, versions and drift come from the last known reports. A node is counted as OK only while it
    is connected.

    \b
    souverixctl get overview region-a
    souverixctl get overview --watch
    souverixctl get overview edge-zone-a1 --as-of 2h
    """
    domain = projections.resolve_target(target, domain)
    if watch:
        options.reject_as_of(selection)
        _watch_overview(session, domain, selection["node_filter"])
        return
    columns, as_of_time = _build_columns(session), selection["as_of_time"]
    reply = fetch_domains(session, domain, limit, **selection)
    rows = [*map(with_cluster_members, reply.domains)]
    if not selection["node_filter"]:
        print_headline(session, _add_omitted_domains(session, rows, domain, as_of_time), as_of_time)
    present_rows(session, reply, columns, rows, "no domains")
    print_data_age(session, reply)


def _watch_overview(session: Session, domain: str, node_filter: str | None) -> None:
    """Prints the table for the initial state, and again after each batch of changes."""
    request = domain_pb2.WatchDomainsRequest(
        domain=domain, include_subtree=True, view=domain_pb2.DOMAIN_VIEW_SUMMARY, node_filter=node_filter
    )
    columns = _build_columns(session)
    if session.output.rows_only:
        listing.print_changes(session, map(_include_cluster_members, session.connection.watch(request)), columns)
        return
    domains: dict[str, domain_pb2.Domain] = {}
    has_changed = True
    for reply in session.connection.watch(request):
        if not session.output.is_table:
            session.output.stream_message(reply)
        elif not reply.bookmark:
            domains.pop(reply.deleted or reply.changed.name, None)
            if reply.HasField("changed"):
                domains[reply.changed.name] = with_cluster_members(reply.changed)
            has_changed = True
        elif has_changed:
            parents_first = sorted(domains.values(), key=lambda domain: list(domain.path))
            if not node_filter:
                print_headline(session, parents_first)
            show_table(session, columns, parents_first, "no domains")
            session.output.line()
            has_changed = False


def _include_cluster_members(reply: domain_pb2.WatchDomainsResponse) -> domain_pb2.WatchDomainsResponse:
    if reply.changed.HasField("cluster_summary"):
        reply.changed.CopyFrom(with_cluster_members(reply.changed))
    return reply
