"""The format of an archive file: consecutive commits, and their place in the log's hash chain.

The header names the log, the offsets, and the chain's hashes before the first and after the last commit. One zstd frame
follows, with the sizes of the commits and then the commits. The hashes in between are not stored. A reader computes
them from the first hash, and must arrive at the last one. So every read proves that the commits belong to the log.

A *shortened* segment lacks old events (`federation/storage/retention.py`). Its place in the chain is the same, but the
hashes in between cannot be computed any more. Its header has the SHA-256 of the content instead.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Sequence
from dataclasses import dataclass

import zstandard

from controller.eventlog.errors import LogCorrupt
from controller.eventlog.port import HASH_BYTES, MAX_COMMIT_BYTES, NONCE_BYTES, CommitAt, hash_after

#: Commits are gathered until they reach this size. To read a single commit, a whole segment must be decompressed and
#: verified, which takes some 15 ms.
SEGMENT_BYTES = 4 * 1024 * 1024

#: Maximum number of commits in a segment: a store can delete this many in one transaction without delaying appends for
#: long.
SEGMENT_COMMITS = 4096

#: Compression level of zstd. A level that takes twice the time saves only a tenth.
LEVEL = 3

_FORMAT = b"SVXSEG1\n"
_HEADER = struct.Struct(f">8s{NONCE_BYTES}sQII{HASH_BYTES}s{HASH_BYTES}s")
#: Continues the header of a shortened segment: how often it was shortened, and the hash of the content.
_SHORTENED_FORMAT = b"SVXSEG2\n"
_SHORTENED = struct.Struct(f">I{HASH_BYTES}s")

HEADER_BYTES = _HEADER.size
#: Bytes from which `decode_header` can read every header.
LONGEST_HEADER_BYTES = HEADER_BYTES + _SHORTENED.size

#: Encoding of a commit's size.
_SIZE = struct.Struct(">I")

#: Maximum size of the uncompressed content. No larger segment was ever written: a commit takes at least as many bytes
#: as the encoding of its size.
_MAX_CONTENT_BYTES = 2 * (SEGMENT_BYTES + MAX_COMMIT_BYTES)

#: Maximum size of a file: its content, if nothing of it can be compressed, and what zstd adds.
MAX_FILE_BYTES = HEADER_BYTES + _MAX_CONTENT_BYTES + _MAX_CONTENT_BYTES // 256 + 64


@dataclass(frozen=True, slots=True)
class Segment:
    """Describes consecutive commits of a log: their offsets, and the chain's hashes before and after them."""

    nonce: bytes
    first: int
    #: The offset after the last commit.
    end: int
    hash_before: bytes
    hash_after: bytes
    #: Size of the commits, uncompressed.
    commit_bytes: int
    #: How often old events were removed from it. 0: it is complete.
    level: int = 0


@dataclass(frozen=True, slots=True)
class SegmentContent:
    """The verified commits of a segment.

    `hashes` holds the chain's hash before each commit. In a shortened segment, only the first one is known.
    """

    segment: Segment
    commits: Sequence[bytes]
    hashes: Sequence[bytes]

    def from_offset(self, offset: int, max_bytes: int) -> list[CommitAt]:
        """Return commits from an offset in this segment on, of at most `max_bytes` together, but at least one."""
        commits: list[CommitAt] = []
        remaining_bytes = max_bytes
        for index in range(offset - self.segment.first, len(self.commits)):
            remaining_bytes -= len(self.commits[index])
            if commits and remaining_bytes < 0:
                break
            commits.append((self.segment.first + index, self.commits[index]))
        return commits


def shortened_segment(parts: Sequence[Segment], commits: Sequence[CommitAt]) -> Segment:
    """Return the segment that replaces the consecutive `parts`. `commits` are those that remain."""
    first, last = parts[0], parts[-1]
    size = sum(len(commit) for _, commit in commits)
    # Only a segment of a higher level replaces another one.
    level = 1 + max(part.level for part in parts)
    return Segment(
        first.nonce, first.first, last.end, first.hash_before, last.hash_after, size, level
    )


def segment_of(nonce: bytes, hash_before: bytes, commits: Sequence[CommitAt]) -> Segment:
    """Return the segment for consecutive commits; there must be at least one."""
    chain_hash = hash_before
    for _, commit in commits:
        chain_hash = hash_after(chain_hash, commit)
    size = sum(len(commit) for _, commit in commits)
    return Segment(nonce, commits[0][0], commits[-1][0] + 1, hash_before, chain_hash, size)


def encode_segment(segment: Segment, commits: Sequence[CommitAt]) -> bytes:
    """Return the content of an archive file."""
    sizes = b"".join(_SIZE.pack(len(commit)) for _, commit in commits)
    content = sizes + b"".join(commit for _, commit in commits)
    header = _HEADER.pack(
        _SHORTENED_FORMAT if segment.level else _FORMAT,
        segment.nonce,
        segment.first,
        len(commits),
        segment.commit_bytes,
        segment.hash_before,
        segment.hash_after,
    )
    if segment.level:
        header += _SHORTENED.pack(segment.level, hashlib.sha256(content).digest())
    compressed = zstandard.ZstdCompressor(level=LEVEL, write_checksum=True).compress(content)
    return header + compressed


def decode_header(data: bytes) -> Segment:
    """Return what a file's header says about its commits. Raises LogCorrupt."""
    is_shortened = data.startswith(_SHORTENED_FORMAT)
    if len(data) < (LONGEST_HEADER_BYTES if is_shortened else HEADER_BYTES) or not (
        is_shortened or data.startswith(_FORMAT)
    ):
        raise LogCorrupt("it is not a log segment that this release can read")
    _, nonce, first, count, size, before, after = _HEADER.unpack_from(data)
    level = _SHORTENED.unpack_from(data, HEADER_BYTES)[0] if is_shortened else 0
    return Segment(nonce, first, first + count, before, after, size, level)


def decode_segment(data: bytes) -> SegmentContent:
    """Return the verified commits of a file. Raises LogCorrupt."""
    segment = decode_header(data)
    compressed = data[LONGEST_HEADER_BYTES if segment.level else HEADER_BYTES :]
    try:
        if not 0 <= zstandard.frame_content_size(compressed) <= _MAX_CONTENT_BYTES:
            raise LogCorrupt("it is larger than any segment")
        content = zstandard.ZstdDecompressor().decompress(compressed)
    except zstandard.ZstdError as error:
        raise LogCorrupt(f"it cannot be decompressed: {error}") from error
    count = segment.end - segment.first
    position = count * _SIZE.size
    if len(content) != position + segment.commit_bytes:
        raise LogCorrupt("it is cut short")
    commits: list[bytes] = []
    hashes: list[bytes] = []
    chain_hash = segment.hash_before
    for (size,) in _SIZE.iter_unpack(content[:position]):
        commit = content[position : position + size]
        position += size
        commits.append(commit)
        hashes.append(chain_hash)
        chain_hash = hash_after(chain_hash, commit)
    if segment.level:
        digest = _SHORTENED.unpack_from(data, HEADER_BYTES)[1]
        if hashlib.sha256(content).digest() != digest or position != len(content):
            raise LogCorrupt("its content is not what was written")
        return SegmentContent(segment, commits, hashes[:1])
    if chain_hash != segment.hash_after or position != len(content):
        raise LogCorrupt("its commits do not match the expected hash")
    return SegmentContent(segment, commits, hashes)
