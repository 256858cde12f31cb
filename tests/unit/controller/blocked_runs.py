"""A root controller whose log has an audit event that it cannot apply."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.pki.signing import Ed25519Signer
from federation.events.aspects import RUN_DECISION
from federation.events.chain import chain_start, extend_chain, seal
from federation.events.codec import stream_to_message
from federation.events.identifiers import Key, Lane, Origin, StreamId
from souverix.internal.v1 import event_pb2, facts_pb2
from souverix.v1 import audit_pb2, controller_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.unlinked_federation import run_unlinked_federation

ZONE_STREAM = StreamId("zone", Origin("zone-control", "1"), Lane.AUDIT)
ACCEPT, DISCARD = controller_pb2.BATCH_DECISION_ACCEPT, controller_pb2.BATCH_DECISION_DISCARD


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    async with run_unlinked_federation(tmp_path) as federation:
        yield await federation.start_root()


def build_run(signer: Ed25519Signer, stamp: int) -> event_pb2.Run:
    """Returns a run with the zone's first entry, "late"."""
    record = audit_pb2.AuditRecord(action="late")
    events = [event_pb2.Event(stamp=stamp, subject="audit/zone-control", audit=record).SerializeToString()]
    return event_pb2.Run(
        stream=stream_to_message(ZONE_STREAM),
        first_sequence=1,
        events=events,
        seal=seal(signer, ZONE_STREAM, 1, extend_chain(chain_start(ZONE_STREAM), events)),
    )


@pytest.fixture(params=["pending", "quarantined"])
async def blocked_run(root: Controller, request: pytest.FixtureRequest) -> event_pb2.Run:
    """The stored entry "late", whose signing key is unknown (pending) or does not match the signature (quarantined)."""
    signer = Ed25519Signer.generate()
    await root.declare("zone", "global", "zone-control", master="zone-control", signer=Ed25519Signer.generate())
    run = build_run(signer, stamp=1)
    run.seal.signature = bytes(64)
    await root.submit(lambda proposal: proposal.receive("zone-control", run))
    if request.param == "quarantined":
        await root.declare("zone", "global", "zone-control", master="zone-control", signer=signer)
    stream = root.state.streams[ZONE_STREAM]
    assert (stream.applied, bool(stream.quarantine_reason)) == (0, request.param == "quarantined")
    return run


async def write_batch_decision(root: Controller, run: event_pb2.Run, decision: controller_pb2.BatchDecision) -> None:
    body = facts_pb2.UnappliedBatchDecision(
        controller=run.stream.controller,
        domain=run.stream.domain,
        incarnation=run.stream.incarnation,
        lane=run.stream.lane,
        first_sequence=1,
        last_sequence=1,
        chain_hash=run.seal.chain_hash,
        decision=decision,
        reason="reviewed",
    )
    await root.write(Key("zone", "runs/late", RUN_DECISION), body)
    assert root.state.streams[ZONE_STREAM].applied == 1
