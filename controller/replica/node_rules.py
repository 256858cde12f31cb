"""Rules for every write of a node or a domain: existence, etags, autonomy, and the events that make up a new node.

These functions run within a decision; they do not submit anything.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from google.protobuf.field_mask_pb2 import FieldMask

from controller.auth.caller import Caller
from controller.fleet.assignment.membership import reassigning
from controller.fleet.facts import Facts, forwarded_from, home_of, is_retired, timestamp
from controller.fleet.twin.field_masks import apply_update_mask
from controller.fleet.twin.fields import accept_desired_state
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.node import NodeAt, find_node
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from federation.errors import (
    AlreadyExists,
    AuthorityError,
    EtagMismatch,
    InsufficientAutonomy,
    NotFound,
    WrongState,
)
from federation.events.aspects import DESIRED_STATE, EXISTENCE, LIFECYCLE, NODE_SPEC, PLACEMENT
from federation.events.identifiers import Key
from federation.rules.authority import AutonomyPermission
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import authority_pb2, lifecycle_pb2, node_pb2

#: Epoch of a node's first placement.
FIRST_EPOCH = 1

#: The next step for an id that is never used again.
NEW_ID = "choose an id that was never used"

Permissions = tuple[AutonomyPermission, ...]

OPERATE: Permissions = (AutonomyPermission.OPERATE,)
POLICIES: Permissions = (AutonomyPermission.POLICIES,)
VERSIONS: Permissions = (AutonomyPermission.VERSIONS,)


def freshness_of(replica: Replica) -> Freshness:
    """Returns the as-of times for one answer."""
    own_domain = replica.config.controller.domain
    live_view = replica.live_view(time.monotonic())
    log_freshness = replica.freshness
    return Freshness(
        replica.state,
        own_domain,
        time.time_ns() // 1_000_000,
        live_view,
        log_age_ms=int(log_freshness.age_s * 1000),
        is_old=log_freshness.is_stale,
    )


def required_node(facts: Facts, subject: str, within: str = "") -> NodeAt:
    """Returns the node; `within` is as for `home_of`. Raises `NotFound`, which names its domain if that is known."""
    node = find_node(facts, subject, within)
    if node is None:
        home = home_of(facts, subject, within)
        metadata = {"subject": subject}
        where = "is not known here"
        if home is not None:
            metadata["domain"] = home.domain
            existence = facts.winner(Key(home.domain, subject, EXISTENCE))
            is_deleted = existence is not None and not existence.body().exists
            where = f"lives in domain {home.domain}, of which nothing is known here"
            if is_deleted:
                where = "is deleted"
            elif is_retired(facts, home.domain):
                where = f"was retired with its domain {home.domain}"
                node_id = subject.partition("/")[2]
                metadata["next_step"] = (
                    f"its history stays readable: `souverixctl get history {node_id}`"
                )
        raise NotFound(f"{subject} {where}", **metadata)
    return node


def check_not_retired(state: FederationState, subject: str, domain: str) -> None:
    """Raises `AlreadyExists` if a new node of `domain` would have the id of one that has ended with its domain.

    Only the controllers above that one know it. So they check before they forward a call.
    """
    home = home_of(state, subject, domain)
    if home is not None and is_retired(state, home.domain):
        raise AlreadyExists(
            f"{subject} was retired with its domain, and ids are never used again",
            subject=subject,
            next_step=NEW_ID,
        )


def domain_to_write(state: FederationState, subject: str, caller: Caller) -> str:
    """Returns the domain of the node that a write names. Raises `NotFound`.

    For a forwarded write, it looks the node up in the forwarder's subtree.
    """
    return required_node(state, subject, forwarded_from(state, caller.via)).home.domain


def node_in(facts: Facts, subject: str, domain: str) -> NodeAt:
    """Returns the node if it still lives in the domain to which the write was sent. Raises `NotFound`, `WrongState`."""
    node = required_node(facts, subject, domain)
    if node.home.domain != domain:
        raise WrongState(
            f"{subject} was moved to domain {node.home.domain} just now; repeat the request",
            subject=subject,
            domain=node.home.domain,
        )
    return node


def check_etag(expected: str, current: str, subject: str) -> None:
    """Raises `EtagMismatch` if an etag is given and it is not the present one."""
    if expected and expected != current:
        raise EtagMismatch(
            f"{subject} has changed since it was read: its etag is {current}, not {expected[:80]}; read it again, "
            "then decide",
            subject=subject,
            etag=current,
        )


def autonomy_of(proposal: Proposal) -> authority_pb2.Autonomy:
    """Returns the autonomy of the controller that drafts a proposal; no flags while its record is not known."""
    record = proposal.state.authority.records.get(proposal.identity.domain)
    return record.autonomy if record is not None else authority_pb2.Autonomy()


def check_autonomy(
    context: WriteContext, permissions: Sequence[AutonomyPermission], domain: str = ""
) -> None:
    """Checks that a controller that is cut off has some permissions, for a write in `domain`; empty: in its own.

    Raises `AuthorityError` for a write in place of the master-of-record, and `InsufficientAutonomy` for any other.
    """
    if not (context.unconfirmed or context.is_bound):
        return
    autonomy, identity = autonomy_of(context.proposal), context.proposal.identity
    flag = next((each.value for each in permissions if not getattr(autonomy, each.value)), "")
    if not flag:
        return
    domain = domain or identity.domain
    if context.unconfirmed:
        record = context.proposal.state.authority.records.get(domain)
        master = record.master_of_record if record is not None else ""
        raise AuthorityError(
            f"{master} is master-of-record of domain {domain} and cannot be reached; {identity.controller} has no "
            f"autonomy ({flag}) to write in its place",
            domain=domain,
            master_of_record=master,
            permission=flag,
        )
    raise InsufficientAutonomy(
        f"{identity.controller} cannot reach its parent, and has no autonomy ({flag}) to decide this alone",
        domain=identity.domain,
        permission=flag,
        next_step="repeat it when `souverixctl get peers` shows the parent as linked",
    )


def declare_desired(
    context: WriteContext, domain: str, subject: str, change: node_pb2.DesiredState, mask: FieldMask
) -> None:
    """Drafts a change of a node's desired state. Raises `InvalidWrite`."""
    current = DESIRED_STATE.read(context.proposal, domain, subject) or node_pb2.DesiredState()
    desired = apply_update_mask(mask, current, change)
    accept_desired_state(desired)
    context.write(domain, subject, DESIRED_STATE, desired)


def draft_enrolled_node(
    proposal: Proposal,
    principal: str,
    domain: str,
    node: str,
    granted: node_pb2.NodeSpec,
    *,
    is_relay: bool = False,
) -> None:
    """Drafts the node of a machine that enrolls in `domain`, as a write of `principal`.

    `granted` is the spec from the join token or the enrollment list. It must never come from the machine, because
    a spec selects policies, secrets and rollouts. Raises `AlreadyExists` if the id `node` was ever used.
    """
    spec = node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_RELAY if is_relay else node_pb2.NODE_KIND_EDGE)
    spec.MergeFrom(granted)
    record = proposal.state.authority.records.get(domain)
    unconfirmed = record is None or record.master_of_record != proposal.identity.controller
    draft_node(WriteContext(proposal, principal, unconfirmed), domain, f"nodes/{node}", spec, None)


def draft_node(
    context: WriteContext,
    domain: str,
    subject: str,
    spec: node_pb2.NodeSpec,
    desired: node_pb2.DesiredState | None,
) -> None:
    """Drafts a new node: existence, first placement, description, desired state, assignment and lifecycle.

    Raises `AlreadyExists` if the id was ever used.
    """
    proposal = context.proposal
    if (
        subject in proposal.state.domains_of_subject
        or proposal.winner(Key(domain, subject, EXISTENCE)) is not None
    ):
        raise AlreadyExists(
            f"{subject} is taken, or was once; ids are never used again",
            subject=subject,
            next_step=NEW_ID,
        )
    now = timestamp(proposal.wall_ms)
    with reassigning(proposal, domain, subject, context.principal, context.unconfirmed):
        context.write(domain, subject, EXISTENCE, facts_pb2.Existence(exists=True, time=now))
        context.write(
            domain,
            subject,
            PLACEMENT,
            facts_pb2.Placement(domain=domain, epoch=FIRST_EPOCH, time=now),
        )
        context.write(domain, subject, NODE_SPEC, spec)
        if desired is not None:
            context.write(domain, subject, DESIRED_STATE, desired)
    context.write(
        domain,
        subject,
        LIFECYCLE,
        lifecycle_pb2.LifecycleState(
            phase=lifecycle_pb2.LIFECYCLE_PHASE_PROVISIONING,
            last_transition_time=now,
            reason="created",
        ),
    )
