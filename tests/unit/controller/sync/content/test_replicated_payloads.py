"""Tests replication of payload uploads and deletions to other replicas."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from controller.sync.content.replicated_payloads import ReplicatedPayloads
from souverix.internal.v1.content_pb2 import CONTENT_KIND_DELETED, CONTENT_KIND_PAYLOAD
from souverix.payloads.files import PayloadChunk, PayloadChunks, PayloadStore, run_disk_io
from souverix.trust.documents import sha256_digest
from tools.lab.waiting import until


@pytest.fixture
def payloads(tmp_path: Path) -> ReplicatedPayloads:
    return ReplicatedPayloads(PayloadStore(tmp_path / "payloads", 100), None, tmp_path / "changes")


async def upload(payloads: ReplicatedPayloads, data: bytes) -> str:
    async def source(*_: object) -> PayloadChunks:
        yield PayloadChunk(0, data, len(data))

    await payloads.store_upload(sha256_digest(data), source)
    return sha256_digest(data)


async def test_index_lists_deletions_first(payloads: ReplicatedPayloads) -> None:
    digests = [await upload(payloads, data) for data in (b"one", b"two")]
    await payloads.delete(max(digests))
    assert [entry.kind for entry in payloads.index()] == [CONTENT_KIND_DELETED, CONTENT_KIND_PAYLOAD]


async def test_a_payload_that_is_offered_during_its_deletion_stays_deleted(
    payloads: ReplicatedPayloads, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest, is_copying = await upload(payloads, b"one"), asyncio.Event()
    [offered] = payloads.index()

    async def slow_disk(*call: Any) -> Any:
        if CONTENT_KIND_DELETED in call:
            await is_copying.wait()
        return await run_disk_io(*call)

    async def other_replica(*_: object) -> PayloadChunks:
        is_copying.set()
        await deleting
        yield PayloadChunk(0, b"one", 3)

    monkeypatch.setattr("controller.sync.content.replicated_payloads.run_disk_io", slow_disk)
    deleting = asyncio.create_task(payloads.delete(digest))
    await until(lambda: not payloads.store.list_retained(), "the file gone")
    await payloads.copy(offered, other_replica)
    assert not payloads.store.list_retained()
