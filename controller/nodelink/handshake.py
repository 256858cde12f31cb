"""Checks an agent's hello frame, and enrolls unknown nodes."""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Any, NoReturn

from controller.auth.identities import ClientIdentity
from controller.fleet.audit.entries import write_audit
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.connectivity.table import MAX_BACKLOG
from controller.fleet.state_view import (
    NodePlacement,
    StateView,
    committed_state,
    exists,
    find_node_placement,
    is_retired,
)
from controller.nodelink.agent_keys import draft_pin
from controller.replica.journal import Journal
from controller.replica.node_rules import draft_enrolled_node
from controller.replica.retrying_commits import commit
from controller.scheduling.token_bucket import TokenBucket
from federation.errors import AlreadyExists
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import PUBLIC_KEY_BYTES
from souverix.trust.identity import Kind
from souverix.trust.secret_values import P256_BYTES, X25519_BYTES
from souverix.typed_values import ID
from souverix.v1 import audit_pb2, node_pb2, reconnect_pb2

#: Maximum size of a source ID, instance ID or agent version. Souverix agents send UUIDs and release numbers.
MAX_ID_BYTES = 128

#: Maximum size of a secret encryption key, including its certificate chain. Four certificates take about 3 KiB.
MAX_ENCRYPTION_KEY_BYTES = 16 * 1024

#: Rate and burst of automatic enrollments. Allows a whole rack to power on, but throttles a flood of bogus node IDs.
ENROLLMENTS_PER_S = 20.0
ENROLLMENTS_BURST = 200

#: Retry delay for agents while the controller is waiting for its first sync with the parent, which takes seconds.
FIRST_CONTACT_RETRY_S = 1.0

#: Retry delay for rejected agents. An operator must act first.
REJECTED_RETRY_S = 30.0


#: Timeout for each handshake frame. It is fixed because the caller is not authenticated yet. It is generous because a
#: challenge and proof take several KiB, and a whole site may be reconnecting over one slow link.
HANDSHAKE_TIMEOUT_S = 120.0


class ConnectionRejected(Exception):
    """Raised to reject an agent or relay. Carries the contents of the goodbye frame."""

    def __init__(
        self, reason: nodelink_pb2.LinkEnd, message: str, retry_after_s: float = 0, leader_address: str = ""
    ) -> None:
        super().__init__(message)
        self.reason = reason
        self.retry_after_s = retry_after_s
        self.leader_address = leader_address


async def next_frame(requests: AsyncIterator[Any], kind: str) -> Any:
    """Returns the next handshake frame. Raises `ConnectionRejected` on timeout, end of stream, or a wrong
    frame kind.
    """
    try:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            frame = await anext(requests)
    except TimeoutError:
        problem = f"handshake timed out: no {kind} frame received within {HANDSHAKE_TIMEOUT_S:g} s"
    except StopAsyncIteration:
        problem = f"handshake failed: the stream closed before the {kind} frame was received"
    else:
        if frame.HasField(kind):
            return getattr(frame, kind)
        problem = f"handshake failed: expected a {kind} frame"
    raise ConnectionRejected(nodelink_pb2.LINK_END_PROTOCOL_ERROR, problem)


def check_hello(hello: nodelink_pb2.AgentHello) -> None:
    """Raises `ConnectionRejected` if a hello frame is malformed."""
    check_names(hello.node, hello.source, hello.agent_version)
    if not hello.agent_instance_id or len(hello.agent_instance_id.encode()) > MAX_ID_BYTES:
        _reject(f"invalid hello frame: agent_instance_id must be 1 to {MAX_ID_BYTES} bytes long")
    if len(hello.public_key) != PUBLIC_KEY_BYTES:
        _reject(f"invalid hello frame: public_key must be {PUBLIC_KEY_BYTES} bytes long (Ed25519)")


def check_encryption_key(key: reconnect_pb2.EncryptionKey) -> None:
    """Raises `ConnectionRejected` if a node's secret encryption key is malformed."""
    if key.ByteSize() > MAX_ENCRYPTION_KEY_BYTES:
        _reject(f"encryption_key exceeds {MAX_ENCRYPTION_KEY_BYTES} bytes")
    if key.public_key and len(key.public_key) not in (X25519_BYTES, P256_BYTES):
        _reject(f"encryption_key must be {X25519_BYTES} bytes (X25519) or {P256_BYTES} bytes (P-256) long")


def check_names(node: str, source: str, version: str = "") -> None:
    """Raises `ConnectionRejected` if the node ID, source ID or agent version is invalid."""
    if not ID.accepts(node):
        _reject(f"invalid node ID {node[:80]!r}: must be {ID.expected}")
    if not source or len(source.encode()) > MAX_ID_BYTES:
        _reject(f"the source field must be 1 to {MAX_ID_BYTES} bytes long")
    if len(version.encode()) > MAX_ID_BYTES:
        _reject(f"agent_version is longer than {MAX_ID_BYTES} bytes")


def _reject(problem: str) -> NoReturn:
    raise ConnectionRejected(nodelink_pb2.LINK_END_PROTOCOL_ERROR, problem, REJECTED_RETRY_S)


def count_backlog(hello: nodelink_pb2.AgentHello, last_committed: int) -> int:
    """Returns how many of the agent's buffered reports have not been committed yet.

    The buffer can also contain reports up to `last_committed`, if their acknowledgement was lost.
    """
    if not hello.oldest_report:
        return min(hello.backlog_reports, MAX_BACKLOG)
    last_buffered = hello.oldest_report + hello.backlog_reports - 1
    return int(max(0, min(hello.backlog_reports, last_buffered - last_committed, MAX_BACKLOG)))


def locate_served_node(state_view: StateView, controller: str, node: str) -> NodePlacement | None:
    """Returns the location of a node that this controller serves, or None if the node is unknown.

    Raises:
        ConnectionRejected: If the node was deleted, or belongs to another controller, even one that is yet to join.
    """
    subject = f"nodes/{node}"
    placement = find_node_placement(state_view, subject)
    if placement is None:
        return None
    tree = committed_state(state_view).authority
    if awaiting_domain := tree.find_awaiting_domain(placement.domain):
        raise ConnectionRejected(
            nodelink_pb2.LINK_END_MOVED,
            f"node {node} belongs to domain {awaiting_domain}, which awaits its controller; connect the agent to that "
            "controller once it has joined",
            REJECTED_RETRY_S,
        )
    home_controller = delivering_controller(tree, placement.domain)
    if home_controller != controller:
        raise ConnectionRejected(
            nodelink_pb2.LINK_END_MOVED,
            f"node {node} belongs to domain {placement.domain}, whose controller is "
            f"{home_controller or 'unknown'}; configure the agent with that controller's addresses",
            REJECTED_RETRY_S,
        )
    if not exists(state_view, placement.domain, subject):
        status = f"retired with domain {placement.domain}" if is_retired(state_view, placement.domain) else "deleted"
        raise ConnectionRejected(
            nodelink_pb2.LINK_END_UNKNOWN_NODE,
            f"node {node} was {status}, and node IDs cannot be reused; assign the node a new ID",
            REJECTED_RETRY_S,
        )
    return placement


@dataclass(slots=True)
class OpenEnrollment:
    """Creates unknown nodes when they first connect, if open enrollment is configured.

    These machines have a manually issued certificate, or connect without TLS. Their nodes have no attributes until an
    operator sets them.
    """

    is_open: bool
    rate: TokenBucket
    state: FederationState
    #: Returns whether the controller is disconnected from its parent and lacks the autonomy to create nodes.
    lacks_autonomy: Callable[[], bool] = lambda: False

    def check(self, journal: Journal, hello: nodelink_pb2.AgentHello, now_s: float) -> NodePlacement:
        """Checks that an unknown node may enroll now, and returns the domain in which it will be created.

        Raises:
            ConnectionRejected: If enrollment is closed, unavailable or rate-limited, or the node is not new.
        """
        fence = hello.highest_fence
        if fence.controller == journal.identity.controller and fence.placement_epoch > 1:
            # A new node would collide with the original, which is back in its old domain with all its settings.
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_UNKNOWN_NODE,
                f"node {hello.node} was moved here, but this controller has lost the move; see "
                "'souverixctl get attention --kind stray-agent'",
                REJECTED_RETRY_S,
            )
        if not self.is_open:
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_UNKNOWN_NODE,
                f"node {hello.node} not found and enrollment is not open; create it with 'souverixctl "
                f"create node {hello.node}'",
                REJECTED_RETRY_S,
            )
        if not self.state.authority.get_term(journal.identity.domain):
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_UNKNOWN_NODE,
                f"controller {journal.identity.controller} cannot enroll nodes until it has completed "
                "its first sync with its parent",
                FIRST_CONTACT_RETRY_S,
            )
        if self.lacks_autonomy():
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_UNKNOWN_NODE,
                f"controller {journal.identity.controller} cannot enroll nodes while it is "
                "disconnected from its parent, because its autonomy does not include "
                "can_operate_isolated",
                REJECTED_RETRY_S,
            )
        if not self.rate.take(now_s):
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_UNKNOWN_NODE,
                f"enrollment rate limit exceeded ({ENROLLMENTS_PER_S:g} nodes per second); retry later",
                max(1.0, self.rate.wait_s(now_s)),
            )
        return NodePlacement(journal.identity.domain, 1)

    async def enroll(
        self,
        journal: Journal,
        hello: nodelink_pb2.AgentHello,
        source: str,
        relay: str,
        encryption_key: reconnect_pb2.EncryptionKey,
        certificate_owner: ClientIdentity | None,
    ) -> None:
        """Creates the node in the controller's own domain and pins its agent key.

        Args:
            journal: The leader's journal.
            hello: The agent's hello frame. The caller must have verified possession of its key.
            source: The agent's network address, for the audit entry.
            relay: The ID of the relay that carries the connection, or an empty string.
            encryption_key: The node's secret encryption key, or an empty message.
            certificate_owner: The identity in the certificate that the agent key is bound to, or None without TLS.

        Raises:
            ConnectionRejected: If the node already exists.
        """
        if certificate_owner is not None:
            is_relay = certificate_owner.identity.kind is Kind.RELAY
        else:
            is_relay = relay == hello.node  # A relay's own agent connects through that relay.
        try:
            await commit(
                journal,
                lambda proposal: _draft_enrollment(
                    proposal, hello, source, is_relay, encryption_key, certificate_owner
                ),
            )
        except AlreadyExists as error:
            raise ConnectionRejected(nodelink_pb2.LINK_END_UNKNOWN_NODE, str(error), REJECTED_RETRY_S) from error


def _draft_enrollment(
    proposal: Proposal,
    hello: nodelink_pb2.AgentHello,
    source: str,
    is_relay: bool,
    encryption_key: reconnect_pb2.EncryptionKey,
    certificate_owner: ClientIdentity | None,
) -> None:
    """Writes the records for a new node, its pinned key, and the audit entry."""
    identity = proposal.identity
    principal = f"node:{hello.node}"
    draft_enrolled_node(proposal, principal, identity.domain, hello.node, node_pb2.NodeSpec(), is_relay=is_relay)
    draft_pin(proposal, identity.domain, hello.node, hello.public_key, encryption_key, certificate_owner)
    write_audit(
        proposal,
        audit_pb2.AuditRecord(
            principal=principal,
            action="node.enrolled",
            resource=f"domains/{identity.domain}/nodes/{hello.node}",
            source=source,
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
        ),
        domain=identity.domain,
    )
