"""Writes of nodes: their creation, their domain, their desired state, and the key of their agent."""

from __future__ import annotations

from typing import Any

import click
from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli import options, verbs
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.component_options import (
    ComponentEdits,
    components_of,
    declaration_options,
)
from souverix.cli.documents import read_resource
from souverix.cli.encryption import for_node
from souverix.cli.requests import (
    fill,
    repeat_if_changed,
    send,
)
from souverix.cli.results import present_write
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.settings.options import combined, option
from souverix.v1 import node_pb2

_OVERRIDE = FieldMask(paths=["desired_state", "etag"])


@verbs.create.command("node")
@click.argument("node_id", metavar="[NODE]", required=False)
@option("--domain DOMAIN", "The node's domain. Default: the controller's own domain.")
@options.file_option("The node's spec, or a whole node")
@combined(*NODES.spec_options)
@options.write_options
def create_node(session: Session, file: str | None, **given: Any) -> None:
    """Register a node. Without an id, the controller creates one.

    \b
    souverixctl create node a1-gw-1 --domain edge-zone-a1 --kind gateway --tag lab
    souverixctl create node -f node.yaml
    """
    from_file = read_resource(file, "node", node_pb2.Node) if file else node_pb2.Node()
    request = node_pb2.CreateNodeRequest(
        node_id=from_file.id, domain=from_file.domain, spec=from_file.spec
    )
    if from_file.HasField("desired_state"):
        request.desired_state.CopyFrom(from_file.desired_state)
    fill(request.spec, given)
    reply = send(session, request, given)
    present_write(session, reply, f"node {reply.node.id} created in {reply.node.domain}")


@verbs.set_.command("placement")
@options.node_argument
@option("--domain DOMAIN", "The new domain.", required=True)
@options.reason_option
@options.change_options
def move_node(session: Session, **given: Any) -> None:
    """Move a node to another domain. The master-of-record of the nearest domain above both domains decides.

    \b
    souverixctl set placement a1-gw-1 --domain edge-zone-a2 --reason "rewired"
    """
    reply = send(session, node_pb2.MoveNodeRequest(), given)
    present_write(session, reply, f"node {reply.node.id} moved to {reply.node.domain}")


@verbs.set_.command("desired-state")
@options.node_argument
@declaration_options
@option(
    "--policy ID",
    "Policy bundle that the node should follow. It is looked up in the node's domain, then in the domains above.",
)
@options.constraint_options
@option("--replace", "Replace the whole desired state. Without other flags, this removes it.")
@options.change_options
def set_desired_state(
    session: Session, name: str, replace: bool, etag: str | None, **given: Any
) -> None:
    """Override the policies for one node. Options change only the fields that they name.

    Concurrent changes to other fields are kept. With --etag, the write instead fails with exit code 4 if the node has
    changed since you read that etag.

    \b
    souverixctl set desired-state a1-gw-1 --version sip=2.1.0
    souverixctl set desired-state a1-gw-1 --config sip:stir.mode=enforce --wait-durable global
    souverixctl set desired-state a1-gw-1 --secret sip:db.password=password.txt
    souverixctl set desired-state a1-gw-1 --replace   # only the policies decide again
    """
    edits = ComponentEdits(given, for_node(session, name))

    def write() -> node_pb2.UpdateNodeResponse:
        request = node_pb2.UpdateNodeRequest()
        changed = request.node
        changed.name, changed.etag = name, etag or ""
        set_paths = fill(changed.desired_state, given)
        if edits:
            if not replace:
                _, current = NODES.fetch(session, name, read_mask=_OVERRIDE)
                changed.desired_state.components.MergeFrom(current.desired_state.components)
                changed.etag = etag or current.etag
            edits.apply_to(
                changed.desired_state, lambda: components_of(NODES.fetch(session, name)[1])
            )
            set_paths.append("components")
        if not set_paths and not replace:
            raise BadInput("no change is given", "name a field, such as --version sip=2.1.0")
        paths = ["desired_state"] if replace else [f"desired_state.{path}" for path in set_paths]
        request.update_mask.paths[:] = paths
        return send(session, request, given)

    reply = write() if etag else repeat_if_changed(write)
    present_write(session, reply, f"desired state of {reply.node.id} set")


@verbs.delete.command("agent-key")
@options.node_argument
@options.required_reason_option
@options.change_options
def delete_agent_key(session: Session, **given: Any) -> None:
    """Remove the pinned key of a node's agent. The next key that an agent presents for this node is pinned.

    Use this if an agent has lost its state directory. Make sure that the right agent connects next.

    \b
    souverixctl delete agent-key a1-gw-1 --reason "disk replaced"
    """
    reply = send(session, node_pb2.ResetAgentKeyRequest(), given)
    present_write(session, reply, f"key of the agent of node {reply.node.id} removed")
