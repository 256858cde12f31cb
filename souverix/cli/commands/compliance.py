"""Compliance: how well the nodes of each domain fulfil the rules of their policies."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click
from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.commands.federation.domains import fetch_domains, with_members
from souverix.cli.output.output import as_document
from souverix.cli.output.table import Minor
from souverix.cli.results import Columns, note_freshness, show_table
from souverix.cli.session import Session
from souverix.formatting import counted, enum_field_name
from souverix.v1 import domain_pb2, drift_pb2, node_pb2

NODE_FIELDS = FieldMask(paths=["name", "id", "domain", "drift"])

#: The filter of the nodes that are listed.
NOT_COMPLIANT = "compliance = VIOLATING OR compliance = UNKNOWN"


def _percent(score: float) -> str:
    """100% means that nothing is violated."""
    return f"{score if score == 1 else min(score, 0.99):.0%}"


def _score(message: drift_pb2.Compliance | drift_pb2.ComplianceSums) -> str:
    return _percent(message.score) if message.HasField("score") else ""


def compliance_text(drift: drift_pb2.Drift) -> str:
    """Returns the compliance of a node, for people; empty if the controller does not say it."""
    policy = drift.policy_drift
    if policy.violations:
        return f"{_percent(policy.compliance_score)}, {counted(policy.violations, 'violation')}"
    state = enum_field_name(drift.compliance, "state")
    return _score(drift.compliance) or state.lower().replace("_", " ")


DOMAIN_COLUMNS: Columns = {
    "DOMAIN": "id",
    "NODES": "summary.subtree_node_count",
    "COMPLIANT": "summary.compliance.compliant_node_count",
    "VIOLATING": "summary.compliance.violating_node_count",
    "UNKNOWN": "summary.compliance.unknown_node_count",
    "NO RULES": "summary.compliance.no_rules_node_count",
    "SCORE": lambda domain: _score(domain.summary.compliance),
    "AS OF": "summary.oldest_report_time",
}
NODE_COLUMNS: Columns = {
    "NODE": "id",
    "DOMAIN": "domain",
    "COMPLIANCE": "drift.compliance.state",
    "SCORE": lambda node: _score(node.drift.compliance),
    "VIOLATIONS": lambda node: str(node.drift.compliance.violation_count or ""),
    Minor("POLICIES"): "drift.compliance.policies",
    "AS OF": "drift.last_sync_time",
}


def nodes_of(
    domains: domain_pb2.ListDomainsResponse,
    domain: str,
    subtree: bool,
    condition: str,
    selected: Mapping[str, Any],
) -> node_pb2.ListNodesRequest:
    """Returns the request for the nodes below a table of sums. `selected` has the options of `projections`."""
    return node_pb2.ListNodesRequest(
        domain=domain,
        include_subtree=subtree,
        include_members=any(
            e.id == domain and e.HasField("cluster_summary") for e in domains.domains
        ),
        filter=" AND ".join(filter(None, (selected["node_filter"], condition))),
        read_mask=NODE_FIELDS,
        as_of_time=selected["as_of_time"],
    )


@verbs.get.command("compliance", short_help="Show how well nodes fulfil their policies.")
@click.argument("target", metavar="[DOMAIN]", default="")
@projections.domain_option
@projections.node_options()
@projections.window_options()
@listing.options(of_nodes=True)
@options.limit_option
def get_compliance(
    session: Session, target: str, domain: str | None, limit: int, **selected: Any
) -> None:
    """Sum up compliance for a domain and all domains below, and list the nodes that violate a rule or are unknown.

    SCORE is the share of the checked rules that are fulfilled. Unknown nodes are no part of it. A cluster includes its
    members. `get drift NODE` shows the violations. `-o name` and `-o csv` show only the nodes.

    \b
    souverixctl get compliance
    souverixctl get compliance region-a --policy base --tag lab
    """
    domain = projections.one_target(target, domain).removeprefix("domains/")
    domains = fetch_domains(session, domain, limit, **selected)
    request = nodes_of(domains, domain, True, NOT_COMPLIANT, selected)
    request.order_by = "compliance_score"
    reply = session.connection.fetch_all(request, limit)
    if not session.output.is_table:
        session.output.document(
            as_document(domains) | {"nodes": as_document(reply).get("nodes", [])}
        )
        return
    if not session.output.rows_only:
        show_table(session, DOMAIN_COLUMNS, [*map(with_members, domains.domains)], "no domains")
        session.output.line()
    note = "no node violates a rule, and none is unknown" if domains.domains else "no node matches"
    show_table(session, NODE_COLUMNS, reply.nodes, note)
    note_freshness(session, domains)
