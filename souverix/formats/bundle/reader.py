"""Reads a bundle, and makes every check that needs only the file and the exporter's key.

It trusts no length, name or order that the file states, and keeps one segment in memory.

A manifest is returned only if a known key signed it, and a segment only if its hash is the one in the manifest. Whether
the runs of events are complete is known only at the end of the file. So an importer first reads the file to the end,
and then again to import the events. In the second pass, only the hashes of the segments are checked: they prove that
the content has not changed.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import BinaryIO, Protocol

import zstandard
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from google.protobuf.message import DecodeError

from federation.errors import InvalidWrite
from federation.events.chain import compute_key_id, matches_seal
from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.rules.key_proofs import KeyName, KeyProof, find_proof
from federation.rules.root_succession import InvalidRootChain, check_chain
from souverix.formats.bundle.encryption import GRANT_POSITION, decrypt, recipient_key_id
from souverix.formats.bundle.errors import BundleRefused, Reason
from souverix.formats.bundle.layout import (
    ENCRYPTION_BYTES,
    HEADER_BYTES,
    MAGIC,
    MAX_CONTENT_BYTES,
    MAX_MANIFEST_BYTES,
    MAX_SEGMENTS,
    MAX_VOLUMES,
    VERSION,
    signed_form,
)
from souverix.internal.v1 import bundle_pb2, sync_pb2
from souverix.trust.keys import Ed25519Verifier

HASH_BYTES = 32


class ExporterKeys(Protocol):
    """The keys of the controllers that are known here."""

    def verify_signature(
        self, controller: str, key_id: str, message: bytes, signature: bytes
    ) -> bool | None:
        """Whether that key of the controller made the signature; None if the key is unknown."""


@dataclass(slots=True)
class _Progress:
    """How far a declared range has been read."""

    declared: bundle_pb2.StreamRange
    next_sequence: int
    chain_hash: bytes | None = None


class BundleReader:
    """An open bundle. `manifest` is verified with the key `key_id`. Raises `BundleRefused`, `OSError`."""

    def __init__(self, file: BinaryIO, keys: ExporterKeys) -> None:
        self._file = file
        self.manifest, self.key_id = _signed_manifest(_read_head(file), keys)
        _check_manifest(self.manifest)
        self._segments_at = file.tell()
        self._is_checked = False

    @property
    def read_bytes(self) -> int:
        """How much of the file this reading has read, in bytes."""
        return self._file.tell()

    def contents(self, private: X25519PrivateKey | None = None) -> Iterator[bundle_pb2.Content]:
        """Yields the contents of the segments in order. Raises `BundleRefused` if they differ from the manifest.

        The payloads come first, in the order of the manifest. Then each run of events continues the previous run of its
        stream in the file. `private` is the audience's key, for an encrypted file.
        """
        if self._is_checked:
            yield from self._segments(private)
            return
        progress = {
            stream_from_message(r.stream): _Progress(r, r.first_sequence)
            for r in self.manifest.ranges
        }
        # The lengths of the parts of payloads that are still to come.
        lengths = deque(part.length for part in self.manifest.payloads)
        for content in self._segments(private):
            _check_payloads(content, lengths)
            _check_runs(content, progress)
            yield content
        if lengths:
            raise BundleRefused(
                Reason.MANIFEST_MISMATCH, "a payload that the manifest declares is missing"
            )
        for stream, position in progress.items():
            if position.next_sequence != position.declared.last_sequence + 1:
                raise BundleRefused(
                    Reason.MANIFEST_MISMATCH, f"{stream} ends before what the manifest declares"
                )
        self._is_checked = True

    def _segments(self, private: X25519PrivateKey | None) -> Iterator[bundle_pb2.Content]:
        """Yields the contents of the segments in the manifest. Raises `BundleRefused` if the file has anything else."""
        manifest = self.manifest
        key = _key_for(manifest, private)
        decompressor = zstandard.ZstdDecompressor()
        self._file.seek(self._segments_at)
        for number, segment in enumerate(manifest.segments):
            stored = self._file.read(segment.size)
            if len(stored) != segment.size:
                raise BundleRefused(
                    Reason.TRUNCATED,
                    f"the file ends within segment {number + 1} of {len(manifest.segments)}",
                )
            if hashlib.sha256(stored).digest() != segment.sha256:
                raise BundleRefused(
                    Reason.HASH_MISMATCH,
                    f"segment {number + 1} is not the one that was signed; copy the file again",
                )
            if key is not None:
                stored = decrypt(stored, key, manifest.set_id, manifest.volume, number)
            yield _content(decompressor, stored, segment, number)
        if self._file.read(1):
            raise BundleRefused(Reason.TRAILING_BYTES, "bytes follow the last segment")


class UnverifiedBundle:
    """A bundle whose signing key has yet to be proven. Raises `BundleRefused`, `OSError`."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._signed, self._manifest = _parse_manifest(_read_head(file))

    def key_proof(self, is_known: Callable[[KeyName], bool]) -> KeyProof:
        """Returns the path from the nearest key that `is_known` to the signing key. Raises `BundleRefused`."""
        manifest = self._manifest
        key = KeyName(manifest.exporter, manifest.exporter_domain, self._signed.key_id)
        proof = find_proof(key, manifest.key_endorsements, is_known)
        if proof is None:
            raise BundleRefused(
                Reason.KEY_UNKNOWN,
                f"key {key.key_id[:16]!r} of controller {key.controller[:63]!r} is unknown, and no known key "
                "endorses it",
            )
        return proof

    def open(self, proof: KeyProof, anchor_key: bytes) -> BundleReader:
        """Verifies `proof` with its anchor's public key, and opens the bundle. Raises `BundleRefused`, `OSError`."""
        key = proof.verify(Ed25519Verifier(), anchor_key)
        if key is None:
            raise BundleRefused(
                Reason.SIGNATURE_INVALID, "an endorsement of the signing key is forged"
            )
        self._file.seek(0)
        return BundleReader(self._file, _ProvenKey(key, signed_form(self._signed.manifest)))


def open_with_key(file: BinaryIO, public_key: bytes) -> BundleReader:
    """Opens a bundle that is signed by `public_key` or by a key that follows from it. Raises like `BundleReader`."""
    bundle = UnverifiedBundle(file)
    return bundle.open(
        bundle.key_proof(lambda key: key.key_id == compute_key_id(public_key)), public_key
    )


@dataclass(frozen=True, slots=True)
class _ProvenKey:
    """`ExporterKeys` that accept only the manifest for which a key was proven, in case the file changes."""

    public_key: bytes
    message: bytes

    def verify_signature(
        self, controller: str, key_id: str, message: bytes, signature: bytes
    ) -> bool:
        return message == self.message and Ed25519Verifier().verify(
            self.public_key, message, signature
        )


def _read_head(file: BinaryIO) -> bytes:
    """Returns the bytes of the signed manifest."""
    head = file.read(HEADER_BYTES)
    if not head.startswith(MAGIC) or len(head) < HEADER_BYTES:
        raise BundleRefused(Reason.NOT_A_BUNDLE, "the file has no bundle header")
    version = head[len(MAGIC)]
    if version != VERSION:
        raise BundleRefused(
            Reason.VERSION_UNKNOWN,
            f"the file is of version {version}; this release reads version {VERSION}",
        )
    size = int.from_bytes(head[len(MAGIC) + 1 :], "big")
    if size > MAX_MANIFEST_BYTES:
        raise BundleRefused(
            Reason.TOO_LARGE, f"a manifest of {size} bytes; at most {MAX_MANIFEST_BYTES} are read"
        )
    signed = file.read(size)
    if len(signed) != size:
        raise BundleRefused(Reason.TRUNCATED, "the file ends within its manifest")
    return signed


def unverified_manifest(file: BinaryIO) -> bundle_pb2.Manifest:
    """Returns a bundle's manifest without checking its signature. Raises `BundleRefused`, `OSError`."""
    return _parse_manifest(_read_head(file))[1]


def unverified_grant(file: BinaryIO, private: X25519PrivateKey | None) -> sync_pb2.SignedGrant:
    """Returns the exporter's grant, which is empty if the bundle has none. Raises `BundleRefused`, `OSError`.

    `private` is the audience's key, for an encrypted file.
    """
    manifest = unverified_manifest(file)
    data = manifest.grant
    if data and (key := _key_for(manifest, private)):
        data = decrypt(data, key, manifest.set_id, *GRANT_POSITION)
    try:
        return sync_pb2.SignedGrant.FromString(data)
    except DecodeError as error:
        raise BundleRefused(Reason.MALFORMED, "the exporter's grant cannot be parsed") from error


def _parse_manifest(raw: bytes) -> tuple[bundle_pb2.SignedManifest, bundle_pb2.Manifest]:
    """Parses a manifest. Its content must not be trusted until its signature is verified."""
    try:
        signed = bundle_pb2.SignedManifest.FromString(raw)
        return signed, bundle_pb2.Manifest.FromString(signed.manifest)
    except DecodeError as error:
        raise BundleRefused(Reason.MALFORMED, "the manifest cannot be parsed") from error


def _signed_manifest(raw: bytes, keys: ExporterKeys) -> tuple[bundle_pb2.Manifest, str]:
    signed, manifest = _parse_manifest(raw)
    is_valid = keys.verify_signature(
        manifest.exporter, signed.key_id, signed_form(signed.manifest), signed.signature
    )
    if is_valid is None:
        raise BundleRefused(
            Reason.KEY_UNKNOWN,
            f"no key {signed.key_id[:16]!r} of a controller {manifest.exporter[:63]!r} is known here",
        )
    if not is_valid:
        raise BundleRefused(
            Reason.SIGNATURE_INVALID, f"{manifest.exporter} did not sign this manifest"
        )
    return manifest, signed.key_id


def _check_manifest(manifest: bundle_pb2.Manifest) -> None:
    """Refuses a manifest that contradicts itself. Its signer may be faulty or hostile."""
    if not 1 <= manifest.volume <= manifest.volumes <= MAX_VOLUMES:
        raise BundleRefused(
            Reason.MALFORMED, f"volume {manifest.volume} of {manifest.volumes} is invalid"
        )
    if len(manifest.segments) > MAX_SEGMENTS:
        raise BundleRefused(Reason.TOO_LARGE, f"{len(manifest.segments)} segments are too many")
    if not manifest.HasField("expire_time") or not manifest.HasField("create_time"):
        raise BundleRefused(Reason.MALFORMED, "the manifest has no create_time or expire_time")
    for segment in manifest.segments:
        if not 0 < segment.content_size <= MAX_CONTENT_BYTES or not (
            0 < segment.size <= _max_stored_bytes(segment.content_size)
        ):
            raise BundleRefused(Reason.TOO_LARGE, "a segment exceeds the size limit")
    for part in manifest.payloads:
        if not 0 < part.length <= part.size_bytes - part.offset:
            raise BundleRefused(
                Reason.MALFORMED, f"the range of payload {part.digest[:71]!r} is invalid"
            )
    seen: set[StreamId] = set()
    for declared in manifest.ranges:
        try:
            stream = stream_from_message(declared.stream)
        except InvalidWrite as error:
            raise BundleRefused(Reason.MALFORMED, str(error)) from error
        if (
            stream in seen
            or not 1 <= declared.first_sequence <= declared.last_sequence
            or len(declared.chain_hash) != HASH_BYTES
        ):
            raise BundleRefused(Reason.MALFORMED, f"the range of {stream} is invalid")
        seen.add(stream)
    try:
        check_chain(Ed25519Verifier(), manifest.root_chain)
    except InvalidRootChain as error:
        raise BundleRefused(
            Reason.ROOT_CHAIN_INVALID, f"its chain of roots is invalid: {error}"
        ) from error


def _max_stored_bytes(content_size: int) -> int:
    """Most bytes that a content may take in the file. Data that cannot be compressed grows a little."""
    return content_size + content_size // 128 + 1024 + ENCRYPTION_BYTES


def _key_for(
    manifest: bundle_pb2.Manifest, private: X25519PrivateKey | None
) -> X25519PrivateKey | None:
    """The key that decrypts the segments; None if they are not encrypted. Raises `BundleRefused`."""
    if not manifest.HasField("encryption"):
        return None
    own = recipient_key_id(private.public_key().public_bytes_raw()) if private else "none"
    if private is None or manifest.encryption.recipient_key_id != own:
        raise BundleRefused(
            Reason.NOT_DECRYPTABLE,
            f"it is encrypted to key {manifest.encryption.recipient_key_id[:16]}; the key here is {own}",
        )
    return private


def _content(
    decompressor: zstandard.ZstdDecompressor,
    stored: bytes,
    segment: bundle_pb2.Segment,
    number: int,
) -> bundle_pb2.Content:
    """The content of a segment. Its size is checked before it is decompressed."""
    try:
        if zstandard.frame_content_size(stored) != segment.content_size:
            raise BundleRefused(
                Reason.MANIFEST_MISMATCH, f"segment {number + 1} is not of the size declared"
            )
        plain = decompressor.decompress(stored, max_output_size=segment.content_size)
        return bundle_pb2.Content.FromString(plain)
    except (zstandard.ZstdError, DecodeError) as error:
        raise BundleRefused(
            Reason.MALFORMED, f"segment {number + 1} cannot be read: {error}"
        ) from error


def _check_payloads(content: bundle_pb2.Content, lengths: deque[int]) -> None:
    """Checks the bytes of a payload against the lengths of the declared parts, and removes them from there."""
    size = len(content.payload)
    if not lengths and not size:
        return
    if not lengths or not 0 < size <= lengths[0] or content.runs or content.values:
        raise BundleRefused(
            Reason.MANIFEST_MISMATCH, "the payloads are not those that the manifest declares"
        )
    lengths[0] -= size
    if not lengths[0]:
        lengths.popleft()


def _check_runs(content: bundle_pb2.Content, progress: dict[StreamId, _Progress]) -> None:
    """Checks runs of events against the declared ranges, and against the previous run's hash if the file has it."""
    for run in content.runs:
        try:
            stream = stream_from_message(run.stream)
        except InvalidWrite as error:
            raise BundleRefused(Reason.MALFORMED, str(error)) from error
        position = progress.get(stream)
        if (
            position is None
            or run.first_sequence != position.next_sequence
            or not run.events
            or run.seal.sequence != run.first_sequence + len(run.events) - 1
            or run.seal.sequence > position.declared.last_sequence
        ):
            raise BundleRefused(
                Reason.MANIFEST_MISMATCH, f"a run of {stream} is not what the manifest declares"
            )
        if position.chain_hash is not None and not matches_seal(position.chain_hash, run):
            raise BundleRefused(
                Reason.CHAIN_BROKEN,
                f"event {run.first_sequence} of {stream} does not follow the one before it",
            )
        position.chain_hash = run.seal.chain_hash
        position.next_sequence = run.seal.sequence + 1
        if (
            run.seal.sequence == position.declared.last_sequence
            and run.seal.chain_hash != position.declared.chain_hash
        ):
            raise BundleRefused(
                Reason.CHAIN_BROKEN, f"the head of {stream} is not the one declared"
            )
