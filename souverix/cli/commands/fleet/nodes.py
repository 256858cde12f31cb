"""Nodes: get, set, edit, delete, label and wait. `node` describes one, and `node_writes` has the other writes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

import click
from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli import completion, listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.commands.fleet.node_selection import (
    change_selected,
    selection_options,
    selects_many,
)
from souverix.cli.editing import (
    ABOUT_LABELS,
    add_edit,
    parse_label_changes,
    write_labels,
)
from souverix.cli.global_options import Format
from souverix.cli.output.output import Cell, styled
from souverix.cli.output.reported_columns import reported_columns
from souverix.cli.output.table import Minor, Wide
from souverix.cli.requests import send
from souverix.cli.resources import Resource
from souverix.cli.results import (
    Columns,
    age,
    due,
    labels,
    marks,
    note_freshness,
    present_rows,
    word,
)
from souverix.cli.session import Session
from souverix.cli.waiting import add_wait
from souverix.client import Client, StatusCode
from souverix.client.errors import POLICIES_NOT_CURRENT, Refused
from souverix.client.software import declared_versions, format_versions, reported_versions
from souverix.formatting import enum_field_name, is_linked, is_out_of_touch
from souverix.settings.options import option
from souverix.v1 import drift_pb2, node_pb2

#: The fields of a node that do not depend on policies.
POLICY_INDEPENDENT_FIELDS = FieldMask(
    paths=[
        field.name
        for field in node_pb2.Node.DESCRIPTOR.fields
        if field.name not in ("drift", "effective_desired_state", "supply_chain", "trust")
    ]
    + ["trust.certificate_chain", "trust.runtime_attestation", "trust.sbom_lineage"]
)

PLACEMENT = FieldMask(paths=["id", "domain"])

Reply = TypeVar("Reply")


def mode(node: node_pb2.Node) -> Cell:
    """Returns the connectivity mode. If the node's controller cannot be reached, returns since when it is unknown."""
    connectivity = node.connectivity
    if not connectivity.HasField("unreachable_since_time"):
        return word(connectivity.link, "mode")
    since = age(connectivity, "unreachable_since_time")
    if connectivity.HasField("next_sync_time"):
        return word(connectivity.last_known, "mode").append(f" as of {since} ago")
    return styled(
        f"unknown {since} (was {enum_field_name(connectivity.last_known, 'mode')})", "magenta"
    )


def last_seen(node: node_pb2.Node) -> str:
    """Returns the age of the last contact. Only the node's controller knows that of a linked node."""
    connectivity = node.connectivity
    if connectivity.HasField("last_seen_time"):
        return age(connectivity, "last_seen_time")
    if connectivity.HasField("last_known"):
        return "?"
    return "linked" if is_linked(connectivity.link) else age(connectivity.link, "last_seen_time")


def health(node: node_pb2.Node) -> Cell:
    """Returns the reported health. That of a node which is not known to be linked is marked as old."""
    runtime = node.actual_state.runtime
    if runtime.health and is_out_of_touch(node.connectivity):
        return f"was {enum_field_name(runtime, 'health')}"
    return word(runtime, "health")


def trust_score(node: node_pb2.Node) -> str:
    """Returns the trust score, or "?" if it is unknown."""
    return f"{node.trust.trust_score:g}" if node.trust.HasField("trust_score") else "?"


def drift_score(node: node_pb2.Node) -> str:
    """Returns the drift score, or "?" if it is unknown. Differences that wait for a rollout have no score."""
    if node.drift.state == drift_pb2.DRIFT_STATE_DRIFTING and not node.drift.score:
        return "0 (out of date)"
    unknown = node.drift.state == drift_pb2.DRIFT_STATE_UNKNOWN
    return "?" if unknown else f"{node.drift.score:g}" if node.HasField("drift") else ""


def _desired_versions(node: node_pb2.Node) -> str:
    versions = declared_versions(node.effective_desired_state.desired_state)
    return format_versions({name: version for name, version in versions.items() if version})


NODES = Resource(
    message=node_pb2.Node,
    noun="node",
    plural="nodes",
    names="nodes/*",
    metavar="NODE",
    example="a1-gw-1",
    writable=("spec", "desired_state"),
    columns={
        "ID": "id",
        Minor("DOMAIN"): "domain",
        "MODE": mode,
        "PHASE": "lifecycle.phase",
        Minor("DESIRED"): _desired_versions,
        "ACTUAL": lambda node: format_versions(reported_versions(node.actual_state)),
        Minor("DRIFT"): drift_score,
        Minor("HEALTH"): health,
        Minor("SEEN"): last_seen,
        "BACK": lambda node: due(node.connectivity, "return_eta"),
        Minor("KIND"): "spec.kind",
        Minor("AS OF"): "as_of_time",
        "MARKS": marks,
        **reported_columns(),
        Wide("TRUST"): trust_score,
        Wide("LABELS"): labels,
    },
    spec_options=(
        option("--kind", "Kind of the node.", type=options.EnumChoice(node_pb2.NodeKind)),
        option("--display-name NAME", "Name shown to people."),
        option(
            "--component-type NAME",
            "The component whose version is shown as the node's version, such as sip.",
        ),
        option("--region REGION", "Region where the node is, for people."),
        option("--zone ZONE", "Zone where the node is, for people."),
        option(
            "--hardware-serial NUMBER",
            "Registered serial number, or `none` if the host tells none.",
            "hardware__serial",
        ),
        option("--manufacturer NAME", "Registered manufacturer.", "hardware__manufacturer"),
        option("--model NAME", "Registered hardware model.", "hardware__model"),
        options.own_tags_option,
        options.own_labels_option,
    ),
)
NODES.add_set("--zone north --tag lab --tag gateway")
NODES.add_delete("This is final: the id of the node cannot be used again.")
add_edit(NODES)


@verbs.get.command("nodes")
@NODES.optional_argument
@options.scope_options
@projections.node_options("filter")
@option("--order-by FIELDS", "Fields to sort by, such as 'score desc, version'. Default: id.")
@option(
    "--count-by FIELD",
    "Count the nodes by the values of a field, which is written as in filters. Without --limit, 20 values are shown.",
    "group_by",
)
@projections.window_options()
@listing.options(node_pb2.ListNodesRequest)
def get_nodes(session: Session, name: str, **given: Any) -> None:
    """List or count nodes, or show one.

    \b
    souverixctl get nodes --domain region-a --filter "mode = AUTONOMOUS AND tags:lab"
    souverixctl get nodes -l site=harbour -w
    souverixctl get nodes --order-by "score desc" --limit 20
    souverixctl get nodes --count-by version.sip
    souverixctl get nodes --domain edge-zone-a1 --as-of 2h
    souverixctl get node a1-gw-1 -o yaml
    """
    if name and not NODES.watches_one(given, "as_of_time"):
        get_request = node_pb2.GetNodeRequest(name=name, as_of_time=given["as_of_time"])
        reply = _fetch_without_stale_policies(
            session, get_request, lambda: session.connection.call(get_request)
        )
        present_rows(session, reply, NODES.columns, [reply.node])
        return
    if given["group_by"]:
        _count(session, given)
        return
    request = node_pb2.ListNodesRequest()
    if name:
        request.domain = NODES.fetch(session, name, read_mask=PLACEMENT)[1].domain
    show = partial(listing.send_list, session, request, given, NODES.columns, "no nodes", name)
    if not given["watch"]:
        is_basic = session.output.format in (Format.TABLE, Format.NAME)
        request.view = node_pb2.NODE_VIEW_BASIC if is_basic else node_pb2.NODE_VIEW_FULL
    note_freshness(session, _fetch_without_stale_policies(session, request, show))


#: Maximum number of groups in a count.
MAX_GROUPS = 1000
COUNTS: Columns = {
    "VALUE": "value",
    "NODES": "counts.node_count",
    "DRIFTING": "counts.drifting_node_count",
    "NOT LIVE": "counts.not_live_node_count",
}


def _count(session: Session, option_values: Mapping[str, Any]) -> None:
    options.refuse_others(
        "--count-by", "group_by", "domain", "include_subtree", "filter", "as_of_time", "limit"
    )
    request = node_pb2.CountNodesRequest()
    if options.is_given("limit"):
        request.max_groups = min(option_values["limit"] or MAX_GROUPS, MAX_GROUPS)
    reply = send(session, request, option_values)
    rows = list(reply.groups)
    if reply.HasField("other"):
        rows.append(node_pb2.NodeGroup(value="(others)", counts=reply.other))
    rows.append(node_pb2.NodeGroup(value="(all)", counts=reply.total))
    present_rows(session, reply, COUNTS, rows)
    note_freshness(session, reply)


def _fetch_without_stale_policies(
    session: Session, request: Any, fetch: Callable[[], Reply]
) -> Reply:
    """Returns the answer of `fetch`. Raises Refused.

    If --current was given and policies are out of reach, it asks again without the fields that depend on policies.
    """
    try:
        return fetch()
    except Refused as refused:
        if refused.reason != POLICIES_NOT_CURRENT:
            raise
        request.read_mask.CopyFrom(POLICY_INDEPENDENT_FIELDS)
        reply = fetch()
        session.output.note(f"without DESIRED and DRIFT: {refused.message}")
        return reply


@verbs.label.command(
    "node",
    help=f"Change the labels of a node, or of all nodes that match.\n\n{ABOUT_LABELS}\n\n\b\n"
    "souverixctl label node a1-gw-1 site=harbour rack-\n"
    "souverixctl label nodes --domain edge-zone-a1 site=harbour",
)
@click.argument(
    "arguments",
    metavar="[NODE] KEY=VALUE|KEY-...",
    nargs=-1,
    required=True,
    shell_complete=completion.names("nodes/*"),
)
@selection_options
@options.change_options
def _label_nodes(session: Session, arguments: Sequence[str], **given: Any) -> None:
    first, *rest = arguments
    name = "" if "=" in first or first.endswith("-") else options.full_name("nodes/*", first)
    changes = parse_label_changes(rest if name else arguments)

    def write(node: str, given: Mapping[str, Any]) -> Any:
        return write_labels(session, NODES, node, changes, given)

    if selects_many(name, given):
        change_selected(session, given, write)
    else:
        NODES.present_write(session, write(name, given), name, "labeled", given)


def _check_filters(client: Client, name: str, filters: Sequence[str]) -> str:
    """A `waiting.Check` in which the controller evaluates the conditions. Raises `Refused`."""
    try:
        node = client.call(node_pb2.GetNodeRequest(name=name, read_mask=PLACEMENT)).node
    except Refused as refused:
        # A deleted node has a domain. Any other may live where this controller cannot see it.
        if refused.code is StatusCode.NOT_FOUND and "domain" not in refused.metadata:
            return "the controller does not know it"
        raise
    if not filters:
        return ""
    conditions = " AND ".join(f"({each})" for each in filters)
    request = node_pb2.ListNodesRequest(
        domain=node.domain, filter=f'{conditions} AND id = "{node.id}"', read_mask=PLACEMENT
    )
    return "" if client.fetch_all(request).nodes else f"it does not match {', '.join(filters)}"


add_wait(
    NODES,
    "mode=LIVE",
    _check_filters,
    "A filter as for `get nodes`, such as mode=LIVE or 'version >= 2.1'",
)
