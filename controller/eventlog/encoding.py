"""The stored form of heads and commits, which is the same in every adapter.

A stored commit is `hash before it ‖ commit bytes`. The hash after it is the SHA-256 of that whole value. So a chain can
be verified from any offset on, and each stored commit contains the hash before it. A stored head is a format byte, the
next offset (8 bytes, big-endian), the hash and the nonce. Heads are compared byte by byte, so one condition covers
offset, chain and nonce.
"""

from __future__ import annotations

import hashlib
import struct

from controller.eventlog.errors import LogCorrupt, LogRefused
from controller.eventlog.port import HASH_BYTES, NONCE_BYTES, CommitAt, Head

_HEAD = struct.Struct(f">BQ{HASH_BYTES}s{NONCE_BYTES}s")
_HEAD_FORMAT = 2


def encode_head(head: Head) -> bytes:
    """Return the stored form of a head."""
    return _HEAD.pack(_HEAD_FORMAT, head.next_offset, head.hash, head.nonce)


def decode_head(stored: bytes) -> Head:
    """Return the head from its stored form. Raises LogRefused for a log of an older format, and LogCorrupt."""
    if len(stored) == _HEAD.size and 0 < stored[0] < _HEAD_FORMAT:
        raise LogRefused(
            f"the log has format {stored[0]} of a pre-release build, but this build reads format {_HEAD_FORMAT}; it "
            "was not changed. Run the build that wrote it, or set the controller up again with another log.prefix"
        )
    if len(stored) != _HEAD.size or stored[0] != _HEAD_FORMAT:
        raise LogCorrupt(
            f"the log's head is unreadable ({len(stored)} bytes, expected {_HEAD.size} of format "
            f"{_HEAD_FORMAT}); was it written by a newer release, or is the prefix someone else's?"
        )
    _, next_offset, chain_hash, nonce = _HEAD.unpack(stored)
    return Head(next_offset, chain_hash, nonce)


def encode_commit(hash_before: bytes, commit: bytes) -> bytes:
    """Return the stored form of a commit."""
    return hash_before + commit


def hash_before_in(stored: bytes) -> bytes:
    """Return the chain's hash before a stored commit."""
    return stored[:HASH_BYTES]


class Chain:
    """Verifies stored commits one after the other, from a given offset on."""

    def __init__(self, next_offset: int) -> None:
        self.next_offset = next_offset
        self._hash: bytes | None = None

    def take(self, offset: int, stored: bytes) -> CommitAt:
        """Return the commit at `offset`. Raises LogCorrupt if it is not the next one, or breaks the chain."""
        if offset != self.next_offset:
            raise LogCorrupt(f"commit {self.next_offset} is missing: found {offset} in its place")
        if len(stored) < HASH_BYTES:
            raise LogCorrupt(f"commit {offset} is unreadable: {len(stored)} bytes")
        if self._hash is not None and hash_before_in(stored) != self._hash:
            raise LogCorrupt(f"the chain breaks at commit {offset}: it belongs to another history")
        self.next_offset = offset + 1
        self._hash = hashlib.sha256(stored).digest()
        return offset, stored[HASH_BYTES:]
