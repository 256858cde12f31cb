"""Nodes: get, describe, watch, set, delete. The verbs for other writes are in `node_writes`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import click
from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli import listing, options, verbs
from souverix.cli.errors import POLICIES_NOT_CURRENT, Refused
from souverix.cli.output.output import Cell, styled
from souverix.cli.output.reported_columns import reported_columns
from souverix.cli.output.table import Minor, Wide
from souverix.cli.requests import fill, send
from souverix.cli.resources import Resource
from souverix.cli.results import Columns, age, labels, marks, note_freshness, present_rows, word
from souverix.cli.session import Session, Verb
from souverix.formatting import enum_field_name
from souverix.settings.options import combined, option
from souverix.v1 import drift_pb2, node_pb2

#: The fields of a node that do not depend on policies.
FACTS = FieldMask(
    paths=[
        field.name
        for field in node_pb2.Node.DESCRIPTOR.fields
        if field.name not in ("drift", "effective_desired_state", "supply_chain")
    ]
)

Reply = TypeVar("Reply")


def mode(twin: node_pb2.Node) -> Cell:
    """Returns the connectivity mode. If the node's controller cannot be reached, returns since when it is unknown."""
    known = twin.connectivity
    if not known.HasField("unreachable_since_time"):
        return word(known.link, "mode")
    since = age(known, "unreachable_since_time")
    return styled(f"unknown {since} (was {enum_field_name(known.last_known, 'mode')})", "magenta")


def last_seen(twin: node_pb2.Node) -> str:
    """Returns the age of the last contact: the measured time if it is known, or else the recorded one."""
    known = twin.connectivity
    recorded = known.last_known if known.HasField("last_known") else known.link
    return age(known if known.HasField("last_seen_time") else recorded, "last_seen_time")


def drift_score(twin: node_pb2.Node) -> str:
    """Returns the score of the drift, or "?" if it is unknown."""
    unknown = twin.drift.state == drift_pb2.DRIFT_STATE_UNKNOWN
    return "?" if unknown else f"{twin.drift.score:g}" if twin.HasField("drift") else ""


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
        "DOMAIN": "domain",
        Minor("KIND"): "spec.kind",
        "MODE": mode,
        "PHASE": "lifecycle.phase",
        "DESIRED": "effective_desired_state.desired_state.target_version",
        "ACTUAL": "actual_state.reported_version",
        Minor("DRIFT"): drift_score,
        Minor("HEALTH"): "actual_state.runtime.health",
        Minor("SEEN"): last_seen,
        Minor("AS OF"): "as_of_time",
        "MARKS": marks,
        **reported_columns(),
        Wide("LABELS"): labels,
    },
    spec_options=(
        option("--kind", "Kind of the node.", type=options.EnumChoice(node_pb2.NodeKind)),
        option("--display-name NAME", "Name shown to people."),
        option("--component-type NAME", "Component that it runs, such as souverix-rempart."),
        option("--region REGION", "Region where the node is, for people."),
        option("--zone ZONE", "Zone where the node is, for people."),
        options.own_tags_option,
        options.own_labels_option,
    ),
)
NODES.add_describe(verbs.describe, "node")
NODES.add_set(verbs.set_, "node", "--zone north --tag lab --tag gateway")
NODES.add_change(
    verbs.delete, "node", "Delete", "This is final: the id of the node cannot be used again."
)

_selection = combined(
    options.scope_options,
    options.filter_option,
)


@verbs.get.command("nodes", short_help="List nodes, with filters and in any order.")
@_selection
@option("--order-by FIELDS", "Fields to sort by, such as 'score desc, version'. Default: id.")
@options.as_of_option
@listing.options(node_pb2.ListNodesRequest)
def nodes_verb(session: Session, watch: bool, limit: int, **given: Any) -> None:
    """List nodes. `nodes` and `get nodes` are the same.

    \b
    souverixctl nodes --domain region-a --subtree --filter "mode = AUTONOMOUS AND tags:lab"
    souverixctl nodes --order-by "score desc" --limit 20
    souverixctl nodes --filter "phase = QUARANTINED" --watch
    souverixctl nodes --domain edge-zone-a1 --as-of 2h
    souverixctl nodes --filter "hardware.batch_id = BATCH-2024-Q3-001"
    """
    if watch:
        listing.send_list(
            session, node_pb2.ListNodesRequest(), {**given, "watch": True}, NODES.columns, ""
        )
    request = node_pb2.ListNodesRequest()
    fill(request, given)
    reply = _by_facts_at_least(
        session, request, lambda: session.connection.fetch_all(request, limit)
    )
    is_alone = request.domain and not request.include_subtree
    none = "no nodes; --subtree includes the domains below" if is_alone else "no nodes"
    present_rows(session, reply, NODES.columns, reply.nodes, none)
    note_freshness(session, reply)


COUNTS: Columns = {
    "VALUE": "value",
    "NODES": "counts.node_count",
    "DRIFTING": "counts.drifting_node_count",
    "NOT LIVE": "counts.not_live_node_count",
}


@click.command("count-nodes", cls=Verb, short_help="Count nodes by version, label, mode and so on.")
@click.argument("group_by", metavar="FIELD")
@_selection
@options.as_of_option
@option("--limit N", "Maximum number of values.", "max_groups", type=click.IntRange(1, 1000))
def count_nodes(session: Session, **given: Any) -> None:
    """Count nodes by the values of FIELD, which is written as in filters.

    \b
    souverixctl count-nodes version --domain region-a --subtree
    souverixctl count-nodes labels.site --filter "drift.state = DRIFTING"
    """
    reply = send(session, node_pb2.CountNodesRequest(), given)
    rows = list(reply.groups)
    if reply.HasField("other"):
        rows.append(node_pb2.NodeGroup(value="(others)", counts=reply.other))
    rows.append(node_pb2.NodeGroup(value="(all)", counts=reply.total))
    present_rows(session, reply, COUNTS, rows)
    note_freshness(session, reply)


def _by_facts_at_least(session: Session, request: Any, fetch: Callable[[], Reply]) -> Reply:
    """Returns the answer of `fetch`. Raises Refused.

    If --current was given and policies are out of reach, it asks again without the fields that depend on policies.
    """
    try:
        return fetch()
    except Refused as refused:
        if refused.reason != POLICIES_NOT_CURRENT:
            raise
        request.read_mask.CopyFrom(FACTS)
        reply = fetch()
        session.output.note(f"without DESIRED and DRIFT: {refused.message}")
        return reply


@verbs.get.command("node")
@options.node_argument
def get_node(session: Session, name: str) -> None:
    """Show one node. It is shown in a line, or in full with -o json or -o yaml.

    \b
    souverixctl get node a1-gw-1 -o yaml
    """
    request = node_pb2.GetNodeRequest(name=name)
    reply = _by_facts_at_least(session, request, lambda: session.connection.call(request))
    present_rows(session, reply, NODES.columns, [reply.node])


@verbs.watch.command("nodes")
@_selection
def watch_nodes(session: Session, **given: Any) -> None:
    """Show nodes, then every change, until interrupted.

    \b
    souverixctl watch nodes --domain edge-zone-a1
    """
    follow_nodes(session, given)


def _state(twin: node_pb2.Node) -> Sequence[Cell]:
    desired = twin.effective_desired_state.desired_state.target_version
    return [
        mode(twin),
        word(twin.lifecycle, "phase"),
        f"desired {desired or '-'}",
        f"actual {twin.actual_state.reported_version or '-'}",
        marks(twin),
    ]


def follow_nodes(
    session: Session,
    selected: dict[str, Any],
    cells: Callable[[node_pb2.Node], Sequence[Cell]] = _state,
) -> None:
    """Shows nodes, then every change, until interrupted. Raises Refused.

    `selected` are fields of the request. `cells` returns what is shown of a node, beside its id and domain.
    """
    request = node_pb2.WatchNodesRequest()
    fill(request, selected)
    step = "existing"
    for reply in session.connection.watch(request):
        if not session.output.is_table:
            session.output.step(reply)
        elif reply.deleted:
            cause = enum_field_name(reply, "cause").lower().replace("_", " ")
            where = f"to {reply.moved_to_domain}" if reply.moved_to_domain else ""
            session.output.line("removed ", reply.deleted, cause, where)
        elif reply.bookmark:
            if step == "existing":
                session.output.note("this is the present state; changes follow")
            step = "changed"
        else:
            twin = reply.changed
            session.output.line(f"{step:8}", f"{twin.id:24}", f"{twin.domain:16}", *cells(twin))
