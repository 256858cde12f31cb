"""`souverixctl get compliance`, which summarizes policy compliance by domain."""

from collections.abc import Mapping
from typing import Any

import click
from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.commands.federation.domains import fetch_domains, with_cluster_members
from souverix.cli.output.output import as_document, styled
from souverix.cli.output.table import Minor
from souverix.cli.results import Columns, compared_status_cell, enum_cell, print_data_age, show_table
from souverix.cli.session import Session
from souverix.formatting import enum_field_name, format_count
from souverix.v1 import domain_pb2, drift_pb2, node_pb2

NODE_FIELDS = FieldMask(paths=["name", "id", "domain", "drift", "last_known_time"])

#: Selects the nodes to list after the domain summary.
NONCOMPLIANT_FILTER = "compliance = VIOLATING OR compliance = UNKNOWN"


def _format_percent(score: float) -> str:
    """Formats a score between 0 and 1 as a percentage. An imperfect score is never rounded up to 100%."""
    return f"{score if score == 1 else min(score, 0.99):.0%}"


def _format_score(message: drift_pb2.Compliance | drift_pb2.ComplianceSums) -> str:
    return _format_percent(message.score) if message.HasField("score") else ""


def format_compliance(node: node_pb2.Node) -> str:
    """Formats a node's compliance for display. Returns an empty string if no compliance data is available."""
    policy, compliance = node.drift.policy_drift, node.drift.compliance
    score = _format_score(compliance)
    if policy.violations:
        score = f"{_format_percent(policy.compliance_score)}, {format_count(policy.violations, 'violation')}"
    if score:
        return str(compared_status_cell(node, styled(score)))
    return enum_field_name(compliance, "state").lower().replace("_", " ")


DOMAIN_COLUMNS: Columns = {
    "DOMAIN": "id",
    "NODES": "summary.subtree_node_count",
    "COMPLIANT": "summary.compliance.compliant_node_count",
    "VIOLATING": "summary.compliance.violating_node_count",
    "UNKNOWN": "summary.compliance.unknown_node_count",
    "NO RULES": "summary.compliance.no_rules_node_count",
    "SCORE": lambda domain: _format_score(domain.summary.compliance),
    "AS OF": "summary.oldest_report_time",
}
NODE_COLUMNS: Columns = {
    "NODE": "id",
    "DOMAIN": "domain",
    "COMPLIANCE": lambda node: compared_status_cell(node, enum_cell(node.drift.compliance, "state")),
    "SCORE": lambda node: _format_score(node.drift.compliance),
    "VIOLATIONS": lambda node: str(node.drift.compliance.violation_count or ""),
    Minor("POLICIES"): "drift.compliance.policies",
    "AS OF": "drift.last_sync_time",
}


def build_node_list_request(
    domains: domain_pb2.ListDomainsResponse, domain: str, subtree: bool, condition: str, selection: Mapping[str, Any]
) -> node_pb2.ListNodesRequest:
    """Builds the request for the node list that follows a domain summary table.

    Args:
        domains: The summarized domains, used to detect whether `domain` is a cluster.
        domain: The ID of the selected domain.
        subtree: Whether to include the nodes of its subdomains.
        condition: A filter expression to combine with the user's node filter.
        selection: The values of the options defined in `projections`.
    """
    return node_pb2.ListNodesRequest(
        domain=domain,
        include_subtree=subtree,
        include_members=any(
            candidate.id == domain and candidate.HasField("cluster_summary") for candidate in domains.domains
        ),
        filter=" AND ".join(filter(None, (selection["node_filter"], condition))),
        read_mask=NODE_FIELDS,
        as_of_time=selection["as_of_time"],
    )


@verbs.get.command("compliance", short_help="Show policy compliance by domain and node.")
@click.argument("target", metavar="[DOMAIN]", default="")
@projections.domain_option
@projections.node_options()
@projections.window_options()
@listing.options(has_node_filter=True)
@options.limit_option
def get_compliance(session: Session, target: str, domain: str | None, limit: int, **selection: Any) -> None:
    """Summarize compliance for a domain and its subdomains, and list the nodes that violate a rule or whose compliance
    is unknown.

    SCORE is the percentage of checked rules that pass, according to the nodes' last reports. A cluster's totals
    include its members. Use `get drift NODE` to see a node's violations. `-o name` and `-o csv` print only the nodes.

    \b
    souverixctl get compliance
    souverixctl get compliance region-a --policy base --tag lab
    """
    domain = projections.resolve_target(target, domain).removeprefix("domains/")
    domains = fetch_domains(session, domain, limit, **selection)
    request = build_node_list_request(domains, domain, True, NONCOMPLIANT_FILTER, selection)
    request.order_by = "compliance_score"
    reply = session.connection.fetch_all(request, limit)
    if not session.output.is_table:
        session.output.document(as_document(domains) | {"nodes": as_document(reply).get("nodes", [])})
        return
    if not session.output.rows_only:
        show_table(session, DOMAIN_COLUMNS, [*map(with_cluster_members, domains.domains)], "no domains")
        session.output.line()
    note = "no nodes have violations or unknown compliance" if domains.domains else "no matching nodes"
    show_table(session, NODE_COLUMNS, reply.nodes, note)
    print_data_age(session, domains)
