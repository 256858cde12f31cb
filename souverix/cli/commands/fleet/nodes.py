"""The get, set, edit, delete, label and wait commands for nodes. See also `node` and `node_writes`."""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import click
from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli import completion, listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.commands.fleet.node_selection import change_selected_nodes, is_bulk_selection, selection_options
from souverix.cli.editing import LABELS_HELP, add_edit, parse_label_changes, write_labels
from souverix.cli.global_options import Format
from souverix.cli.output.output import Cell, styled
from souverix.cli.output.reported_columns import reported_columns
from souverix.cli.output.table import Minor, Wide
from souverix.cli.output.times import format_age
from souverix.cli.requests import send
from souverix.cli.resources import Resource
from souverix.cli.results import (
    Columns,
    age,
    compared_status_cell,
    enum_cell,
    flags_cell,
    format_due_time,
    labels,
    last_known_cell,
    present_rows,
    print_data_age,
    reported_status_cell,
)
from souverix.cli.session import Session
from souverix.cli.waiting import add_wait
from souverix.client import Client, StatusCode
from souverix.client.errors import POLICIES_NOT_CURRENT, ApiError
from souverix.client.software import declared_versions, format_versions, reported_versions
from souverix.formatting import enum_field_name, is_linked
from souverix.settings.options import option
from souverix.v1 import node_pb2

#: The fields of a node that do not depend on policies.
POLICY_INDEPENDENT_FIELDS = FieldMask(
    paths=[
        field.name
        for field in node_pb2.Node.DESCRIPTOR.fields
        if field.name not in ("drift", "effective_desired_state", "supply_chain", "trust", "waits")
    ]
    + ["trust.certificate_chain", "trust.runtime_attestation", "trust.sbom_lineage"]
)

PLACEMENT_MASK = FieldMask(paths=["id", "domain"])


def format_connectivity_mode(node: node_pb2.Node) -> Cell:
    """Formats the connectivity mode, or the last known mode and its age if the node's controller is unreachable."""
    connectivity = node.connectivity
    if not connectivity.HasField("unreachable_since_time"):
        return enum_cell(connectivity.link, "mode")
    unreachable_for = age(connectivity, "unreachable_since_time")
    if not connectivity.last_known.mode:
        return styled(f"unknown for {unreachable_for}", "dim")
    mode = enum_cell(connectivity.last_known, "mode")
    return last_known_cell(mode, f"was {mode.plain} {unreachable_for} ago")


def format_last_seen(node: node_pb2.Node) -> str:
    """Formats the time since the node was last seen. Shows "connected" for a connected node whose exact time is
    unavailable, and "?" if the node's controller is unreachable.
    """
    connectivity = node.connectivity
    if connectivity.HasField("last_seen_time"):
        return age(connectivity, "last_seen_time")
    if connectivity.HasField("last_known"):
        return "?"
    return "connected" if is_linked(connectivity.link) else age(connectivity.link, "last_seen_time")


def format_health(node: node_pb2.Node) -> Cell:
    """Formats the reported health, with its age if it is a last known value."""
    return reported_status_cell(node, enum_cell(node.actual_state.runtime, "health"))


def format_trust_score(node: node_pb2.Node) -> str:
    """Returns the trust score, or "?" if it is unknown."""
    return f"{node.trust.trust_score:g}" if node.trust.HasField("trust_score") else "?"


def format_drift(node: node_pb2.Node) -> Cell:
    """Formats the drift state, with its age if it is a last known value."""
    return compared_status_cell(node, enum_cell(node.drift, "state"))


def _is_dated_by_mode(node: node_pb2.Node, field: str) -> bool:
    """Returns whether a row's MODE column already shows the age of one of the node's timestamps."""
    since, time = node.connectivity.unreachable_since_time, getattr(node, field)
    return bool(since.seconds) and (time == since or format_age(time) == format_age(since))


def _format_health_column(node: node_pb2.Node) -> Cell:
    health = enum_cell(node.actual_state.runtime, "health")
    return reported_status_cell(node, health, with_age=not _is_dated_by_mode(node, "last_known_time"))


def _format_drift_with_score(node: node_pb2.Node) -> Cell:
    drift = enum_cell(node.drift, "state").append(f" ({node.drift.score:g})" if node.drift.score else "")
    return compared_status_cell(node, drift, with_age=not _is_dated_by_mode(node, "last_known_time"))


def _format_desired_versions(node: node_pb2.Node) -> str:
    versions = declared_versions(node.effective_desired_state.desired_state)
    return format_versions({name: version for name, version in versions.items() if version})


NODES = Resource(
    message=node_pb2.Node,
    merges_by_field=True,
    noun="node",
    plural="nodes",
    names="nodes/*",
    metavar="NODE",
    example="a1-gw-1",
    writable=("spec", "desired_state"),
    columns={
        "ID": "id",
        Minor("DOMAIN"): "domain",
        "MODE": format_connectivity_mode,
        "PHASE": "lifecycle.phase",
        Minor("DESIRED"): _format_desired_versions,
        "ACTUAL": lambda node: format_versions(reported_versions(node.actual_state)),
        Minor("DRIFT"): _format_drift_with_score,
        Minor("HEALTH"): _format_health_column,
        Minor("SEEN"): lambda node: "" if node.connectivity.HasField("last_known") else format_last_seen(node),
        "NEXT CONTACT": lambda node: format_due_time(node.connectivity, "return_eta"),
        Minor("KIND"): "spec.kind",
        Minor("AS OF"): lambda node: "" if _is_dated_by_mode(node, "as_of_time") else age(node, "as_of_time"),
        "FLAGS": flags_cell,
        **reported_columns(),
        Wide("GAUGE AGE"): "gauge_time",
        Wide("TRUST"): format_trust_score,
        Wide("LABELS"): labels,
    },
    spec_options=(
        option("--kind", "Node kind.", type=options.EnumChoice(node_pb2.NodeKind)),
        option("--display-name NAME", "Human-readable name."),
        option("--component-type NAME", "The component whose version is shown as the node's version, such as sip."),
        option("--region REGION", "Region where the node is located (informational)."),
        option("--zone ZONE", "Zone where the node is located (informational)."),
        option(
            "--hardware-serial NUMBER",
            "Registered serial number, or `none` if the host does not report one.",
            "hardware__serial",
        ),
        option("--manufacturer NAME", "Registered manufacturer.", "hardware__manufacturer"),
        option("--model NAME", "Registered hardware model.", "hardware__model"),
        options.set_tags_option,
        options.set_labels_option,
    ),
)
NODES.add_set("--zone north --tag lab --tag gateway")
NODES.add_delete("This cannot be undone, and the node ID cannot be reused.")
add_edit(NODES)


@verbs.get.command("nodes")
@NODES.optional_argument
@options.scope_options
@projections.node_options("filter")
@option("--order-by FIELDS", "Fields to sort by, such as 'score desc, version'. Default: id.")
@option(
    "--count-by FIELD",
    "Count nodes grouped by this field, using the same field names as --filter. Shows 20 groups unless --limit is set.",
    "group_by",
)
@projections.window_options()
@listing.options(node_pb2.ListNodesRequest)
def get_nodes(session: Session, name: str, **option_values: Any) -> None:
    """List or count nodes, or show one.

    \b
    souverixctl get nodes --domain region-a --filter "mode = AUTONOMOUS AND tags:lab"
    souverixctl get nodes -l site=harbour -w
    souverixctl get nodes --order-by "score desc" --limit 20
    souverixctl get nodes --count-by version.sip
    souverixctl get nodes --filter "waiting:*"
    souverixctl get nodes --domain edge-zone-a1 --as-of 2h
    souverixctl get node a1-gw-1 -o yaml
    """
    columns = {**NODES.columns, **_build_wait_column(option_values)}
    if name and not NODES.is_single_watch(option_values, "as_of_time"):
        get_request = node_pb2.GetNodeRequest(name=name, as_of_time=option_values["as_of_time"])
        found = _fetch_without_stale_policies(session, get_request, lambda: session.connection.call(get_request))
        present_rows(session, found, columns, [found.node])
        return
    if option_values["group_by"]:
        _show_node_counts(session, option_values)
        return
    request = node_pb2.ListNodesRequest()
    if name:
        request.domain = NODES.fetch(session, name, read_mask=PLACEMENT_MASK)[1].domain
    show_nodes = partial(listing.send_list, session, request, option_values, columns, "no nodes", name)
    if not option_values["watch"]:
        uses_basic_view = session.output.format in (Format.TABLE, Format.NAME)
        request.view = node_pb2.NODE_VIEW_BASIC if uses_basic_view else node_pb2.NODE_VIEW_FULL
    if "WAITING" in columns and session.output.format in (Format.WIDE, Format.CSV):
        request.read_mask.paths.extend(["*", "waits"])
    try:
        reply = _fetch_without_stale_policies(session, request, show_nodes)
    except ApiError as error:
        if "waits" not in request.read_mask.paths or error.metadata.get("field") != "read_mask":
            raise
        request.ClearField("read_mask")
        del columns["WAITING"]
        reply = _fetch_without_stale_policies(session, request, show_nodes)
        session.output.note("WAITING is omitted, because the controller's release does not support it")
    print_data_age(session, reply)


def _build_wait_column(option_values: Mapping[str, Any]) -> Columns:
    """Returns the WAITING column, if the response can have waits. A filter that uses them moves it to the table."""
    if option_values["watch"] or option_values["as_of_time"]:
        return {}
    is_filtered = re.search(r"\b(waiting|waits\.reason)\s*(:|!?=)", option_values["filter"] or "")
    return {"WAITING" if is_filtered else Wide("WAITING"): _format_wait_reasons}


def _format_wait_reasons(node: node_pb2.Node) -> str:
    return ",".join(dict.fromkeys(enum_field_name(wait, "reason") for wait in node.waits))


#: The maximum number of groups that --count-by can request.
MAX_GROUPS = 1000
COUNT_COLUMNS: Columns = {
    "VALUE": "value",
    "NODES": "counts.node_count",
    "DRIFTING": "counts.drifting_node_count",
    "NOT LIVE": "counts.not_live_node_count",
}


def _show_node_counts(session: Session, option_values: Mapping[str, Any]) -> None:
    options.reject_other_options("--count-by", "group_by", "domain", "include_subtree", "filter", "as_of_time", "limit")
    request = node_pb2.CountNodesRequest()
    if options.is_given("limit"):
        request.max_groups = min(option_values["limit"] or MAX_GROUPS, MAX_GROUPS)
    reply = send(session, request, option_values)
    rows = list(reply.groups)
    if reply.HasField("other"):
        rows.append(node_pb2.NodeGroup(value="(others)", counts=reply.other))
    rows.append(node_pb2.NodeGroup(value="(all)", counts=reply.total))
    present_rows(session, reply, COUNT_COLUMNS, rows)
    print_data_age(session, reply)


def _fetch_without_stale_policies[Reply](session: Session, request: Any, fetch: Callable[[], Reply]) -> Reply:
    """Returns the result of `fetch`, which must send `request`. Raises ApiError.

    If --current is set and the policies cannot be confirmed as current, retries without the policy-dependent fields.
    """
    try:
        return fetch()
    except ApiError as error:
        if error.reason != POLICIES_NOT_CURRENT:
            raise
        request.read_mask.CopyFrom(POLICY_INDEPENDENT_FIELDS)
        reply = fetch()
        session.output.note(f"DESIRED and DRIFT are omitted: {error.message}")
        return reply


@verbs.label.command(
    "node",
    help=f"Change the labels of a node, or of all nodes that match.\n\n{LABELS_HELP}{NODES.unchanged_help}\n\n\b\n"
    "souverixctl label node a1-gw-1 site=harbour rack-\n"
    "souverixctl label nodes --domain edge-zone-a1 site=harbour",
)
@click.argument(
    "arguments",
    metavar="[NODE] KEY=VALUE|KEY-...",
    nargs=-1,
    required=True,
    shell_complete=completion.name_completer("nodes/*"),
)
@selection_options
@options.change_options
def _label_nodes(session: Session, arguments: Sequence[str], **option_values: Any) -> None:
    first_argument, *other_arguments = arguments
    name = "" if "=" in first_argument or first_argument.endswith("-") else options.full_name("nodes/*", first_argument)
    changes = parse_label_changes(other_arguments if name else arguments)

    def write(node: str, option_values: Mapping[str, Any]) -> Any:
        return write_labels(session, NODES, node, changes, option_values)

    if is_bulk_selection(name, option_values):
        change_selected_nodes(session, option_values, write)
    else:
        NODES.present_write(session, write(name, option_values), name, "labeled", option_values)


def _check_wait_conditions(client: Client, name: str, filters: Sequence[str]) -> str:
    """Checks the `wait` conditions for a node, using server-side filters.

    Returns the reason to keep waiting, or an empty string if the node matches. Raises `ApiError`.
    """
    conditions = [*(f"({condition})" for condition in filters), f'id = "{name.removeprefix("nodes/")}"']
    request = node_pb2.ListNodesRequest(filter=" AND ".join(conditions), read_mask=PLACEMENT_MASK)
    try:
        request.domain = client.call(node_pb2.GetNodeRequest(name=name, read_mask=PLACEMENT_MASK)).node.domain
    except ApiError as error:
        if filters and error.code is StatusCode.NOT_FOUND:
            _validate_filter(client, request)
        # The error includes a domain only if the node was deleted. Otherwise the node may exist in a domain that this
        # controller cannot see.
        if error.code is StatusCode.NOT_FOUND and "domain" not in error.metadata:
            return "the node was not found on this controller"
        raise
    if not filters:
        return ""
    return "" if client.fetch_all(request).nodes else f"the node does not match {', '.join(filters)}"


def _validate_filter(client: Client, request: node_pb2.ListNodesRequest) -> None:
    """Raises `ApiError` if a filter is invalid. Other errors are ignored, as not every user may list all domains."""
    try:
        client.call(request)
    except ApiError as error:
        if error.code is StatusCode.INVALID_ARGUMENT:
            raise


add_wait(
    NODES, "mode=LIVE", _check_wait_conditions, "A filter in `get nodes` syntax, such as mode=LIVE or 'version >= 2.1'"
)
