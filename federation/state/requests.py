"""Remembers executed requests, so that a repeated request is executed at most once."""

from __future__ import annotations

import hashlib
import struct
from collections import deque
from itertools import islice
from typing import Final, NamedTuple

from google.protobuf.message import Message

from federation.events.codec import Write
from federation.events.identifiers import StreamId

#: Number of remembered requests: a quarter of an hour at 1,000 writes per second, months on a quiet controller.
MAX_REMEMBERED_REQUESTS = 1_000_000

#: Length of the digest of a request's principal and id. Among a million requests no two digests are equal by chance,
#: and nobody can produce equal ones on purpose.
DIGEST_BYTES: Final = 16

#: Length of the digest of a request's method and content. It is compared with only one other request, its repeat.
REQUEST_DIGEST_BYTES: Final = 8

#: Fields that do not distinguish two requests: the id, options of the reply, and what a forwarding controller adds.
OTHER_FIELDS: Final = ("request_id", "validate_only", "durable_at", "seen")

#: Event number, offset, number of the place, and digest of the request. The subject follows.
_HEAD: Final = struct.Struct(f"<QQI{REQUEST_DIGEST_BYTES}s")

_Place = tuple[StreamId, str]


class RequestOutcome(NamedTuple):
    """The first write of a remembered request."""

    subject: str
    aspect: str
    stream: StreamId
    sequence: int
    offset: int
    #: Digest of the request's method and content (see `request_digest`).
    request_digest: bytes = bytes(REQUEST_DIGEST_BYTES)


class RememberedRequests:
    """The newest requests that have an id, by principal and id.

    Each takes about 200 bytes: a digest of the request, and its packed outcome.
    """

    def __init__(self, bound: int = MAX_REMEMBERED_REQUESTS) -> None:
        self._bound = bound
        self._outcomes: dict[bytes, bytes] = {}
        self._order: deque[bytes] = deque()
        self._places: list[_Place] = []
        self._numbers: dict[_Place, int] = {}
        #: Number of requests that were remembered and have been dropped since.
        self.forgotten = 0

    def __len__(self) -> int:
        return len(self._outcomes)

    def __contains__(self, request: tuple[str, str]) -> bool:
        return _digest(*request) in self._outcomes

    def get(self, request: tuple[str, str]) -> RequestOutcome | None:
        """Returns the outcome of the request (principal, request_id), or None if it is not remembered or has no id."""
        _, request_id = request
        if not request_id:
            return None
        packed = self._outcomes.get(_digest(*request))
        return self.unpacked(packed) if packed is not None else None

    def earlier(self, request: tuple[str, str]) -> bytes | None:
        """Like `get`, but returns only the digest that a repeat is compared with."""
        outcome = self.get(request)
        return outcome.request_digest if outcome else None

    def note(self, stream: StreamId, write: Write, offset: int) -> None:
        """Remembers a write of the commit at `offset` as the outcome of its request, unless one is known already."""
        digest = _digest(write.principal, write.request_id)
        if digest not in self._outcomes:
            self.restore(
                digest,
                (write.subject, write.aspect, stream, write.sequence, offset, write.request_digest),
            )

    def packed(self, count: int) -> list[tuple[bytes, bytes]]:
        """Returns digests and packed outcomes of the `count` newest requests, oldest first."""
        outcomes = self._outcomes
        return [(d, outcomes[d]) for d in [*islice(reversed(self._order), count)][::-1]]

    @property
    def seen(self) -> int:
        """Number of requests ever remembered."""
        return self.forgotten + len(self._order)

    def restore(self, digest: bytes, outcome: tuple[str, str, StreamId, int, int, bytes]) -> None:
        """Restores an entry from `packed`, given the fields of its `RequestOutcome`. Call it in the same order."""
        subject, aspect, stream, sequence, offset, request = outcome
        place = (stream, aspect)
        number = self._numbers.get(place)
        if number is None:
            number = self._numbers[place] = len(self._places)
            self._places.append(place)
        self._outcomes[digest] = _HEAD.pack(sequence, offset, number, request) + subject.encode()
        self._order.append(digest)
        if len(self._order) > self._bound:
            del self._outcomes[self._order.popleft()]
            self.forgotten += 1

    def unpacked(self, packed: bytes) -> RequestOutcome:
        """Unpacks an outcome from `packed`. Safe to call from any thread."""
        sequence, offset, number, request = _HEAD.unpack_from(packed)
        stream, aspect = self._places[number]
        subject = packed[_HEAD.size :].decode()
        return RequestOutcome(subject, aspect, stream, sequence, offset, request)


def request_digest(method: str, request: Message) -> bytes:
    """Returns a digest of a request's method and content, whatever the order of its fields on the wire."""
    content = type(request)()
    content.CopyFrom(request)
    for name in OTHER_FIELDS:
        if name in content.DESCRIPTOR.fields_by_name:
            content.ClearField(name)
    preimage = method.encode() + b"\0" + content.SerializeToString(deterministic=True)
    return hashlib.blake2b(preimage, digest_size=REQUEST_DIGEST_BYTES).digest()


def _digest(principal: str, request_id: str) -> bytes:
    return hashlib.blake2b(f"{principal}\0{request_id}".encode(), digest_size=DIGEST_BYTES).digest()
