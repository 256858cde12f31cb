"""Bundles for the tests of the file format: real batches of a controller in memory, with real keys."""

import io
from collections.abc import Iterator
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from controller.pki.signing import Ed25519Signer
from souverix.formats.bundle.layout import HEADER_BYTES, encode_for_signing, header
from souverix.formats.bundle.reader import BundleReader
from souverix.formats.bundle.writer import BundleWriter
from souverix.internal.v1 import bundle_pb2, event_pb2
from souverix.trust.keys import Ed25519Verifier
from tests.support.fakes.memory_controller import START_MS, MemoryController, child_controller, root_controller

SET_ID = "0123456789abcdef0123456789abcdef"


class KnownKeys:
    """The key of one exporter."""

    def __init__(self, controller: str, signer: Ed25519Signer) -> None:
        self._controller = controller
        self._signer = signer
        self._verifier = Ed25519Verifier()

    def verify_signature(self, controller: str, key_id: str, message: bytes, signature: bytes) -> bool | None:
        if (controller, key_id) != (self._controller, self._signer.key_id):
            return None
        return self._verifier.verify(self._signer.public_key, message, signature)


class Export:
    """A region with some events, and bundles of them."""

    def __init__(self, directory: Path, commits: int = 5, body_bytes: int = 20) -> None:
        self.directory = directory
        self.region: MemoryController = child_controller(root_controller(), "region-a-control", "region-a")
        for i in range(commits):
            self.region.write_policy("region-a", f"{i}-{'x' * body_bytes}")
        self.keys = KnownKeys(self.region.name, self.region.signer)

    @property
    def batches(self) -> list[event_pb2.EventBatch]:
        return [batch for commit in self.region.commits for batch in commit.batches]

    def head(self) -> bundle_pb2.Manifest:
        manifest = bundle_pb2.Manifest(
            set_id=SET_ID,
            exporter=self.region.name,
            exporter_domain="region-a",
            audience="edge-zone-a1-control",
            audience_domain="edge-zone-a1",
            counter=7,
        )
        manifest.create_time.FromMilliseconds(START_MS)
        manifest.expire_time.FromMilliseconds(START_MS + 1000)
        return manifest

    def written(self, recipient: X25519PrivateKey | None = None, volume_bytes: int | None = None) -> list[Path]:
        public = None if recipient is None else recipient.public_key().public_bytes_raw()
        writer = BundleWriter(self.directory, self.head(), self.region.signer, volume_bytes, public)
        for batch in self.batches:
            writer.put_batch(batch)
        return writer.finish()

    def read(self, data: bytes, private: X25519PrivateKey | None = None) -> list[event_pb2.EventBatch]:
        """Reads all batches of a file. Raises `InvalidBundle`."""
        return list(batches_of(BundleReader(io.BytesIO(data), self.keys), private))

    def replace_manifest(
        self, data: bytes, manifest: bundle_pb2.Manifest, signer: Ed25519Signer | None = None
    ) -> bytes:
        """Returns the file with another manifest, signed by the exporter unless `signer` is given."""
        return with_manifest(data, manifest, signer or self.region.signer)


def batches_of(reader: BundleReader, private: X25519PrivateKey | None = None) -> Iterator[event_pb2.EventBatch]:
    for content in reader.contents(private):
        yield from content.batches


def with_manifest(data: bytes, manifest: bundle_pb2.Manifest, signer: Ed25519Signer) -> bytes:
    """Returns the file with another manifest, signed by `signer`."""
    encoded = manifest.SerializeToString()
    signed = bundle_pb2.SignedManifest(
        manifest=encoded, key_id=signer.key_id, signature=signer.sign(encode_for_signing(encoded))
    ).SerializeToString()
    return header(len(signed)) + signed + segments_of(data)


def manifest_of(data: bytes) -> bundle_pb2.Manifest:
    size = int.from_bytes(data[HEADER_BYTES - 4 : HEADER_BYTES], "big")
    signed = bundle_pb2.SignedManifest.FromString(data[HEADER_BYTES : HEADER_BYTES + size])
    return bundle_pb2.Manifest.FromString(signed.manifest)


def segments_of(data: bytes) -> bytes:
    size = int.from_bytes(data[HEADER_BYTES - 4 : HEADER_BYTES], "big")
    return data[HEADER_BYTES + size :]
