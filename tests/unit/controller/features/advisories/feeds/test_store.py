"""Imports and packs, without a controller."""

import io
import lzma
import random
import tarfile
import time
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import suppress
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from controller.features.advisories.feeds import archives, store
from controller.features.advisories.feeds.archives import InvalidFeedFile, read_records
from controller.features.advisories.feeds.importing import import_into
from controller.features.advisories.feeds.packs import PackMergeResult, merge_pack, write_pack
from controller.features.advisories.feeds.states import compute_feed_digest
from tests.support.builders.advisories import osv_record
from tests.support.builders.feeds import build_tar_xz, build_zip
from tests.unit.controller.features.advisories.feeds.sample_advisories import feed_summary, fir_advisory, pypi_archive

NOW_MS = 1_800_000_000_000
WITHDRAWAL = osv_record("P-0", modified="2024-01-09T00:00:00Z", withdrawn="2024-01-09T00:00:00Z")


class Store(store.FeedStore):
    def add(self, content: bytes, **options: Any) -> Any:
        """Imports a file. The first archive is declared complete, because all are tiny."""
        options.setdefault("complete", not any(state.HasField("archive") for state in self.states().values()))
        (path := self.path.with_suffix(".in")).write_bytes(content)
        return import_into(self, path, NOW_MS, **options).reply

    def pack_for(self, other: Store) -> bytes:
        held = other.states().get("PyPI")
        write_pack(self, "PyPI", held.imports if held else {}, file := io.BytesIO())
        return file.getvalue()

    def take(self, pack: bytes) -> PackMergeResult:
        return merge_pack(self, io.BytesIO(pack))

    @property
    def has(self) -> Any:
        return feed_summary(self.feeds().values())


@pytest.fixture
def stores(tmp_path: Path) -> Iterator[list[Store]]:
    made = [Store(tmp_path / name) for name in "abc"]
    yield made
    for feed_store in made:
        feed_store.close()


@pytest.fixture
def one(stores: list[Store]) -> Store:
    return stores[0]


def test_unreadable_record_is_reported_and_does_not_affect_others(one: Store) -> None:
    future = osv_record("F", modified="2999-01-01T00:00:00Z")
    reply = one.add(pypi_archive(3, 2, b"{", future, fir_advisory("H", 9, "Hackage")))
    assert [entry.file for entry in reply.unreadable] == ["2.json", "3.json"]
    assert (reply.changed_count, reply.skipped_count, reply.feeds[0].unreadable_count) == (2, 1, 2)
    assert one.has == {"PyPI": (2, 3)}


@pytest.mark.parametrize(("pack", "signature_bytes"), [(build_zip, 2), (build_tar_xz, 6)])
def test_corrupt_byte_never_silently_loses_or_changes_a_record(tmp_path: Path, pack: Any, signature_bytes: int) -> None:
    records, path = [fir_advisory("A", 1), fir_advisory("B", 2)], tmp_path / "all.zip"
    good = pack(records)
    for at in range(signature_bytes, len(good)):
        for bit in (1, 128):
            path.write_bytes(good[:at] + bytes([good[at] ^ bit]) + good[at + 1 :])
            with suppress(InvalidFeedFile):
                assert [content for _, content in read_records(path)] == records, at


def test_corrupt_archive_changes_nothing(one: Store) -> None:
    one.add(pypi_archive(2, 1))
    before, good = one.states(), pypi_archive(5, 3)
    at = good.index(b"2.json") + 20
    for bad in (good[:-9], good[:at] + bytes(9) + good[at + 9 :], b"", b"<html>", build_zip([])):
        with pytest.raises(InvalidFeedFile):
            one.add(bad)
        assert (one.states(), one.get(["P-1"])) == (before, [])


@pytest.mark.parametrize(
    ("module", "limits", "expected_text"),
    [
        (archives, {"MAX_RATIO": 0, "MAX_ADVISORY_BYTES": 300}, "compression ratio exceeds"),
        (archives, {"MAX_DIRECTORY_BYTES": 200}, "too many records"),
        (store, {"RESERVED_BYTES": 2**60}, "insufficient disk space"),
    ],
)
def test_import_limits_are_enforced(
    one: Store, monkeypatch: pytest.MonkeyPatch, module: Any, limits: Any, expected_text: str
) -> None:
    for name, value in limits.items():
        monkeypatch.setattr(module, name, value)
    with pytest.raises((InvalidFeedFile, OSError), match=expected_text):
        one.add(pypi_archive(1, 9))
    assert not one.has


def test_damaged_tar_in_an_intact_xz_stream_is_rejected(one: Store) -> None:
    tar = lzma.decompress(build_tar_xz([fir_advisory("A", 1), fir_advisory("B", 2)]))
    second = tar.index(b"osv/cve/1.json")
    for damaged in (tar[:second], tar[: second + 600], tar.replace(b"1.json", b"2.json")):
        with pytest.raises(InvalidFeedFile, match="corrupt"):
            one.add(lzma.compress(damaged, preset=0))
    assert not one.has


@pytest.mark.parametrize(
    ("type_", "message"), [(tarfile.REGTYPE, "compression ratio"), (tarfile.XHDTYPE, "invalid member header")]
)
def test_huge_tar_member_is_rejected_before_it_is_read(one: Store, type_: bytes, message: str) -> None:
    member = tarfile.TarInfo("huge")
    member.type, member.size = type_, 2**32
    with pytest.raises(InvalidFeedFile, match=message):
        one.add(lzma.compress(member.tobuf(), preset=0))


def test_huge_xz_dictionary_is_rejected(one: Store) -> None:
    # The block header is at bytes 12 to 24, and 36 encodes 1 GiB (The .xz File Format, sections 3.1 and 5.3.1).
    content = bytearray(build_tar_xz([fir_advisory("A", 1)]))
    content[16] = 36
    content[20:24] = zlib.crc32(content[12:20]).to_bytes(4, "little")
    with pytest.raises(InvalidFeedFile, match="memory"):
        one.add(bytes(content))


def test_global_tar_headers_are_limited(one: Store) -> None:
    header = tarfile.TarInfo.create_pax_global_header({str(key): "" for key in range(50)})
    tar = lzma.decompress(build_tar_xz([fir_advisory("A", 1)]))
    with pytest.raises(InvalidFeedFile, match="invalid member header"):
        one.add(lzma.compress(header + tar, preset=0))


def test_concatenated_xz_streams_are_read(tmp_path: Path) -> None:
    records, path = [random.Random(1).randbytes(200_000), b"{}"], tmp_path / "all.tar.xz"
    tar = lzma.decompress(build_tar_xz(records))
    path.write_bytes(lzma.compress(tar[:700], preset=0) + lzma.compress(tar[700:], preset=0))
    assert [content for _, content in read_records(path)] == records


def test_zip64_archive_is_read(one: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zipfile, "ZIP_FILECOUNT_LIMIT", 2)
    assert b"PK\x06\x06" in (content := pypi_archive(1, 3))
    assert one.add(content).changed_count == 3


def test_only_a_complete_archive_refreshes_a_feed(one: Store) -> None:
    one.add(fir_advisory("ONE", 20))
    assert one.has == {"PyPI": (1, None)}
    one.add(pypi_archive(3, 10, fir_advisory("BOTH", 2, "PyPI", "Maven")))
    assert one.has == {"PyPI": (12, 3), "Maven": (1, None)}
    one.add(fir_advisory("ONE", 21))
    assert one.add(pypi_archive(22, 2)).partial_ecosystems == ["PyPI"]
    assert one.has["PyPI"] == (12, 3)
    one.add(pypi_archive(22, 2), complete=True)
    one.add(pypi_archive(23, 2))
    one.add(pypi_archive(3, 10))
    assert one.has["PyPI"] == (12, 23)


@pytest.mark.parametrize(("count", "day"), [(499, None), (500, 3)])
def test_first_archive_is_complete_only_if_it_is_large(one: Store, count: int, day: int | None) -> None:
    one.add(pypi_archive(3, count), complete=False)
    assert one.has == {"PyPI": (count, day)}


def test_small_local_import_does_not_hide_the_age_of_the_upstream_feed(stores: list[Store]) -> None:
    top, zone, _ = stores
    zone.add(pypi_archive(20, 1))
    top.add(pypi_archive(3, 10))
    zone.take(top.pack_for(zone))
    assert zone.has == {"PyPI": (10, 3)}


@pytest.mark.parametrize("order", [1, -1])
def test_withdrawal_without_packages_is_stored_and_replicated(stores: list[Store], order: int) -> None:
    top, zone, _ = stores
    for content in [pypi_archive(1, 1), build_zip([WITHDRAWAL, fir_advisory("B", 8)])][::order]:
        top.add(content)
        zone.take(top.pack_for(zone))
    for controller in (top, zone):
        assert controller.get(["P-0"])[0].is_withdrawn
        assert [advisory.id for advisory in controller.find_by_packages("PyPI", ["fir"])] == ["B"]
        assert controller.has == {"PyPI": (2, 8)}


def test_advisory_is_found_only_by_its_current_names(one: Store) -> None:
    one.add(fir_advisory("A", 1, aliases=["CVE-1"]))
    one.add(fir_advisory("A", 2, "Go", aliases=["CVE-2"]))
    assert one.find_by_any_id(["CVE-1"]) == one.find_by_packages("PyPI", ["fir"]) == []
    assert one.find_by_any_id(["cve-2"]) == one.find_by_packages("Go", ["fir"]) == one.get(["A"]) != []


def test_pack_without_its_base_does_not_complete_a_feed(stores: list[Store]) -> None:
    top, zone, restored = stores
    top.add(pypi_archive(1, 3))
    zone.take(first := top.pack_for(zone))
    top.add(pypi_archive(2, 4))
    assert restored.take(top.pack_for(zone)) == ("PyPI", False, frozenset({"P-3"}))
    with pytest.raises(InvalidFeedFile):
        restored.take(first[:-9])
    assert restored.has == {"PyPI": (1, None)}
    restored.take(top.pack_for(restored))
    restored.take(first)
    assert restored.has == {"PyPI": (4, 2)}


@pytest.mark.parametrize("seed", range(3))
def test_stores_agree_after_lost_late_and_misdirected_packs(stores: list[Store], seed: int) -> None:
    rng, packs, newest = random.Random(seed), [], dict[str, int]()
    for step in range(40):
        id_, day = f"A-{rng.randrange(12)}", rng.randint(1, 5)
        newest[id_] = max(day, newest.get(id_, 0))
        sender, other = rng.sample(stores, 2)
        sender.add(fir_advisory(id_, day, summary=str(step)))
        packs.append(sender.pack_for(other))
        rng.choice(stores).take(rng.choice(packs[-4:]))
    for sender, other in permutations(stores, 2):
        other.take(sender.pack_for(other))
    first, second, third = (
        (feed_store.get(newest), compute_feed_digest(feed_store.states().values())) for feed_store in stores
    )
    assert first == second == third
    assert {advisory.id: time.gmtime(advisory.modified_ms / 1000).tm_mday for advisory in first[0]} == newest


def test_a_corrupt_file_leaves_no_feeds(one: Store) -> None:
    one.path.write_bytes(b"x" * 5000)
    assert not one.has
    assert one.add(pypi_archive(1, 1)).changed_count == 1
