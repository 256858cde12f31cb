"""Reads a bundle and performs all checks that need only the file and the exporter's key.

All lengths, names and ordering in the file are untrusted. One segment is in memory at a time.

A manifest is returned only if a known key signed it, and a segment only if its hash matches the manifest. Missing event
batches can be detected only at the end of the file, so an importer reads the file twice: first to verify it, then to
import the events. The second pass checks only the segment hashes, which prove that the content has not changed.
"""

import hashlib
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import BinaryIO, Protocol

import zstandard
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from google.protobuf.message import DecodeError

from federation.errors import InvalidWrite
from federation.events.chain import EPOCH_BYTES, compute_key_id, matches_signature
from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.rules.key_proofs import KeyName, KeyProof, find_proof
from federation.rules.root_key_rotation import InvalidRootChain, check_chain
from souverix.formats.bundle.encryption import GRANT_POSITION, decrypt, recipient_key_id
from souverix.formats.bundle.errors import BundleErrorReason, InvalidBundle
from souverix.formats.bundle.layout import (
    ENCRYPTION_BYTES,
    HEADER_BYTES,
    MAGIC,
    MAX_CONTENT_BYTES,
    MAX_MANIFEST_BYTES,
    MAX_SEGMENTS,
    MAX_VOLUMES,
    VERSION,
    encode_for_signing,
)
from souverix.internal.v1 import bundle_pb2, records_pb2, sync_pb2
from souverix.trust.keys import Ed25519Verifier

HASH_BYTES = 32


class ExporterKeys(Protocol):
    """The signing keys of known controllers."""

    def verify_signature(self, controller: str, key_id: str, message: bytes, signature: bytes) -> bool | None:
        """Returns whether `signature` over `message` is valid, or None if `controller` has no known key `key_id`."""


@dataclass(slots=True)
class _RangeProgress:
    """The read position within an event range declared in the manifest."""

    declared: bundle_pb2.StreamRange
    next_sequence: int
    chain_hash: bytes | None = None


class BundleReader:
    """An open bundle whose `manifest` was verified with the key `key_id`. Raises `InvalidBundle` or `OSError`."""

    def __init__(self, file: BinaryIO, keys: ExporterKeys) -> None:
        self._file = file
        self.manifest, self.key_id = _verify_manifest(_read_signed_manifest(file), keys)
        _check_manifest(self.manifest)
        self._segments_offset = file.tell()
        self._is_checked = False

    @property
    def read_bytes(self) -> int:
        """The number of bytes read in the current pass."""
        return self._file.tell()

    def contents(self, private: X25519PrivateKey | None = None) -> Iterator[bundle_pb2.Content]:
        """Yields the segment contents in order. Raises `InvalidBundle` if they do not match the manifest.

        Payloads come first, in manifest order, followed by event batches. The batches of each stream are contiguous.
        `private` is the recipient's decryption key, required for an encrypted bundle.
        """
        if self._is_checked:
            yield from self._read_segments(private)
            return
        progress = {
            stream_from_message(stream_range.stream): _RangeProgress(stream_range, stream_range.first_sequence)
            for stream_range in self.manifest.ranges
        }
        # The lengths of the payload parts that have not been read yet.
        lengths = deque(part.length for part in self.manifest.payloads)
        for content in self._read_segments(private):
            _check_payloads(content, lengths)
            _check_batches(content, progress)
            yield content
        if lengths:
            raise InvalidBundle(BundleErrorReason.MANIFEST_MISMATCH, "a payload listed in the manifest is missing")
        for stream, range_progress in progress.items():
            if range_progress.next_sequence != range_progress.declared.last_sequence + 1:
                raise InvalidBundle(
                    BundleErrorReason.MANIFEST_MISMATCH, f"stream {stream} has fewer events than the manifest lists"
                )
        self._is_checked = True

    def _read_segments(self, private_key: X25519PrivateKey | None) -> Iterator[bundle_pb2.Content]:
        """Yields the verified segments. Raises `InvalidBundle` if one is missing or modified, or if extra data
        follows.
        """
        manifest = self.manifest
        key = _select_decryption_key(manifest, private_key)
        decompressor = zstandard.ZstdDecompressor()
        self._file.seek(self._segments_offset)
        for segment_index, segment in enumerate(manifest.segments):
            data = self._file.read(segment.size)
            if len(data) != segment.size:
                raise InvalidBundle(
                    BundleErrorReason.TRUNCATED,
                    f"the file is truncated in segment {segment_index + 1} of {len(manifest.segments)}",
                )
            if hashlib.sha256(data).digest() != segment.sha256:
                raise InvalidBundle(
                    BundleErrorReason.HASH_MISMATCH,
                    f"checksum mismatch in segment {segment_index + 1}; copy the file again",
                )
            if key is not None:
                data = decrypt(data, key, manifest.set_id, manifest.volume, segment_index)
            yield _decode_segment(decompressor, data, segment, segment_index)
        if self._file.read(1):
            raise InvalidBundle(BundleErrorReason.TRAILING_BYTES, "unexpected data after the last segment")


class UnverifiedBundle:
    """A bundle whose signing key has not been verified yet. Raises `InvalidBundle` or `OSError`."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._signed_manifest, self._manifest = _parse_manifest(_read_signed_manifest(file))

    @property
    def genesis(self) -> records_pb2.Genesis | None:
        """The genesis that the manifest presents for a key of the root controller, or None. It is not verified."""
        return self._manifest.genesis if self._manifest.HasField("genesis") else None

    def get_key_proof(self, is_known: Callable[[KeyName], bool]) -> KeyProof:
        """Returns the endorsement chain from the nearest known key to the signing key. Raises `InvalidBundle`."""
        manifest = self._manifest
        key = KeyName(manifest.exporter, manifest.exporter_domain, self._signed_manifest.key_id)
        proof = find_proof(key, manifest.key_endorsements, is_known)
        if proof is None:
            raise InvalidBundle(
                BundleErrorReason.KEY_UNKNOWN,
                f"key {key.key_id[:16]!r} of controller {key.controller[:63]!r} is unknown, and no known key "
                "endorses it",
            )
        return proof

    def open(self, proof: KeyProof, anchor_key: bytes) -> BundleReader:
        """Verifies `proof` against `anchor_key` and opens the bundle. Raises `InvalidBundle` or `OSError`."""
        key = proof.verify(Ed25519Verifier(), anchor_key)
        if key is None:
            raise InvalidBundle(
                BundleErrorReason.SIGNATURE_INVALID, "an endorsement of the signing key has an invalid signature"
            )
        self._file.seek(0)
        return BundleReader(self._file, _ProvenKey(key, encode_for_signing(self._signed_manifest.manifest)))


def open_with_key(file: BinaryIO, public_key: bytes) -> BundleReader:
    """Opens a bundle signed by `public_key` or by a key that chains to it. Raises `InvalidBundle` or `OSError`."""
    bundle = UnverifiedBundle(file)
    return bundle.open(bundle.get_key_proof(lambda key: key.key_id == compute_key_id(public_key)), public_key)


@dataclass(frozen=True, slots=True)
class _ProvenKey:
    """`ExporterKeys` that accept only the manifest that was already verified, in case the file changes
    between reads.
    """

    public_key: bytes
    message: bytes

    def verify_signature(self, controller: str, key_id: str, message: bytes, signature: bytes) -> bool:
        return message == self.message and Ed25519Verifier().verify(self.public_key, message, signature)


def _read_signed_manifest(file: BinaryIO) -> bytes:
    """Returns the bytes of the signed manifest."""
    header = file.read(HEADER_BYTES)
    if not header.startswith(MAGIC) or len(header) < HEADER_BYTES:
        raise InvalidBundle(BundleErrorReason.NOT_A_BUNDLE, "the file has no bundle header")
    version = header[len(MAGIC)]
    if version != VERSION:
        remedy = "upgrade the importing side" if version > VERSION else "upgrade its exporter, and export it again"
        raise InvalidBundle(
            BundleErrorReason.VERSION_UNKNOWN,
            f"unsupported bundle format version {version}; this release reads version {VERSION}; {remedy}",
        )
    size = int.from_bytes(header[len(MAGIC) + 1 :], "big")
    if size > MAX_MANIFEST_BYTES:
        raise InvalidBundle(
            BundleErrorReason.TOO_LARGE, f"the manifest is too large ({size} bytes, limit {MAX_MANIFEST_BYTES})"
        )
    signed_manifest = file.read(size)
    if len(signed_manifest) != size:
        raise InvalidBundle(BundleErrorReason.TRUNCATED, "the file is truncated in its manifest")
    return signed_manifest


def read_unverified_manifest(file: BinaryIO) -> bundle_pb2.Manifest:
    """Returns a bundle's manifest without checking its signature. Raises `InvalidBundle`, `OSError`."""
    return _parse_manifest(_read_signed_manifest(file))[1]


def read_unverified_grant(file: BinaryIO, private_key: X25519PrivateKey | None) -> sync_pb2.SignedGrant:
    """Returns the exporter's grant, or an empty message if there is none. Raises `InvalidBundle` or `OSError`.

    `private_key` is the recipient's decryption key, required for an encrypted bundle.
    """
    manifest = read_unverified_manifest(file)
    data = manifest.grant
    if data and (key := _select_decryption_key(manifest, private_key)):
        data = decrypt(data, key, manifest.set_id, *GRANT_POSITION)
    try:
        return sync_pb2.SignedGrant.FromString(data)
    except DecodeError as error:
        raise InvalidBundle(BundleErrorReason.MALFORMED, "the exporter's membership grant cannot be parsed") from error


def _parse_manifest(manifest_bytes: bytes) -> tuple[bundle_pb2.SignedManifest, bundle_pb2.Manifest]:
    """Parses a manifest. Its content must not be trusted until its signature is verified."""
    try:
        signed_manifest = bundle_pb2.SignedManifest.FromString(manifest_bytes)
        return signed_manifest, bundle_pb2.Manifest.FromString(signed_manifest.manifest)
    except DecodeError as error:
        raise InvalidBundle(BundleErrorReason.MALFORMED, "the manifest cannot be parsed") from error


def _verify_manifest(manifest_bytes: bytes, keys: ExporterKeys) -> tuple[bundle_pb2.Manifest, str]:
    signed_manifest, manifest = _parse_manifest(manifest_bytes)
    is_valid = keys.verify_signature(
        manifest.exporter,
        signed_manifest.key_id,
        encode_for_signing(signed_manifest.manifest),
        signed_manifest.signature,
    )
    if is_valid is None:
        raise InvalidBundle(
            BundleErrorReason.KEY_UNKNOWN,
            f"unknown signing key {signed_manifest.key_id[:16]!r} of controller {manifest.exporter[:63]!r}",
        )
    if not is_valid:
        raise InvalidBundle(
            BundleErrorReason.SIGNATURE_INVALID,
            f"the manifest does not have a valid signature from {manifest.exporter}",
        )
    return manifest, signed_manifest.key_id


def _check_manifest(manifest: bundle_pb2.Manifest) -> None:
    """Rejects an inconsistent manifest. A valid signature is not enough, because the signer may be buggy or hostile."""
    if not 1 <= manifest.volume <= manifest.volumes <= MAX_VOLUMES:
        raise InvalidBundle(
            BundleErrorReason.MALFORMED, f"invalid volume number {manifest.volume} of {manifest.volumes}"
        )
    if len(manifest.segments) > MAX_SEGMENTS:
        raise InvalidBundle(
            BundleErrorReason.TOO_LARGE,
            f"the volume has too many segments ({len(manifest.segments)}, limit {MAX_SEGMENTS})",
        )
    if not manifest.HasField("expire_time") or not manifest.HasField("create_time"):
        raise InvalidBundle(BundleErrorReason.MALFORMED, "the manifest has no create_time or expire_time")
    for segment in manifest.segments:
        if not 0 < segment.content_size <= MAX_CONTENT_BYTES or not (
            0 < segment.size <= _max_stored_bytes(segment.content_size)
        ):
            raise InvalidBundle(BundleErrorReason.TOO_LARGE, "a segment exceeds the size limit")
    for part in manifest.payloads:
        if not 0 < part.length <= part.size_bytes - part.offset:
            raise InvalidBundle(BundleErrorReason.MALFORMED, f"invalid byte range for payload {part.digest[:71]!r}")
    seen_streams: set[StreamId] = set()
    for stream_range in manifest.ranges:
        try:
            stream = stream_from_message(stream_range.stream)
        except InvalidWrite as error:
            raise InvalidBundle(BundleErrorReason.MALFORMED, str(error)) from error
        if (
            stream in seen_streams
            or not 1 <= stream_range.first_sequence <= stream_range.last_sequence
            or len(stream_range.chain_hash) not in (HASH_BYTES, HASH_BYTES + EPOCH_BYTES)
        ):
            raise InvalidBundle(BundleErrorReason.MALFORMED, f"invalid event range for stream {stream}")
        seen_streams.add(stream)
    try:
        check_chain(Ed25519Verifier(), manifest.root_chain)
    except InvalidRootChain as error:
        raise InvalidBundle(
            BundleErrorReason.ROOT_CHAIN_INVALID, f"the bundle's root chain is invalid: {error}"
        ) from error


def _max_stored_bytes(content_size: int) -> int:
    """Returns the maximum stored size of a segment. Incompressible data grows slightly when compressed."""
    return content_size + content_size // 128 + 1024 + ENCRYPTION_BYTES


def _select_decryption_key(
    manifest: bundle_pb2.Manifest, private_key: X25519PrivateKey | None
) -> X25519PrivateKey | None:
    """Returns the segment decryption key, or None for a plaintext bundle. Raises `InvalidBundle` for a wrong key."""
    if not manifest.HasField("encryption"):
        return None
    local_key_id = recipient_key_id(private_key.public_key().public_bytes_raw()) if private_key else "none"
    if private_key is None or manifest.encryption.recipient_key_id != local_key_id:
        raise InvalidBundle(
            BundleErrorReason.NOT_DECRYPTABLE,
            f"the bundle is encrypted for key {manifest.encryption.recipient_key_id[:16]} (local key: {local_key_id})",
        )
    return private_key


def _decode_segment(
    decompressor: zstandard.ZstdDecompressor, compressed_data: bytes, segment: bundle_pb2.Segment, segment_index: int
) -> bundle_pb2.Content:
    """Decompresses and parses a segment. Its size is checked before decompression."""
    try:
        if zstandard.frame_content_size(compressed_data) != segment.content_size:
            raise InvalidBundle(
                BundleErrorReason.MANIFEST_MISMATCH,
                f"the size of segment {segment_index + 1} does not match the manifest",
            )
        content_bytes = decompressor.decompress(compressed_data, max_output_size=segment.content_size)
        return bundle_pb2.Content.FromString(content_bytes)
    except (zstandard.ZstdError, DecodeError) as error:
        raise InvalidBundle(
            BundleErrorReason.MALFORMED, f"failed to decode segment {segment_index + 1}: {error}"
        ) from error


def _check_payloads(content: bundle_pb2.Content, lengths: deque[int]) -> None:
    """Checks a segment's payload bytes against the expected part `lengths`, and subtracts them from `lengths`."""
    size = len(content.payload)
    if not lengths and not size:
        return
    if not lengths or not 0 < size <= lengths[0] or content.batches or content.values:
        raise InvalidBundle(BundleErrorReason.MANIFEST_MISMATCH, "the payloads do not match the manifest")
    lengths[0] -= size
    if not lengths[0]:
        lengths.popleft()


def _check_batches(content: bundle_pb2.Content, progress: dict[StreamId, _RangeProgress]) -> None:
    """Checks event batches against the declared ranges and, where available, the chain hash of the preceding batch."""
    for batch in content.batches:
        try:
            stream = stream_from_message(batch.stream)
        except InvalidWrite as error:
            raise InvalidBundle(BundleErrorReason.MALFORMED, str(error)) from error
        range_progress = progress.get(stream)
        if (
            range_progress is None
            or batch.first_sequence != range_progress.next_sequence
            or not batch.events
            or batch.signature.sequence != batch.first_sequence + len(batch.events) - 1
            or batch.signature.sequence > range_progress.declared.last_sequence
        ):
            raise InvalidBundle(
                BundleErrorReason.MANIFEST_MISMATCH, f"the events of stream {stream} do not match the manifest"
            )
        if range_progress.chain_hash is not None and not matches_signature(range_progress.chain_hash, batch):
            raise InvalidBundle(
                BundleErrorReason.CHAIN_BROKEN,
                f"the hash chain of stream {stream} is broken at event {batch.first_sequence}",
            )
        range_progress.chain_hash = batch.signature.chain_hash
        range_progress.next_sequence = batch.signature.sequence + 1
        if (
            batch.signature.sequence == range_progress.declared.last_sequence
            and batch.signature.chain_hash != range_progress.declared.chain_hash
        ):
            raise InvalidBundle(
                BundleErrorReason.CHAIN_BROKEN, f"the final chain hash of stream {stream} does not match the manifest"
            )
