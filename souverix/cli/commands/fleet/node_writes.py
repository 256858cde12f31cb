"""Commands that create and move nodes, set their desired state, and reset their agent key."""

from typing import Any

import click
from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli import options, verbs
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.component_options import ComponentEdits, declaration_options, get_node_component_names
from souverix.cli.documents import read_resource
from souverix.cli.encryption import build_node_encryptor
from souverix.cli.placement_warnings import warn_about_child_controllers
from souverix.cli.requests import apply_options, retry_on_etag_mismatch, send, with_fingerprint, with_named_fields
from souverix.cli.results import present_write
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.settings.options import combined, option
from souverix.v1 import node_pb2

_DESIRED_STATE_MASK = FieldMask(paths=["desired_state", "etag", "apply_status"])


@verbs.create.command("node")
@click.argument("node_id", metavar="[NODE]", required=False)
@option("--domain DOMAIN", "The node's domain. Default: the controller's own domain.")
@options.file_option("A node spec or a complete node")
@combined(*NODES.spec_options)
@options.write_options
def create_node(session: Session, file: str | None, **option_values: Any) -> None:
    """Register a node. If NODE is omitted, the controller generates an ID.

    \b
    souverixctl create node a1-gw-1 --domain edge-zone-a1 --kind gateway --tag lab
    souverixctl create node -f node.yaml
    """
    from_file = read_resource(file, "node", node_pb2.Node) if file else node_pb2.Node()
    request = node_pb2.CreateNodeRequest(node_id=from_file.id, domain=from_file.domain, spec=from_file.spec)
    if from_file.HasField("desired_state"):
        request.desired_state.CopyFrom(from_file.desired_state)
    apply_options(request.spec, option_values)
    reply = send(session, request, option_values)
    present_write(session, reply, f"node {reply.node.id} created in {reply.node.domain}")
    warn_about_child_controllers(session, reply.node.domain, "nodes")


@verbs.set_.command("placement")
@options.node_argument
@option("--domain DOMAIN", "The new domain.", required=True)
@options.reason_option
@options.change_options
def move_node(session: Session, **option_values: Any) -> None:
    """Move a node to another domain.

    The move is committed by the master-of-record of the two domains' nearest common ancestor.

    \b
    souverixctl set placement a1-gw-1 --domain edge-zone-a2 --reason "rewired"
    """
    reply = send(session, node_pb2.MoveNodeRequest(), option_values)
    present_write(session, reply, f"node {reply.node.id} moved to {reply.node.domain}")
    warn_about_child_controllers(session, reply.node.domain, "nodes")


@verbs.set_.command("desired-state")
@options.node_argument
@declaration_options
@options.constraint_options
@option(
    "--replace", "Replace the entire desired state instead of merging. With no other options, clears the desired state."
)
@options.change_options
def set_desired_state(session: Session, name: str, replace: bool, etag: str | None, **option_values: Any) -> None:
    """Set one node's desired state, overriding its policies.

    Only the fields that you specify are changed, and concurrent changes to other fields are preserved. With --etag, the
    write instead fails with exit code 4 if the node has changed since you read that etag. With --dry-run, the command
    says whether the change would wait, for example for a soak or a maintenance window.

    Repeating the current value prints `unchanged`, and overrules no concurrent change. If the command names a field
    that is in conflict, it decides that field instead.

    \b
    souverixctl set desired-state a1-gw-1 --version sip=2.1.0
    souverixctl set desired-state a1-gw-1 --config sip:stir.mode=enforce --wait-durable global
    souverixctl set desired-state a1-gw-1 --secret sip:db.password=password.txt
    souverixctl set desired-state a1-gw-1 --replace   # remove all overrides
    """
    edits = ComponentEdits(option_values, build_node_encryptor(session, name))
    if edits and not replace:
        option_values = with_fingerprint(option_values, name, etag, edits.file_contents)

    def write() -> node_pb2.UpdateNodeResponse:
        request = node_pb2.UpdateNodeRequest()
        updated_node = request.node
        updated_node.name, updated_node.etag = name, etag or ""
        set_paths = apply_options(updated_node.desired_state, option_values)
        if edits:
            current_node = node_pb2.Node()
            if not replace:
                _, current_node = NODES.fetch(session, name, read_mask=_DESIRED_STATE_MASK)
                updated_node.desired_state.components.MergeFrom(current_node.desired_state.components)
                updated_node.etag = etag or current_node.etag
            component_paths = edits.apply_to(
                updated_node.desired_state,
                lambda: get_node_component_names(NODES.fetch(session, name)[1]),
                current_node.apply_status,
            )
            named_paths = [f"desired_state.{path}" for path in (*set_paths, *component_paths)]
            set_paths.append("components")
        if not set_paths and not replace:
            raise BadInput("no changes specified", "set at least one field, such as --version sip=2.1.0")
        paths = ["desired_state"] if replace else [f"desired_state.{path}" for path in set_paths]
        request.update_mask.paths[:] = paths
        if edits and not replace:
            NODES.check_update(current_node, updated_node, paths)
            return send(session, request, with_named_fields(option_values, current_node, named_paths))
        if set_paths:  # Clearing the whole desired state erases nothing by accident.
            NODES.check_blind_update(session, updated_node, paths)
        return send(session, request, option_values)

    reply = write() if etag else retry_on_etag_mismatch(write)
    present_write(session, reply, f"desired state of {reply.node.id} set")
    for delay in reply.node.drift.delays:
        if not delay.policy:
            session.output.warn(delay.message)


@verbs.delete.command("agent-key")
@options.node_argument
@options.required_reason_option
@options.change_options
def delete_agent_key(session: Session, **option_values: Any) -> None:
    """Reset a node's pinned agent key. The next key that an agent presents for this node is pinned instead.

    Use this if an agent has lost its state directory. Make sure that the legitimate agent is the next one to connect.

    \b
    souverixctl delete agent-key a1-gw-1 --reason "disk replaced"
    """
    reply = send(session, node_pb2.ResetAgentKeyRequest(), option_values)
    present_write(session, reply, f"agent key of node {reply.node.id} removed")
