"""Writes of nodes: create, update, delete, move, and waivers of drift."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from controller.auth.caller import Caller
from controller.fleet.assignment.membership import move_assigned_node, reassign_on_change
from controller.fleet.assignment.record import read_assignment, step_in_progress
from controller.fleet.drift_waivers import check_waiver, with_waiver, without_waiver
from controller.fleet.facts import Facts, timestamp
from controller.fleet.twin.connectivity import reported_until_ms
from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.field_masks import apply_update_mask, split_update_mask
from controller.fleet.twin.fields import (
    check_desired_state,
    check_id,
    check_node_spec,
    check_text,
    parse_resource_id,
)
from controller.fleet.twin.node import NodeAt, fill_node, find_node, node_etag
from controller.replica.node_rules import (
    check_etag,
    check_not_retired,
    current_freshness,
    draft_desired_state,
    draft_node,
    require_node_in_domain,
    resolve_write_domain,
)
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.restricted_data import redact_restricted_data
from controller.rpc.services import ServicePart
from controller.rpc.writes import generate_id, write
from federation.errors import InvalidField, InvalidWrite, WrongState
from federation.events.aspects import DRIFT_WAIVER, EXISTENCE, NODE_SPEC
from federation.writes.placement import common_ancestor
from souverix.internal.v1 import facts_pb2
from souverix.v1 import drift_pb2, node_pb2

#: Maximum length of a waiver's field, in bytes. Long enough for a path into the deepest document, with long names.
MAX_FIELD_BYTES = 1024

#: Hexadecimal digits of a generated node id. 64 bits make it practically certain that all ids of a fleet differ.
GENERATED_ID_DIGITS = 16


class NodeWrite(NamedTuple):
    """One write of a node, after all checks that do not need the proposal."""

    #: The written node, "nodes/{id}".
    subject: str
    #: The domain whose master-of-record decides.
    domain: str
    #: The request as it can be forwarded.
    request: Any
    decide: Callable[[WriteContext], None]


class NodeWrites(ServicePart):
    """The writes of one replica."""

    async def create_node(
        self, request: node_pb2.CreateNodeRequest, caller: Caller
    ) -> node_pb2.CreateNodeResponse:
        """Registers a node."""
        creation = creation_of(self._replica, request, caller, request.request_id)
        return await write_node(self._replica, creation, caller)

    async def update_node(
        self, request: node_pb2.UpdateNodeRequest, caller: Caller
    ) -> node_pb2.UpdateNodeResponse:
        """Changes the description of a node, its desired state, or both."""
        update = update_of(self._replica, request, caller)
        return await write_node(self._replica, update, caller)

    async def delete_node(
        self, request: node_pb2.DeleteNodeRequest, caller: Caller
    ) -> node_pb2.DeleteNodeResponse:
        """Deletes a node."""
        check_text(request.reason, "reason")

        def decide(context: WriteContext, node_at: NodeAt) -> None:
            now = timestamp(context.proposal.wall_ms)
            tombstone = facts_pb2.Existence(exists=False, reason=request.reason, time=now)
            context.write(node_at.home.domain, node_at.subject, EXISTENCE, tombstone)

        deletion = change_of(self._replica, request, caller, decide)
        return await write_node(self._replica, deletion, caller)

    async def move_node(
        self, request: node_pb2.MoveNodeRequest, caller: Caller
    ) -> node_pb2.MoveNodeResponse:
        """Moves a node to another domain. The common ancestor of both domains decides.

        Raises `InvalidWrite` if the node is in the target domain already.
        """
        target = check_id(request.domain, "domain")
        check_text(request.reason, "reason")
        state = self._replica.state

        def decide(context: WriteContext, node_at: NodeAt) -> None:
            check_domain(context.proposal, target)
            _check_not_updating(context.proposal, node_at)
            move_assigned_node(
                context.proposal,
                node_at.subject,
                node_at.home.domain,
                target,
                principal=context.principal,
                request_id=context.request_id,
                request_digest=context.request_digest,
                unconfirmed=context.unconfirmed,
                reason=request.reason,
            )

        move = change_of(self._replica, request, caller, decide)
        repeated = (caller.principal, request.request_id) in state.requests
        if move.domain == target and not repeated:
            raise InvalidWrite(f"{move.subject} lives in domain {target} already", field="domain")
        check_domain(state, target)
        move = move._replace(domain=common_ancestor(state.authority, move.domain, target))
        return await write_node(self._replica, move, caller)

    async def waive_drift(
        self, request: node_pb2.WaiveDriftRequest, caller: Caller
    ) -> node_pb2.WaiveDriftResponse:
        """Accepts one drift of a node."""
        check_text(request.field, "field", MAX_FIELD_BYTES)
        check_text(request.reason, "reason")
        expire_ms = (
            request.expire_time.ToMilliseconds() if request.HasField("expire_time") else None
        )

        def decide(context: WriteContext, node_at: NodeAt) -> None:
            now_ms = self._replica.steady_clock.now_ms()
            check_waiver(request.field, request.reason, expire_ms, now_ms)
            waiver = drift_pb2.DriftWaiver(
                field=request.field,
                reason=request.reason,
                expire_time=request.expire_time,
                any_value=request.any_value,
                principal=caller.principal,
            )
            drift = DriftAnalyzer(context.proposal, now_ms).drift_of(node_at)
            differing = [*drift.objects, *(each for each, _ in drift.waived)]
            drift_waivers = DRIFT_WAIVER.read(
                context.proposal, node_at.home.domain, node_at.subject
            )
            actual_values = {each.field: each.actual for each in differing}
            waivers = with_waiver(drift_waivers, waiver, actual_values, now_ms)
            context.write(node_at.home.domain, node_at.subject, DRIFT_WAIVER, waivers)

        change = change_of(self._replica, request, caller, decide)
        return await write_node(self._replica, change, caller, with_drift=True)

    async def revoke_drift_waiver(
        self, request: node_pb2.RevokeDriftWaiverRequest, caller: Caller
    ) -> node_pb2.RevokeDriftWaiverResponse:
        """Revokes a waiver. Raises `InvalidField` if the request names no field."""
        if not request.field:
            raise InvalidField("field", "is required: name the waiver by its field")

        def decide(context: WriteContext, node_at: NodeAt) -> None:
            drift_waivers = DRIFT_WAIVER.read(
                context.proposal, node_at.home.domain, node_at.subject
            )
            waivers = without_waiver(
                drift_waivers, request.field, self._replica.steady_clock.now_ms()
            )
            context.write(node_at.home.domain, node_at.subject, DRIFT_WAIVER, waivers)

        change = change_of(self._replica, request, caller, decide)
        return await write_node(self._replica, change, caller, with_drift=True)


def creation_of(
    replica: Replica,
    request: node_pb2.CreateNodeRequest,
    caller: Caller,
    request_id: str,
    number: int = 0,
) -> NodeWrite:
    """Returns the creation of a node; `number` is its place in a batch. Raises `InvalidWrite`."""
    domain = check_id(request.domain or replica.config.controller.domain, "domain")
    new_id = f"n-{generate_id(caller, request_id, GENERATED_ID_DIGITS, number)}"
    node_id = check_id(request.node_id or new_id, "node_id")
    check_node_spec(request.spec)
    desired = None
    if request.HasField("desired_state"):
        desired = request.desired_state
        check_desired_state(desired)
    subject = f"nodes/{node_id}"
    check_not_retired(replica.state, subject, domain)
    # If the request is forwarded, the other controller must create the same node.
    request.domain, request.node_id = domain, node_id

    def decide(context: WriteContext) -> None:
        check_domain(context.proposal, domain)
        draft_node(context, domain, subject, request.spec, desired)

    return NodeWrite(subject, domain, request, decide)


def update_of(replica: Replica, request: node_pb2.UpdateNodeRequest, caller: Caller) -> NodeWrite:
    """Returns the update of a node. Raises `InvalidWrite`, `NotFound`."""
    node, desired = request.node, request.node.desired_state
    masks = split_update_mask(request, node, "spec", "desired_state")
    spec_mask, desired_mask = masks.get("spec"), masks.get("desired_state")
    if desired_mask is not None:
        if "target_version" in desired_mask.paths:
            raise InvalidField(
                "update_mask",
                "names 'desired_state.target_version', which is read-only; update desired_state.components",
            )
        check_desired_state(desired)

    def decide(context: WriteContext, node_at: NodeAt) -> None:
        domain, subject = node_at.home.domain, node_at.subject
        with reassign_on_change(
            context.proposal, domain, subject, context.principal, context.unconfirmed
        ):
            if spec_mask is not None:
                old = NODE_SPEC.read(context.proposal, domain, subject) or node_pb2.NodeSpec()
                spec = apply_update_mask(spec_mask, old, node.spec)
                check_node_spec(spec)
                context.write(domain, subject, NODE_SPEC, spec)
            if desired_mask is not None:
                draft_desired_state(context, domain, subject, desired, desired_mask)

    return change_of(replica, request, caller, decide)


def change_of(
    replica: Replica,
    request: Any,
    caller: Caller,
    decide: Callable[[WriteContext, NodeAt], None],
) -> NodeWrite:
    """Returns a write of an existing node, which must have the requested etag. Raises `InvalidWrite`, `NotFound`."""
    resource = request.node if isinstance(request, node_pb2.UpdateNodeRequest) else request
    subject = f"nodes/{parse_resource_id(resource.name, 'nodes')}"
    # A repeated request goes to the domain of the first one: the node may be deleted or moved since.
    earlier = replica.state.requests.get((caller.principal, request.request_id))
    domain = (
        earlier.stream.domain
        if earlier is not None and earlier.subject == subject
        else resolve_write_domain(replica.state, subject, caller)
    )

    def check_and_decide(context: WriteContext) -> None:
        node_at = require_node_in_domain(context.proposal, subject, domain)
        if resource.etag:
            check_etag(resource.etag, node_etag(context.proposal, domain, subject), subject)
        decide(context, node_at)

    return NodeWrite(subject, domain, request, check_and_decide)


async def write_node(
    replica: Replica, change: NodeWrite, caller: Caller, *, with_drift: bool = False
) -> Any:
    """Makes a write of one node. The response shows the node, if it has a field for it. Raises like `write`."""

    def show(facts: Facts, reply: Any) -> None:
        if "node" not in reply.DESCRIPTOR.fields_by_name:
            return
        node_at = find_node(facts, change.subject, within=change.domain)
        if node_at is None:  # Deleted since: the reply has the receipt only.
            return
        freshness = current_freshness(replica)
        fill_node(reply.node, facts, node_at, freshness)
        redact_restricted_data(replica.state, reply.node, caller)
        if with_drift:
            drift = DriftAnalyzer(facts, freshness.now_ms).drift_of(node_at)
            until_ms = reported_until_ms(reply.node, drift.report_ms or 0, freshness)
            until_ms = freshness.confirmed_ms(reply.node.domain, until_ms)
            reply.node.drift.CopyFrom(drift.message(details=True, until_ms=until_ms))

    return await write(
        replica,
        change.request,
        caller,
        change.domain,
        change.subject,
        change.decide,
        show,
    )


def _check_not_updating(facts: Facts, node_at: NodeAt) -> None:
    """Refuses to move a node while a rollout updates it: its slot in the budget would be free too early. Raises
    `WrongState`.
    """
    step = step_in_progress(read_assignment(facts, node_at.home.domain, node_at.subject))
    if step is not None:
        raise WrongState(
            f"{step.source} updates {node_at.subject}: move it when the update has ended",
            subject=node_at.subject,
        )
