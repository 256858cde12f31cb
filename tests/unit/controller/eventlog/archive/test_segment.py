"""Tests encoding and integrity checks of archive segments."""

import itertools

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from controller.eventlog.archive.segment import (
    HEADER_BYTES,
    build_segment,
    decode_header,
    decode_segment,
    encode_segment,
)
from controller.eventlog.errors import LogCorrupt
from controller.eventlog.port import CommitAt, hash_after

NONCE = bytes(range(16))
BEFORE = bytes(range(32))


def encode_commits(commits: list[CommitAt]) -> bytes:
    return encode_segment(build_segment(NONCE, BEFORE, commits), commits)


@given(st.lists(st.binary(max_size=200), min_size=1, max_size=40), st.integers(0, 2**63), st.integers(1))
def test_segment_round_trips(bodies: list[bytes], first: int, max_bytes: int) -> None:
    commits = [(first + number, body) for number, body in enumerate(bodies)]
    content = decode_segment(encode_commits(commits))
    assert content.segment == build_segment(NONCE, BEFORE, commits)
    assert (content.segment.first, content.segment.end) == (first, first + len(bodies))
    running = BEFORE
    for at, body in enumerate(bodies):
        assert content.hashes[at] == running
        running = hash_after(running, body)
    assert content.segment.hash_after == running
    page = content.read_from(first, max_bytes)
    assert page == commits[: len(page)]
    assert page
    assert len(page) == 1 or sum(len(commit) for _, commit in page) <= max_bytes


def test_no_single_byte_change_alters_a_segment_unnoticed() -> None:
    commits = [(7 + number, b"commit %d" % number) for number in range(9)]
    whole = encode_commits(commits)
    original = decode_segment(whole)
    for position, mask in itertools.product(range(len(whole)), range(1, 256)):
        changed = bytearray(whole)
        changed[position] ^= mask
        try:
            content = decode_segment(bytes(changed))
        except LogCorrupt:
            continue
        assert (content.commits, content.hashes) == (original.commits, original.hashes)
        # The chain does not cover the log's nonce and the offset, which are also in the file's name. After the
        # header, only bits without meaning can change, such as zstd's Unused_Bit (RFC 8878).
        assert (content.segment != original.segment) == (position < HEADER_BYTES)


@pytest.mark.parametrize("kept", [0, 5, HEADER_BYTES - 1, HEADER_BYTES, HEADER_BYTES + 9, -1])
def test_truncated_segment_is_rejected(kept: int) -> None:
    whole = encode_commits([(0, b"one" * 30), (1, b"two" * 30)])
    with pytest.raises(LogCorrupt):
        decode_segment(whole[:kept])


def test_oversized_content_is_rejected() -> None:
    whole = encode_commits([(0, b"one")])
    bomb = zstandard.ZstdCompressor().compress(bytes(64 * 1024 * 1024))
    with pytest.raises(LogCorrupt, match="exceeds the maximum size"):
        decode_segment(whole[:HEADER_BYTES] + bomb)


def test_other_file_formats_are_rejected() -> None:
    with pytest.raises(LogCorrupt, match="not a log segment"):
        decode_header(b"SQLite format 3\0" * 20)
