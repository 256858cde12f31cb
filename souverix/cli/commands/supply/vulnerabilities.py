"""The vulnerabilities of nodes and releases. Every answer says how old its feeds are, and what is unknown."""

from __future__ import annotations

from typing import Any

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.output.table import Minor, Wide
from souverix.cli.results import Columns, age, columns_of, due, note_freshness, show_table
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.client.vulnerabilities import (
    COUNTS,
    fix_of,
    fixes_of,
    package_in,
    packages_of,
    place_of,
    places_of,
    why_of,
)
from souverix.formatting import counted, enum_field_name
from souverix.settings.options import option
from souverix.v1 import advisory_feed_pb2, supply_chain_pb2, vulnerability_pb2

suppressed_option = option(
    "--suppressed", "Include what a VEX document or an exemption suppresses.", "include_suppressed"
)


def _nodes(vulnerability: vulnerability_pb2.Vulnerability) -> str:
    counts = {
        "": vulnerability.affected_nodes,
        " undecided": vulnerability.unknown_nodes,
        " suppressed": vulnerability.suppressed_nodes,
    }
    return ", ".join(f"{count}{words}" for words, count in counts.items() if count)


def _why(finding: vulnerability_pb2.VulnerabilityFinding) -> str:
    end = due(finding.suppression, "expire_time")
    return why_of(finding) + (end and f", ends {end}")


VULNERABILITIES: Columns = {
    **columns_of("id", "severity", "exposure"),
    "NODES": _nodes,
    "IN": places_of,
    "PACKAGES": packages_of,
    "FIXED IN": fixes_of,
    "WHY": lambda each: "; ".join(dict.fromkeys(filter(None, map(_why, each.findings)))),
    Wide("SCORE"): "score",
    Minor("SUMMARY"): "summary",
}
FINDINGS: Columns = {
    "PACKAGE": lambda finding: package_in(finding.purl),
    "IN": place_of,
    **columns_of("exposure", "nodes"),
    "FIXED IN": fix_of,
    "WHY": _why,
    "ARTIFACT": lambda finding: options.short_name(finding.artifact),
}


@verbs.get.command("vulnerabilities", short_help="List the vulnerabilities of nodes or a release.")
@option("--node NODE", "Only this node: its host and its components.")
@option("--artifact DOMAIN/ID", "Those of this release, also if no node runs it.")
@options.scope_options
@option(
    "--severity",
    "Only those of this severity.",
    type=options.EnumChoice(supply_chain_pb2.VulnerabilitySeverity),
)
@suppressed_option
@projections.node_options()
@listing.options(vulnerability_pb2.ListVulnerabilitiesRequest, limit=100, of_nodes=True)
def get_vulnerabilities(
    session: Session, node: str | None, artifact: str | None, **given: Any
) -> None:
    """List the vulnerabilities that the controller's feeds name in the SBOMs of nodes or of a release, the worst first.

    An empty list does not mean safe: the lines below it say what could not be checked, and how old the feeds are. The
    exit code is 0 whether vulnerabilities are found or not. `get affected-nodes ID` shows one with its nodes.

    \b
    souverixctl get vulnerabilities --domain region-a --severity critical
    souverixctl get vulnerabilities --node a1-gw-1 --suppressed
    souverixctl get vulnerabilities --artifact global/gateway-2-0
    """
    selects_nodes = any(map(given.get, ("domain", "node_filter")))
    if (node is not None) + (artifact is not None) + selects_nodes > 1:
        raise BadInput(
            "--node, --artifact and a domain or filter cannot be combined", "give one of them"
        )
    request: Any = vulnerability_pb2.ListVulnerabilitiesRequest()
    if node is not None:
        request = vulnerability_pb2.ListNodeVulnerabilitiesRequest(node=node.removeprefix("nodes/"))
    elif artifact is not None:
        name = options.full_name("domains/*/artifacts/*", artifact)
        request = vulnerability_pb2.ListArtifactVulnerabilitiesRequest(name=name)
    reply = listing.send_list(session, request, given, VULNERABILITIES, "none is known")
    if session.output.is_table:
        counts = [f"{count} {COUNTS[field.name]}" for field, count in reply.counts.ListFields()]
        if counts:
            session.output.line(f"vulnerabilities: {', '.join(counts)}")
        if artifact is None and not reply.coverage.nodes:
            session.output.line("no node was checked")
        for gap in reply.coverage.gaps:
            nodes = f" for {gap.nodes} of {counted(reply.coverage.nodes, 'node')}"
            session.output.line(f"unknown{nodes if gap.nodes else ''}: {gap.reason}")
        if reply.counts.suppressed and not given["include_suppressed"]:
            session.output.note("--suppressed lists what is suppressed, with the reasons")
        _print_feeds(session, reply.coverage)
    note_freshness(session, reply)


def print_findings(session: Session, reply: vulnerability_pb2.FindVulnerableNodesResponse) -> None:
    """Prints what an id names, in which packages that is, and the age of the feeds."""
    for each in reply.vulnerabilities:
        severity = enum_field_name(each, "severity") + (f" {each.score:.1f}" if each.score else "")
        session.output.line()
        session.output.line(f"{each.id}, severity {severity}: {each.summary or 'no summary'}")
        if each.findings:
            show_table(session, FINDINGS, each.findings)
        if (more := each.finding_count - len(each.findings)) > 0:
            session.output.note(f"and {more} more; --domain and --filter narrow the answer")
    if not reply.vulnerabilities:
        session.output.line("no feed of this controller has this id, so nothing is known about it")
    elif reply.counts.unknown_no_feed:
        for gap in reply.coverage.gaps:
            if gap.ecosystem:
                session.output.line(f"unknown: {gap.reason}")
    _print_feeds(session, reply.coverage)


def _print_feeds(session: Session, coverage: vulnerability_pb2.AdvisoryCoverage) -> None:
    session.output.line(f"feeds: {', '.join(map(_feed, coverage.feeds)) or 'none'}")
    if not coverage.feeds:
        session.output.note("`souverixctl create advisories FILE` imports an OSV archive")
    if coverage.matching:
        session.output.note("newer advisories or SBOMs are being matched; ask again in a moment")
    if coverage.HasField("oldest_sbom_time"):
        session.output.note(f"the oldest SBOM is {age(coverage, 'oldest_sbom_time')} old")


def _feed(feed: advisory_feed_pb2.Feed) -> str:
    if not feed.HasField("content_time"):
        return f"{feed.ecosystem} (single records only)"
    return f"{feed.ecosystem} ({age(feed, 'content_time')} old{': too old' if feed.stale else ''})"
