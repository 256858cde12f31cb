"""Shared checks for node and domain writes (existence, etags, autonomy), and the events that create a node.

These functions run inside a journal request and never submit requests themselves.
"""

import time
from collections.abc import Sequence

from google.protobuf.field_mask_pb2 import FieldMask

from controller.auth.caller import Caller
from controller.fleet.assignment.membership import assign_new_node
from controller.fleet.provenance import describe_manual_deletion
from controller.fleet.skew.removed_features import explain_named_policy
from controller.fleet.state_view import StateView, find_node_placement, forwarded_from, is_retired, timestamp
from controller.fleet.twin.field_masks import apply_update_mask
from controller.fleet.twin.fields import check_desired_state
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.node import LocatedNode, find_node
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from federation.errors import AlreadyExists, AuthorityError, EtagMismatch, InsufficientAutonomy, NotFound, WrongState
from federation.events.aspects import DESIRED_STATE, EXISTENCE, LIFECYCLE, NODE_SPEC, PLACEMENT
from federation.events.identifiers import Key
from federation.rules.authority import AutonomyPermission
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2, lifecycle_pb2, node_pb2

#: Epoch of a node's first placement.
FIRST_EPOCH = 1

#: The hint shown when a client tries to reuse an ID.
NEW_ID_HINT = "choose an ID that has never been used"

Permissions = tuple[AutonomyPermission, ...]

OPERATE: Permissions = (AutonomyPermission.OPERATE,)
POLICIES: Permissions = (AutonomyPermission.POLICIES,)
VERSIONS: Permissions = (AutonomyPermission.VERSIONS,)


def get_current_freshness(replica: Replica) -> Freshness:
    """Returns a snapshot of the replica's data freshness, for use in a single response."""
    own_domain = replica.config.controller.domain
    live_view = replica.live_view(time.monotonic())
    log_freshness = replica.freshness
    now_ms = time.time_ns() // 1_000_000
    is_stalled = replica.is_stalled or replica.lacks_leader(now_ms)
    return Freshness(
        replica.state,
        own_domain,
        now_ms,
        live_view,
        log_age_ms=int(log_freshness.age_s * 1000),
        is_log_stale=log_freshness.is_stale,
        stalled_since_ms=(replica.nodes_observed_ms or now_ms) if is_stalled else None,
        leader_since_ms=None if live_view else replica.get_observed_since_ms(now_ms),
        get_bundle_history=replica.get_bundle_history,
        limit_acks=replica.nodes.limit_acks,
        routes=replica.routes,
    )


def require_node(state_view: StateView, subject: str, within_domain: str = "") -> LocatedNode:
    """Returns the node named `subject`. If the ID is ambiguous, prefers a node in the subtree of `within_domain`.

    Raises `NotFound`. The error includes the node's domain, if known.
    """
    node = find_node(state_view, subject, within_domain)
    if node is None:
        placement = find_node_placement(state_view, subject, within_domain)
        metadata = {"subject": subject}
        detail = "not found"
        if placement is not None:
            metadata["domain"] = placement.domain
            existence = state_view.winner(Key(placement.domain, subject, EXISTENCE))
            is_deleted = existence is not None and not existence.body().exists
            detail = f"belongs to domain {placement.domain}, for which this controller has no data"
            if is_deleted:
                detail = "has been deleted"
                metadata |= describe_manual_deletion(state_view, placement.domain, subject)
            elif is_retired(state_view, placement.domain):
                detail = f"was retired with its domain {placement.domain}"
                node_id = subject.partition("/")[2]
                metadata["next_step"] = f"view its history with `souverixctl get events {node_id}`"
        raise NotFound(f"{subject} {detail}", **metadata)
    return node


def check_not_retired(state: FederationState, subject: str, domain: str) -> None:
    """Raises `AlreadyExists` if a new node in `domain` would reuse the ID of a node from a retired domain.

    Only the retired domain's ancestors know that ID, so they run this check before forwarding the request.
    """
    placement = find_node_placement(state, subject, domain)
    if placement is not None and is_retired(state, placement.domain):
        raise AlreadyExists(
            f"{subject} was retired with its domain, and IDs cannot be reused", subject=subject, next_step=NEW_ID_HINT
        )


def resolve_write_domain(state: FederationState, subject: str, caller: Caller) -> str:
    """Returns the domain of the node that a write targets. Raises `NotFound`.

    For a forwarded write, the node is looked up in the forwarding controller's subtree.
    """
    return require_node(state, subject, forwarded_from(state, caller.via)).placement.domain


def require_node_in_domain(state_view: StateView, subject: str, domain: str) -> LocatedNode:
    """Returns the node, checking that it still belongs to `domain`. Raises `NotFound`, `WrongState`."""
    node = require_node(state_view, subject, domain)
    if node.placement.domain != domain:
        raise WrongState(
            f"{subject} has just moved to domain {node.placement.domain}; retry the request",
            subject=subject,
            domain=node.placement.domain,
        )
    return node


def check_etag(expected_etag: str, current: str, subject: str) -> None:
    """Raises `EtagMismatch` if `expected_etag` is set and differs from the `current` etag."""
    if expected_etag and expected_etag != current:
        raise EtagMismatch(
            f"{subject} has changed since it was read (current etag {current}, expected "
            f"{expected_etag[:80]}); review the latest version and retry",
            subject=subject,
            etag=current,
        )


def get_autonomy(proposal: Proposal) -> authority_pb2.Autonomy:
    """Returns the proposing controller's autonomy flags. All flags are off until its authority record is known."""
    record = proposal.state.authority.records.get(proposal.identity.domain)
    return record.autonomy if record is not None else authority_pb2.Autonomy()


def check_autonomy(context: WriteContext, permissions: Sequence[AutonomyPermission], domain: str = "") -> None:
    """Checks that the controller may make a change that requires `permissions` while it is disconnected.

    `domain` defaults to the controller's own domain. If a permission is missing, raises `AuthorityError` for a write on
    behalf of an unreachable master-of-record, and `InsufficientAutonomy` for any other write.
    """
    if not (context.unconfirmed or context.is_autonomy_restricted):
        return
    autonomy, identity = get_autonomy(context.proposal), context.proposal.identity
    missing_flag = next((permission.value for permission in permissions if not getattr(autonomy, permission.value)), "")
    if not missing_flag:
        return
    domain = domain or identity.domain
    if context.unconfirmed:
        record = context.proposal.state.authority.records.get(domain)
        master_of_record = record.master_of_record if record is not None else ""
        raise AuthorityError(
            f"{master_of_record}, the master-of-record of domain {domain}, is unreachable, and "
            f"{identity.controller} does not have the autonomy flag ({missing_flag}) required to "
            "write on its behalf",
            domain=domain,
            master_of_record=master_of_record,
            permission=missing_flag,
        )
    raise InsufficientAutonomy(
        f"{identity.controller} cannot reach its parent and does not have the autonomy flag "
        f"({missing_flag}) required to make this change while disconnected",
        domain=identity.domain,
        permission=missing_flag,
        next_step="retry when `souverixctl get peers` shows that the parent is connected",
    )


def draft_desired_state(
    context: WriteContext, domain: str, subject: str, change: node_pb2.DesiredState, mask: FieldMask
) -> None:
    """Drafts an update to a node's desired state. Raises `InvalidWrite` or `WrongState` if the result is invalid.

    Args:
        context: The write that the event belongs to.
        domain: The node's domain.
        subject: The node's resource name, such as "nodes/edge-7".
        change: The new field values.
        mask: The fields of `change` to apply to the current desired state.
    """
    current = DESIRED_STATE.read(context.proposal, domain, subject) or node_pb2.DesiredState()
    desired_state = apply_update_mask(mask, current, change)
    if current.policy and (reason := explain_named_policy(desired_state)):
        raise WrongState(reason, subject=subject, next_step=f"souverixctl edit node {subject.partition('/')[2]}")
    check_desired_state(desired_state)
    context.write(domain, subject, DESIRED_STATE, desired_state)


def draft_enrolled_node(
    proposal: Proposal,
    principal: str,
    domain: str,
    node: str,
    granted_spec: node_pb2.NodeSpec,
    *,
    is_relay: bool = False,
) -> None:
    """Adds the events that create a node for an enrolling machine to `proposal`.

    `granted_spec` comes from the join token or enrollment list. It must never come from the machine, because the spec
    determines which policies, secrets and rollouts apply. Raises `AlreadyExists` if the node ID was ever used.
    """
    spec = node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_RELAY if is_relay else node_pb2.NODE_KIND_EDGE)
    spec.MergeFrom(granted_spec)
    record = proposal.state.authority.records.get(domain)
    unconfirmed = record is None or record.master_of_record != proposal.identity.controller
    draft_node(WriteContext(proposal, principal, unconfirmed), domain, f"nodes/{node}", spec, None)


def draft_node(
    context: WriteContext,
    domain: str,
    subject: str,
    spec: node_pb2.NodeSpec,
    desired_state: node_pb2.DesiredState | None,
) -> None:
    """Drafts the events that create a node: existence, placement, spec, desired state, assignment and lifecycle.

    Args:
        context: The write that the events belong to.
        domain: The domain to create the node in.
        subject: The node's resource name, such as "nodes/edge-7".
        spec: The node's kind, labels and other declared properties.
        desired_state: Node-level desired state, or None to rely on policies alone.

    Raises:
        AlreadyExists: If the node ID was ever used.
    """
    proposal = context.proposal
    if subject in proposal.state.domains_of_subject or proposal.winner(Key(domain, subject, EXISTENCE)) is not None:
        raise AlreadyExists(
            f"{subject} already exists or existed before; IDs cannot be reused", subject=subject, next_step=NEW_ID_HINT
        )
    now = timestamp(proposal.wall_ms)
    placement = records_pb2.Placement(domain=domain, epoch=FIRST_EPOCH, time=now, initial_tags={"values": spec.tags})
    context.write(domain, subject, EXISTENCE, records_pb2.Existence(exists=True, time=now))
    context.write(domain, subject, PLACEMENT, placement)
    context.write(domain, subject, NODE_SPEC, spec)
    if desired_state is not None:
        context.write(domain, subject, DESIRED_STATE, desired_state)
    assign_new_node(proposal, domain, subject, context.principal, unconfirmed=context.unconfirmed)
    context.write(
        domain,
        subject,
        LIFECYCLE,
        lifecycle_pb2.LifecycleState(
            phase=lifecycle_pb2.LIFECYCLE_PHASE_PROVISIONING, last_transition_time=now, reason="created"
        ),
    )
