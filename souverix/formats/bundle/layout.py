"""The binary layout of a bundle: magic number, limits, and the signed bytes."""

MAGIC = b"SVXBNDL"

#: Format version, stored after the magic number. Readers reject unknown versions. New fields and event types do not
#: change it, because peers that are three releases apart must read each other's bundles.
VERSION = 4

MANIFEST_TAG = b"souverix.bundle.v1\0"

#: Bytes before the signed manifest: magic number, version, length (big-endian).
HEADER_BYTES = len(MAGIC) + 1 + 4

#: Maximum size of the signed manifest, enough for about 60,000 streams and `MAX_SEGMENTS` segments.
MAX_MANIFEST_BYTES = 16 * 1024 * 1024

#: Maximum uncompressed segment size, well above the largest event run. Readers keep one segment in memory.
MAX_CONTENT_BYTES = 2 * 1024 * 1024

#: Target segment size: large enough to compress well, and half the maximum that readers accept.
SEGMENT_BYTES = 1024 * 1024

#: Maximum number of segments per volume, which amounts to 64 GiB of content.
MAX_SEGMENTS = 65_536

#: Maximum number of volumes per export, enough for a terabyte even on very small USB sticks.
MAX_VOLUMES = 10_000

#: Encryption overhead per segment: the ephemeral public key and the AES-GCM tag.
ENCRYPTION_BYTES = 32 + 16


#: The audience of audit log exports. It is not a valid controller ID, so no controller imports such a file.
AUDITORS = "*auditors"


def encode_for_signing(manifest: bytes) -> bytes:
    """Returns the bytes that the exporter signs."""
    return MANIFEST_TAG + manifest


def header(signed_manifest_bytes: int) -> bytes:
    """Returns the header that precedes the signed manifest."""
    return MAGIC + bytes([VERSION]) + signed_manifest_bytes.to_bytes(4, "big")
