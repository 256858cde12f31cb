"""The storage encoding of heads and commits, shared by all log adapters.

A stored commit holds `previous hash ‖ commit bytes`, and the next hash is the SHA-256 of those bytes. The chain can
therefore be verified from any offset. A stored head consists of a format byte, the next offset (8 bytes, big-endian),
the hash and the nonce. Heads are compared byte by byte, so a single comparison covers the offset, hash and nonce.

Every stored value ends with a CRC-32 of its name and content. The chain alone would reveal a damaged commit only to a
reader of the next commit, and would make damage look like a restore.
"""

import hashlib
import struct
from zlib import crc32

from controller.eventlog.errors import LogCorrupt
from controller.eventlog.port import HASH_BYTES, NONCE_BYTES, CommitAt, Head

_HEAD = struct.Struct(f">BQ{HASH_BYTES}s{NONCE_BYTES}s")
_HEAD_FORMAT = 4
CHECKSUM_BYTES = 4


def damaged_log(problem: str) -> LogCorrupt:
    """Return the error for a damaged log store, including the remedy."""
    return LogCorrupt(
        f"{problem}; the event log is damaged: check the disk, and restore it from a backup with "
        "`souverix-controller restore`"
    )


def _compute_checksum(name: str, value: bytes) -> bytes:
    return crc32(value, crc32(name.encode())).to_bytes(CHECKSUM_BYTES, "big")


def add_checksum(name: str, value: bytes) -> bytes:
    """Return the stored form of a value. `name` is covered by the checksum, and must identify the value's key."""
    return value + _compute_checksum(name, value)


def verify_checksum(name: str, stored: object) -> bytes:
    """Return the value that was passed to `add_checksum`. Raises LogCorrupt if the value or its type has changed."""
    if isinstance(stored, bytes):
        value = stored[:-CHECKSUM_BYTES]
        if stored[-CHECKSUM_BYTES:] == _compute_checksum(name, value):
            return value
    raise damaged_log(f"checksum mismatch in {name}")


def encode_record(name: str, record: bytes) -> bytes:
    """Return the stored form of a leader's metadata record."""
    return add_checksum(f"record {name}", record)


def decode_record(name: str, stored_bytes: bytes) -> bytes:
    """Return the content of a stored metadata record. Raises LogCorrupt."""
    return verify_checksum(f"record {name}", stored_bytes)


def encode_head(head: Head) -> bytes:
    """Return the stored form of a head."""
    return add_checksum("head", _HEAD.pack(_HEAD_FORMAT, head.next_offset, head.hash, head.nonce))


def decode_head(stored_bytes: bytes) -> Head:
    """Parse a stored head. Raises LogCorrupt if it is malformed or has another format."""
    size = _HEAD.size + CHECKSUM_BYTES
    if len(stored_bytes) != size or verify_checksum("head", stored_bytes)[0] != _HEAD_FORMAT:
        raise LogCorrupt(
            f"failed to parse the log head ({len(stored_bytes)} bytes, expected {size} bytes in "
            f"format {_HEAD_FORMAT}); it may have been written by another release or by another "
            "application that uses the same prefix. Otherwise, restore it from a backup"
        )
    _, next_offset, chain_hash, nonce = _HEAD.unpack_from(stored_bytes)
    return Head(next_offset, chain_hash, nonce)


def encode_commit(offset: int, hash_before: bytes, commit: bytes) -> bytes:
    """Return the stored form of a commit."""
    return add_checksum(f"commit {offset}", hash_before + commit)


def extract_previous_hash(offset: int, stored_bytes: bytes) -> bytes:
    """Return the chain hash that precedes a stored commit. Raises LogCorrupt."""
    return verify_checksum(f"commit {offset}", stored_bytes)[:HASH_BYTES]


class ChainVerifier:
    """Verifies the hash chain of consecutive stored commits, starting at a given offset."""

    def __init__(self, next_offset: int) -> None:
        self.next_offset = next_offset
        self._hash: bytes | None = None

    def verify_next(self, offset: int, stored_bytes: bytes) -> CommitAt:
        """Verify and decode the next commit. Raises LogCorrupt if it is damaged or does not continue the chain."""
        if offset != self.next_offset:
            raise damaged_log(f"commit {self.next_offset} is missing: the next stored commit is {offset}")
        value = verify_checksum(f"commit {offset}", stored_bytes)
        if self._hash is not None and value[:HASH_BYTES] != self._hash:
            raise LogCorrupt(f"hash chain mismatch at commit {offset}: the commit belongs to a different history")
        self.next_offset = offset + 1
        self._hash = hashlib.sha256(value).digest()
        return offset, value[HASH_BYTES:]
