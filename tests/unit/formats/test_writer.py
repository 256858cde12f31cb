import io
import random
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from souverix.formats.bundle.reader import BundleReader
from souverix.formats.bundle.writer import MIN_VOLUME_BYTES, BundleWriter
from souverix.internal.v1 import event_pb2, sync_pb2
from tests.unit.formats.bundle_files import Export, manifest_of


def test_bundle_round_trips_byte_for_byte(tmp_path: Path) -> None:
    export = Export(tmp_path)
    [volume] = export.written()
    assert export.read(volume.read_bytes()) == export.batches


def test_manifest_lists_the_range_and_head_of_every_stream(tmp_path: Path) -> None:
    export = Export(tmp_path)
    [volume] = export.written()
    manifest = manifest_of(volume.read_bytes())
    last = {batch.stream.SerializeToString(): batch.signature for batch in export.batches}
    assert len(manifest.ranges) == len(last)
    for declared in manifest.ranges:
        signature = last[declared.stream.SerializeToString()]
        assert declared.first_sequence == 1
        assert (declared.last_sequence, declared.chain_hash) == (signature.sequence, signature.chain_hash)


def test_empty_bundle_still_produces_a_file(tmp_path: Path) -> None:
    export = Export(tmp_path)
    [volume] = BundleWriter(tmp_path, export.head(), export.region.signer).finish()
    assert export.read(volume.read_bytes()) == []
    assert manifest_of(volume.read_bytes()).volumes == 1


def test_volumes_respect_the_size_limit_and_together_contain_all_data(tmp_path: Path) -> None:
    export = Export(tmp_path, commits=0)
    for number in range(60):
        # Incompressible data, so that each batch keeps its full size.
        noise = "".join(chr(33 + (i * i * 7 + i * number * 31 + i // 7) % 90) for i in range(300))
        export.region.write_policy("region-a", noise)
    writer = BundleWriter(tmp_path, export.head(), export.region.signer, volume_bytes=MIN_VOLUME_BYTES)
    for batch in export.batches:
        writer.put_batch(batch)
    for number in range(12):
        block = b"".join((number * 1_000_003 + i * i * i).to_bytes(8, "big") for i in range(125_000))
        writer.put_blob(sync_pb2.Chunk(digest=f"sha256:{number}", data=block))
    volumes = writer.finish()
    assert len(volumes) > 1
    assert all(volume.stat().st_size <= MIN_VOLUME_BYTES for volume in volumes)
    manifests = [manifest_of(volume.read_bytes()) for volume in volumes]
    assert [m.volume for m in manifests] == list(range(1, len(volumes) + 1))
    assert {m.volumes for m in manifests} == {len(volumes)}
    assert [batch for v in volumes for batch in export.read(v.read_bytes())] == export.batches


def test_a_payload_continues_in_the_next_volume(tmp_path: Path) -> None:
    export, data, chunk_bytes = Export(tmp_path), random.randbytes(6_000_000), 500_000
    writer = BundleWriter(tmp_path, export.head(), export.region.signer, MIN_VOLUME_BYTES)
    for at in range(0, len(data), chunk_bytes):
        writer.put_payload("sha256:1", len(data), at, data[at : at + chunk_bytes])
    for batch in export.batches:
        writer.put_batch(batch)
    found, batches = b"", list[event_pb2.EventBatch]()
    for volume in writer.finish():
        reader = BundleReader(io.BytesIO(volume.read_bytes()), export.keys)
        [part] = reader.manifest.payloads
        assert (part.offset, part.size_bytes) == (len(found), len(data))
        for content in reader.contents():
            found += content.payload
            batches += content.batches
        assert part.offset + part.length == len(found)
    assert found == data
    assert batches == export.batches


def test_encrypted_bundle_is_readable_with_the_recipients_key(tmp_path: Path) -> None:
    export, private = Export(tmp_path), X25519PrivateKey.generate()
    [volume] = export.written(private)
    data = volume.read_bytes()
    assert export.read(data, private) == export.batches
    assert export.batches[-1].events[0] not in data


def test_undersized_volume_is_rejected(tmp_path: Path) -> None:
    export = Export(tmp_path)
    with pytest.raises(ValueError, match="at least"):
        BundleWriter(tmp_path, export.head(), export.region.signer, MIN_VOLUME_BYTES - 1)


def test_non_consecutive_batch_is_not_written(tmp_path: Path) -> None:
    export = Export(tmp_path)
    writer = BundleWriter(tmp_path, export.head(), export.region.signer)
    policies = [batch for batch in export.batches if batch.first_sequence > 1]
    for batch in (policies[0], policies[2]):
        writer.put_batch(batch)
    with pytest.raises(ValueError, match="is not contiguous"):
        writer.finish()
    writer.discard()
    assert list(tmp_path.iterdir()) == []
