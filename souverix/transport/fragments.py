"""Splits a serialised message into fragments and reassembles it.

gRPC delivers only complete messages, so a large message makes a slow link look idle, and a disconnect loses all
progress. Fragments arrive individually and identify their message by digest. After a disconnect, the receiver announces
how much it has, and a sender with the same message, whether cached or rebuilt, resumes at that offset.
"""

import hashlib
from collections.abc import Mapping
from typing import NamedTuple

#: Length of a message's digest: the first half of its SHA-256.
DIGEST_BYTES = 16


class FragmentError(ValueError):
    """A fragment is inconsistent with its message, or the message is too large."""


class Fragment(NamedTuple):
    """A part of a message. `digest` and `total_bytes` describe the whole message."""

    digest: bytes
    total_bytes: int
    offset: int
    data: bytes


class Fragmenter:
    """Splits one outgoing message into fragments."""

    def __init__(self, message: bytes) -> None:
        self.digest = _compute_digest(message)
        self._message = message
        self._offset = 0

    @property
    def remaining_bytes(self) -> int:
        """The number of bytes not yet sent."""
        return len(self._message) - self._offset

    def resume(self, received_sizes: Mapping[bytes, int]) -> None:
        """Resumes at the receiver's offset for this message (`Reassembler.received_sizes`), or at 0 if there
        is none.
        """
        offset = received_sizes.get(self.digest, 0)
        self._offset = offset if 0 <= offset < len(self._message) else 0

    def next_fragment(self, max_bytes: int) -> Fragment:
        """Returns the next fragment."""
        offset, data = self._offset, self._message[self._offset : self._offset + max_bytes]
        self._offset += len(data)
        return Fragment(self.digest, len(self._message), offset, data)


class Reassembler:
    """Reassembles one peer's messages across reconnects. Fragments of different messages may be interleaved.

    It buffers at most `max_messages` messages and `max_bytes` in total, and evicts the least recently updated message.
    Memory is allocated as data arrives, not when its size is announced.
    """

    def __init__(self, max_message_bytes: int, max_messages: int, max_bytes: int) -> None:
        self._max_message_bytes = max_message_bytes
        self._max_messages = max_messages
        self._max_bytes = max(max_bytes, max_message_bytes)
        self._partial_messages: dict[bytes, bytearray] = {}

    @property
    def received_sizes(self) -> dict[bytes, int]:
        """The bytes received for each incomplete message, keyed by digest, with the most recently updated last."""
        return {digest: len(data) for digest, data in self._partial_messages.items()}

    def add(self, fragment: Fragment) -> bytes | None:
        """Adds a fragment and returns the message if it is now complete. Fragments may overlap.

        Raises `FragmentError` and drops the message if the fragment leaves a gap, the message is too large, or its
        digest does not match.
        """
        digest, total_bytes, offset, data = fragment
        message = self._partial_messages.pop(digest, None) or bytearray()
        if total_bytes > self._max_message_bytes:
            raise FragmentError(f"message is too large ({total_bytes} bytes, limit {self._max_message_bytes})")
        if len(digest) != DIGEST_BYTES or not data or offset + len(data) > total_bytes:
            raise FragmentError("received a malformed fragment")
        if not 0 <= offset <= len(message):
            raise FragmentError(
                f"a fragment starts at offset {offset}, but only {len(message)} bytes have been received"
            )
        message[offset : offset + len(data)] = data
        if offset + len(data) == total_bytes:
            if _compute_digest(message) != digest:
                raise FragmentError("a reassembled message does not match its digest")
            return bytes(message)
        self._partial_messages[digest] = message
        while (
            len(self._partial_messages) > self._max_messages
            or sum(map(len, self._partial_messages.values())) > self._max_bytes
        ):
            del self._partial_messages[next(iter(self._partial_messages))]
        return None


def _compute_digest(message: bytes | bytearray) -> bytes:
    return hashlib.sha256(message).digest()[:DIGEST_BYTES]
