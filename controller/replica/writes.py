"""The path of every client write: permission, idempotency, authority, decision, audit, commit, durability, receipt.

The service defines what a write contains. `federation/rules/authority.py` decides where it may be made.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import grpc
from google.protobuf.message import Message

from controller.auth.authorizer import Authorizer
from controller.auth.caller import Caller
from controller.errors.exceptions import OUTCOME_UNKNOWN, ForwardedStatus, NoRoute, ServiceError
from controller.fleet.audit.entries import audit_drafts, audit_in_domains
from controller.fleet.audit.names import audit_resource_name
from controller.fleet.twin.freshness import Reach
from controller.replica.arrivals import Arrivals
from controller.replica.durability import Durability, Position
from controller.replica.journal import Journal
from federation.errors import (
    DomainOutOfScope,
    InvalidField,
    InvalidWrite,
    RequestIdReused,
)
from federation.events.codec import Write
from federation.events.identifiers import Aspect, B, Key
from federation.events.merge import compute_conflict_id
from federation.rules.authority import WriteDecision, WriteRoute
from federation.state.requests import request_digest
from federation.state.state import FederationState
from federation.writes.forwarded_requests import ForwardedRequests
from federation.writes.proposal import Proposal
from souverix.telemetry.port import OFF, Telemetry
from souverix.v1 import receipt_pb2

#: Maximum length of a request_id. UUIDs and hashes fit easily.
MAX_REQUEST_ID_BYTES = 128

#: Maximum wait for a higher durability level when the caller sets no deadline.
DEFAULT_DURABILITY_WAIT_S = 30.0

#: gRPC status codes with which another controller refuses a write. After any other code, the write may have been made.
_REFUSALS = frozenset(
    code.value[0]
    for code in (
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.NOT_FOUND,
        grpc.StatusCode.ALREADY_EXISTS,
        grpc.StatusCode.ABORTED,
        grpc.StatusCode.FAILED_PRECONDITION,
        grpc.StatusCode.PERMISSION_DENIED,
    )
)


class Forwarder(Reach, Protocol):
    """Forwards writes to other controllers over the sync links."""

    async def forward(self, controller: str, method: str, request: bytes, caller: Caller) -> bytes:
        """Returns the serialised response of the other controller.

        Raises `ForwardedStatus`, `ServiceError`, and `NoRoute` when the write did not arrive there.
        """


class WriteContext(NamedTuple):
    """What a service drafts its events with: the proposal, and the principal and request id of the call."""

    proposal: Proposal
    principal: str
    unconfirmed: bool
    request_id: str = ""
    #: Digest of the request's method and content; empty without a request_id.
    request_digest: bytes = b""
    #: Checks the drafts so far against the rules of their kinds. A batch calls it after each item, so that items are
    #: refused one by one. None: the write does not come from a client.
    check_rules: Callable[[WriteContext], None] | None = None
    #: True if the controller is cut off from its parent, and may decide only what its autonomy allows.
    is_bound: bool = False
    #: Adds details that the written facts do not show to the audit entry of a client's write.
    add_audit_details: Callable[[dict[str, str]], None] = lambda _: None

    def write(self, domain: str, subject: str, aspect: Aspect[B], body: B) -> Write[B]:
        """Drafts one event of this request."""
        return self.proposal.write(
            domain,
            subject,
            aspect,
            body,
            principal=self.principal,
            request_id=self.request_id,
            request_digest=self.request_digest,
            unconfirmed=self.unconfirmed,
        )


class WriteCall(NamedTuple):
    """One client's write."""

    caller: Caller
    #: Full method name, such as "/souverix.v1.PolicyService/UpdatePolicy": for audit and for forwarding.
    method: str
    request: Message
    domain: str
    #: The written resource, for audit, such as "domains/edge-zone-a1/policies/p1".
    resource: str
    #: False: the write is made here, whoever is the master-of-record.
    needs_authority: bool
    #: Drafts the events. Raises a core error to refuse the write.
    decide: Callable[[WriteContext], None]
    request_id: str = ""
    validate_only: bool = False
    durable_at: str = ""
    #: Masters-of-record that this write could not reach, because a link further on is down.
    unreachable_masters: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Executed:
    """The write was made, or only validated, here."""

    receipt: receipt_pb2.WriteReceipt


@dataclass(frozen=True, slots=True)
class Forwarded:
    """The write was made by the master-of-record. Holds its serialised response."""

    response: bytes


class _Decision(NamedTuple):
    forward_to: str = ""
    repeated: bool = False
    unconfirmed: bool = False
    positions: tuple[Position, ...] = ()
    closed_conflicts: tuple[receipt_pb2.ClosedConflict, ...] = ()


class Writer:
    """Executes writes on the leader replica."""

    def __init__(
        self,
        state: FederationState,
        journal: Callable[[], Journal],
        durability: Durability,
        forwarder: Forwarder,
        own_domain: str,
        telemetry: Telemetry = OFF,
        authorizer: Authorizer | None = None,
        arrivals: Arrivals | None = None,
    ) -> None:
        self._arrivals = arrivals
        self._authorizer = authorizer
        self._telemetry = telemetry
        self._state = state
        self._journal = journal
        self._durability = durability
        self._forwarder = forwarder
        self._own_domain = own_domain
        self._forwarded = ForwardedRequests()

    async def execute(self, call: WriteCall) -> Executed | Forwarded:
        """Makes the write, or forwards it to the master-of-record.

        Raises core errors, journal errors, `ServiceError`, `ForwardedStatus`.
        Raises `InvalidWrite` if `request_id` or `durable_at` is invalid.
        """
        if len(call.request_id.encode()) > MAX_REQUEST_ID_BYTES:
            raise InvalidWrite(f"request_id is longer than {MAX_REQUEST_ID_BYTES} bytes")
        if not call.request_id.isprintable():
            raise InvalidWrite("request_id holds control characters; letters and digits are enough")
        levels = self._levels()
        if call.durable_at and call.durable_at not in levels:
            raise InvalidField(
                "durable_at",
                f"{call.durable_at[:64]!r} is not on the path of this controller's domain; one of "
                f"{', '.join(levels)} may be named",
            )
        journal = self._journal()
        with self._telemetry.span("write.commit") as span:
            committed = await journal.submit(
                lambda proposal: self._decide_in(span.context, call, journal, proposal),
                span.context,
            )
        decision = committed.value
        if decision.forward_to:
            try:
                return Forwarded(await self._forward_and_wait(call, decision.forward_to))
            except NoRoute:
                # No controller made the write. Decide again, as if the link to the next controller were down.
                unreachable = (*call.unreachable_masters, decision.forward_to)
                return await self.execute(call._replace(unreachable_masters=unreachable))
        offset = committed.offset
        if decision.repeated:
            decision, offset = self._original_outcome(call)
        await self._wait_durable(call, decision.positions)
        return Executed(self._receipt(call, journal, decision, offset, levels))

    def _decide_in(
        self, trace: str, call: WriteCall, journal: Journal, proposal: Proposal
    ) -> _Decision:
        """Runs the decision in the trace of its write, because the journal's task has no trace."""
        if not trace:
            return self._decide(call, journal, proposal)
        with self._telemetry.span("write.decide", parent=trace):
            return self._decide(call, journal, proposal)

    async def _forward_and_wait(self, call: WriteCall, master: str) -> bytes:
        """Forwards the write and returns the response. If the client called this controller directly, waits first until
        the written events are in effect here.
        """
        began_s = time.monotonic()
        response = await self._forward(call, master)
        if self._arrivals is None or call.caller.via:
            return response
        remaining_s = call.caller.remaining_s
        if remaining_s is not None:
            remaining_s = max(0.0, remaining_s - (time.monotonic() - began_s))
        with self._telemetry.span(
            "write.arrival", attributes={"souverix.master_of_record": master}
        ):
            return await self._arrivals.wait_for_write(call.method, response, remaining_s)

    async def _forward(self, call: WriteCall, master: str) -> bytes:
        """Forwards the write to the master-of-record, and records this, so that it is not also executed here."""
        request = (call.caller.principal, call.request_id)
        self._forwarded.sending(request, master)
        try:
            with self._telemetry.span(
                "write.forward", kind="CLIENT", attributes={"souverix.master_of_record": master}
            ):
                return await self._forwarder.forward(
                    master, call.method, call.request.SerializeToString(), call.caller
                )
        except ServiceError as error:
            if error.reason != OUTCOME_UNKNOWN:
                self._forwarded.not_executed(request)
            raise
        except ForwardedStatus as error:
            if error.code in _REFUSALS:
                self._forwarded.not_executed(request)
            raise

    def _check_forwarder(self, call: WriteCall) -> None:
        """Raises `DomainOutOfScope` if a controller forwarded a write for a domain outside its subtree: it may speak for its
        users only within its subtree.
        """
        if not call.caller.via:
            return
        first_hop = call.caller.via[0]
        domain = self._state.authority.domain_served_by(first_hop)
        if domain is None or not self._state.authority.is_within(call.domain, domain):
            raise DomainOutOfScope(
                f"{first_hop} forwarded a write of domain {call.domain}, which is not in its subtree; ask "
                f"{self._own_domain}'s controller directly",
                domain=call.domain,
            )

    def _decide(self, call: WriteCall, journal: Journal, proposal: Proposal) -> _Decision:
        self._check_forwarder(call)
        if self._authorizer is not None:
            self._authorizer.check_domain(call.method, call.caller, call.domain)
        earlier = proposal.earlier_request(call.caller.principal, call.request_id)
        digest = request_digest(call.method, call.request) if call.request_id else b""
        if earlier is not None:
            check_repeat(earlier, call.request_id, digest)
            return _Decision(repeated=True)
        unconfirmed = False
        if call.needs_authority:
            decision = self._route(call, journal)
            if decision.place is WriteRoute.FORWARD:
                return _Decision(forward_to=decision.master)
            unconfirmed = decision.place is WriteRoute.LOCAL_UNCONFIRMED
            if unconfirmed:
                self._check_not_forwarded(call)
        mark = proposal.mark()
        details: dict[str, str] = {}
        context = WriteContext(
            proposal,
            call.caller.principal,
            unconfirmed,
            call.request_id,
            digest,
            add_audit_details=details.update,
        )
        call.decide(context)
        drafts = proposal.drafts_since(mark)
        closed = tuple(_closed_conflict(s.domain, write) for s, write in drafts if write.resolves)
        # Only the last sequence number of each stream is needed: it covers those before it.
        positions = tuple({s: write.sequence for s, write in drafts}.items())
        if call.validate_only:
            proposal.revert(mark)
            return _Decision(unconfirmed=unconfirmed, closed_conflicts=closed)
        if positions:
            record = call.caller.audit_record(call.method, call.request, details=details or None)
            record.resource, record.request_id = call.resource, call.request_id
            if unconfirmed:
                record.reason = "UNCONFIRMED"
            audit_drafts(proposal, mark, record, call.domain)
        return _Decision(unconfirmed=unconfirmed, positions=positions, closed_conflicts=closed)

    def _route(self, call: WriteCall, journal: Journal) -> WriteDecision:
        table = self._state.authority
        record = table.records.get(call.domain)
        controller = journal.identity.controller
        master = record.master_of_record if record is not None else ""
        link_up = master not in (
            "",
            controller,
            *call.unreachable_masters,
        ) and self._forwarder.link_up(master)
        return table.decide_write(controller, self._own_domain, call.domain, link_up=link_up)

    def _check_not_forwarded(self, call: WriteCall) -> None:
        """Raises `ServiceError` if the write was forwarded and its outcome is unknown: it could be executed twice."""
        master = self._forwarded.master_of((call.caller.principal, call.request_id))
        if master is not None:
            raise ServiceError(
                grpc.StatusCode.UNAVAILABLE,
                OUTCOME_UNKNOWN,
                f"request_id {call.request_id!r} was forwarded to {master} before the link went down, and may have "
                "been executed there; repeat it when the link is up, or use a new request_id for a new write",
                {"domain": call.domain, "master_of_record": master, "request_id": call.request_id},
                retry_after_ms=1000,
            )

    def _original_outcome(self, call: WriteCall) -> tuple[_Decision, int | None]:
        """Returns what a repeated request did the first time, and the offset of its commit. That may be the commit of
        the repeat itself.
        """
        outcome = self._state.requests.get((call.caller.principal, call.request_id))
        if outcome is None:
            return _Decision(repeated=True), None
        positions = self._state.positions_at(outcome.stream, outcome.offset)
        return _Decision(repeated=True, positions=positions), outcome.offset

    async def _wait_durable(self, call: WriteCall, positions: Sequence[Position]) -> None:
        if not call.durable_at or call.durable_at == self._own_domain or not positions:
            return
        remaining_s = call.caller.remaining_s
        # Keep back a tenth of the caller's time, so that the receipt still arrives before the deadline.
        timeout_s = (
            DEFAULT_DURABILITY_WAIT_S if remaining_s is None else max(0.0, remaining_s * 0.9)
        )
        with self._telemetry.span(
            "write.durability", attributes={"souverix.durable_at": call.durable_at}
        ):
            await self._durability.wait(call.durable_at, positions, timeout_s)

    def _receipt(
        self,
        call: WriteCall,
        journal: Journal,
        decision: _Decision,
        offset: int | None,
        levels: Sequence[str],
    ) -> receipt_pb2.WriteReceipt:
        receipt = receipt_pb2.WriteReceipt(
            unconfirmed=decision.unconfirmed, closed_conflicts=decision.closed_conflicts
        )
        if call.validate_only and not decision.repeated:
            return receipt
        receipt.domain = call.domain
        receipt.controller = journal.identity.controller
        receipt.repeated_request = decision.repeated
        if decision.positions:
            receipt.controller, receipt.incarnation = decision.positions[0][0].origin
            fill_positions(receipt, decision.positions)
            receipt.durable_at.append(self._own_domain)
            receipt.durable_at.extend(
                self._durability.domains_holding(decision.positions, levels[1:])
            )
        if offset is not None and receipt.controller == journal.identity.controller:
            receipt.commit_offset = offset
        return receipt

    def _levels(self) -> list[str]:
        """Returns this controller's domain, then its ancestors up to the root."""
        path = self._state.authority.path_of(self._own_domain)
        return list(reversed(path)) if path else [self._own_domain]


def _closed_conflict(domain: str, write: Write) -> receipt_pb2.ClosedConflict:
    conflict_id = compute_conflict_id(Key(domain, write.subject, write.aspect), write.resolves)
    return receipt_pb2.ClosedConflict(
        name=f"conflicts/{conflict_id}", resource=audit_resource_name(domain, write.subject)
    )


def fill_positions(receipt: receipt_pb2.WriteReceipt, positions: Sequence[Position]) -> None:
    """Adds the positions of written events to a receipt. Its controller is the origin of the streams."""
    for stream, sequence in positions:
        lane: Any = int(stream.lane)
        receipt.positions.add(domain=stream.domain, lane=lane, sequence=sequence)


def item_request_id(batch_id: str, node_id: str) -> str:
    """Returns the request id of one item of a batch. It differs from all ids of callers, which must be printable."""
    return f"{batch_id}\n{node_id}"


def caller_request_id(request_id: str) -> str:
    """Returns the id that the caller gave: for an item of a batch, that of the batch."""
    return request_id.partition("\n")[0]


def check_repeat(earlier: bytes, request_id: str, digest: bytes) -> None:
    """Raises `RequestIdReused` if the request id was used before for a request with another digest.

    The refusal reveals nothing about that request: a caller of the same name may have made it in another domain.
    """
    if earlier != digest:
        raise RequestIdReused(
            f"request_id {request_id!r} was used for another request; nothing was changed: use a new id for each "
            "request, and an old one only to repeat the very same",
            request_id=request_id,
        )


def audit_override(
    context: WriteContext, caller: Caller, domains: Iterable[str], resource: str, reason: str
) -> None:
    """Audits a client's `reason` for changing nodes in spite of their constraints or a freeze."""
    record = caller._replace(justification=reason).audit_record(
        "constraints.overridden", resource=resource, message=reason, request_id=context.request_id
    )
    # The entry of the call has the changes.
    audit_in_domains(context.proposal, record, domains)
