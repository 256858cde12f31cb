"""Commands that show drift and manage drift waivers.

Drift is the difference between a node's desired and actual state, as computed by the controller.
"""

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
from souverix.cli.commands.fleet.nodes import NODES, format_drift
from souverix.cli.output.output import Cell, as_document
from souverix.cli.output.table import Minor
from souverix.cli.output.times import duration_seconds, format_time, time_in
from souverix.cli.requests import send
from souverix.cli.results import (
    Columns,
    age,
    build_status_cell,
    enum_cell,
    present,
    present_write,
    print_data_age,
    show_table,
)
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import ApiError
from souverix.client.software import get_component_field
from souverix.formatting import format_count, format_duration, normalize_numbers
from souverix.settings.options import option
from souverix.v1 import domain_pb2, drift_pb2, node_pb2


def _format_staleness(message: drift_pb2.Drift | drift_pb2.DriftSums) -> str:
    """Formats the age of the data that the drift was computed from, rounded down to seconds."""
    if not message.HasField("stale_by"):
        return ""
    seconds = int(duration_seconds(message.stale_by))
    return format_duration(seconds) if seconds else "0s"


DOMAIN_COLUMNS: Columns = {
    "DOMAIN": "id",
    "NODES": "summary.drift.node_count",
    "DRIFTING": "summary.drift.drifting_node_count",
    Minor("OUT OF DATE"): "summary.drift.out_of_date_node_count",
    "UNKNOWN": "summary.drift.unknown_node_count",
    "OBJECTS": "summary.drift.drifting_object_count",
    Minor("WAIVED"): "summary.drift.waived_objects",
    "SEVERITY": "summary.drift.severity",
    "SCORE": "summary.drift.score",
    Minor("MAX SCORE"): "summary.drift.highest_score",
    "STALE BY": lambda domain: _format_staleness(domain.summary.drift),
    "AS OF": "as_of_time",
    Minor("PENDING"): lambda domain: str(domain.summary.pending_update_count),
}
NODE_COLUMNS: Columns = {
    "NODE": "id",
    "DOMAIN": "domain",
    "STATE": format_drift,
    "SCORE": "drift.score",
    "OBJECTS": "drift.drifting_object_count",
    Minor("WAIVED"): "drift.waived_objects",
    "SEVERITY": "drift.severity",
    "STALE BY": lambda twin: _format_staleness(twin.drift),
}
FIELD_COLUMNS = ("FIELD", "DESIRED", "ACTUAL", "SEVERITY", "NOTE")
DELAY_COLUMNS: Columns = {
    "DELAY": "reason",
    "POLICY": lambda delay: options.short_name(delay.policy),
    "REVISION": "revision",
    "MESSAGE": "message",
}

# Selects the nodes to list after the domain summary.
NOT_IN_SPEC_FILTER = "drift.state != IN_SPEC"
#: A domain lookup that fails with one of these codes is retried as a node lookup. Callers with access to only part of
#: the domain tree get PERMISSION_DENIED instead of NOT_FOUND.
DOMAIN_NOT_FOUND_CODES = (StatusCode.NOT_FOUND, StatusCode.PERMISSION_DENIED)


@verbs.get.command("drift", short_help="Show how a domain or a node differs from its desired state.")
@click.argument("target", metavar="[DOMAIN|NODE]", default="")
@projections.domain_option
@options.subtree_option
@projections.node_options()
@projections.window_options()
@listing.options(watch=True, has_node_filter=True)
@options.limit_option
def get_drift(
    session: Session, target: str, domain: str | None, include_subtree: bool, watch: bool, limit: int, **selection: Any
) -> None:
    """Show a domain's drift summary and its nodes with known or unknown drift, or show one node's drift by field.

    A bare name is looked up as a domain first, then as a node. Use domains/NAME or nodes/NAME to be explicit. --watch,
    `-o name` and `-o csv` print only the nodes. A cluster's totals include its members. PENDING is the number of
    updates queued for nodes.

    \b
    souverixctl get drift
    souverixctl get drift region-a
    souverixctl get drift a1-gw-1
    souverixctl get drift edge-zone-a1 --watch
    souverixctl get drift edge-zone-a1 --as-of 2h
    """
    if watch:
        options.reject_as_of(selection)
    target = projections.resolve_target(target, domain, "domains/")
    domain = target.removeprefix("domains/")
    is_node = target.startswith("nodes/")
    domains = None if is_node else _try_fetch_domains(session, target, include_subtree, limit, selection)
    if domains is None:
        try:
            _show_node(session, target.removeprefix("nodes/"), watch, selection)
        except ApiError as error:
            if error.code in DOMAIN_NOT_FOUND_CODES and not is_node:
                error.next_step = (
                    f"no domain or node named {target} is visible to you; see `souverixctl get "
                    "domains` and `souverixctl get nodes`"
                )
            raise
    elif watch:
        request = build_node_list_request(domains, domain, include_subtree, NOT_IN_SPEC_FILTER, selection)
        if request.include_members:
            session.output.warn("--watch does not include cluster members that belong to other domains")
        _watch_nodes(session, domain=domain, include_subtree=include_subtree, filter=request.filter)
    else:
        _show_domains(session, domains, domain, include_subtree, limit, selection)


def _try_fetch_domains(
    session: Session, target: str, subtree: bool, limit: int, selection: Mapping[str, Any]
) -> domain_pb2.ListDomainsResponse | None:
    """Fetches domain summaries, or returns None if `target` is not a visible domain and could be a node name."""
    try:
        domain = target.removeprefix("domains/")
        return fetch_domains(session, domain, limit, subtree=subtree, **selection)
    except ApiError as error:
        if error.code not in DOMAIN_NOT_FOUND_CODES or not target or target.startswith("domains/"):
            raise
        return None


def _show_domains(
    session: Session,
    domains: domain_pb2.ListDomainsResponse,
    domain: str,
    subtree: bool,
    limit: int,
    selection: Mapping[str, Any],
) -> None:
    request = build_node_list_request(domains, domain, subtree, NOT_IN_SPEC_FILTER, selection)
    nodes_reply = session.connection.fetch_all(request, limit)
    if not session.output.is_table:
        session.output.document(as_document(domains) | {"nodes": as_document(nodes_reply).get("nodes", [])})
        return
    if not session.output.rows_only:
        show_table(session, DOMAIN_COLUMNS, [*map(with_cluster_members, domains.domains)], "no domains")
        session.output.line()
    worst_first = sorted(nodes_reply.nodes, key=lambda node: (-node.drift.score, node.id))
    note = "no drifting nodes" if domains.domains else "no matching nodes"
    show_table(session, NODE_COLUMNS, worst_first, note)
    print_data_age(session, domains)


def _show_node(session: Session, node_id: str, watch: bool, selection: Mapping[str, Any]) -> None:
    reply, node = NODES.fetch(session, f"nodes/{node_id}", as_of_time=selection["as_of_time"])
    listing.reject_selector(selection)

    def show_tables() -> None:
        show_table(session, NODE_COLUMNS, [node])
        session.output.line()
        show_differences(session, node)
        config = node.drift.config_drift
        if text := format_compliance(node):
            session.output.note(f"policy compliance: {text}")
        if config.objects > len(config.details):
            omitted_count = config.objects - len(config.details)
            session.output.note(f"and {format_count(omitted_count, 'more difference')}")

    if watch:
        _watch_nodes(session, filter=f"id = {node.id}")
    else:
        present(session, reply, show_tables)


def _watch_nodes(session: Session, **selection: Any) -> None:
    request = node_pb2.WatchNodesRequest(read_mask=NODE_FIELDS, **selection)
    listing.send_watch(session, request, {}, NODE_COLUMNS)


@verbs.create.command("waiver")
@options.node_argument
@click.argument("field", metavar="FIELD")
@option("--reason TEXT", "Why the drift is acceptable.", required=True)
@option(
    "--duration DURATION",
    "Time until the waiver expires, such as 12h or 30d.",
    "expire_time",
    type=time_in,
    required=True,
)
@option("--any-value", "Accept any value for the field. By default, only the node's current value is accepted.")
@options.change_options
def create_waiver(session: Session, **option_values: Any) -> None:
    """Temporarily accept drift in one field of a node.

    Specify FIELD as shown by `get drift NODE`. With --any-value, FIELD can also be a nested configuration object or the
    entire configuration.

    \b
    souverixctl create waiver a1-gw-1 components.sip.target_version --reason "fails on rev B" --duration 30d
    souverixctl create waiver a1-gw-1 components.sip.configuration.log --any-value --reason "debugging" --duration 12h
    """
    reply = send(session, node_pb2.WaiveDriftRequest(), option_values)
    expiry = format_time(option_values["expire_time"])
    present_write(session, reply, f"{option_values['field']} on {reply.node.id} waived until {expiry}")


@verbs.delete.command("waiver")
@options.node_argument
@click.argument("field", metavar="FIELD")
@options.change_options
def delete_waiver(session: Session, **option_values: Any) -> None:
    """Revoke a drift waiver, so that the field is reported as drift again.

    \b
    souverixctl delete waiver a1-gw-1 components.sip.target_version
    """
    reply = send(session, node_pb2.RevokeDriftWaiverRequest(), option_values)
    present_write(session, reply, f"waiver for {option_values['field']} on {reply.node.id} revoked")


def show_differences(session: Session, node: node_pb2.Node) -> None:
    """Prints a node's drifting fields, and the reasons why any declared changes have not been assigned to it yet."""
    drift = node.drift
    is_unknown = drift.state == drift_pb2.DRIFT_STATE_UNKNOWN
    empty_note = "drift is unknown" if is_unknown else "no differences"
    session.output.table(FIELD_COLUMNS, build_field_rows(drift), empty_note)
    has_values = drift.policy_drift.values or any(waiver.HasField("value") for waiver in drift.waived)
    if has_values and node.HasField("gauge_time"):
        session.output.line(f"measured values were reported {age(node, 'gauge_time')} ago")
    if drift.delays:
        session.output.line()
        show_table(session, DELAY_COLUMNS, drift.delays)


def build_field_rows(drift: drift_pb2.Drift) -> list[list[Cell]]:
    """Returns the fields that differ, are unknown or are waived, as rows of FIELD_COLUMNS."""
    rows = [_build_field_row(difference, difference.impact) for difference in drift.version_drifts]
    rows += [_build_field_row(difference, "") for difference in drift.config_drift.details]
    rows += [
        _build_field_row(difference, difference.blocker or difference.impact) for difference in drift.component_drifts
    ]
    if _has_policy_mismatch(drift.policy_drift):
        rows.append(_build_field_row(drift.policy_drift, _format_policy_age(drift.policy_drift)))
    rows += [
        _build_field_row(difference, f"limit set by policy {options.short_name(difference.policy)}")
        for difference in drift.policy_drift.values
    ]
    rows += [[name, "", "", "", build_status_cell("UNKNOWN")] for name in drift.unknown_fields]
    for waived_drift in drift.waived:
        waiver = waived_drift.waiver
        expiry = format_time(waiver.expire_time)
        note = f"waived until {expiry} by {waiver.principal}: {waiver.reason}"
        rows.append(_build_field_row(getattr(waived_drift, str(waived_drift.WhichOneof("difference"))), note))
    return rows


def _build_field_row(
    difference: drift_pb2.VersionDrift
    | drift_pb2.ConfigDifference
    | drift_pb2.PolicyDrift
    | drift_pb2.ValueDrift
    | drift_pb2.ComponentDrift,
    note: str,
) -> list[Cell]:
    if isinstance(difference, drift_pb2.VersionDrift):
        field = get_component_field(difference.component, "target_version")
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
        field = get_component_field(difference.component, f"configuration.{difference.field}")
        desired = _format_value(difference.desired) if difference.HasField("desired") else ""
        actual = _format_value(difference.actual) if difference.HasField("actual") else ""
    return [field, desired, actual, enum_cell(difference, "severity"), note]


def _has_policy_mismatch(difference: drift_pb2.PolicyDrift) -> bool:
    """Returns whether the node's reported policy or policy version differs from the desired policy. Rule violations are
    not considered.
    """
    return any(
        desired and actual and desired != actual
        for desired, actual in (
            (difference.policy, difference.actual_policy),
            (difference.policy_version, difference.actual_version),
        )
    )


def _format_policy_age(difference: drift_pb2.PolicyDrift) -> str:
    has_age = difference.HasField("stale_by")
    return f"declared {format_duration(duration_seconds(difference.stale_by))} ago" if has_age else ""


def _format_value(value: Value) -> str:
    json_value = normalize_numbers(MessageToDict(value))
    return json_value if isinstance(json_value, str) else json.dumps(json_value, ensure_ascii=False)
