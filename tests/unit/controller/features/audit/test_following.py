"""The audit watch delivers every stream in order and without holes, wherever the client disconnects."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from functools import partial
from pathlib import Path

import pytest

from controller.fleet.audit.entries import write_audit
from controller.pki.signing import Ed25519Signer
from federation.events.aspects import RUN_DECISION
from federation.events.chain import chain_start, extend_chain, seal
from federation.events.codec import stream_to_message
from federation.events.identifiers import Key, Lane, Origin, StreamId
from souverix.internal.v1 import event_pb2, facts_pb2
from souverix.v1 import audit_pb2, controller_pb2
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.unlinked_federation import federation_in

ZONE_STREAM = StreamId("zone", Origin("zone-control", 1), Lane.AUDIT)
ACCEPT, DISCARD = controller_pb2.BATCH_DECISION_ACCEPT, controller_pb2.BATCH_DECISION_DISCARD


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    async with federation_in(tmp_path) as federation:
        yield await federation.start_root()


def build_run(signer: Ed25519Signer, stamp: int) -> event_pb2.Run:
    """Returns a run with the zone's first entry, "late"."""
    record = audit_pb2.AuditRecord(action="late")
    events = [
        event_pb2.Event(stamp=stamp, subject="audit/zone-control", audit=record).SerializeToString()
    ]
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
    await root.declare(
        "zone", "global", "zone-control", master="zone-control", signer=Ed25519Signer.generate()
    )
    run = build_run(signer, stamp=1)
    run.seal.signature = bytes(64)
    await root.submit(lambda proposal: proposal.receive("zone-control", run))
    if request.param == "quarantined":
        await root.declare("zone", "global", "zone-control", master="zone-control", signer=signer)
    stream = root.state.streams[ZONE_STREAM]
    assert (stream.applied, bool(stream.quarantine_reason)) == (0, request.param == "quarantined")
    return run


async def audit(root: Controller, action: str) -> None:
    await root.submit(
        partial(write_audit, record=audit_pb2.AuditRecord(action=action), domain="global")
    )


async def read_until_bookmark(root: Controller, token: str = "") -> tuple[list[str], str]:
    """Returns the actions that a watch sends before its first bookmark, and that bookmark's token."""
    request = audit_pb2.WatchAuditEntriesRequest(from_oldest=True, resume_token=token)
    actions = []
    async with aclosing(root.api.watch_audit_entries(request, as_caller())) as watch:
        while not (response := await anext(watch)).bookmark:
            if not response.changed.record.principal:
                actions.append(response.changed.record.action)
    return actions, response.resume_token


async def decide(
    root: Controller, run: event_pb2.Run, decision: controller_pb2.BatchDecision
) -> None:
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


async def test_entry_accepted_while_disconnected_is_delivered(
    root: Controller, blocked_run: event_pb2.Run
) -> None:
    await audit(root, "first")
    actions, token = await read_until_bookmark(root)
    assert actions == ["first"]
    assert (await read_until_bookmark(root, token))[0] == []

    await decide(root, blocked_run, ACCEPT)

    actions, token = await read_until_bookmark(root, token)
    assert "late" in actions
    assert (await read_until_bookmark(root, token))[0] == []


async def test_lagging_watch_issues_no_token_that_skips_a_late_entry(
    root: Controller, blocked_run: event_pb2.Run
) -> None:
    request = audit_pb2.WatchAuditEntriesRequest(from_oldest=True)
    async with aclosing(root.api.watch_audit_entries(request, as_caller())) as watch:
        while not (await anext(watch)).bookmark:
            pass
        await audit(root, "first")
        await decide(root, blocked_run, ACCEPT)
        response = await anext(watch)

    actions, _ = await read_until_bookmark(root, response.resume_token)
    assert {response.changed.record.action, *actions} == {"first", "late"}


async def test_discarded_entry_is_neither_watched_nor_listed(
    root: Controller, blocked_run: event_pb2.Run
) -> None:
    await decide(root, blocked_run, DISCARD)

    assert (await read_until_bookmark(root))[0] == []
    request = audit_pb2.ListAuditEntriesRequest(action="late")
    assert not (await root.api.list_audit_entries(request, as_caller())).entries


async def test_slow_client_is_not_dropped(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.readmodel.changes.MAX_LAG_COMMITS", 2)
    request = audit_pb2.WatchAuditEntriesRequest()
    async with aclosing(root.api.watch_audit_entries(request, as_caller())) as watch:
        await anext(watch)
        for action in "abcde":
            await audit(root, action)
        assert [(await anext(watch)).changed.record.action for _ in range(5)] == list("abcde")


async def test_entry_dated_after_the_year_9999_does_not_block_the_watch(root: Controller) -> None:
    signer = Ed25519Signer.generate()
    await root.declare("zone", "global", "zone-control", master="zone-control", signer=signer)
    run = build_run(signer, stamp=2**64 - 1)
    await root.submit(lambda proposal: proposal.receive("zone-control", run))
    await audit(root, "next")

    assert (await read_until_bookmark(root))[0] == ["late", "next"]
