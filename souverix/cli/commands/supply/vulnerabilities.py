"""Lists the vulnerabilities in nodes and releases, always together with feed ages and coverage gaps."""

from typing import Any

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.output.table import Minor, Wide
from souverix.cli.results import Columns, age, build_field_columns, format_due_time, print_data_age, show_table
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.client.vulnerabilities import (
    COUNTS,
    count_unknown_nodes,
    explain_finding,
    format_affected_components,
    format_affected_packages,
    format_finding_location,
    format_fixed_version,
    format_fixed_versions,
    format_purl,
)
from souverix.formatting import enum_field_name, format_count
from souverix.settings.options import option
from souverix.v1 import advisory_feed_pb2, supply_chain_pb2, vulnerability_pb2

suppressed_option = option(
    "--suppressed", "Include findings suppressed by a VEX document or an exemption.", "include_suppressed"
)


def _format_node_counts(vulnerability: vulnerability_pb2.Vulnerability) -> str:
    counts = {
        "": vulnerability.affected_nodes,
        " undecided": vulnerability.unknown_nodes,
        " suppressed": vulnerability.suppressed_nodes,
    }
    return ", ".join(f"{count}{suffix}" for suffix, count in counts.items() if count)


def _format_reason(finding: vulnerability_pb2.VulnerabilityFinding) -> str:
    expiry = format_due_time(finding.suppression, "expire_time")
    return explain_finding(finding) + (expiry and f", expires {expiry}")


def _format_reasons(vulnerability: vulnerability_pb2.Vulnerability) -> str:
    """Joins the findings' reasons, and marks those that do not explain the vulnerability's overall exposure."""
    reasons = (
        reason if finding.exposure == vulnerability.exposure else f"some findings only: {reason}"
        for finding in vulnerability.findings
        if (reason := _format_reason(finding))
    )
    return "; ".join(dict.fromkeys(reasons))


VULNERABILITY_COLUMNS: Columns = {
    **build_field_columns("id", "severity", "exposure"),
    "NODES": _format_node_counts,
    "FOUND IN": format_affected_components,
    "PACKAGES": format_affected_packages,
    "FIXED IN": format_fixed_versions,
    "REASON": _format_reasons,
    Wide("SCORE"): "score",
    Minor("SUMMARY"): "summary",
}
FINDING_COLUMNS: Columns = {
    "PACKAGE": lambda finding: format_purl(finding.purl),
    "FOUND IN": format_finding_location,
    **build_field_columns("exposure", "nodes"),
    "FIXED IN": format_fixed_version,
    "REASON": _format_reason,
    "ARTIFACT": lambda finding: options.short_name(finding.artifact),
}


@verbs.get.command("vulnerabilities", short_help="List the vulnerabilities in nodes or a release.")
@option("--node NODE", "Check only this node's host and components.")
@option("--artifact DOMAIN/ID", "Check this release, even if no node runs it.")
@options.scope_options
@option("--severity", "Filter by severity.", type=options.EnumChoice(supply_chain_pb2.VulnerabilitySeverity))
@suppressed_option
@projections.node_options()
@listing.options(vulnerability_pb2.ListVulnerabilitiesRequest, limit=100, has_node_filter=True)
def get_vulnerabilities(session: Session, node: str | None, artifact: str | None, **option_values: Any) -> None:
    """List the vulnerabilities in nodes or a release, most severe first.

    SBOMs are matched against the controller's advisory feeds. An empty list does not guarantee that there are no
    vulnerabilities, so check the coverage gaps and feed ages printed after the table. The exit code is 0 whether or not
    vulnerabilities are found. Use `get affected-nodes ID` to list the nodes that a vulnerability affects.

    \b
    souverixctl get vulnerabilities --domain region-a --severity critical
    souverixctl get vulnerabilities --node a1-gw-1 --suppressed
    souverixctl get vulnerabilities --artifact global/gateway-2-0
    """
    selects_nodes = any(map(option_values.get, ("domain", "node_filter")))
    if (node is not None) + (artifact is not None) + selects_nodes > 1:
        raise BadInput("--node and --artifact cannot be combined with each other, or with a domain or node filter")
    request: Any = vulnerability_pb2.ListVulnerabilitiesRequest()
    if node is not None:
        request = vulnerability_pb2.ListNodeVulnerabilitiesRequest(node=node.removeprefix("nodes/"))
    elif artifact is not None:
        name = options.full_name("domains/*/artifacts/*", artifact)
        request = vulnerability_pb2.ListArtifactVulnerabilitiesRequest(name=name)
    reply = listing.send_list(session, request, option_values, VULNERABILITY_COLUMNS, "no known vulnerabilities")
    if session.output.is_table:
        counts = [f"{count} {COUNTS[field.name]}" for field, count in reply.counts.ListFields()]
        if counts:
            session.output.line(f"vulnerabilities: {', '.join(counts)}")
        if artifact is None and not reply.coverage.nodes:
            session.output.line("no nodes were checked")
        for gap in reply.coverage.gaps:
            nodes = f" for {gap.nodes} of {format_count(reply.coverage.nodes, 'node')}"
            session.output.line(f"unknown{nodes if gap.nodes else ''}: {gap.reason}")
        if reply.counts.suppressed and not option_values["include_suppressed"]:
            session.output.note("use --suppressed to list the suppressed vulnerabilities and the reasons")
        _print_feeds(session, reply.coverage)
    print_data_age(session, reply)


def print_findings(session: Session, reply: vulnerability_pb2.FindVulnerableNodesResponse) -> None:
    """Prints the vulnerabilities that match the requested ID, their affected packages, and the feed ages."""
    for vulnerability in reply.vulnerabilities:
        severity = enum_field_name(vulnerability, "severity") + (
            f" {vulnerability.score:.1f}" if vulnerability.score else ""
        )
        session.output.line()
        session.output.line(f"{vulnerability.id}, severity {severity}: {vulnerability.summary or 'no summary'}")
        if vulnerability.findings:
            show_table(session, FINDING_COLUMNS, vulnerability.findings)
        if (omitted_count := vulnerability.finding_count - len(vulnerability.findings)) > 0:
            session.output.note(f"and {omitted_count} more; use --domain or --filter to narrow the results")
    if not reply.vulnerabilities:
        session.output.line("this vulnerability ID is not in any feed on this controller, so exposure is unknown")
    elif count_unknown_nodes(reply.counts):
        for gap in reply.coverage.gaps:
            session.output.line(f"unknown: {gap.reason}")
    _print_feeds(session, reply.coverage)


def _print_feeds(session: Session, coverage: vulnerability_pb2.AdvisoryCoverage) -> None:
    session.output.line(f"feeds: {', '.join(map(_format_feed, coverage.feeds)) or 'none'}")
    if not coverage.feeds:
        session.output.note("import an OSV archive with `souverixctl create advisories FILE`")
    if coverage.matching:
        session.output.note("newer advisories or SBOMs are still being processed; retry shortly for up-to-date results")
    if coverage.HasField("oldest_sbom_time"):
        session.output.note(f"the oldest SBOM is {age(coverage, 'oldest_sbom_time')} old")


def _format_feed(feed: advisory_feed_pb2.Feed) -> str:
    if not feed.HasField("content_time"):
        return f"{feed.ecosystem} (individual records only)"
    return f"{feed.ecosystem} ({age(feed, 'content_time')} old{', stale' if feed.stale else ''})"
