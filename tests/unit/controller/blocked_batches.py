"""A root controller whose log has an audit event that it cannot apply."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.pki.signing import Ed25519Signer
from federation.events.aspects import BATCH_DECISION
from federation.events.chain import chain_start, extend_chain, sign_chain
from federation.events.codec import stream_to_message
from federation.events.identifiers import Key, Lane, Origin, StreamId
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.v1 import audit_pb2, controller_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.unlinked_federation import run_unlinked_federation

ZONE_STREAM = StreamId("zone", Origin("zone-control", "1"), Lane.AUDIT)
ACCEPT, DISCARD = controller_pb2.BATCH_DECISION_ACCEPT, controller_pb2.BATCH_DECISION_DISCARD


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    async with run_unlinked_federation(tmp_path) as federation:
        yield await federation.start_root()


def build_batch(signer: Ed25519Signer, hlc: int) -> event_pb2.EventBatch:
    """Returns a batch with the zone's first entry, "late"."""
    record = audit_pb2.AuditRecord(action="late")
    events = [event_pb2.Event(hlc=hlc, subject="audit/zone-control", audit=record).SerializeToString()]
    return event_pb2.EventBatch(
        stream=stream_to_message(ZONE_STREAM),
        first_sequence=1,
        events=events,
        signature=sign_chain(signer, ZONE_STREAM, 1, extend_chain(chain_start(ZONE_STREAM), events)),
    )


@pytest.fixture(params=["pending", "quarantined"])
async def blocked_batch(root: Controller, request: pytest.FixtureRequest) -> event_pb2.EventBatch:
    """The stored entry "late", whose signing key is unknown (pending) or does not match the signature (quarantined)."""
    signer = Ed25519Signer.generate()
    await root.declare("zone", "global", "zone-control", master="zone-control", signer=Ed25519Signer.generate())
    batch = build_batch(signer, hlc=1)
    batch.signature.value = bytes(64)
    await root.submit(lambda proposal: proposal.receive("zone-control", batch))
    if request.param == "quarantined":
        await root.declare("zone", "global", "zone-control", master="zone-control", signer=signer)
    stream = root.state.streams[ZONE_STREAM]
    assert (stream.applied, bool(stream.quarantine_reason)) == (0, request.param == "quarantined")
    return batch


async def write_batch_decision(
    root: Controller, batch: event_pb2.EventBatch, decision: controller_pb2.BatchDecision
) -> None:
    body = records_pb2.UnappliedBatchDecision(
        controller=batch.stream.controller,
        domain=batch.stream.domain,
        incarnation=batch.stream.incarnation,
        lane=batch.stream.lane,
        first_sequence=1,
        last_sequence=1,
        chain_hash=batch.signature.chain_hash,
        decision=decision,
        reason="reviewed",
    )
    await root.write(Key("zone", "batches/late", BATCH_DECISION), body)
    assert root.state.streams[ZONE_STREAM].applied == 1
