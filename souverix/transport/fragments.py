"""Splits a serialised message into fragments, and puts it together again.

gRPC shows only whole messages, so a large one looks like silence, and a cut loses all of it. Fragments arrive one by
one. They name their message by its digest. So after a cut the receiver can say what it holds, and a sender that has
the same message to send, from memory or made anew, continues there.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import NamedTuple

#: Length of a message's digest: the first half of its SHA-256.
DIGEST_BYTES = 16


class FragmentError(ValueError):
    """A fragment does not fit its message, or the message is too large."""


class Fragment(NamedTuple):
    """A part of a message. `digest` and `total_bytes` describe the whole message."""

    digest: bytes
    total_bytes: int
    offset: int
    data: bytes


class Fragmenter:
    """One message that is being sent."""

    def __init__(self, message: bytes) -> None:
        self.digest = _digest_of(message)
        self._message = message
        self._offset = 0

    @property
    def remaining_bytes(self) -> int:
        """The bytes that are not sent yet. At 0 the message is done."""
        return len(self._message) - self._offset

    def resume(self, held: Mapping[bytes, int]) -> None:
        """Continues after the bytes that the receiver holds (`Reassembler.held`), or from the start if it has none."""
        offset = held.get(self.digest, 0)
        self._offset = offset if 0 <= offset < len(self._message) else 0

    def take(self, max_bytes: int) -> Fragment:
        """Returns the next fragment."""
        offset, data = self._offset, self._message[self._offset : self._offset + max_bytes]
        self._offset += len(data)
        return Fragment(self.digest, len(self._message), offset, data)


class Reassembler:
    """The incomplete messages of one peer. It outlives a link. Fragments of several messages may alternate.

    It keeps at most `max_messages`, with `max_bytes` in all, and drops the one that has waited longest for a fragment.
    Memory is taken as bytes arrive, not as they are announced.
    """

    def __init__(self, max_message_bytes: int, max_messages: int, max_bytes: int) -> None:
        self._max_message_bytes = max_message_bytes
        self._max_messages = max_messages
        self._max_bytes = max(max_bytes, max_message_bytes)
        self._incomplete: dict[bytes, bytearray] = {}

    @property
    def held(self) -> dict[bytes, int]:
        """The bytes held of each incomplete message, by digest. The message that was continued last comes last."""
        return {digest: len(data) for digest, data in self._incomplete.items()}

    def add(self, fragment: Fragment) -> bytes | None:
        """Adds a fragment, and returns its message if that is now complete. A fragment may repeat bytes.

        Raises `FragmentError`, and drops the message, if the fragment leaves a gap, if the message is too large, or if
        it does not match its digest.
        """
        digest, total_bytes, offset, data = fragment
        message = self._incomplete.pop(digest, None) or bytearray()
        if total_bytes > self._max_message_bytes:
            raise FragmentError(
                f"a message of {total_bytes} bytes is too large (at most {self._max_message_bytes})"
            )
        if len(digest) != DIGEST_BYTES or not data or offset + len(data) > total_bytes:
            raise FragmentError("a fragment is malformed")
        if not 0 <= offset <= len(message):
            raise FragmentError(f"a fragment begins at byte {offset}, but {len(message)} are here")
        message[offset : offset + len(data)] = data
        if offset + len(data) == total_bytes:
            if _digest_of(message) != digest:
                raise FragmentError("a message does not match its digest")
            return bytes(message)
        self._incomplete[digest] = message
        while (
            len(self._incomplete) > self._max_messages
            or sum(map(len, self._incomplete.values())) > self._max_bytes
        ):
            del self._incomplete[next(iter(self._incomplete))]
        return None


def _digest_of(message: bytes | bytearray) -> bytes:
    return hashlib.sha256(message).digest()[:DIGEST_BYTES]
