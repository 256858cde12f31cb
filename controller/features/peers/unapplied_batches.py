"""Lists batches of events that were received but not applied, and records decisions to accept or discard them."""

from collections.abc import Iterator

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.fleet.state_view import optional_timestamp, timestamp
from controller.replica.writes import WriteContext
from controller.rpc.paging import paginate
from controller.rpc.scopes import domain_filter
from controller.rpc.services import ServicePart
from controller.rpc.writes import require_parent, write_as_parent
from federation.errors import InvalidField, NotFound, WrongState
from federation.events.aspects import BATCH_DECISION
from federation.events.codec import stream_to_message
from federation.events.identifiers import StreamId
from federation.limits.values import check_text
from federation.rules.acceptance import CONTEXT_UNKNOWN
from federation.rules.keys import KEY_NOT_VALID, KEY_SUPERSEDED, KEY_UNKNOWN
from federation.rules.restrictions import CHAIN_CONFLICT, STREAM_REVOKED
from federation.rules.streams import StreamState
from federation.state.state import FederationState
from souverix.internal.v1 import records_pb2
from souverix.v1 import controller_pb2

#: Reasons that an operator may override by accepting the batch. They concern only the signing key, not the content.
OVERRIDABLE_REASONS = frozenset({KEY_UNKNOWN, KEY_NOT_VALID, KEY_SUPERSEDED})

#: Reasons that are final and cannot be overridden.
FINAL_REASONS = frozenset({STREAM_REVOKED, CHAIN_CONFLICT})

#: Hexadecimal digits of the chain hash in a batch name, to distinguish batches that end at the same sequence number.
NAME_DIGITS = 16


class UnappliedBatchMethods(ServicePart):
    """Implements ListUnappliedBatches and DecideUnappliedBatch."""

    async def list_unapplied_batches(
        self, request: controller_pb2.ListUnappliedBatchesRequest, caller: Caller
    ) -> controller_pb2.ListUnappliedBatchesResponse:
        """Returns a page of unapplied batches."""
        in_scope = domain_filter(self._replica, request, caller)
        batches = {batch.name: batch for batch in find_unapplied_batches(self._state) if in_scope(batch.stream.domain)}
        return paginate(request, sorted(batches), batches.get)

    async def decide_unapplied_batch(
        self, request: controller_pb2.DecideUnappliedBatchRequest, caller: Caller
    ) -> controller_pb2.DecideUnappliedBatchResponse:
        """Accepts or discards a batch. The parent domain's master-of-record performs the write.

        Raises `InvalidField` if no reason is given.
        """
        check_text(request.reason, "reason")
        if not request.reason:
            raise InvalidField("reason", "is required for the audit log")
        domain, writer = _parse_name(request.name)
        self._replica.authorizer.check_domain(method_for_request(request), caller, domain)

        def decide(context: WriteContext) -> None:
            batch = _require_batch(self._state, request.name)
            _check_decision(batch, request.decision)
            stream = batch.stream
            decision = records_pb2.UnappliedBatchDecision(
                controller=stream.controller,
                domain=domain,
                incarnation=stream.incarnation,
                lane=stream.lane,
                first_sequence=batch.first_sequence,
                last_sequence=batch.last_sequence,
                chain_hash=bytes.fromhex(batch.chain_hash),
                decision=request.decision,
                reason=request.reason,
            )
            subject = batch.name.replace("unapplied/", "batches/", 1)
            context.write(domain, subject, BATCH_DECISION, decision)

        # A decision is valid only if it comes from upstream of the writer, which may serve an ancestor domain.
        tree = self._state.authority
        writer_domain = tree.find_domain_served_by(writer) or domain
        parent = require_parent(self._state, writer_domain if tree.is_within(domain, writer_domain) else domain)
        resource = f"domains/{domain}/{request.name}"
        return await write_as_parent(self._replica, request, caller, parent, resource, decide)


def find_unapplied_batches(state: FederationState) -> Iterator[controller_pb2.UnappliedBatch]:
    """Yields all unapplied batches. The pending events of a stream form one batch, and are accepted or discarded
    together.
    """
    for stream, stream_state in state.streams.items():
        if stream_state.applied < stream_state.received:
            yield _build_pending_batch(stream, stream_state, _find_batch_end(state, stream))
    for stream, rejected_batches in state.evidence.items():
        for chain_hash, batch in rejected_batches.items():
            if not batch.discarded:
                yield _build_batch(
                    stream,
                    batch.first_sequence,
                    batch.last_sequence,
                    chain_hash,
                    state=controller_pb2.BATCH_STATE_REJECTED,
                    reason=batch.reason,
                    size_bytes=batch.size_bytes,
                    peer=batch.peer,
                    receive_time=timestamp(batch.time_ms),
                    offset=batch.offset,
                )


def _find_batch_end(state: FederationState, stream: StreamId) -> int:
    """Returns the end of a stream's pending batch. Events after the last unknown context need no decision."""
    progress = state.streams[stream]
    if progress.waiting_reason != CONTEXT_UNKNOWN:
        return progress.received
    writes = (write for batch in reversed(progress.waiting) for write in reversed(batch.writes))
    return next(state.citations.iter_premature(stream, writes), progress.received)


def _build_pending_batch(
    stream: StreamId, stream_state: StreamState, last_sequence: int
) -> controller_pb2.UnappliedBatch:
    if not stream_state.waiting:
        state = controller_pb2.BATCH_STATE_VOID
    elif stream_state.quarantine_reason:
        state = controller_pb2.BATCH_STATE_QUARANTINED
    else:
        state = controller_pb2.BATCH_STATE_PENDING
    first_sequence = stream_state.applied + 1
    return _build_batch(
        stream,
        first_sequence,
        last_sequence,
        stream_state.get_chain_hash(last_sequence, b"") or b"",
        state=state,
        reason=stream_state.quarantine_reason or stream_state.waiting_reason,
        size_bytes=stream_state.waiting_bytes,
        receive_time=optional_timestamp(stream_state.index.commit_time_ms(first_sequence)),
        offset=stream_state.index.find_offset(first_sequence) or 0,
    )


def _build_batch(
    stream: StreamId, first_sequence: int, last_sequence: int, chain_hash: bytes, **fields: object
) -> controller_pb2.UnappliedBatch:
    origin, hash_prefix = stream.origin, chain_hash.hex()[:NAME_DIGITS]
    return controller_pb2.UnappliedBatch(
        name=f"unapplied/{stream.domain}/{origin.controller}/{origin.incarnation}/{stream.lane.name.lower()}/{last_sequence}/"
        f"{hash_prefix}",
        stream=stream_to_message(stream),
        first_sequence=first_sequence,
        last_sequence=last_sequence,
        chain_hash=chain_hash.hex(),
        **fields,  # type: ignore[arg-type]
    )


def _check_decision(batch: controller_pb2.UnappliedBatch, decision: int) -> None:
    if decision not in (controller_pb2.BATCH_DECISION_ACCEPT, controller_pb2.BATCH_DECISION_DISCARD):
        raise InvalidField("decision", "must be accept or discard")
    if batch.reason in FINAL_REASONS:
        raise WrongState(
            f"{batch.name} cannot be accepted or discarded: it was invalidated when its stream was "
            f"revoked ({batch.reason})",
            name=batch.name,
        )
    if decision == controller_pb2.BATCH_DECISION_ACCEPT and (
        batch.state == controller_pb2.BATCH_STATE_REJECTED or batch.reason not in OVERRIDABLE_REASONS
    ):
        raise WrongState(
            f"{batch.name} cannot be accepted: the problem ({batch.reason}) is not limited to its "
            "signing key; discard it, or wait for it to be applied automatically once its "
            "dependencies arrive",
            name=batch.name,
        )


def _require_batch(state: FederationState, name: str) -> controller_pb2.UnappliedBatch:
    for batch in find_unapplied_batches(state):
        if batch.name == name:
            return batch
    raise NotFound(
        f"unapplied batch {name[:200]!r} not found; it may have been applied, or renamed because more "
        "events arrived, so list the batches again",
        field="name",
    )


def _parse_name(name: str) -> tuple[str, str]:
    """Returns the domain and the writer of a batch."""
    parts = name.split("/")
    if len(parts) != 7 or parts[0] != "unapplied":
        raise InvalidField(
            "name",
            "must have the form unapplied/DOMAIN/CONTROLLER/INCARNATION/LANE/LAST/HASH, as returned "
            "by ListUnappliedBatches",
        )
    return parts[1], parts[2]
