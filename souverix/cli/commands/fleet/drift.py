"""Drift: the differences between the desired and the actual state of nodes, and the waivers that accept some of them.

The controller compares the states.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import click
from google.protobuf.json_format import MessageToDict
from google.protobuf.struct_pb2 import Value

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.commands.compliance import NODE_FIELDS, build_node_list_request, format_compliance
from souverix.cli.commands.federation.domains import fetch_domains, with_cluster_members
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.output.output import Cell, as_document
from souverix.cli.output.table import Minor
from souverix.cli.output.times import format_time, seconds_of, time_in
from souverix.cli.requests import send
from souverix.cli.results import (
    Columns,
    coloured,
    columns_of,
    note_freshness,
    present,
    present_write,
    show_table,
    word,
)
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import Refused
from souverix.client.software import component_field
from souverix.formatting import counted, format_duration, whole_numbers
from souverix.settings.options import option
from souverix.v1 import domain_pb2, drift_pb2, node_pb2


def _stale(message: drift_pb2.Drift | drift_pb2.DriftSums) -> str:
    """Returns the age of the compared state, in whole seconds."""
    if not message.HasField("stale_by"):
        return ""
    seconds = int(seconds_of(message.stale_by))
    return format_duration(seconds) if seconds else "0s"


DOMAIN_COLUMNS: Columns = {
    "DOMAIN": "id",
    "NODES": "summary.drift.node_count",
    "DRIFTING": "summary.drift.drifting_node_count",
    "UNKNOWN": "summary.drift.unknown_node_count",
    "OBJECTS": "summary.drift.drifting_object_count",
    Minor("WAIVED"): "summary.drift.waived_objects",
    "SEVERITY": "summary.drift.severity",
    "SCORE": "summary.drift.score",
    Minor("HIGHEST"): "summary.drift.highest_score",
    "STALE BY": lambda domain: _stale(domain.summary.drift),
    "AS OF": "as_of_time",
    Minor("PENDING"): lambda domain: str(domain.summary.pending_update_count),
}
NODE_COLUMNS: Columns = {
    "NODE": "id",
    "DOMAIN": "domain",
    **columns_of("drift.state", "drift.score"),
    "OBJECTS": "drift.drifting_object_count",
    Minor("WAIVED"): "drift.waived_objects",
    "SEVERITY": "drift.severity",
    "STALE BY": lambda twin: _stale(twin.drift),
}
FIELD_COLUMNS = ("FIELD", "DESIRED", "ACTUAL", "SEVERITY", "NOTE")
DELAY_COLUMNS: Columns = {
    "DELAY": "reason",
    "POLICY": lambda delay: options.short_name(delay.policy),
    "REVISION": "revision",
    "MESSAGE": "message",
}

# The filter of the nodes that are listed.
DRIFTING = "drift.state = DRIFTING OR drift.state = UNKNOWN"
#: Status codes of a request for a domain whose name is that of a node. Callers who see only a part of the tree get
#: PERMISSION_DENIED.
MAYBE_A_NODE = (StatusCode.NOT_FOUND, StatusCode.PERMISSION_DENIED)


@verbs.get.command(
    "drift", short_help="Show how a domain or a node differs from its desired state."
)
@click.argument("target", metavar="[DOMAIN|NODE]", default="")
@projections.domain_option
@options.subtree_option
@projections.node_options()
@projections.window_options()
@listing.options(watch=True, of_nodes=True)
@options.limit_option
def get_drift(
    session: Session,
    target: str,
    domain: str | None,
    include_subtree: bool,
    watch: bool,
    limit: int,
    **selected: Any,
) -> None:
    """Show the drift of a domain, with its nodes that drift or whose drift is unknown. Or show one node, field by
    field.

    A name is looked up among the domains first. To be unambiguous, write domains/NAME or nodes/NAME. A watch, `-o name`
    and `-o csv` show only the nodes. A cluster includes its members. PENDING counts the changes that wait for nodes.

    \b
    souverixctl get drift
    souverixctl get drift region-a
    souverixctl get drift a1-gw-1
    souverixctl get drift edge-zone-a1 --watch
    souverixctl get drift edge-zone-a1 --as-of 2h
    """
    if watch:
        options.refuse_past(selected)
    target = projections.one_target(target, domain, "domains/")
    domain = target.removeprefix("domains/")
    is_node = target.startswith("nodes/")
    domains = None if is_node else _domains(session, target, include_subtree, limit, selected)
    if domains is None:
        try:
            _show_node(session, target.removeprefix("nodes/"), watch, selected)
        except Refused as refused:
            if refused.code in MAYBE_A_NODE and not is_node:
                refused.next_step = (
                    f"{target} is neither a domain nor a node that you can see: `souverixctl get domains` and"
                    " `souverixctl get nodes` list them"
                )
            raise
    elif watch:
        request = build_node_list_request(domains, domain, include_subtree, DRIFTING, selected)
        if request.include_members:
            session.output.warn("a watch leaves out the members of clusters that live elsewhere")
        _watch(session, domain=domain, include_subtree=include_subtree, filter=request.filter)
    else:
        _show_domains(session, domains, domain, include_subtree, limit, selected)


def _domains(
    session: Session, target: str, subtree: bool, limit: int, selected: Mapping[str, Any]
) -> domain_pb2.ListDomainsResponse | None:
    """Returns the drift of domains, or None if the caller can see no domain with this name."""
    try:
        domain = target.removeprefix("domains/")
        return fetch_domains(session, domain, limit, subtree=subtree, **selected)
    except Refused as refused:
        if refused.code not in MAYBE_A_NODE or not target or target.startswith("domains/"):
            raise
        return None


def _show_domains(
    session: Session,
    domains: domain_pb2.ListDomainsResponse,
    domain: str,
    subtree: bool,
    limit: int,
    selected: Mapping[str, Any],
) -> None:
    request = build_node_list_request(domains, domain, subtree, DRIFTING, selected)
    nodes_reply = session.connection.fetch_all(request, limit)
    if not session.output.is_table:
        session.output.document(
            as_document(domains) | {"nodes": as_document(nodes_reply).get("nodes", [])}
        )
        return
    if not session.output.rows_only:
        show_table(
            session, DOMAIN_COLUMNS, [*map(with_cluster_members, domains.domains)], "no domains"
        )
        session.output.line()
    worst_first = sorted(nodes_reply.nodes, key=lambda each: (-each.drift.score, each.id))
    note = "no node drifts" if domains.domains else "no node matches"
    show_table(session, NODE_COLUMNS, worst_first, note)
    note_freshness(session, domains)


def _show_node(session: Session, id: str, watch: bool, selected: Mapping[str, Any]) -> None:
    reply, node = NODES.fetch(session, f"nodes/{id}", as_of_time=selected["as_of_time"])
    listing.refuse_selector(selected)

    def show_parts() -> None:
        show_table(session, NODE_COLUMNS, [node])
        session.output.line()
        show_differences(session, node.drift)
        config = node.drift.config_drift
        if text := format_compliance(node.drift):
            session.output.note(f"compliance with the rules of its policies: {text}")
        if config.objects > len(config.details):
            more = config.objects - len(config.details)
            session.output.note(f"and {counted(more, 'more difference')}")

    if watch:
        _watch(session, filter=f"id = {node.id}")
    else:
        present(session, reply, show_parts)


def _watch(session: Session, **selected: Any) -> None:
    request = node_pb2.WatchNodesRequest(read_mask=NODE_FIELDS, **selected)
    listing.send_watch(session, request, {}, NODE_COLUMNS)


@verbs.create.command("waiver")
@options.node_argument
@click.argument("field", metavar="FIELD")
@option("--reason TEXT", "Why it is acceptable.", required=True)
@option(
    "--duration DURATION",
    "How long, such as 12h or 30d.",
    "expire_time",
    type=time_in,
    required=True,
)
@option("--any-value", "Accept every value. Default: only the node's present value.")
@options.change_options
def waive(session: Session, **given: Any) -> None:
    """Accept one drift of a node for some time. Write FIELD as `get drift NODE` shows it.

    With --any-value, FIELD can also be an object of the configuration, or the whole configuration.

    \b
    souverixctl create waiver a1-gw-1 components.sip.target_version --reason "fails on rev B" --duration 30d
    souverixctl create waiver a1-gw-1 components.sip.configuration.log --any-value --reason "debugging" --duration 12h
    """
    reply = send(session, node_pb2.WaiveDriftRequest(), given)
    until = format_time(given["expire_time"])
    present_write(session, reply, f"{given['field']} of {reply.node.id} waived until {until}")


@verbs.delete.command("waiver")
@options.node_argument
@click.argument("field", metavar="FIELD")
@options.change_options
def revoke(session: Session, **given: Any) -> None:
    """Revoke the waiver of a field. The field counts as drift again.

    \b
    souverixctl delete waiver a1-gw-1 components.sip.target_version
    """
    reply = send(session, node_pb2.RevokeDriftWaiverRequest(), given)
    present_write(session, reply, f"waiver of {given['field']} of {reply.node.id} revoked")


def show_differences(session: Session, drift: drift_pb2.Drift) -> None:
    """Prints the fields of a node that drift, and why declared changes have not been assigned to it."""
    session.output.table(FIELD_COLUMNS, field_rows(drift), "no differences")
    if drift.delays:
        session.output.line()
        show_table(session, DELAY_COLUMNS, drift.delays)


def field_rows(drift: drift_pb2.Drift) -> list[list[Cell]]:
    """Returns the fields that differ, are unknown or are waived, as rows of FIELD_COLUMNS."""
    rows = [_field_row(each, each.impact) for each in drift.version_drifts]
    rows += [_field_row(each, "") for each in drift.config_drift.details]
    rows += [_field_row(each, each.blocker or each.impact) for each in drift.component_drifts]
    if _is_other_policy(drift.policy_drift):
        rows.append(_field_row(drift.policy_drift, _policy_note(drift.policy_drift)))
    rows += [
        _field_row(each, f"limit of policy {options.short_name(each.policy)}")
        for each in drift.policy_drift.values
    ]
    rows += [[name, "", "", "", coloured("UNKNOWN")] for name in drift.unknown_fields]
    for each in drift.waived:
        waiver = each.waiver
        end = format_time(waiver.expire_time)
        note = f"waived until {end} by {waiver.principal}: {waiver.reason}"
        rows.append(_field_row(getattr(each, str(each.WhichOneof("difference"))), note))
    return rows


def _field_row(
    difference: drift_pb2.VersionDrift
    | drift_pb2.ConfigDifference
    | drift_pb2.PolicyDrift
    | drift_pb2.ValueDrift
    | drift_pb2.ComponentDrift,
    note: str,
) -> list[Cell]:
    if isinstance(difference, drift_pb2.VersionDrift):
        field = component_field(difference.component, "target_version")
        desired, actual = difference.desired, difference.actual
    elif isinstance(difference, drift_pb2.PolicyDrift):
        field = "policy_version"
        desired = f"{difference.policy} {difference.policy_version}".strip()
        actual = f"{difference.actual_policy} {difference.actual_version}".strip()
    elif isinstance(difference, drift_pb2.ComponentDrift):
        field, desired, actual = difference.field, difference.desired, difference.actual
    elif isinstance(difference, drift_pb2.ValueDrift):
        field, desired, actual = f"measured.{difference.value}", difference.limit, difference.actual
    else:
        field = component_field(difference.component, f"configuration.{difference.field}")
        desired = _value(difference.desired) if difference.HasField("desired") else ""
        actual = _value(difference.actual) if difference.HasField("actual") else ""
    return [field, desired, actual, word(difference, "severity"), note]


def _is_other_policy(difference: drift_pb2.PolicyDrift) -> bool:
    """Returns True if the node follows another policy, or another version of it.

    Otherwise the message only counts violations of rules, which have their own rows.
    """
    return any(
        desired and actual and desired != actual
        for desired, actual in (
            (difference.policy, difference.actual_policy),
            (difference.policy_version, difference.actual_version),
        )
    )


def _policy_note(difference: drift_pb2.PolicyDrift) -> str:
    has_age = difference.HasField("stale_by")
    return f"declared {format_duration(seconds_of(difference.stale_by))} ago" if has_age else ""


def _value(value: Value) -> str:
    plain = whole_numbers(MessageToDict(value))
    return plain if isinstance(plain, str) else json.dumps(plain, ensure_ascii=False)
