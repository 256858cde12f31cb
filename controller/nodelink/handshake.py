"""Checks an agent's hello frame, and enrolls unknown nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Any, NoReturn

from controller.auth.identities import ClientIdentity
from controller.fleet.audit.entries import write_audit
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.connectivity.table import MAX_BACKLOG
from controller.fleet.facts import Facts, Home, exists, home_of, is_retired, state_of
from controller.nodelink.agent_keys import draft_pin
from controller.replica.journal import Journal
from controller.replica.node_rules import draft_enrolled_node
from controller.replica.retrying_commits import commit
from controller.scheduling.token_bucket import TokenBucket
from federation.errors import AlreadyExists
from federation.events.identifiers import is_valid_id
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import PUBLIC_KEY_BYTES
from souverix.trust.identity import Kind
from souverix.trust.secret_values import P256_BYTES, X25519_BYTES
from souverix.v1 import audit_pb2, node_pb2, reconnect_pb2

#: Longest source id and agent version. Our agents send UUIDs and release numbers.
MAX_ID_BYTES = 128

#: Longest key for secret values, with the certificates that confirm it. Four certificates have about 3 KiB.
MAX_ENCRYPTION_KEY_BYTES = 16 * 1024

#: Rate (nodes per second) and burst of enrollments by hello frame. Enough for a rack that is switched on; stops a flood
#: of invented names.
ENROLLMENTS_PER_S = 20.0
ENROLLMENTS_BURST = 200

#: Retry delay for agents whose controller still waits for its first contact with the parent. That takes seconds.
FIRST_CONTACT_RETRY_S = 1.0

#: Retry delay for rejected agents. An operator must act first.
REJECTED_RETRY_S = 30.0


#: Time limit for each frame of a handshake. It is fixed, because the caller is not authenticated yet. It is generous,
#: because a challenge and its proof have some KiB, and may share a far, thin line with those of a whole site.
HANDSHAKE_TIMEOUT_S = 120.0


class ConnectionRejected(Exception):
    """The agent is rejected. Carries the contents of the goodbye frame."""

    def __init__(
        self,
        reason: nodelink_pb2.LinkEnd,
        message: str,
        retry_after_s: float = 0,
        leader_address: str = "",
    ) -> None:
        super().__init__(message)
        self.reason = reason
        self.retry_after_s = retry_after_s
        self.leader_address = leader_address


async def next_frame(requests: AsyncIterator[Any], kind: str) -> Any:
    """Returns the next frame of a handshake. Raises `ConnectionRejected` if it does not come, or is of another kind."""
    try:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            frame = await anext(requests)
    except TimeoutError:
        problem = f"no {kind} came within {HANDSHAKE_TIMEOUT_S:g} s"
    except StopAsyncIteration:
        problem = f"the stream ended before the {kind}"
    else:
        if frame.HasField(kind):
            return getattr(frame, kind)
        problem = f"another frame came in place of the {kind}"
    raise ConnectionRejected(nodelink_pb2.LINK_END_PROTOCOL_ERROR, problem)


def check_hello(hello: nodelink_pb2.AgentHello) -> None:
    """Checks the form of a hello frame. Raises `ConnectionRejected`."""
    check_names(hello.node, hello.source, hello.agent_version)
    if not hello.run or len(hello.run.encode()) > MAX_ID_BYTES:
        _refuse(f"run must have 1 to {MAX_ID_BYTES} bytes")
    if len(hello.public_key) != PUBLIC_KEY_BYTES:
        _refuse(f"public_key must have {PUBLIC_KEY_BYTES} bytes (Ed25519)")


def check_encryption_key(key: reconnect_pb2.EncryptionKey) -> None:
    """Checks the form of a node's key for secret values. Raises `ConnectionRejected`."""
    if key.ByteSize() > MAX_ENCRYPTION_KEY_BYTES:
        _refuse(f"encryption_key has more than {MAX_ENCRYPTION_KEY_BYTES} bytes")
    if key.public_key and len(key.public_key) not in (X25519_BYTES, P256_BYTES):
        _refuse(f"encryption_key must have {X25519_BYTES} bytes (X25519) or {P256_BYTES} (P-256)")


def check_names(node: str, source: str, version: str = "") -> None:
    """Checks a node's name, its agent's source id and its version. Raises `ConnectionRejected`."""
    if not is_valid_id(node):
        _refuse(f"{node[:80]!r} is not a node id (lower-case letters, digits and '-', at most 63)")
    if not source or len(source.encode()) > MAX_ID_BYTES:
        _refuse(f"source must have 1 to {MAX_ID_BYTES} bytes")
    if len(version.encode()) > MAX_ID_BYTES:
        _refuse(f"agent_version is longer than {MAX_ID_BYTES} bytes")


def _refuse(problem: str) -> NoReturn:
    raise ConnectionRejected(nodelink_pb2.LINK_END_PROTOCOL_ERROR, problem, REJECTED_RETRY_S)


def waiting(hello: nodelink_pb2.AgentHello, highest: int) -> int:
    """Returns how many queued reports are not durable here yet. Others are queued if their acknowledgement was lost."""
    if not hello.oldest_report:
        return min(hello.backlog_reports, MAX_BACKLOG)
    last = hello.oldest_report + hello.backlog_reports - 1
    return int(max(0, min(hello.backlog_reports, last - highest, MAX_BACKLOG)))


def find_home(facts: Facts, controller: str, node: str) -> Home | None:
    """Returns a node's home, or None if it is unknown. Raises `ConnectionRejected` if it is deleted or elsewhere."""
    subject = f"nodes/{node}"
    home = home_of(facts, subject)
    if home is None:
        return None
    deliverer = delivering_controller(state_of(facts).authority, home.domain)
    if deliverer != controller:
        raise ConnectionRejected(
            nodelink_pb2.LINK_END_MOVED,
            f"{node} lives in domain {home.domain}, whose controller is {deliverer or 'not known here'}; "
            "give the agent that controller's addresses",
            REJECTED_RETRY_S,
        )
    if not exists(facts, home.domain, subject):
        end = f"retired with domain {home.domain}" if is_retired(facts, home.domain) else "deleted"
        raise ConnectionRejected(
            nodelink_pb2.LINK_END_UNKNOWN_NODE,
            f"{node} was {end}, and ids are never used again; give the node a new id",
            REJECTED_RETRY_S,
        )
    return home


@dataclass(slots=True)
class Enrollment:
    """Creates unknown nodes when they say hello, if the configuration allows it.

    These machines have a manually issued certificate, or connect without TLS. Their nodes have no attributes until an
    operator sets them.
    """

    is_open: bool
    rate: TokenBucket
    state: FederationState
    #: Tells whether the controller is cut off, and may not create nodes meanwhile.
    is_bound: Callable[[], bool] = lambda: False

    def check(self, journal: Journal, hello: nodelink_pb2.AgentHello, now_s: float) -> Home:
        """Returns the home for an unknown node. Raises `ConnectionRejected` if the node cannot enroll now."""
        if not self.is_open:
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_UNKNOWN_NODE,
                f"{hello.node} is not known here and enrollment is not open; create it with "
                f"'souverixctl create node {hello.node}'",
                REJECTED_RETRY_S,
            )
        if not self.state.authority.term_of(journal.identity.domain):
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_UNKNOWN_NODE,
                f"{journal.identity.controller} does not know its authority yet, which its first contact with the "
                "parent brings; nodes enroll after that",
                FIRST_CONTACT_RETRY_S,
            )
        if self.is_bound():
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_UNKNOWN_NODE,
                f"{journal.identity.controller} cannot reach its parent, and has no autonomy (can_operate_isolated) to "
                "create nodes alone; nodes enroll when the link is back",
                REJECTED_RETRY_S,
            )
        if not self.rate.take(now_s):
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_UNKNOWN_NODE,
                f"more than {ENROLLMENTS_PER_S:g} nodes a second want to enroll; wait for a turn",
                max(1.0, self.rate.wait_s(now_s)),
            )
        return Home(journal.identity.domain, 1)

    async def enroll(
        self,
        journal: Journal,
        hello: nodelink_pb2.AgentHello,
        source: str,
        relay: str,
        encryption_key: reconnect_pb2.EncryptionKey,
        certificate_owner: ClientIdentity | None,
    ) -> None:
        """Creates the node in the controller's own domain and pins its key, which its agent has proved to hold.

        `source` is the caller's address, for the audit entry. `relay` is the id of the relay that carries the
        connection, or "". `encryption_key` is the node's key for secret values, if it has one. `certificate_owner` is
        the owner of the certificate that is bound to the agent's key. Raises `ConnectionRejected`.
        """
        if certificate_owner is not None:
            is_relay = certificate_owner.identity.kind is Kind.RELAY
        else:
            is_relay = relay == hello.node  # A relay's own agent connects through that relay.
        try:
            await commit(
                journal,
                lambda p: _draft(p, hello, source, is_relay, encryption_key, certificate_owner),
            )
        except AlreadyExists as error:
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_UNKNOWN_NODE, str(error), REJECTED_RETRY_S
            ) from error


def _draft(
    proposal: Proposal,
    hello: nodelink_pb2.AgentHello,
    source: str,
    is_relay: bool,
    encryption_key: reconnect_pb2.EncryptionKey,
    certificate_owner: ClientIdentity | None,
) -> None:
    """Writes existence, placement, spec and lifecycle of the new node, and the audit entry."""
    identity = proposal.identity
    principal = f"node:{hello.node}"
    draft_enrolled_node(
        proposal, principal, identity.domain, hello.node, node_pb2.NodeSpec(), is_relay=is_relay
    )
    draft_pin(
        proposal, identity.domain, hello.node, hello.public_key, encryption_key, certificate_owner
    )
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
