"""The client write path: authorization, deduplication, routing, drafting, audit, commit, durability and receipt.

The calling service defines the content of a write. `federation/rules/authority.py` decides which controller executes
it.
"""

import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import grpc
from google.protobuf.message import Message

from controller.auth.authorizer import Authorizer
from controller.auth.caller import Caller
from controller.errors.exceptions import OUTCOME_UNKNOWN, ForwardedStatus, NoRoute, ServiceError
from controller.fleet.audit.entries import audit_drafts, audit_forwarding, audit_in_domains
from controller.fleet.audit.names import audit_resource_name
from controller.fleet.named_fields import find_named_conflicts, is_update
from controller.fleet.provenance import Author, derive_provenance
from controller.fleet.skew.builds import is_lagging, read_build
from controller.fleet.skew_admission import VersionSkewChecker
from controller.fleet.twin.freshness import PeerReachability
from controller.replica.durability import DurabilityTracker, EventPosition
from controller.replica.journal import Journal
from controller.replica.read_your_writes import WriteArrivalWaiter
from controller.scheduling.sliced_scan import iter_in_slices
from federation.errors import DomainOutOfScope, FederationError, InvalidField, InvalidWrite, RequestIdReused
from federation.events.codec import Write, stream_from_message
from federation.events.identifiers import Aspect, Key, StreamId
from federation.events.merge import compute_conflict_id
from federation.events.names import format_event_name
from federation.fields.documents import STAMPED_ASPECTS, Path
from federation.fields.stamps import keeps_all_stamps
from federation.fields.values import closes_conflict
from federation.rules.authority import WriteDecision, WriteRoute
from federation.state.requests import request_digest
from federation.state.state import FederationState
from federation.writes.forwarded_requests import ForwardedRequests, RequestKey
from federation.writes.proposal import Proposal, Savepoint
from souverix.internal.v1.event_pb2 import Commit
from souverix.telemetry.port import NOOP_TELEMETRY, Telemetry
from souverix.v1 import receipt_pb2
from souverix.v1.build_pb2 import Build
from souverix.version import FEATURE_LEVEL

#: Maximum length of a request_id. UUIDs and hashes fit easily.
MAX_REQUEST_ID_BYTES = 128

#: Maximum wait for a higher durability level when the caller sets no deadline.
DEFAULT_DURABILITY_WAIT_S = 30.0

#: gRPC status codes that prove a forwarded write was rejected. With any other code, it may have been applied.
_REJECTION_CODES = frozenset(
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


class Forwarder(PeerReachability, Protocol):
    """Forwards writes to other controllers over the sync links."""

    async def forward(self, controller: str, method: str, request: bytes, caller: Caller) -> bytes:
        """Forwards a write and returns the serialised response.

        Args:
            controller: The ID of the controller that should execute the write.
            method: The full gRPC method name.
            request: The serialised request.
            caller: The original caller's identity and deadline.

        Raises:
            ForwardedStatus: If the remote controller returned an error.
            NoRoute: If the write never reached that controller.
            ServiceError: If forwarding failed for another reason.
        """


class WriteContext(NamedTuple):
    """The context in which a service drafts events: the proposal, the principal and the request ID."""

    proposal: Proposal
    principal: str
    unconfirmed: bool
    request_id: str = ""
    #: Digest of the request's method and content; empty without a request_id.
    request_digest: bytes = b""
    #: Validates the events since a savepoint. A batch calls this after each item, so that items can fail individually.
    #: None for writes that do not come from a client.
    check_rules: Callable[[WriteContext, Savepoint], None] | None = None
    #: True if the controller is disconnected from its parent and is restricted by its autonomy flags.
    is_autonomy_restricted: bool = False
    #: Adds details to the write's audit entry that are not evident from its events.
    add_audit_details: Callable[[dict[str, str]], None] = lambda _: None
    #: The client that makes the write. None for writes that do not come from a client.
    author: Author | None = None
    #: Checks the events since a savepoint for version skew. Like `check_rules`, it lets items fail individually.
    check_skew: Callable[[Savepoint], object] = lambda _: None
    #: True in a dry run that stands in for another replica, which is assumed to be connected to its parent.
    assumes_link_up: bool = False
    #: In a dry run, the results that admission checks may reuse from earlier requests.
    memoized_checks: dict[Hashable, Any] | None = None

    def write[B](
        self,
        domain: str,
        subject: str,
        aspect: Aspect[B],
        body: B,
        *,
        decides: Collection[Path] = (),
        subtree_target_counts: Sequence[int] = (),
    ) -> Write[B]:
        """Drafts an event, attributed to this request, that sets `aspect` of `subject` in `domain` to `body`.

        See `Proposal.write` for `decides`, to which the fields that a client's update names are added. Raises
        `ManualChangeProtected` if the client is `apply` and the event would overwrite a manual change.
        """
        key, author = Key(domain, subject, aspect), self.author
        provenance = author and derive_provenance(self.proposal, key, body, author)
        if author and not author.is_apply:
            decides = (*decides, *find_named_conflicts(self.proposal, key, body, author.request))
        return self.proposal.write(
            domain,
            subject,
            aspect,
            body,
            principal=self.principal,
            request_id=self.request_id,
            request_digest=self.request_digest,
            unconfirmed=self.unconfirmed,
            provenance=provenance,
            reason=author.get_stored_reason(aspect) if author else "",
            subtree_target_counts=subtree_target_counts,
            decides=decides,
        )


class WriteCall(NamedTuple):
    """A write request from a client."""

    caller: Caller
    #: Full method name, such as "/souverix.v1.PolicyService/UpdatePolicy": for audit and for forwarding.
    method: str
    request: Message
    domain: str
    #: The written resource, for audit, such as "domains/edge-zone-a1/policies/p1".
    resource: str
    #: If false, the write is executed locally even if another controller is the master-of-record.
    needs_authority: bool
    #: Drafts the events, or raises a federation error to reject the write.
    decide: Callable[[WriteContext], None]
    request_id: str = ""
    validate_only: bool = False
    durable_at: str = ""
    #: Masters-of-record that this write failed to reach because a link along the route is down.
    unreachable_masters: tuple[str, ...] = ()
    #: For a batch, the request IDs of the items in `request`. The parts of a split batch share its `request_id`, from
    #: which the master-of-record derives the same item IDs however a retry is split.
    item_request_ids: Sequence[str] = ()
    #: The errors of `decide` that an older master-of-record would not raise, and that therefore prevent forwarding.
    newer_errors: tuple[type[FederationError], ...] = ()

    @property
    def write_keys(self) -> list[RequestKey]:
        """The idempotency keys of the writes that this call would execute."""
        request_ids = () if self.validate_only else self.item_request_ids or (self.request_id,)
        return [(self.caller.principal, request_id) for request_id in request_ids]


@dataclass(frozen=True, slots=True)
class LocalWriteResult:
    """The result of a write that was executed or validated locally."""

    receipt: receipt_pb2.WriteReceipt


@dataclass(frozen=True, slots=True)
class ForwardedWriteResult:
    """The master-of-record's serialised response to a forwarded write."""

    response: bytes


class _Decision(NamedTuple):
    forward_to: str = ""
    repeated: bool = False
    unconfirmed: bool = False
    positions: tuple[EventPosition, ...] = ()
    first_event: str = ""
    closed_conflicts: tuple[receipt_pb2.ClosedConflict, ...] = ()
    is_unchanged: bool = False


class Writer:
    """Executes writes on the leader replica."""

    def __init__(
        self,
        state: FederationState,
        journal: Callable[[], Journal],
        durability: DurabilityTracker,
        forwarder: Forwarder,
        own_domain: str,
        read_commits: Callable[[int, int], Awaitable[list[Commit]]],
        telemetry: Telemetry = NOOP_TELEMETRY,
        authorizer: Authorizer | None = None,
        arrivals: WriteArrivalWaiter | None = None,
        get_own_build: Callable[[], Build | None] = lambda: None,
    ) -> None:
        self._arrivals = arrivals
        self._get_own_build = get_own_build
        self._read_commits = read_commits
        self._authorizer = authorizer
        self._telemetry = telemetry
        self._state = state
        self._journal = journal
        self._durability = durability
        self._forwarder = forwarder
        self._own_domain = own_domain
        self._forwarded_requests = ForwardedRequests()

    async def execute(self, call: WriteCall) -> LocalWriteResult | ForwardedWriteResult:
        """Executes the write locally, or forwards it to the master-of-record.

        Raises `InvalidWrite` if `request_id` or `durable_at` is invalid. Also raises federation errors, journal errors,
        `ServiceError` and `ForwardedStatus`.
        """
        if len(call.request_id.encode()) > MAX_REQUEST_ID_BYTES:
            raise InvalidWrite(f"request_id is longer than {MAX_REQUEST_ID_BYTES} bytes")
        if not call.request_id.isprintable():
            raise InvalidWrite("request_id must not contain control characters")
        levels = self._durability_levels()
        if call.durable_at and call.durable_at not in levels:
            raise InvalidField(
                "durable_at",
                f"{call.durable_at[:64]!r} is not this controller's domain or one of its ancestors; "
                f"valid values: {', '.join(levels)}",
            )
        journal = self._journal()
        with self._telemetry.span("write.commit") as span:
            commit_result = await journal.submit(
                lambda proposal: self._decide_traced(span.context, call, proposal), span.context, is_from_client=True
            )
        decision = commit_result.value
        if decision.forward_to:
            try:
                return ForwardedWriteResult(await self._forward_and_wait(call, decision.forward_to))
            except NoRoute:
                # The write was not executed anywhere. Route it again, treating that controller as unreachable.
                unreachable = (*call.unreachable_masters, decision.forward_to)
                return await self.execute(call._replace(unreachable_masters=unreachable))
        offset = commit_result.offset
        if decision.repeated:
            decision, offset = self._original_outcome(call)
        await self._wait_durable(call, decision.positions)
        receipt = self._build_receipt(call, journal, decision, offset, levels)
        if decision.repeated:
            await self.complete_repeated_receipts(call.caller.principal, {call.request_id: receipt})
        return LocalWriteResult(receipt)

    async def complete_repeated_receipts(
        self, principal: str, receipts: Mapping[str, receipt_pb2.WriteReceipt]
    ) -> None:
        """Sets `unconfirmed`, `closed_conflicts` and `unchanged` in the receipts of retried requests, by request ID.

        Retries are rare, so these values are read from the log instead of being cached. Raises `LogError`.
        """
        outcomes = (self._state.requests.get((principal, request_id)) for request_id in receipts)
        writes: defaultdict[str, list[Write]] = defaultdict(list)
        for offset in sorted({outcome.offset for outcome in outcomes if outcome}):
            commits = await self._read_commits(offset, 1)
            async for domain, write in iter_in_slices(self._iter_writes(commits[:1])):
                if write.principal == principal and (receipt := receipts.get(write.request_id)) is not None:
                    receipt.unconfirmed |= write.unconfirmed
                    writes[write.request_id].append(write)
                    if closes_conflict(write):
                        receipt.closed_conflicts.append(_build_closed_conflict(domain, write))
        async for request_id in iter_in_slices(writes):
            receipts[request_id].unchanged = is_unchanged(writes[request_id])

    def _iter_writes(self, commits: Iterable[Commit]) -> Iterator[tuple[str, Write]]:
        """Yields the domain and content of every event that has not been pruned."""
        for batch in (batch for commit in commits for batch in commit.batches):
            stream = stream_from_message(batch.stream)
            for sequence, raw in enumerate(batch.events, batch.first_sequence):
                try:
                    write = self._state.decoder.decode(stream, sequence, raw)
                except InvalidWrite:  # The log can contain invalid events from peers.
                    continue
                if write is not None:
                    yield stream.domain, write

    def _decide_traced(self, traceparent: str, call: WriteCall, proposal: Proposal) -> _Decision:
        """Runs `_decide` within the write's trace, because the journal task has no trace context."""
        if not traceparent:
            return self._decide(call, proposal)
        with self._telemetry.span("write.decide", parent=traceparent):
            return self._decide(call, proposal)

    async def _forward_and_wait(self, call: WriteCall, master_of_record: str) -> bytes:
        """Forwards the write and returns the response.

        If the client called this controller directly, waits for the write to replicate back before returning.
        """
        started_s = time.monotonic()
        response = await self._forward(call, master_of_record)
        if self._arrivals is None or call.caller.via:
            return response
        remaining_s = call.caller.remaining_s
        if remaining_s is not None:
            remaining_s = max(0.0, remaining_s - (time.monotonic() - started_s))
        with self._telemetry.span("write.arrival", attributes={"souverix.master_of_record": master_of_record}):
            return await self._arrivals.wait_for_write(call.method, response, remaining_s)

    async def _forward(self, call: WriteCall, master_of_record: str) -> bytes:
        """Forwards the write to the master-of-record, and tracks it so that a retry is not also executed locally."""
        for key in call.write_keys:
            self._forwarded_requests.record_attempt(key, master_of_record)
        try:
            with self._telemetry.span(
                "write.forward", kind="CLIENT", attributes={"souverix.master_of_record": master_of_record}
            ):
                return await self._forwarder.forward(
                    master_of_record, call.method, call.request.SerializeToString(), call.caller
                )
        except ServiceError as error:
            if error.reason != OUTCOME_UNKNOWN:
                self._cancel_attempt(call)
            raise
        except ForwardedStatus as error:
            if error.code in _REJECTION_CODES:
                self._cancel_attempt(call)
            raise

    def _cancel_attempt(self, call: WriteCall) -> None:
        for key in call.write_keys:
            self._forwarded_requests.cancel_attempt(key)

    def _check_forwarder(self, call: WriteCall) -> None:
        """Raises `DomainOutOfScope` if a controller forwarded a write for a domain outside its own subtree.

        A controller is trusted to act on behalf of its users only within that subtree.
        """
        if not call.caller.via:
            return
        first_hop = call.caller.via[0]
        domain = self._state.authority.find_domain_served_by(first_hop)
        if domain is None or not self._state.authority.is_within(call.domain, domain):
            raise DomainOutOfScope(
                f"{first_hop} cannot forward a write for domain {call.domain}, which is outside its "
                f"subtree; send the request directly to the controller of {self._own_domain}",
                domain=call.domain,
            )

    def _decide(self, call: WriteCall, proposal: Proposal) -> _Decision:
        """Authorizes, deduplicates and routes a write. If it runs locally, adds its events to `proposal`."""
        self._check_forwarder(call)
        if self._authorizer is not None:
            self._authorizer.check_domain(call.method, call.caller, call.domain)
        earlier_digest = proposal.earlier_request(call.caller.principal, call.request_id)
        digest = request_digest(call.method, call.request, call.caller.time_fingerprint) if call.request_id else b""
        if earlier_digest is not None:
            require_same_request(earlier_digest, call.request_id, digest)
            return _Decision(repeated=True)
        unconfirmed = False
        if call.needs_authority:
            decision = self._route(call, proposal.identity.controller)
            if decision.route is WriteRoute.FORWARD:
                self._check_for_older_master(call, proposal, decision.master_of_record)
                if not call.validate_only:
                    record = call.caller.audit_record(call.method, call.request, resource=call.resource)
                    audit_forwarding(proposal, record, call.domain, decision.master_of_record)
                return _Decision(forward_to=decision.master_of_record)
            unconfirmed = decision.route is WriteRoute.LOCAL_UNCONFIRMED
            if unconfirmed:
                self._check_not_forwarded(call)
        savepoint = proposal.mark()
        details: dict[str, str] = {}
        check_skew = VersionSkewChecker(proposal, self._get_own_build(), has_override=call.caller.allows_version_skew)
        context = WriteContext(
            proposal,
            call.caller.principal,
            unconfirmed,
            call.request_id,
            digest,
            add_audit_details=details.update,
            check_skew=check_skew,
            author=Author(
                call.caller.principal,
                call.caller.client,
                call.caller.justification or getattr(call.request, "reason", ""),
                call.request,
            ),
        )
        call.decide(context)
        details |= check_skew(savepoint)
        drafts = proposal.drafts_since(savepoint)
        closed_conflicts = tuple(
            _build_closed_conflict(stream.domain, write) for stream, write in drafts if closes_conflict(write)
        )
        # Only the last sequence number of each stream is needed: it covers those before it.
        positions = tuple({stream: write.sequence for stream, write in drafts}.items())
        unchanged = is_update(call.request) and is_unchanged(write for _, write in drafts)
        if call.validate_only:
            proposal.revert(savepoint)
            return _Decision(unconfirmed=unconfirmed, closed_conflicts=closed_conflicts, is_unchanged=unchanged)
        if positions:
            record = call.caller.audit_record(call.method, call.request, details=details or None)
            record.resource, record.request_id = call.resource, call.request_id
            if unconfirmed:
                record.reason = "UNCONFIRMED"
            audit_drafts(proposal, savepoint, record, call.domain)
        return _Decision(
            unconfirmed=unconfirmed,
            positions=positions,
            first_event=format_first_event_name(drafts),
            closed_conflicts=closed_conflicts,
            is_unchanged=unchanged,
        )

    def _check_for_older_master(self, call: WriteCall, proposal: Proposal, master_of_record: str) -> None:
        """Tries a write here if its master-of-record runs an older release. Raises only `call.newer_errors`."""
        domain = self._state.authority.find_domain_served_by(master_of_record)
        if not (call.newer_errors and domain and is_lagging(read_build(self._state, domain), FEATURE_LEVEL)):
            return
        savepoint = proposal.mark()
        try:
            call.decide(WriteContext(proposal, call.caller.principal, unconfirmed=False, assumes_link_up=True))
        except (FederationError, ServiceError) as error:
            if isinstance(error, call.newer_errors):
                raise
        finally:
            proposal.revert(savepoint)

    def _route(self, call: WriteCall, controller: str) -> WriteDecision:
        """Decides whether to execute the write locally or forward it to the master-of-record."""
        authority_table = self._state.authority
        record = authority_table.records.get(call.domain)
        master_of_record = record.master_of_record if record is not None else ""
        link_up = master_of_record not in ("", controller, *call.unreachable_masters) and self._forwarder.link_up(
            master_of_record
        )
        return authority_table.decide_write(controller, self._own_domain, call.domain, link_up=link_up)

    def _check_not_forwarded(self, call: WriteCall) -> None:
        """Raises `ServiceError` if an earlier attempt was forwarded and may have been executed remotely."""
        # A batch item that has replicated back is no longer in doubt, and will be answered as a retry.
        open_keys = (key for key in call.write_keys if key not in self._state.requests)
        if master_of_record := next(filter(None, map(self._forwarded_requests.forwarded_to, open_keys)), None):
            raise ServiceError(
                grpc.StatusCode.UNAVAILABLE,
                OUTCOME_UNKNOWN,
                f"request_id {call.request_id!r} was forwarded to {master_of_record} before the link went down, "
                "and may have been executed there; retry when the link is up, or use a new "
                "request_id for a new write",
                {"domain": call.domain, "master_of_record": master_of_record, "request_id": call.request_id},
                retry_after_ms=1000,
            )

    def _original_outcome(self, call: WriteCall) -> tuple[_Decision, int | None]:
        """For a retried request, returns the outcome and commit offset of the first attempt.

        Both attempts may be in the same batch.
        """
        outcome = self._state.requests.get((call.caller.principal, call.request_id))
        if outcome is None:
            return _Decision(repeated=True), None
        positions = self._state.get_positions(outcome.stream, outcome.offset)
        first_event = format_event_name(outcome.stream, outcome.sequence)
        return _Decision(repeated=True, positions=positions, first_event=first_event), outcome.offset

    async def _wait_durable(self, call: WriteCall, positions: Sequence[EventPosition]) -> None:
        """Waits until the write has replicated to the domain `call.durable_at`, or the timeout expires."""
        if not call.durable_at or call.durable_at == self._own_domain or not positions:
            return
        remaining_s = call.caller.remaining_s
        # Reserve 10% of the remaining time for delivering the receipt.
        timeout_s = DEFAULT_DURABILITY_WAIT_S if remaining_s is None else max(0.0, remaining_s * 0.9)
        with self._telemetry.span("write.durability", attributes={"souverix.durable_at": call.durable_at}):
            await self._durability.wait(call.durable_at, positions, timeout_s)

    def _build_receipt(
        self, call: WriteCall, journal: Journal, decision: _Decision, offset: int | None, levels: Sequence[str]
    ) -> receipt_pb2.WriteReceipt:
        receipt = receipt_pb2.WriteReceipt(
            unconfirmed=decision.unconfirmed,
            closed_conflicts=decision.closed_conflicts,
            unchanged=decision.is_unchanged,
        )
        if call.validate_only and not decision.repeated:
            return receipt
        receipt.domain = call.domain
        receipt.controller = journal.identity.controller
        receipt.repeated_request = decision.repeated
        if decision.positions:
            receipt.controller, receipt.incarnation = decision.positions[0][0].origin
            receipt.event = decision.first_event
            fill_positions(receipt, decision.positions)
            receipt.durable_at.append(self._own_domain)
            receipt.durable_at.extend(self._durability.durable_domains(decision.positions, levels[1:]))
        if offset is not None and receipt.controller == journal.identity.controller:
            receipt.commit_offset = offset
        return receipt

    def _durability_levels(self) -> list[str]:
        """Returns this controller's domain, then its ancestors up to the root."""
        path = self._state.authority.get_path(self._own_domain)
        return list(reversed(path)) if path else [self._own_domain]


def _build_closed_conflict(domain: str, write: Write) -> receipt_pb2.ClosedConflict:
    conflict_id = compute_conflict_id(Key(domain, write.subject, write.aspect), write.resolves)
    return receipt_pb2.ClosedConflict(
        name=f"conflicts/{conflict_id}", resource=audit_resource_name(domain, write.subject)
    )


def is_unchanged(writes: Iterable[Write]) -> bool:
    """Returns whether the events of an update leave the resource as it was, and overrule nothing."""
    values = [write for write in writes if write.aspect in STAMPED_ASPECTS]
    return bool(values) and all(keeps_all_stamps(write) and not closes_conflict(write) for write in values)


def format_first_event_name(drafts: Sequence[tuple[StreamId, Write]]) -> str:
    """Returns the name of the first of a write's proposed events, or "" if it has none."""
    return next((format_event_name(stream, write.sequence) for stream, write in drafts), "")


def fill_positions(receipt: receipt_pb2.WriteReceipt, positions: Sequence[EventPosition]) -> None:
    """Adds event positions to a receipt. All streams must originate from the receipt's controller."""
    for stream, sequence in positions:
        lane: Any = int(stream.lane)
        receipt.positions.add(domain=stream.domain, lane=lane, sequence=sequence)


def item_request_id(batch_id: str, node_id: str) -> str:
    """Derives the request ID for a batch item. The newline prevents collisions with client IDs, which are printable."""
    return f"{batch_id}\n{node_id}"


def caller_request_id(request_id: str) -> str:
    """Returns the client-supplied part of a request ID, removing any batch item suffix."""
    return request_id.partition("\n")[0]


def require_same_request(earlier_digest: bytes, request_id: str, digest: bytes) -> None:
    """Raises `RequestIdReused` if the request ID was previously used for a request with a different digest.

    The error reveals nothing about the earlier request, which may belong to a user with the same name in another
    domain.
    """
    if earlier_digest != digest:
        raise RequestIdReused(
            f"request_id {request_id!r} was already used for a different request; nothing was "
            "changed. Use a new ID unless you are retrying an identical request",
            request_id=request_id,
        )


def audit_override(context: WriteContext, caller: Caller, domains: Iterable[str], resource: str, reason: str) -> None:
    """Writes an audit entry in each of `domains` recording why the caller overrode a constraint or freeze."""
    record = caller._replace(justification=reason).audit_record(
        "constraints.overridden", resource=resource, message=reason, request_id=context.request_id
    )
    # The changes themselves are recorded in the request's own audit entry.
    audit_in_domains(context.proposal, record, domains)
