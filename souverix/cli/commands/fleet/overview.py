"""Summarises the fleet for each domain: nodes by connectivity, phase, health, version and drift.

The controller computes the counts.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import click
from rich.text import Text

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.commands.federation.domains import fetch_domains, with_cluster_members
from souverix.cli.output.output import styled
from souverix.cli.output.table import Minor
from souverix.cli.results import Columns, coloured, due, note_freshness, present_rows, show_table
from souverix.cli.session import Session
from souverix.formatting import enum_field_name
from souverix.v1 import domain_pb2

#: Versions shown for a domain: the most frequent ones.
SHOWN_VERSIONS = 3


def _counts(counts: Iterable[Any], field: str) -> Text:
    """Returns a cell such as "LIVE 48, DELAYED 2", with each word in its colour.

    Nodes that have never reported, and nodes whose controller cannot be reached, are UNKNOWN.
    """
    parts = [
        Text(" ").join(
            [coloured(enum_field_name(each, field) or "UNKNOWN"), Text(str(each.node_count))]
        )
        for each in counts
    ]
    return Text(", ").join(parts) if parts else styled("")


def _versions(domain: domain_pb2.Domain) -> str:
    versions = [f"{each.value} {each.node_count}" for each in domain.summary.versions.values]
    more = ["..."] if len(versions) > SHOWN_VERSIONS else []
    return ", ".join([*versions[:SHOWN_VERSIONS], *more])


COLUMNS: Columns = {
    "DOMAIN": "id",
    "CONTROLLER": "controller_mode",
    "NODES": "summary.subtree_node_count",
    "DRIFTING": "summary.drift.drifting_node_count",
    Minor("OBJECTS"): "summary.drift.drifting_object_count",
    Minor("SEVERITY"): "summary.drift.severity",
    "CONFLICTS": "summary.open_conflict_count",
    "AS OF": "as_of_time",
    Minor("NEXT SYNC"): lambda domain: due(domain, "next_sync_time"),
    # The wide columns come last, so that a narrow terminal keeps the numbers in the row.
    "CONNECTIVITY": lambda domain: _counts(domain.summary.modes, "mode"),
    Minor("PHASES"): lambda domain: _counts(domain.summary.phases, "phase"),
    Minor("HEALTH"): lambda domain: _counts(
        (each for each in domain.summary.healths if each.health), "health"
    ),
    Minor("VERSIONS"): _versions,
}


@verbs.get.command("overview", short_help="Summarise the fleet, domain by domain.")
@click.argument("target", metavar="[DOMAIN]", default="")
@projections.domain_option
@projections.node_options()
@projections.window_options()
@listing.options(watch=True, of_nodes=True)
@options.limit_option
def overview(
    session: Session, target: str, domain: str | None, watch: bool, limit: int, **selected: Any
) -> None:
    """Count nodes by connectivity, phase, health, version and drift, for a domain and all domains below.

    Each line includes the domains below. CONTROLLER shows how the domain's controller is connected to the one that
    you ask. If a controller cannot be reached, its nodes are UNKNOWN. One that syncs periodically and is on time is
    EDGE_CACHED; its nodes are UNKNOWN between two syncs. Without DOMAIN, all domains are shown. A cluster includes
    its members. Faults, versions and drift are those of the last known reports. A node counts as OK only while it is
    heard on time.

    \b
    souverixctl get overview region-a
    souverixctl get overview --watch
    souverixctl get overview edge-zone-a1 --as-of 2h
    """
    domain = projections.one_target(target, domain)
    if watch:
        options.refuse_past(selected)
        _watch(session, domain, selected["node_filter"])
        return
    reply = fetch_domains(session, domain, limit, **selected)
    present_rows(session, reply, COLUMNS, [*map(with_cluster_members, reply.domains)], "no domains")
    note_freshness(session, reply)


def _watch(session: Session, domain: str, node_filter: str | None) -> None:
    """Shows the table after the present state, and after each set of changes."""
    request = domain_pb2.WatchDomainsRequest(
        domain=domain,
        include_subtree=True,
        view=domain_pb2.DOMAIN_VIEW_SUMMARY,
        node_filter=node_filter,
    )
    if session.output.rows_only:
        listing.print_changes(
            session, map(_with_members, session.connection.watch(request)), COLUMNS
        )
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
            show_table(session, COLUMNS, parents_first, "no domains")
            session.output.line()
            has_changed = False


def _with_members(reply: domain_pb2.WatchDomainsResponse) -> domain_pb2.WatchDomainsResponse:
    if reply.changed.HasField("cluster_summary"):
        reply.changed.CopyFrom(with_cluster_members(reply.changed))
    return reply
