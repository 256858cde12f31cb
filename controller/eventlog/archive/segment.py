"""The file format of an archive segment: a range of commits and its position in the log's hash chain.

The header contains the log's nonce, the offset range, and the chain hashes before the first and after the last commit.
It is followed by one zstd frame with the commit sizes and then the commits. Intermediate hashes are not stored. A
reader recomputes them from the initial hash and must arrive at the final hash, so every read verifies that the commits
belong to the log.

A *pruned* segment has had its expired events removed by stream compaction (`federation/storage/retention.py`). It keeps
its position in the chain, but its intermediate hashes can no longer be computed, so its header also contains the
SHA-256 of its content.
"""

import hashlib
import struct
from collections.abc import Sequence
from dataclasses import dataclass

import zstandard

from controller.eventlog.errors import LogCorrupt
from controller.eventlog.port import HASH_BYTES, MAX_COMMIT_BYTES, NONCE_BYTES, CommitAt, hash_after

#: Target uncompressed size of a segment. Reading a single commit requires decompressing and verifying its whole
#: segment, which takes about 15 ms.
SEGMENT_BYTES = 4 * 1024 * 1024

#: Maximum number of commits per segment. A store can delete this many in one transaction without noticeably delaying
#: appends.
SEGMENT_COMMITS = 4096

#: The zstd compression level. A level that takes twice as long saves only 10% more space.
COMPRESSION_LEVEL = 3

_FORMAT = b"SVXSEG1\n"
_HEADER = struct.Struct(f">8s{NONCE_BYTES}sQII{HASH_BYTES}s{HASH_BYTES}s")
#: The header of a pruned segment has two extra fields: the pruning level and the content hash.
_PRUNED_FORMAT = b"SVXSEG2\n"
_PRUNED_HEADER = struct.Struct(f">I{HASH_BYTES}s")

HEADER_BYTES = _HEADER.size
#: Number of bytes that `decode_header` needs for either header format.
MAX_HEADER_BYTES = HEADER_BYTES + _PRUNED_HEADER.size

#: Encoding of a commit's size.
_SIZE = struct.Struct(">I")

#: Upper bound on the uncompressed content. The factor of two covers the size table, because a commit is never smaller
#: than its size field.
_MAX_CONTENT_BYTES = 2 * (SEGMENT_BYTES + MAX_COMMIT_BYTES)

#: Upper bound on the file size: incompressible content plus the zstd overhead.
MAX_FILE_BYTES = HEADER_BYTES + _MAX_CONTENT_BYTES + _MAX_CONTENT_BYTES // 256 + 64


@dataclass(frozen=True, slots=True)
class Segment:
    """The metadata of a segment: its offset range, and the chain hashes before and after that range."""

    nonce: bytes
    first: int
    #: The offset after the last commit.
    end: int
    hash_before: bytes
    hash_after: bytes
    #: Size of the commits, uncompressed.
    commit_bytes: int
    #: Number of times the segment has been pruned; 0 for a complete segment.
    level: int = 0


@dataclass(frozen=True, slots=True)
class SegmentContent:
    """The verified commits of a segment.

    `hashes` contains the chain hash before each commit. For a pruned segment, it contains only the first hash.
    """

    segment: Segment
    commits: Sequence[bytes]
    hashes: Sequence[bytes]

    def read_from(self, offset: int, max_bytes: int) -> list[CommitAt]:
        """Return up to `max_bytes` of commits starting at `offset`, but always at least one commit."""
        commits: list[CommitAt] = []
        remaining_bytes = max_bytes
        for index in range(offset - self.segment.first, len(self.commits)):
            remaining_bytes -= len(self.commits[index])
            if commits and remaining_bytes < 0:
                break
            commits.append((self.segment.first + index, self.commits[index]))
        return commits


def build_pruned_segment(parts: Sequence[Segment], commits: Sequence[CommitAt]) -> Segment:
    """Build the metadata for a pruned segment that contains `commits` and replaces the adjacent segments `parts`."""
    first_part, last_part = parts[0], parts[-1]
    size_bytes = sum(len(commit) for _, commit in commits)
    # A replacement must have a higher pruning level than every segment that it replaces.
    level = 1 + max(part.level for part in parts)
    return Segment(
        first_part.nonce,
        first_part.first,
        last_part.end,
        first_part.hash_before,
        last_part.hash_after,
        size_bytes,
        level,
    )


def build_segment(nonce: bytes, hash_before: bytes, commits: Sequence[CommitAt]) -> Segment:
    """Build the segment metadata for a non-empty sequence of consecutive commits."""
    chain_hash = hash_before
    for _, commit in commits:
        chain_hash = hash_after(chain_hash, commit)
    size_bytes = sum(len(commit) for _, commit in commits)
    return Segment(nonce, commits[0][0], commits[-1][0] + 1, hash_before, chain_hash, size_bytes)


def encode_segment(segment: Segment, commits: Sequence[CommitAt]) -> bytes:
    """Serialize and compress a segment file."""
    sizes = b"".join(_SIZE.pack(len(commit)) for _, commit in commits)
    content = sizes + b"".join(commit for _, commit in commits)
    header = _HEADER.pack(
        _PRUNED_FORMAT if segment.level else _FORMAT,
        segment.nonce,
        segment.first,
        len(commits),
        segment.commit_bytes,
        segment.hash_before,
        segment.hash_after,
    )
    if segment.level:
        header += _PRUNED_HEADER.pack(segment.level, hashlib.sha256(content).digest())
    compressed = zstandard.ZstdCompressor(level=COMPRESSION_LEVEL, write_checksum=True).compress(content)
    return header + compressed


def decode_header(data: bytes) -> Segment:
    """Parse the header of a segment file. Raises LogCorrupt."""
    is_pruned = data.startswith(_PRUNED_FORMAT)
    if len(data) < (MAX_HEADER_BYTES if is_pruned else HEADER_BYTES) or not (is_pruned or data.startswith(_FORMAT)):
        raise LogCorrupt("not a log segment, or unsupported segment format")
    _, nonce, first_offset, commit_count, size_bytes, initial_hash, final_hash = _HEADER.unpack_from(data)
    level = _PRUNED_HEADER.unpack_from(data, HEADER_BYTES)[0] if is_pruned else 0
    return Segment(nonce, first_offset, first_offset + commit_count, initial_hash, final_hash, size_bytes, level)


def decode_segment(data: bytes) -> SegmentContent:
    """Decompress a segment file and verify its commits. Raises LogCorrupt."""
    segment = decode_header(data)
    compressed = data[MAX_HEADER_BYTES if segment.level else HEADER_BYTES :]
    try:
        if not 0 <= zstandard.frame_content_size(compressed) <= _MAX_CONTENT_BYTES:
            raise LogCorrupt("segment exceeds the maximum size")
        content = zstandard.ZstdDecompressor().decompress(compressed)
    except zstandard.ZstdError as error:
        raise LogCorrupt(f"failed to decompress segment: {error}") from error
    commit_count = segment.end - segment.first
    position = commit_count * _SIZE.size
    if len(content) != position + segment.commit_bytes:
        raise LogCorrupt("segment is truncated")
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
        digest = _PRUNED_HEADER.unpack_from(data, HEADER_BYTES)[1]
        if hashlib.sha256(content).digest() != digest or position != len(content):
            raise LogCorrupt("segment content does not match its checksum")
        return SegmentContent(segment, commits, hashes[:1])
    if chain_hash != segment.hash_after or position != len(content):
        raise LogCorrupt("segment commits do not match the expected hash")
    return SegmentContent(segment, commits, hashes)
