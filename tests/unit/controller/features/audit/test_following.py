"""The audit watch delivers every stream in order and without holes, wherever the client disconnects."""

from contextlib import aclosing
from functools import partial

import pytest

from controller.fleet.audit.entries import write_audit
from controller.pki.signing import Ed25519Signer
from souverix.internal.v1 import event_pb2
from souverix.v1 import audit_pb2
from tests.unit.controller.blocked_batches import (
    ACCEPT,
    DISCARD,
    blocked_batch,
    build_batch,
    root,
    write_batch_decision,
)
from tests.unit.controller.harness import Controller, as_caller

__all__ = ["blocked_batch", "root"]


async def audit(root: Controller, action: str) -> None:
    await root.submit(partial(write_audit, record=audit_pb2.AuditRecord(action=action), domain="global"))


async def read_until_bookmark(root: Controller, token: str = "") -> tuple[list[str], str]:
    """Returns the actions that a watch sends before its first bookmark, and that bookmark's token."""
    request = audit_pb2.WatchAuditEntriesRequest(from_oldest=True, resume_token=token)
    actions = []
    async with aclosing(root.api.watch_audit_entries(request, as_caller())) as watch:
        while not (response := await anext(watch)).bookmark:
            if not response.changed.record.principal:
                actions.append(response.changed.record.action)
    return actions, response.resume_token


async def test_entry_accepted_while_disconnected_is_delivered(
    root: Controller, blocked_batch: event_pb2.EventBatch
) -> None:
    await audit(root, "first")
    actions, token = await read_until_bookmark(root)
    assert actions == ["first"]
    assert (await read_until_bookmark(root, token))[0] == []

    await write_batch_decision(root, blocked_batch, ACCEPT)

    actions, token = await read_until_bookmark(root, token)
    assert "late" in actions
    assert (await read_until_bookmark(root, token))[0] == []


async def test_lagging_watch_issues_no_token_that_skips_a_late_entry(
    root: Controller, blocked_batch: event_pb2.EventBatch
) -> None:
    request = audit_pb2.WatchAuditEntriesRequest(from_oldest=True)
    async with aclosing(root.api.watch_audit_entries(request, as_caller())) as watch:
        while not (await anext(watch)).bookmark:
            pass
        await audit(root, "first")
        await write_batch_decision(root, blocked_batch, ACCEPT)
        response = await anext(watch)

    actions, _ = await read_until_bookmark(root, response.resume_token)
    assert {response.changed.record.action, *actions} == {"first", "late"}


async def test_discarded_entry_is_neither_watched_nor_listed(
    root: Controller, blocked_batch: event_pb2.EventBatch
) -> None:
    await write_batch_decision(root, blocked_batch, DISCARD)

    assert (await read_until_bookmark(root))[0] == []
    request = audit_pb2.ListAuditEntriesRequest(action="late")
    assert not (await root.api.list_audit_entries(request, as_caller())).entries


async def test_slow_client_is_not_dropped(root: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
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
    batch = build_batch(signer, hlc=2**64 - 1)
    await root.submit(lambda proposal: proposal.receive("zone-control", batch))
    await audit(root, "next")

    assert (await read_until_bookmark(root))[0] == ["late", "next"]
