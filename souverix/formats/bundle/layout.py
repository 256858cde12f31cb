"""The binary layout of a bundle: magic number, limits, and the signed bytes."""

from __future__ import annotations

MAGIC = b"SVXBNDL"

#: Format version, after the magic number. A reader accepts only the versions that it knows.
VERSION = 2

MANIFEST_TAG = b"souverix.bundle.v1\0"

#: Bytes before the signed manifest: magic number, version, length (big-endian).
HEADER_BYTES = len(MAGIC) + 1 + 4

#: Largest signed manifest, in bytes: positions and ranges of about 60,000 streams, and the segments of the largest
#: volume.
MAX_MANIFEST_BYTES = 16 * 1024 * 1024

#: Largest content of a segment, in bytes. A reader keeps one in memory. The largest run of events fits easily.
MAX_CONTENT_BYTES = 2 * 1024 * 1024

#: Size at which a segment is closed: large enough to compress well, and half of what a reader accepts.
SEGMENT_BYTES = 1024 * 1024

#: Most segments in a volume: 64 GiB of content, more than a medium usually holds.
MAX_SEGMENTS = 65_536

#: Most volumes of an export: a terabyte on the smallest USB sticks.
MAX_VOLUMES = 10_000

#: Bytes that encryption adds to a segment: a public key made for it, and the tag of AES-GCM.
ENCRYPTION_BYTES = 32 + 16


#: Audience of an export of the audit log. It is not a valid controller id, so no controller imports the file.
AUDITORS = "*auditors"


def signed_form(manifest: bytes) -> bytes:
    """The bytes that the exporter signs."""
    return MANIFEST_TAG + manifest


def header(signed_manifest_bytes: int) -> bytes:
    """The bytes before the signed manifest."""
    return MAGIC + bytes([VERSION]) + signed_manifest_bytes.to_bytes(4, "big")
