"""Writes a bundle export and splits it into volumes.

At most one segment is in memory. A volume starts with its manifest, whose content is known only at the end. Segments
are therefore written to a temporary file next to the volume, and appended to the manifest when the export is complete.
"""

import hashlib
import os
import shutil
from dataclasses import dataclass, field
from pathlib import Path

import zstandard
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

from federation.events.chain import Signer
from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from souverix.formats.bundle.encryption import GRANT_POSITION, encrypt, recipient_key_id
from souverix.formats.bundle.errors import BundleErrorReason, InvalidBundle
from souverix.formats.bundle.layout import (
    ENCRYPTION_BYTES,
    MAX_CONTENT_BYTES,
    MAX_MANIFEST_BYTES,
    MAX_SEGMENTS,
    MAX_VOLUMES,
    SEGMENT_BYTES,
    encode_for_signing,
    header,
)
from souverix.internal.v1 import bundle_pb2, event_pb2, feeds_pb2, sync_pb2, verification_pb2

#: Events are repetitive, so level 1 already compresses them about fivefold while keeping up with the disk.
ZSTD_LEVEL = 1

#: Minimum volume size, enough for a few segments and a large manifest.
MIN_VOLUME_BYTES = 4 * 1024 * 1024

#: Buffer size for copying segments into a volume.
COPY_BYTES = 1024 * 1024


@dataclass(slots=True)
class _Volume:
    """An unfinished volume: its segments on disk, and the entries for its manifest."""

    number: int
    body: Path
    ranges: dict[StreamId, bundle_pb2.StreamRange] = field(default_factory=dict)
    payloads: list[bundle_pb2.PayloadPart] = field(default_factory=list)
    segments: list[bundle_pb2.Segment] = field(default_factory=list)
    size: int = 0


class BundleWriter:
    """Writes one bundle export.

    Add payloads before any other content. The event batches of each stream must be contiguous and in order. Methods
    raise `OSError`, for example if the disk is full; call `discard` afterwards to remove the temporary files.

    Args:
        directory: Where to create the volumes and temporary files.
        head: The manifest fields shared by all volumes. The writer adds volumes, ranges, segments and encryption.
        signer: Signs each volume's manifest.
        volume_bytes: Maximum volume size, or None for no size limit.
        recipient: The recipient's X25519 public key, or None to leave segments unencrypted.
    """

    def __init__(
        self,
        directory: Path,
        base_manifest: bundle_pb2.Manifest,
        signer: Signer,
        volume_bytes: int | None = None,
        recipient: bytes | None = None,
    ) -> None:
        if volume_bytes is not None and volume_bytes < MIN_VOLUME_BYTES:
            raise ValueError(f"the volume size must be at least {MIN_VOLUME_BYTES} bytes")
        self.events = 0
        self._directory = directory
        self._base_manifest = base_manifest
        self._signer = signer
        self._volume_bytes = volume_bytes
        self._recipient = X25519PublicKey.from_public_bytes(recipient) if recipient else None
        self._compressor = zstandard.ZstdCompressor(level=ZSTD_LEVEL)
        self._content = bundle_pb2.Content()
        self._content_bytes = 0
        self._content_events = 0
        self._volumes: list[_Volume] = []

    def put_grant(self, grant: sync_pb2.SignedGrant) -> None:
        """Adds the exporter's grant to every manifest. Call it first, because it reduces the space in each volume."""
        data = grant.SerializeToString()
        if self._recipient is not None:
            data = encrypt(data, self._recipient, self._base_manifest.set_id, *GRANT_POSITION)
        self._base_manifest.grant = data

    def put_payload(self, digest: str, size_bytes: int, offset: int, data: bytes) -> None:
        """Adds the chunk at `offset` of a payload whose total size is `size_bytes`. `data` must fit in one segment."""
        volume = self._write_segment(bundle_pb2.Content(payload=data))
        if not volume.payloads or volume.payloads[-1].digest != digest:
            volume.payloads.append(bundle_pb2.PayloadPart(digest=digest, size_bytes=size_bytes, offset=offset))
        volume.payloads[-1].length += len(data)

    def put_batch(self, batch: event_pb2.EventBatch) -> None:
        """Adds a batch of events."""
        size = batch.ByteSize()
        self._flush_if_full(size)
        self._content.batches.append(batch)
        self._content_bytes += size
        self._content_events += len(batch.events)
        self.events += len(batch.events)

    def put_blob(self, chunk: sync_pb2.Chunk) -> None:
        """Adds a blob."""
        self._flush_if_full(len(chunk.data))
        self._content.values.append(chunk)
        self._content_bytes += len(chunk.data)

    def put_state_report(self, report: verification_pb2.StateReport) -> None:
        """Adds the exporter's state digests and verdicts."""
        self._flush_if_full(report.ByteSize())
        self._content.state_report.CopyFrom(report)
        self._content_bytes += report.ByteSize()

    def put_state_listing(self, page: verification_pb2.StateListing) -> None:
        """Adds a page of key checksums."""
        self._flush_if_full(page.ByteSize())
        self._content.state_listings.append(page)
        self._content_bytes += page.ByteSize()

    def put_wanted_feeds(self, wanted_feeds: feeds_pb2.WantedFeeds) -> None:
        """Adds the list of advisory feeds that the exporter requests."""
        self._flush_if_full(wanted_feeds.ByteSize())
        self._content.wanted_feeds.CopyFrom(wanted_feeds)

    def finish(self) -> list[Path]:
        """Writes the volumes, numbered from 1, and returns their paths.

        An export without events has one empty volume.
        Raises `InvalidBundle` if there are too many volumes.
        """
        self._flush()
        if not self._volumes:
            self._start_volume()
        if len(self._volumes) > MAX_VOLUMES:
            raise InvalidBundle(
                BundleErrorReason.TOO_LARGE,
                f"too many volumes ({len(self._volumes)}, limit {MAX_VOLUMES}); increase the volume size",
            )
        return [self._finish_volume(volume) for volume in self._volumes]

    def discard(self) -> None:
        """Removes the temporary files."""
        for volume in self._volumes:
            volume.body.unlink(missing_ok=True)

    def _flush_if_full(self, size: int) -> None:
        if self._content_bytes and self._content_bytes + size > SEGMENT_BYTES:
            self._flush()

    def _flush(self) -> None:
        if not self._content.ListFields():
            return
        volume = self._write_segment(self._content, self._content_events)
        for batch in self._content.batches:
            _extend_ranges(volume.ranges, batch)
        self._content = bundle_pb2.Content()
        self._content_bytes = self._content_events = 0

    def _write_segment(self, content: bundle_pb2.Content, events: int = 0) -> _Volume:
        """Writes a segment. Returns its volume."""
        content_bytes = content.SerializeToString()
        if len(content_bytes) > MAX_CONTENT_BYTES:
            raise InvalidBundle(
                BundleErrorReason.TOO_LARGE,
                f"an event batch or blob is too large for a bundle segment ({len(content_bytes)} bytes)",
            )
        data = self._compressor.compress(content_bytes)
        volume = self._select_volume(len(data))
        if self._recipient is not None:
            position = (self._base_manifest.set_id, volume.number, len(volume.segments))
            data = encrypt(data, self._recipient, *position)
        with volume.body.open("ab") as body:
            body.write(data)
        volume.size += len(data)
        volume.segments.append(
            bundle_pb2.Segment(
                size=len(data), sha256=hashlib.sha256(data).digest(), content_size=len(content_bytes), events=events
            )
        )
        return volume

    def _select_volume(self, size: int) -> _Volume:
        """Returns the current volume if a segment of `size` bytes fits, and otherwise starts a new volume."""
        current_volume = self._volumes[-1] if self._volumes else None
        max_bytes = self._volume_bytes
        if current_volume is None or len(current_volume.segments) == MAX_SEGMENTS:
            return self._start_volume()
        if (
            max_bytes is not None
            and current_volume.segments
            and current_volume.size + size + ENCRYPTION_BYTES + _estimate_manifest_bytes(current_volume)
            > max_bytes - self._base_manifest.ByteSize()
        ):
            return self._start_volume()
        return current_volume

    def _start_volume(self) -> _Volume:
        volume_number = len(self._volumes) + 1
        segments_path = self._directory / f"{self._base_manifest.set_id}-{volume_number:05}.segments"
        segments_path.touch(exist_ok=False)
        volume = _Volume(volume_number, segments_path)
        self._volumes.append(volume)
        return volume

    def _finish_volume(self, volume: _Volume) -> Path:
        """Writes and fsyncs a volume with its manifest, then removes its temporary file."""
        manifest = bundle_pb2.Manifest()
        manifest.CopyFrom(self._base_manifest)
        manifest.volume = volume.number
        manifest.volumes = len(self._volumes)
        manifest.ranges.extend(volume.ranges.values())
        manifest.segments.extend(volume.segments)
        manifest.payloads.extend(volume.payloads)
        if self._recipient is not None:
            key_id = recipient_key_id(self._recipient.public_bytes_raw())
            manifest.encryption.recipient_key_id = key_id
        manifest_bytes = manifest.SerializeToString()
        signed_manifest = bundle_pb2.SignedManifest(
            manifest=manifest_bytes,
            key_id=self._signer.key_id,
            signature=self._signer.sign(encode_for_signing(manifest_bytes)),
        ).SerializeToString()
        if len(signed_manifest) > MAX_MANIFEST_BYTES:
            raise InvalidBundle(
                BundleErrorReason.TOO_LARGE, f"the manifest is too large ({len(volume.ranges)} streams)"
            )
        path = self._directory / f"{self._base_manifest.set_id}-{volume.number:05}.svxb"
        with path.open("xb") as file, volume.body.open("rb") as body:
            file.write(header(len(signed_manifest)))
            file.write(signed_manifest)
            shutil.copyfileobj(body, file, COPY_BYTES)
            file.flush()
            os.fsync(file.fileno())
        volume.body.unlink()
        return path


def _estimate_manifest_bytes(volume: _Volume) -> int:
    """Estimates the size of the ranges, payloads and segments in a volume's manifest."""
    return 150 * len(volume.ranges) + 100 * len(volume.payloads) + 60 * len(volume.segments)


def _extend_ranges(ranges: dict[StreamId, bundle_pb2.StreamRange], batch: event_pb2.EventBatch) -> None:
    """Adds a batch of events to the ranges of its volume."""
    stream = stream_from_message(batch.stream)
    stream_range = ranges.get(stream)
    if stream_range is None:
        stream_range = ranges[stream] = bundle_pb2.StreamRange(stream=batch.stream, first_sequence=batch.first_sequence)
    elif batch.first_sequence != stream_range.last_sequence + 1:
        raise ValueError(
            f"stream {stream} is not contiguous: "
            f"event {batch.first_sequence} follows event {stream_range.last_sequence}"
        )
    stream_range.last_sequence = batch.signature.sequence
    stream_range.chain_hash = batch.signature.chain_hash
