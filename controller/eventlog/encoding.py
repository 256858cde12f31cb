"""The storage encoding of heads and commits, shared by all log adapters.

A stored commit is `previous hash ‖ commit bytes`, and the next hash is the SHA-256 of that whole value. The chain can
therefore be verified from any offset. A stored head consists of a format byte, the next offset (8 bytes, big-endian),
the hash and the nonce. Heads are compared byte by byte, so a single comparison covers the offset, hash and nonce.
"""

from __future__ import annotations

import hashlib
import struct

from controller.eventlog.errors import LogCorrupt, LogRequestRejected
from controller.eventlog.port import HASH_BYTES, NONCE_BYTES, CommitAt, Head

_HEAD = struct.Struct(f">BQ{HASH_BYTES}s{NONCE_BYTES}s")
_HEAD_FORMAT = 2


def encode_head(head: Head) -> bytes:
    """Return the stored form of a head."""
    return _HEAD.pack(_HEAD_FORMAT, head.next_offset, head.hash, head.nonce)


def decode_head(stored_bytes: bytes) -> Head:
    """Parse a stored head. Raises LogRequestRejected for an older format, and LogCorrupt if it is malformed."""
    if len(stored_bytes) == _HEAD.size and 0 < stored_bytes[0] < _HEAD_FORMAT:
        raise LogRequestRejected(
            f"the log uses format {stored_bytes[0]} from a pre-release build, but this build requires "
            f"format {_HEAD_FORMAT}; the log was not modified. Run the build that wrote it, or set up "
            "the controller again with a different log.prefix"
        )
    if len(stored_bytes) != _HEAD.size or stored_bytes[0] != _HEAD_FORMAT:
        raise LogCorrupt(
            f"failed to parse the log head ({len(stored_bytes)} bytes, expected {_HEAD.size} bytes in "
            f"format {_HEAD_FORMAT}); it may have been written by a newer release or by another "
            "application that uses the same prefix"
        )
    _, next_offset, chain_hash, nonce = _HEAD.unpack(stored_bytes)
    return Head(next_offset, chain_hash, nonce)


def encode_commit(hash_before: bytes, commit: bytes) -> bytes:
    """Return the stored form of a commit."""
    return hash_before + commit


def extract_previous_hash(stored_bytes: bytes) -> bytes:
    """Return the chain hash that precedes a stored commit."""
    return stored_bytes[:HASH_BYTES]


class ChainVerifier:
    """Verifies the hash chain of consecutive stored commits, starting at a given offset."""

    def __init__(self, next_offset: int) -> None:
        self.next_offset = next_offset
        self._hash: bytes | None = None

    def verify_next(self, offset: int, stored_bytes: bytes) -> CommitAt:
        """Verify and decode the next commit. Raises LogCorrupt if it is out of sequence or breaks the hash chain."""
        if offset != self.next_offset:
            raise LogCorrupt(
                f"commit {self.next_offset} is missing: the next stored commit is {offset}"
            )
        if len(stored_bytes) < HASH_BYTES:
            raise LogCorrupt(f"commit {offset} is truncated ({len(stored_bytes)} bytes)")
        if self._hash is not None and extract_previous_hash(stored_bytes) != self._hash:
            raise LogCorrupt(
                f"hash chain mismatch at commit {offset}: the commit belongs to a different history"
            )
        self.next_offset = offset + 1
        self._hash = hashlib.sha256(stored_bytes).digest()
        return offset, stored_bytes[HASH_BYTES:]
