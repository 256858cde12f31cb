"""Tests the blob store on a real directory."""

from pathlib import Path

import pytest

from controller.content.blobs import MAX_CHUNK_BYTES, BlobStore, ChunkMissing, InvalidChunk, StoreFull
from controller.eventlog.disk import DiskSpace
from souverix.trust.documents import sha256_digest

CHUNK = b"packages" * 100


def files_in(directory: Path) -> list[Path]:
    return list(directory.glob("??/*"))


async def test_stored_chunk_survives_a_restart(tmp_path: Path) -> None:
    await BlobStore(tmp_path).put(sha256_digest(CHUNK), CHUNK)
    assert await BlobStore(tmp_path).get(sha256_digest(CHUNK)) == CHUNK


async def test_missing_lists_each_absent_chunk_once_in_order(tmp_path: Path) -> None:
    store = BlobStore(tmp_path)
    await store.put(sha256_digest(CHUNK), CHUNK)
    first, second = sha256_digest(b"1"), sha256_digest(b"2")
    asked = [second, sha256_digest(CHUNK), first, second]
    assert await store.missing(asked) == [second, first]


async def test_absent_chunk_is_reported_as_missing(tmp_path: Path) -> None:
    with pytest.raises(ChunkMissing, match="not found"):
        await BlobStore(tmp_path).get(sha256_digest(b"nobody sent this"))


async def test_invalid_digest_is_not_reported_as_missing(tmp_path: Path) -> None:
    assert await BlobStore(tmp_path).missing(["../secret", sha256_digest(b"1")]) == [sha256_digest(b"1")]


async def test_corrupt_chunk_is_not_served_and_can_be_stored_again(tmp_path: Path) -> None:
    store = BlobStore(tmp_path)
    await store.put(sha256_digest(CHUNK), CHUNK)
    (file,) = files_in(tmp_path)
    file.write_bytes(CHUNK[:-1] + b"?")
    with pytest.raises(ChunkMissing, match="corrupt"):
        await store.get(sha256_digest(CHUNK))
    assert await store.missing([sha256_digest(CHUNK)]) == [sha256_digest(CHUNK)]
    await store.put(sha256_digest(CHUNK), CHUNK)
    assert await store.get(sha256_digest(CHUNK)) == CHUNK


@pytest.mark.parametrize("digest", ["", "sha256:abc", "md5:" + "0" * 64, "sha256:../../etc/passwd"])
async def test_invalid_digest_is_rejected(tmp_path: Path, digest: str) -> None:
    store = BlobStore(tmp_path)
    with pytest.raises(InvalidChunk, match="invalid digest"):
        await store.get(digest)
    with pytest.raises(InvalidChunk, match="invalid digest"):
        await store.put(digest, CHUNK)


async def test_chunk_with_a_wrong_digest_is_rejected_and_not_stored(tmp_path: Path) -> None:
    store = BlobStore(tmp_path)
    with pytest.raises(InvalidChunk, match="does not match its digest"):
        await store.put(sha256_digest(b"other"), CHUNK)
    assert files_in(tmp_path) == []


async def test_oversized_chunk_is_rejected(tmp_path: Path) -> None:
    data = bytes(MAX_CHUNK_BYTES + 1)
    with pytest.raises(InvalidChunk, match="is too large"):
        await BlobStore(tmp_path).put(sha256_digest(data), data)


async def test_full_store_rejects_new_chunks_and_retains_old_ones(tmp_path: Path) -> None:
    store = BlobStore(tmp_path, max_bytes=len(CHUNK) + 1)
    await store.put(sha256_digest(CHUNK), CHUNK)
    with pytest.raises(StoreFull):
        await store.put(sha256_digest(b"ab"), b"ab")
    await store.put(sha256_digest(CHUNK), CHUNK)
    assert await store.get(sha256_digest(CHUNK)) == CHUNK


async def test_full_disk_error_includes_a_remedy(tmp_path: Path) -> None:
    (tmp_path / sha256_digest(CHUNK).partition(":")[2][:2]).write_text("in the way")
    with pytest.raises(StoreFull, match="free up disk space"):
        await BlobStore(tmp_path).put(sha256_digest(CHUNK), CHUNK)


async def test_size_limit_includes_chunks_from_an_earlier_process(tmp_path: Path) -> None:
    await BlobStore(tmp_path).put(sha256_digest(CHUNK), CHUNK)
    with pytest.raises(StoreFull):
        await BlobStore(tmp_path, max_bytes=len(CHUNK)).put(sha256_digest(b"ab"), b"ab")


async def test_no_partial_file_is_left(tmp_path: Path) -> None:
    store = BlobStore(tmp_path)
    await store.put(sha256_digest(CHUNK), CHUNK)
    assert [path.suffix for path in files_in(tmp_path)] == [""]


async def test_limit_grows_with_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gib, store = 1024**3, BlobStore(tmp_path)
    space = DiskSpace(gib, 16 * gib, read_only=False)
    monkeypatch.setattr("controller.content.blobs.get_disk_space", lambda _: space)
    monkeypatch.setattr(store, "size_bytes", lambda: 4 * gib)
    with pytest.raises(StoreFull):
        await store.put(sha256_digest(CHUNK), CHUNK)

    space = DiskSpace(gib, 17 * gib, read_only=False)
    await store.put(sha256_digest(CHUNK), CHUNK)
