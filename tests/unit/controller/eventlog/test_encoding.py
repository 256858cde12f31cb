import hashlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.eventlog.encoding import (
    CHECKSUM_BYTES,
    ChainVerifier,
    add_checksum,
    decode_head,
    encode_commit,
    encode_head,
    extract_previous_hash,
)
from controller.eventlog.errors import LogCorrupt
from controller.eventlog.port import EMPTY_HASH, HASH_BYTES, NONCE_BYTES, Head

NONCE = bytes(range(NONCE_BYTES))


@given(
    st.integers(0, 2**64 - 1),
    st.binary(min_size=HASH_BYTES, max_size=HASH_BYTES),
    st.binary(min_size=NONCE_BYTES, max_size=NONCE_BYTES),
)
def test_head_round_trips(offset: int, chain_hash: bytes, nonce: bytes) -> None:
    head = Head(offset, chain_hash, nonce)
    assert decode_head(encode_head(head)) == head


@pytest.mark.parametrize("stored", [b"", b"\x01", bytes(57), encode_head(Head(0, EMPTY_HASH, NONCE))[:-1]])
def test_unreadable_head_is_rejected(stored: bytes) -> None:
    with pytest.raises(LogCorrupt, match="failed to parse the log head"):
        decode_head(stored)


@pytest.mark.parametrize("format_version", [3, 5])
def test_head_with_another_format_is_rejected(format_version: int) -> None:
    content = bytes([format_version]) + encode_head(Head(0, EMPTY_HASH, NONCE))[1:-CHECKSUM_BYTES]
    with pytest.raises(LogCorrupt, match=r"in format 4.*another release"):
        decode_head(add_checksum("head", content))


@given(st.lists(st.binary(max_size=50), max_size=8), st.integers(0, 8))
def test_chain_can_be_verified_from_any_offset(commits: list[bytes], first: int) -> None:
    head = Head(0, EMPTY_HASH, NONCE)
    stored = []
    for commit in commits:
        stored.append(encode_commit(head.next_offset, head.hash, commit))
        head = head.after(commit)
        assert hashlib.sha256(stored[-1][:-CHECKSUM_BYTES]).digest() == head.hash
    chain = ChainVerifier(first)
    taken = [chain.verify_next(offset, stored[offset]) for offset in range(first, len(commits))]
    assert taken == list(enumerate(commits))[first:]


def test_commit_from_a_different_history_is_rejected() -> None:
    chain = ChainVerifier(0)
    chain.verify_next(0, encode_commit(0, EMPTY_HASH, b"one"))
    with pytest.raises(LogCorrupt, match="hash chain mismatch at commit 1"):
        chain.verify_next(1, encode_commit(1, EMPTY_HASH, b"two"))


def test_damage_is_detected_without_reading_the_next_commit() -> None:
    stored = encode_commit(3, EMPTY_HASH, b"one")
    for offset, value in ((3, stored.replace(b"one", b"onE")), (4, stored)):
        with pytest.raises(LogCorrupt, match=f"checksum mismatch in commit {offset}.*backup"):
            ChainVerifier(offset).verify_next(offset, value)


def test_gap_is_rejected() -> None:
    with pytest.raises(LogCorrupt, match="commit 3 is missing: the next stored commit is 4"):
        ChainVerifier(3).verify_next(4, encode_commit(4, EMPTY_HASH, b"one"))


def test_truncated_commit_is_rejected() -> None:
    with pytest.raises(LogCorrupt, match="checksum mismatch in commit 0"):
        ChainVerifier(0).verify_next(0, b"short")


def test_commit_stores_the_previous_hash() -> None:
    before = hashlib.sha256(b"past").digest()
    assert extract_previous_hash(7, encode_commit(7, before, b"one")) == before
