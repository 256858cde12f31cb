"""Relationships, the declared edges of the fleet graph. A relationship is named DOMAIN/ID."""

from typing import Any

import click

from souverix.cli import options, verbs
from souverix.cli.editing import add_edit, add_label
from souverix.cli.output.table import Minor, Wide
from souverix.cli.requests import apply_options, send
from souverix.cli.resources import Resource
from souverix.cli.results import flags_cell, labels, present_write, scoped_id
from souverix.cli.session import Session
from souverix.cli.waiting import add_wait
from souverix.settings.options import option
from souverix.v1 import graph_pb2

#: The edge types that users can declare.
_TYPE_CHOICE = options.EnumChoice(graph_pb2.EdgeType, graph_pb2.EDGE_TYPE_MEMBER)


def _parse_vertex(context: click.Context, option: click.Parameter, text: str | None) -> str | None:
    return text and (text if text.startswith("domains/") else options.full_name("nodes/*", text))


_description_option = option("--description TEXT", "Human-readable description of the relationship.")

RELATIONSHIPS = Resource(
    message=graph_pb2.Relationship,
    noun="relationship",
    plural="relationships",
    names="domains/*/relationships/*",
    example="edge-zone-a1/gw-to-core",
    columns={
        "RELATIONSHIP": scoped_id,
        "FROM": lambda edge: edge.spec.from_node or f"domains/{edge.spec.from_domain}",
        "TO": lambda edge: edge.spec.to_node or f"domains/{edge.spec.to_domain}",
        "TYPE": "spec.type",
        "HEALTH": "health.state",
        "REASON": "health.reason",
        Minor("AGE"): "update_time",
        "FLAGS": flags_cell,
        Wide("LABELS"): labels,
    },
    filters=(
        option(
            "--at VERTEX",
            "Show only relationships that start or end at this vertex: a node name or domains/DOMAIN.",
            "vertex",
            callback=_parse_vertex,
        ),
        option("--type", "Filter by relationship type. Repeatable.", "types", multiple=True, type=_TYPE_CHOICE),
        options.tag_filter_option,
    ),
    spec_options=(
        option("--type", "Relationship type.", type=_TYPE_CHOICE),
        _description_option,
        options.set_tags_option,
    ),
)
RELATIONSHIPS.add_get()
RELATIONSHIPS.add_describe()
RELATIONSHIPS.add_set("--description 'primary path'")
RELATIONSHIPS.add_delete("The relationship ID can be reused.")
add_edit(RELATIONSHIPS)
add_label(RELATIONSHIPS)
add_wait(RELATIONSHIPS, "delete")


@verbs.create.command("relationship")
@click.argument("start", metavar="FROM")
@click.argument("end", metavar="TO")
@option(
    "--type",
    "Type of dependency that FROM has on TO. With `member`, FROM is a member of the cluster TO.",
    required=True,
    type=_TYPE_CHOICE,
)
@option("--id ID", "Relationship ID. Default: generated from the endpoints and type.", "relationship_id")
@option(
    "--domain DOMAIN", "Domain that owns the relationship. Default: the nearest domain that contains both endpoints."
)
@_description_option
@options.set_tags_option
@options.write_options
def create_relationship(session: Session, start: str, end: str, **option_values: Any) -> None:
    """Declare that one node or domain depends on another. FROM and TO are nodes, or domains/DOMAIN.

    \b
    souverixctl create relationship a1-gw-1 a1-core-1 --type signaling
    souverixctl create relationship a1-gw-1 domains/ibcf-cluster --type member
    """
    request = graph_pb2.CreateRelationshipRequest()
    apply_options(request.spec, option_values)
    for field, text in (("from", start), ("to", end)):
        collection = "domain" if text.startswith("domains/") else "node"
        setattr(request.spec, f"{field}_{collection}", text.removeprefix(f"{collection}s/"))
    reply = send(session, request, option_values)
    present_write(session, reply, f"relationship {scoped_id(reply.relationship)} created")
