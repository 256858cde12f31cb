"""The bundle reader rejects each kind of invalid file with a specific reason."""

import hashlib
import random
from collections.abc import Callable
from pathlib import Path

import pytest
import zstandard
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from controller.pki.signing import Ed25519Signer
from federation.rules.root_key_rotation import MAX_ROTATIONS, sign_rotation
from souverix.formats.bundle.errors import BundleErrorReason, InvalidBundle
from souverix.formats.bundle.layout import HEADER_BYTES, MAGIC, MAX_CONTENT_BYTES, MAX_MANIFEST_BYTES, VERSION, header
from souverix.internal.v1 import bundle_pb2
from tests.unit.formats.bundle_files import Export, manifest_of, segments_of

#: The number of mutants of each kind. A failure's message includes the seed.
MUTANTS = 1_500
SEED = 20_261_121


@pytest.fixture
def export(tmp_path: Path) -> Export:
    return Export(tmp_path)


@pytest.fixture
def data(export: Export) -> bytes:
    [volume] = export.written()
    return volume.read_bytes()


def reason_of(export: Export, data: bytes, private: X25519PrivateKey | None = None) -> BundleErrorReason:
    with pytest.raises(InvalidBundle) as exc_info:
        export.read(data, private)
    return exc_info.value.reason


def with_content(export: Export, data: bytes, change: Callable[[bundle_pb2.Content], None]) -> bytes:
    """Replaces the only segment's content, with a valid hash and signature, as a hostile exporter could."""
    manifest = manifest_of(data)
    [segment] = manifest.segments
    plain = zstandard.ZstdDecompressor().decompress(segments_of(data))
    content = bundle_pb2.Content.FromString(plain)
    change(content)
    changed = content.SerializeToString()
    stored = zstandard.ZstdCompressor().compress(changed)
    segment.size, segment.content_size = len(stored), len(changed)
    segment.sha256 = hashlib.sha256(stored).digest()
    again = export.replace_manifest(data, manifest)
    return again[: len(again) - len(segments_of(again))] + stored


def test_non_bundle_file_is_rejected(export: Export, data: bytes) -> None:
    assert reason_of(export, b"") is BundleErrorReason.NOT_A_BUNDLE
    assert reason_of(export, MAGIC) is BundleErrorReason.NOT_A_BUNDLE
    assert reason_of(export, b"PK\x03\x04" + data) is BundleErrorReason.NOT_A_BUNDLE


@pytest.mark.parametrize("version", [VERSION - 1, VERSION + 1])
def test_unknown_version_is_rejected(export: Export, data: bytes, version: int) -> None:
    other = data[: len(MAGIC)] + bytes([version]) + data[len(MAGIC) + 1 :]
    assert reason_of(export, other) is BundleErrorReason.VERSION_UNKNOWN


def test_a_length_beyond_the_limit_is_not_read(export: Export, data: bytes) -> None:
    assert reason_of(export, header(MAX_MANIFEST_BYTES + 1) + data) is BundleErrorReason.TOO_LARGE


def test_file_truncated_at_any_offset_is_rejected(export: Export, data: bytes) -> None:
    for size in range(HEADER_BYTES, len(data)):
        assert reason_of(export, data[:size]) is BundleErrorReason.TRUNCATED, size


def test_invalid_root_chain_is_rejected_despite_a_signed_manifest(export: Export, data: bytes) -> None:
    manifest = manifest_of(data)
    roots = [Ed25519Signer.generate() for _ in range(3)]
    chain = [sign_rotation([], bytes(32), roots[0], roots[1])]
    chain.append(sign_rotation(chain, bytes(32), roots[1], roots[2]))
    manifest.root_chain.extend(chain)
    assert export.read(export.replace_manifest(data, manifest)) == export.batches
    cut = bundle_pb2.Manifest.FromString(manifest.SerializeToString())
    del cut.root_chain[0]
    forged = bundle_pb2.Manifest.FromString(manifest.SerializeToString())
    forged.root_chain[1].endorsement = roots[0].sign(b"something else")
    named = bundle_pb2.Manifest.FromString(manifest.SerializeToString())
    named.root_chain[0].genesis_hash = bytes(range(32))
    endless = bundle_pb2.Manifest.FromString(manifest.SerializeToString())
    endless.root_chain.extend([chain[1]] * MAX_ROTATIONS)
    for wrong in (cut, forged, named, endless):
        again = export.replace_manifest(data, wrong)
        assert reason_of(export, again) is BundleErrorReason.ROOT_CHAIN_INVALID


def test_trailing_bytes_are_rejected(export: Export, data: bytes) -> None:
    assert reason_of(export, data + b"\0") is BundleErrorReason.TRAILING_BYTES


def test_unknown_signing_key_is_rejected(export: Export, data: bytes) -> None:
    forged = export.replace_manifest(data, manifest_of(data), Ed25519Signer.generate())
    assert reason_of(export, forged) is BundleErrorReason.KEY_UNKNOWN


def test_manifest_that_impersonates_another_exporter_is_rejected(export: Export, data: bytes) -> None:
    manifest = manifest_of(data)
    manifest.exporter = "global-control"
    assert reason_of(export, export.replace_manifest(data, manifest)) is BundleErrorReason.KEY_UNKNOWN


def test_manifest_modified_after_signing_is_rejected(export: Export, data: bytes) -> None:
    manifest = manifest_of(data)
    before, after = manifest.audience.encode(), b"edge-zone-a2-control"
    assert len(before) == len(after)
    assert reason_of(export, data.replace(before, after)) is BundleErrorReason.SIGNATURE_INVALID


def test_segment_from_another_file_is_rejected(export: Export, data: bytes) -> None:
    export.region.write_policy("region-a", "later")
    [path] = [p for p in export.directory.iterdir() if p.suffix == ".svxb"]
    path.unlink()
    [other] = export.written()
    mixed = data[: len(data) - len(segments_of(data))] + segments_of(other.read_bytes())
    assert reason_of(export, mixed) in (BundleErrorReason.HASH_MISMATCH, BundleErrorReason.TRUNCATED)


@pytest.mark.parametrize(("volume", "volumes"), [(0, 1), (2, 1), (1, 0), (1, 10_001)], ids=lambda n: str(n))
def test_invalid_volume_numbers_are_rejected(export: Export, data: bytes, volume: int, volumes: int) -> None:
    manifest = manifest_of(data)
    manifest.volume, manifest.volumes = volume, volumes
    assert reason_of(export, export.replace_manifest(data, manifest)) is BundleErrorReason.MALFORMED


def test_segment_with_an_oversized_declared_length_is_not_decompressed(export: Export, data: bytes) -> None:
    manifest = manifest_of(data)
    manifest.segments[0].content_size = MAX_CONTENT_BYTES + 1
    assert reason_of(export, export.replace_manifest(data, manifest)) is BundleErrorReason.TOO_LARGE


def test_compression_bomb_is_not_decompressed(export: Export, data: bytes) -> None:
    manifest = manifest_of(data)
    bomb = zstandard.ZstdCompressor().compress(b"\0" * (64 * 1024 * 1024))
    manifest.segments[0].size = len(bomb)
    manifest.segments[0].sha256 = hashlib.sha256(bomb).digest()
    manifest.segments[0].content_size = MAX_CONTENT_BYTES
    again = export.replace_manifest(data, manifest)
    hostile = again[: len(again) - len(segments_of(again))] + bomb
    assert reason_of(export, hostile) is BundleErrorReason.MANIFEST_MISMATCH


def test_duplicate_or_reversed_range_is_rejected(export: Export, data: bytes) -> None:
    twice = manifest_of(data)
    twice.ranges.append(twice.ranges[0])
    assert reason_of(export, export.replace_manifest(data, twice)) is BundleErrorReason.MALFORMED
    backwards = manifest_of(data)
    backwards.ranges[0].first_sequence = backwards.ranges[0].last_sequence + 1
    assert reason_of(export, export.replace_manifest(data, backwards)) is BundleErrorReason.MALFORMED


def test_batches_outside_the_declared_ranges_are_rejected(export: Export, data: bytes) -> None:
    manifest = manifest_of(data)
    del manifest.ranges[0]
    assert reason_of(export, export.replace_manifest(data, manifest)) is BundleErrorReason.MANIFEST_MISMATCH


def test_incomplete_range_is_rejected(export: Export, data: bytes) -> None:
    manifest = manifest_of(data)
    manifest.ranges[0].last_sequence += 1
    assert reason_of(export, export.replace_manifest(data, manifest)) is BundleErrorReason.MANIFEST_MISMATCH


def test_head_mismatch_is_rejected(export: Export, data: bytes) -> None:
    manifest = manifest_of(data)
    manifest.ranges[0].chain_hash = bytes(32)
    assert reason_of(export, export.replace_manifest(data, manifest)) is BundleErrorReason.CHAIN_BROKEN


def test_an_event_changed_by_the_exporter_breaks_the_chain(export: Export, data: bytes) -> None:
    def change(content: bundle_pb2.Content) -> None:
        batch = next(batch for batch in content.batches if batch.first_sequence > 1)
        batch.events[0] = batch.events[0] + b"\x30\x01"

    assert reason_of(export, with_content(export, data, change)) is BundleErrorReason.CHAIN_BROKEN


def test_batch_omitted_by_the_exporter_is_detected(export: Export, data: bytes) -> None:
    def change(content: bundle_pb2.Content) -> None:
        del content.batches[-2]

    assert reason_of(export, with_content(export, data, change)) is BundleErrorReason.MANIFEST_MISMATCH


def test_payloads_that_do_not_match_the_manifest_are_rejected(export: Export, data: bytes) -> None:
    def manifest(*lengths: int) -> bytes:
        declared = manifest_of(data)
        for length in lengths:
            declared.payloads.add(digest="sha256:1", size_bytes=20, offset=10, length=length)
        return export.replace_manifest(data, declared)

    def beside_events(content: bundle_pb2.Content) -> None:
        content.payload = b"1234567890"

    def alone(content: bundle_pb2.Content) -> None:
        content.Clear()
        beside_events(content)

    assert reason_of(export, manifest(0)) is BundleErrorReason.MALFORMED
    assert reason_of(export, manifest(11)) is BundleErrorReason.MALFORMED
    for hostile in (
        manifest(10),
        with_content(export, data, alone),
        with_content(export, manifest(10), beside_events),
        with_content(export, manifest(9), alone),
        with_content(export, manifest(10, 1), alone),
    ):
        assert reason_of(export, hostile) is BundleErrorReason.MANIFEST_MISMATCH


def test_encrypted_file_requires_the_recipients_key(export: Export) -> None:
    private = X25519PrivateKey.generate()
    [volume] = export.written(private)
    data = volume.read_bytes()
    assert reason_of(export, data) is BundleErrorReason.NOT_DECRYPTABLE
    assert reason_of(export, data, X25519PrivateKey.generate()) is BundleErrorReason.NOT_DECRYPTABLE


def test_encrypted_segments_cannot_be_swapped(export: Export) -> None:
    """This holds even if the exporter itself signs the swap."""
    private = X25519PrivateKey.generate()
    [volume] = export.written(private)
    data = volume.read_bytes()
    manifest = manifest_of(data)
    manifest.volume, manifest.volumes = 2, 2
    again = export.replace_manifest(data, manifest)
    assert reason_of(export, again, private) is BundleErrorReason.NOT_DECRYPTABLE


@pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "encrypted"])
def test_every_mutated_file_is_rejected(export: Export, *, encrypted: bool) -> None:
    private = X25519PrivateKey.generate() if encrypted else None
    [volume] = export.written(private)
    data = volume.read_bytes()
    rng = random.Random(SEED)
    for number in range(MUTANTS):
        mutant = _mutated(data, rng)
        if mutant == data:
            continue
        try:
            export.read(mutant, private)
        except InvalidBundle:
            continue
        pytest.fail(f"mutant {number} of seed {SEED} was taken")


def _mutated(data: bytes, rng: random.Random) -> bytes:
    """Applies one to four mutations: flipped bits, deleted, duplicated or swapped bytes, or extreme lengths."""
    changed = bytearray(data)
    for _ in range(rng.randint(1, 4)):
        at = rng.randrange(len(changed))
        kind = rng.randrange(5)
        if kind == 0:
            changed[at] ^= 1 << rng.randrange(8)
        elif kind == 1:
            del changed[at : at + rng.randint(1, 64)]
        elif kind == 2:
            changed[at:at] = changed[at : at + rng.randint(1, 64)]
        elif kind == 3:
            changed[at : at + 4] = rng.choice((b"\xff" * 4, b"\0" * 4, b"\x7f\xff\xff\xff"))
        else:
            other = rng.randrange(len(changed))
            changed[at], changed[other] = changed[other], changed[at]
        if not changed:
            return b""
    return bytes(changed)
