"""Payloads are transferred as deltas from the receiver's release, with a fallback to the full payload."""

import asyncio
import gzip
import os
import random
import subprocess
import sys
import tarfile
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from pathlib import Path

import pytest

from souverix.agent.v1.delta_pb2 import Delta
from souverix.node.work.payloads import DeltaFetcher
from souverix.payloads import delta_codec
from souverix.payloads.deltas import DeltaPayloads
from souverix.payloads.errors import PayloadUnavailable
from souverix.payloads.files import MIN_CHUNK_BYTES, PayloadChunk, PayloadChunks, PayloadStore, payload_file_name
from souverix.payloads.rebuilder import find_delta_bases
from souverix.trust.documents import sha256_digest
from tests.support.builders.tar_releases import release, tar_of
from tools.lab.waiting import until

OLD, NEW, NEXT = map(release, (1, 2, 3))
OLD_DIGEST, NEW_DIGEST, NEXT_DIGEST = map(sha256_digest, (OLD, NEW, NEXT))
MAX_DELTA_BYTES = 10_000


class Level:
    """A controller, and the link to its children."""

    def __init__(self, directory: Path, above: Level | None = None) -> None:
        self._directory, self._above = directory, above
        self.sent_bytes = self.made = 0
        #: The link goes down after transferring this many bytes.
        self.max_bytes = 2**40
        self.restart()

    def restart(self) -> None:
        above, store = self._above, PayloadStore(self._directory, 2**40)
        self.payloads = DeltaPayloads(store, above.send, above.find) if above else DeltaPayloads(store, None)

    async def upload(self, content: bytes) -> str:
        async def source(digest: str, offset: int) -> PayloadChunks:
            yield PayloadChunk(0, content, len(content))

        await self.payloads.store_upload(sha256_digest(content), source)
        return sha256_digest(content)

    async def find(self, digest: str, bases: Sequence[str]) -> Delta | None:
        def may_make() -> bool:
            self.made += 1
            return True

        self._check_link()
        return await self.payloads.find(digest, bases, may_make)

    async def send(self, digest: str, offset: int) -> PayloadChunks:
        async with aclosing(self.payloads.read(digest, offset, MIN_CHUNK_BYTES * 2)) as pieces:
            async for piece in pieces:
                self._check_link()
                self.sent_bytes += len(piece.data)
                yield piece

    def _check_link(self) -> None:
        if self.sent_bytes >= self.max_bytes:
            raise PayloadUnavailable("the link is down")

    def damage(self, digest: str) -> None:
        file = self.payloads.store.file(digest)
        assert file is not None
        damage(file)


class Node:
    """An agent with some releases of one component."""

    def __init__(self, directory: Path, above: Level, *releases: bytes) -> None:
        self.directory = directory
        self._fetcher = DeltaFetcher(above.send, above.find)
        directory.mkdir()
        for content in releases:
            (directory / payload_file_name(sha256_digest(content))).write_bytes(content)

    async def fetch(self, digest: str = NEW_DIGEST) -> bytes:
        return (await self._fetcher.fetch(digest, self.directory)).read_bytes()

    def damage(self, digest: str) -> None:
        damage(self.directory / payload_file_name(digest))

    def files(self) -> set[str]:
        return {f"sha256:{path.name}" for path in self.directory.iterdir()}


def damage(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Level]:
    level = Level(tmp_path / "root")
    for content in (OLD, NEW, NEXT):
        await level.upload(content)
    yield level
    await level.payloads.stop()


@pytest.fixture
async def zone(tmp_path: Path, root: Level) -> AsyncIterator[Level]:
    level = Level(tmp_path / "zone", root)
    yield level
    await level.payloads.stop()


async def test_delta_is_created_once_and_crosses_each_link_once(root: Level, zone: Level, tmp_path: Path) -> None:
    nodes = [Node(tmp_path / f"n{number}", zone, OLD) for number in range(3)]
    assert await asyncio.gather(*(node.fetch() for node in nodes[:2])) == [NEW, NEW]
    assert nodes[0].files() == {OLD_DIGEST, NEW_DIGEST}
    assert zone.sent_bytes == 2 * root.sent_bytes < 2 * MAX_DELTA_BYTES

    for level in (zone, root):
        await until(lambda: not list(tmp_path.glob("*/arriving/*")), "the copies")
        level.restart()
    root.max_bytes = 0
    assert await nodes[2].fetch() == NEW
    root.max_bytes = 2**40
    assert await Node(tmp_path / "other", root, OLD).fetch() == NEW
    assert (root.made, zone.made) == (1, 0)


async def test_controller_with_the_base_rebuilds_the_payload_for_nodes_without_it(
    root: Level, zone: Level, tmp_path: Path
) -> None:
    await zone.upload(OLD)
    assert await Node(tmp_path / "old", zone, OLD).fetch() == NEW
    await until(lambda: zone.payloads.store.file(NEW_DIGEST), "the payload at the zone")
    assert await Node(tmp_path / "new", zone).fetch(NEXT_DIGEST) == NEXT
    assert root.sent_bytes < 2 * MAX_DELTA_BYTES


async def test_interrupted_delta_download_loses_no_data(root: Level, tmp_path: Path) -> None:
    node, root.max_bytes = Node(tmp_path / "node", root, OLD), 1
    for _ in range(2):
        with pytest.raises(PayloadUnavailable):
            await node.fetch()
    parts = node.directory.glob(f"{NEW_DIGEST.removeprefix('sha256:')}.*")
    assert sum(part.stat().st_size for part in parts) == root.sent_bytes > 0
    root.max_bytes = 2**40
    assert await node.fetch() == NEW
    assert root.sent_bytes < MAX_DELTA_BYTES


async def test_delta_completes_a_partially_downloaded_payload(root: Level, tmp_path: Path) -> None:
    node = Node(tmp_path / "node", root, OLD)
    (node.directory / f"{payload_file_name(NEW_DIGEST)}.part").write_bytes(NEW[:600_001])
    assert await node.fetch() == NEW
    assert root.sent_bytes < MAX_DELTA_BYTES


async def test_unavailable_delta_is_reported_as_a_missing_payload(root: Level, zone: Level, tmp_path: Path) -> None:
    root.max_bytes = 1
    with pytest.raises(PayloadUnavailable):
        await Node(tmp_path / "node", zone, OLD).fetch()
    assert [payload.digest for payload in zone.payloads.missing] == [NEW_DIGEST]


async def test_node_with_a_corrupt_base_downloads_the_full_payload(
    root: Level, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    node = Node(tmp_path / "node", root, OLD)
    node.damage(OLD_DIGEST)
    assert await node.fetch() == NEW
    assert [vars(record)["error"] for record in caplog.records] == ["the delta base is corrupt"]
    assert node.files() == {OLD_DIGEST, NEW_DIGEST}


async def test_corrupt_controller_files_never_reach_a_node(root: Level, zone: Level, tmp_path: Path) -> None:
    await zone.upload(OLD)
    zone.damage(OLD_DIGEST)
    assert await Node(tmp_path / "without-base", zone).fetch() == NEW

    delta = await root.find(NEW_DIGEST, [OLD_DIGEST])
    assert delta is not None
    root.damage(delta.digest)
    assert await Node(tmp_path / "damaged-delta", root, OLD).fetch() == NEW

    root.damage(OLD_DIGEST)
    assert await root.find(NEXT_DIGEST, [OLD_DIGEST]) is None


@pytest.mark.parametrize("lie", ["other content", "longer", "cut", "no frame", "larger delta"])
async def test_invalid_delta_falls_back_to_the_full_payload(
    root: Level, tmp_path: Path, lie: str, caplog: pytest.LogCaptureFixture
) -> None:
    frame: list[bytes] = []
    gives = {"other content": NEXT, "longer": NEW + bytes(2**22)}.get(lie, NEW)
    files = map(root.payloads.store.file, (OLD_DIGEST, await root.upload(gives)))
    base, payload = filter(None, files)
    delta_codec.create_delta(base, payload, frame.append)
    content = {"cut": b"".join(frame)[:-9], "no frame": b"text"}.get(lie, b"".join(frame))
    delta = Delta(
        digest=await root.upload(content),
        size_bytes=len(content) - (lie == "larger delta"),
        base_digest=OLD_DIGEST,
        payload_digest=NEW_DIGEST,
        payload_size_bytes=len(NEW),
    )

    class Liar(Level):
        async def find(self, digest: str, bases: Sequence[str]) -> Delta:
            return delta

    liar = Liar(tmp_path / "root")
    node, liar.max_bytes = Node(tmp_path / "node", liar, OLD), len(NEW) // 2
    with pytest.raises(PayloadUnavailable):
        await node.fetch()
    liar.max_bytes = 2**40
    assert await node.fetch() == NEW
    assert [record.message for record in caplog.records] == ["failed to use delta; downloading the full payload"]


async def test_delta_that_saves_no_space_is_attempted_only_once(root: Level) -> None:
    unrelated = await root.upload(tar_of(random.randbytes(len(OLD))))
    assert [await root.find(unrelated, [OLD_DIGEST]) for _ in range(2)] == [None, None]
    assert root.made == 1


async def test_deleting_a_payload_deletes_its_deltas(root: Level) -> None:
    assert await root.find(NEW_DIGEST, [OLD_DIGEST])
    await root.payloads.delete(NEW_DIGEST)
    assert await root.find(NEW_DIGEST, [OLD_DIGEST]) is None
    assert set(await root.payloads.list_complete()) == {OLD_DIGEST, NEXT_DIGEST}


def test_deltas_require_uncompressed_tar_files_within_the_size_limit(tmp_path: Path) -> None:
    contents = [tar_of(b"x", form) for form in (tarfile.GNU_FORMAT, tarfile.PAX_FORMAT)]
    for content in (*contents, gzip.compress(OLD), b"", NEW):
        (tmp_path / payload_file_name(sha256_digest(content))).write_bytes(content)
    os.truncate(tmp_path / payload_file_name(NEW_DIGEST), delta_codec.MAX_BYTES + 1)
    assert set(find_delta_bases(tmp_path.iterdir())) == set(map(sha256_digest, contents))


def test_zstd_uses_a_base_much_larger_than_its_default_window(tmp_path: Path) -> None:
    contents = [release(number, 24 * 1024 * 1024) for number in (1, 2)]
    base, payload = (tmp_path / payload_file_name(sha256_digest(content)) for content in contents)
    base.write_bytes(contents[0])
    payload.write_bytes(contents[1])
    frame: list[bytes] = []
    delta_codec.create_delta(base, payload, frame.append)
    assert sum(map(len, frame)) < 2 * MAX_DELTA_BYTES


def test_available_memory_respects_host_and_cgroup_limits(tmp_path: Path) -> None:
    files = {
        "meminfo": "MemTotal: 9 kB\nMemAvailable: 4 kB\n",
        "self/cgroup": "0::/slice/service\n",
        "slice/memory.max": "3000\n",
        "slice/memory.stat": "anon 1000\nfile 2000\n",
        "slice/service/memory.max": "max\n",
        "slice/service/memory.stat": "anon 500\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert list(delta_codec.available_memory(tmp_path, tmp_path)) == [4096, 2000]
    assert min(delta_codec.available_memory()) > 0


def test_the_agent_does_not_load_zstd() -> None:
    # `shutil` itself imports `compression.zstd`.
    program = (
        "import shutil, sys; before = set(sys.modules); import souverix.node.process; "
        "print([name for name in sys.modules.keys() - before if 'zstd' in name])"
    )
    assert subprocess.check_output([sys.executable, "-P", "-c", program], text=True) == "[]\n"
