"""Payload downloads are deduplicated, resumed after interruptions, and verified."""

import asyncio
import os
import random
import time
from collections import namedtuple
from pathlib import Path
from typing import BinaryIO

import pytest

from souverix.payloads.errors import InsufficientSpace, PayloadCorrupt, PayloadNotFound, PayloadUnavailable
from souverix.payloads.files import (
    CHUNK_BYTES,
    RESERVED_BYTES,
    PayloadChunk,
    PayloadChunks,
    PayloadStore,
    payload_file_name,
)
from souverix.payloads.transfers import Payloads
from souverix.trust.documents import sha256_digest
from souverix.v1 import payload_pb2

CONTENT = random.Random(1).randbytes(3 * CHUNK_BYTES + 1000)
DIGEST = sha256_digest(CONTENT)


class Parent:
    """A source with one payload. It can stop partway, or send wrong bytes."""

    def __init__(self, content: bytes = CONTENT) -> None:
        self.content = content
        self.sent_bytes = 0
        self.offsets: list[int] = []
        self.stop_at = self.wait_at = len(content)
        self.start_next_incarnation = asyncio.Event()

    async def send(self, digest: str, offset: int) -> PayloadChunks:
        self.offsets.append(offset)
        size_bytes = len(self.content)
        yield PayloadChunk(offset, b"", size_bytes)
        for at in range(offset, size_bytes, CHUNK_BYTES):
            if at >= self.stop_at:
                raise PayloadUnavailable("the link is down")
            if at >= self.wait_at:
                await self.start_next_incarnation.wait()
            data = self.content[at : at + CHUNK_BYTES]
            yield PayloadChunk(at, data, size_bytes)
            self.sent_bytes += len(data)


def payloads_in(directory: Path, parent: Parent | None, max_bytes: int = 2**40) -> Payloads:
    return Payloads(PayloadStore(directory, max_bytes), parent.send if parent else None)


async def read(payloads: Payloads, digest: str = DIGEST, offset: int = 0) -> bytes:
    """Reads a payload, and waits until it is stored or abandoned, which happens just after the reader finishes."""
    try:
        return b"".join([piece.data async for piece in payloads.read(digest, offset)])
    finally:
        arriving = payload_pb2.PAYLOAD_STATE_PARTIAL
        while (await payloads.stat(digest)).state == arriving:  # noqa: ASYNC110 there is no event
            await asyncio.sleep(0)


async def test_concurrent_requests_share_one_download(tmp_path: Path) -> None:
    parent = Parent()
    payloads = payloads_in(tmp_path, parent)
    found = await asyncio.gather(*(read(payloads, offset=offset) for offset in range(20)))
    assert found == [CONTENT[offset:] for offset in range(20)]
    assert parent.sent_bytes == len(CONTENT)
    state = await payloads.stat(DIGEST)
    assert state.state == payload_pb2.PAYLOAD_STATE_PRESENT
    assert not state.uploaded


async def test_partial_payload_is_forwarded_while_it_downloads(tmp_path: Path) -> None:
    parent = Parent()
    parent.wait_at = 2 * CHUNK_BYTES
    payloads = payloads_in(tmp_path, parent)
    pieces = payloads.read(DIGEST, 0)
    assert (await anext(pieces)).size_bytes == len(CONTENT)
    first = await anext(pieces)
    assert first.data == CONTENT[:CHUNK_BYTES]
    assert (await payloads.stat(DIGEST)).state == payload_pb2.PAYLOAD_STATE_PARTIAL
    parent.start_next_incarnation.set()
    assert first.data + b"".join([piece.data async for piece in pieces]) == CONTENT


async def test_interrupted_download_resumes_even_after_a_restart(tmp_path: Path) -> None:
    parent = Parent()
    parent.stop_at = 2 * CHUNK_BYTES
    payloads = payloads_in(tmp_path, parent)
    with pytest.raises(PayloadUnavailable, match="the link is down"):
        await read(payloads)
    state = await payloads.stat(DIGEST)
    assert state.state == payload_pb2.PAYLOAD_STATE_ABSENT
    assert (state.stored_bytes, state.reason) == (2 * CHUNK_BYTES, "the link is down")
    parent.stop_at = len(CONTENT)
    assert await read(payloads_in(tmp_path, parent)) == CONTENT
    assert parent.offsets == [0, 2 * CHUNK_BYTES]
    assert parent.sent_bytes == len(CONTENT)


async def test_content_with_the_wrong_digest_is_rejected_and_downloaded_again(tmp_path: Path) -> None:
    tampered = bytearray(CONTENT)
    tampered[5] ^= 1
    parent = Parent(bytes(tampered))
    payloads = payloads_in(tmp_path, parent)
    with pytest.raises(PayloadCorrupt):
        await read(payloads)
    parent.content = CONTENT
    assert await read(payloads) == CONTENT
    assert parent.offsets == [0, 0]


async def test_late_reader_of_a_corrupt_payload_gets_a_corruption_error(tmp_path: Path) -> None:
    class SlowStore(PayloadStore):
        def open(self, digest: str) -> BinaryIO:
            while self.stat(digest) is not None:
                time.sleep(0.001)
            return super().open(digest)

    parent = Parent(bytes(len(CONTENT)))
    with pytest.raises(PayloadCorrupt):
        await read(Payloads(SlowStore(tmp_path, 2**40), parent.send))


async def test_file_corrupted_on_disk_is_downloaded_again(tmp_path: Path) -> None:
    parent = Parent()
    payloads = payloads_in(tmp_path, parent)
    await read(payloads)
    with (tmp_path / "cached" / payload_file_name(DIGEST)).open("r+b") as file:
        file.write(b"rotten")
    with pytest.raises(PayloadCorrupt):
        await read(payloads)
    assert await read(payloads) == CONTENT


async def test_least_recently_used_payloads_are_evicted_but_uploads_are_retained(tmp_path: Path) -> None:
    kept, old, used, new = (Parent(bytes([n]) * 1000) for n in range(4))
    digests = [sha256_digest(release.content) for release in (kept, old, used, new)]
    await payloads_in(tmp_path, None, 3000).store_upload(digests[0], kept.send)
    for digest, parent in zip(digests[1:3], (old, used), strict=True):
        await read(payloads_in(tmp_path, parent, 3000), digest)
    os.utime(tmp_path / "cached" / payload_file_name(digests[1]), (1, 1))
    payloads = payloads_in(tmp_path, new, 3000)
    await read(payloads, digests[3])
    present = [(await payloads.stat(digest)).stored_bytes for digest in digests]
    assert present == [1000, 0, 1000, 1000]
    too_large = Parent(bytes(2001))
    with pytest.raises(InsufficientSpace, match="the payload storage limit is 3000"):
        await payloads.store_upload(sha256_digest(too_large.content), too_large.send)


async def test_payload_needed_for_rollback_is_not_evicted(tmp_path: Path) -> None:
    old, other, new = (Parent(bytes([n]) * 1000) for n in range(3))
    digests = [sha256_digest(release.content) for release in (old, other, new)]
    for digest, parent in zip(digests[:2], (old, other), strict=True):
        await read(payloads_in(tmp_path, parent), digest)
    os.utime(tmp_path / "cached" / payload_file_name(digests[0]), (1, 1))
    payloads = payloads_in(tmp_path, new, 2000)
    payloads.rollback_payloads = lambda: asyncio.sleep(0, {digests[0]: "domains/a/policies/p1"})
    await read(payloads, digests[2])
    assert await payloads.list_complete() == sorted(digests[::2])
    too_large = Parent(bytes(1001))
    with pytest.raises(InsufficientSpace, match="retained for rollbacks of domains/a/policies/p1"):
        await payloads.store_upload(sha256_digest(too_large.content), too_large.send)


async def test_payload_cannot_use_up_all_free_disk_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usage = namedtuple("usage", "free")
    monkeypatch.setattr("souverix.payloads.files.shutil.disk_usage", lambda _: usage(RESERVED_BYTES + 1000))
    parent = Parent()
    payloads = payloads_in(tmp_path, parent)
    with pytest.raises(InsufficientSpace, match="reserved for other data"):
        await read(payloads)
    assert parent.sent_bytes == 0
    assert "reserved" in (await payloads.stat(DIGEST)).reason


async def test_without_a_source_a_payload_must_be_uploaded(tmp_path: Path) -> None:
    payloads = payloads_in(tmp_path, None)
    with pytest.raises(PayloadNotFound, match="has not been uploaded"):
        await read(payloads)
    await payloads.store_upload(DIGEST, Parent().send)
    assert await read(payloads, offset=len(CONTENT) - 3) == CONTENT[-3:]
    assert (await payloads.stat(DIGEST)).uploaded
    await payloads.delete(DIGEST)
    assert (await payloads.stat(DIGEST)).stored_bytes == 0


async def test_empty_payload_is_valid(tmp_path: Path) -> None:
    parent = Parent(b"")
    assert await read(payloads_in(tmp_path, parent), sha256_digest(b"")) == b""


async def test_download_continues_after_the_requester_disconnects(tmp_path: Path) -> None:
    parent = Parent()
    parent.wait_at = CHUNK_BYTES
    payloads = payloads_in(tmp_path, parent)
    pieces = payloads.read(DIGEST, 0)
    await anext(pieces)
    await pieces.aclose()
    parent.start_next_incarnation.set()
    assert await read(payloads) == CONTENT
    assert parent.offsets == [0]
    await payloads.stop()


async def test_upload_completes_a_stalled_download(tmp_path: Path) -> None:
    parent, uploader = Parent(), Parent()
    parent.wait_at = CHUNK_BYTES
    payloads = payloads_in(tmp_path, parent)
    download = payloads.read(DIGEST, 0)
    await anext(download)
    await payloads.store_upload(DIGEST, uploader.send)
    assert uploader.offsets == [CHUNK_BYTES]
    assert (await payloads.stat(DIGEST)).uploaded
    assert await payloads.list_complete() == [DIGEST]
    with pytest.raises(PayloadUnavailable, match="interrupted"):
        async for _ in download:
            pass
    assert await read(payloads) == CONTENT
