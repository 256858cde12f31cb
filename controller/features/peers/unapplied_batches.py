"""Events that were received but have no effect: lists them, and records a decision to accept or discard them."""

from __future__ import annotations

from collections.abc import Iterator

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.fleet.facts import optional_timestamp, timestamp
from controller.fleet.twin.fields import check_text
from controller.replica.writes import WriteContext
from controller.rpc.paging import paginate
from controller.rpc.scopes import domain_filter
from controller.rpc.services import ServicePart
from controller.rpc.writes import require_parent, write_as_parent
from federation.errors import InvalidField, NotFound, WrongState
from federation.events.aspects import RUN_DECISION
from federation.events.codec import stream_to_message
from federation.events.identifiers import StreamId
from federation.rules.bounds import CHAIN_CONFLICT, STREAM_SEALED
from federation.rules.keys import KEY_NOT_VALID, KEY_SUPERSEDED, KEY_UNKNOWN
from federation.rules.streams import StreamState
from federation.state.state import FederationState
from souverix.internal.v1 import facts_pb2
from souverix.v1 import controller_pb2

#: Reasons for which an operator may accept the events. Only the signing key is in doubt, not the content.
ACCEPTABLE = frozenset({KEY_UNKNOWN, KEY_NOT_VALID, KEY_SUPERSEDED})

#: Reasons that are already a final decision.
DECIDED = frozenset({STREAM_SEALED, CHAIN_CONFLICT})

#: Hexadecimal digits of the chain hash in a name. Enough to tell apart two batches of one stream with the same end.
NAME_DIGITS = 16


class UnappliedBatchMethods(ServicePart):
    """The methods of one replica."""

    async def list_unapplied_batches(
        self, request: controller_pb2.ListUnappliedBatchesRequest, caller: Caller
    ) -> controller_pb2.ListUnappliedBatchesResponse:
        """Returns a page of unapplied batches."""
        covers = domain_filter(self._replica, request)
        batches = {
            batch.name: batch
            for batch in unapplied_batches(self._state)
            if covers(batch.stream.domain)
        }
        return paginate(request, sorted(batches), batches.get)

    async def decide_unapplied_batch(
        self, request: controller_pb2.DecideUnappliedBatchRequest, caller: Caller
    ) -> controller_pb2.DecideUnappliedBatchResponse:
        """Accepts or discards the events, as the master-of-record of the parent domain.

        Raises `InvalidField` without a reason.
        """
        check_text(request.reason, "reason")
        if not request.reason:
            raise InvalidField("reason", "is required: it is what the audit log will say")
        domain = _domain_in(request.name)
        self._replica.authorizer.check_domain(method_for_request(request), caller, domain)

        def decide(context: WriteContext) -> None:
            batch = _batch_named(self._state, request.name)
            _check_decision(batch, request.decision)
            stream = batch.stream
            decision = facts_pb2.UnappliedBatchDecision(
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
            subject = batch.name.replace("unapplied/", "runs/", 1)
            context.write(domain, subject, RUN_DECISION, decision)

        parent, resource = require_parent(self._state, domain), f"domains/{domain}/{request.name}"
        return await write_as_parent(self._replica, request, caller, parent, resource, decide)


def unapplied_batches(state: FederationState) -> Iterator[controller_pb2.UnappliedBatch]:
    """Yields all unapplied batches. What waits in one stream is one batch: a decision applies to all of it."""
    for stream, stream_state in state.streams.items():
        if stream_state.applied < stream_state.received:
            yield _waiting_batch(stream, stream_state)
    for stream, refused in state.evidence.items():
        for chain_hash, run in refused.items():
            if not run.discarded:
                yield _batch(
                    stream,
                    run.first_sequence,
                    run.last_sequence,
                    chain_hash,
                    state=controller_pb2.BATCH_STATE_REJECTED,
                    reason=run.reason,
                    size_bytes=run.size_bytes,
                    peer=run.peer,
                    receive_time=timestamp(run.time_ms),
                    offset=run.offset,
                )


def _waiting_batch(stream: StreamId, stream_state: StreamState) -> controller_pb2.UnappliedBatch:
    if not stream_state.waiting:
        state = controller_pb2.BATCH_STATE_VOID
    elif stream_state.quarantine_reason:
        state = controller_pb2.BATCH_STATE_QUARANTINED
    else:
        state = controller_pb2.BATCH_STATE_PENDING
    first = stream_state.applied + 1
    return _batch(
        stream,
        first,
        stream_state.received,
        stream_state.chain_hash,
        state=state,
        reason=stream_state.quarantine_reason or stream_state.waiting_reason,
        size_bytes=stream_state.waiting_bytes,
        receive_time=optional_timestamp(stream_state.index.time_ms_of(first)),
        offset=stream_state.index.offset_of(first) or 0,
    )


def _batch(
    stream: StreamId, first: int, last: int, chain_hash: bytes, **fields: object
) -> controller_pb2.UnappliedBatch:
    origin, digits = stream.origin, chain_hash.hex()[:NAME_DIGITS]
    return controller_pb2.UnappliedBatch(
        name=f"unapplied/{stream.domain}/{origin.controller}/{origin.incarnation}/{stream.lane.name.lower()}/{last}/"
        f"{digits}",
        stream=stream_to_message(stream),
        first_sequence=first,
        last_sequence=last,
        chain_hash=chain_hash.hex(),
        **fields,  # type: ignore[arg-type]
    )


def _check_decision(batch: controller_pb2.UnappliedBatch, decision: int) -> None:
    if decision not in (
        controller_pb2.BATCH_DECISION_ACCEPT,
        controller_pb2.BATCH_DECISION_DISCARD,
    ):
        raise InvalidField("decision", "is required: accept or discard")
    if batch.reason in DECIDED:
        raise WrongState(
            f"{batch.name} is void since its stream was revoked ({batch.reason}); there is nothing left to decide",
            name=batch.name,
        )
    if decision == controller_pb2.BATCH_DECISION_ACCEPT and (
        batch.state == controller_pb2.BATCH_STATE_REJECTED or batch.reason not in ACCEPTABLE
    ):
        raise WrongState(
            f"{batch.name} cannot be accepted, because its content is in doubt and not only its key ({batch.reason}); "
            "it takes effect by itself once what it lacks arrives, or it can be discarded",
            name=batch.name,
        )


def _batch_named(state: FederationState, name: str) -> controller_pb2.UnappliedBatch:
    for batch in unapplied_batches(state):
        if batch.name == name:
            return batch
    raise NotFound(
        f"no unapplied batch is named {name[:200]!r}; it took effect, or more events came since: list again",
        field="name",
    )


def _domain_in(name: str) -> str:
    parts = name.split("/")
    if len(parts) != 7 or parts[0] != "unapplied":
        raise InvalidField(
            "name",
            "must be one that ListUnappliedBatches returned: "
            "unapplied/DOMAIN/CONTROLLER/INCARNATION/LANE/LAST/HASH",
        )
    return parts[1]
