"""The idempotency cache, which remembers executed requests so that a retry is not executed again."""

import hashlib
import struct
from collections import deque
from itertools import islice
from typing import Final, NamedTuple

from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from federation.events.codec import Write
from federation.events.identifiers import StreamId
from souverix.unknown_fields import serialize_canonical

#: Cache capacity. It covers about 15 minutes at 1,000 writes per second, or months on a quiet controller.
MAX_CACHED_REQUESTS = 1_000_000

#: Size of the cache key, a digest of the principal and request ID. It is large enough to rule out accidental and
#: deliberate collisions.
DIGEST_BYTES: Final = 16

#: Size of the digest of a request's method and content. It can be short because it is compared only with retries.
REQUEST_DIGEST_BYTES: Final = 8

#: Fields that are ignored when comparing requests: the ID, response options, and data added during forwarding.
IGNORED_FIELDS: Final = ("request_id", "validate_only", "durable_at", "seen")

#: Header of a packed outcome: sequence number, offset, location index and request digest. The subject follows.
_HEADER: Final = struct.Struct(f"<QQI{REQUEST_DIGEST_BYTES}s")

_Location = tuple[StreamId, str]


class RequestOutcome(NamedTuple):
    """The first write that a cached request made."""

    subject: str
    aspect: str
    stream: StreamId
    sequence: int
    offset: int
    #: Digest of the request's method and content (see `request_digest`).
    request_digest: bytes = bytes(REQUEST_DIGEST_BYTES)


class IdempotencyCache:
    """The outcomes of the most recent requests, by principal and request ID. Each entry uses about 200 bytes."""

    def __init__(self, capacity: int = MAX_CACHED_REQUESTS) -> None:
        self._capacity = capacity
        self._outcomes: dict[bytes, bytes] = {}
        self._order: deque[bytes] = deque()
        self._locations: list[_Location] = []
        self._location_indexes: dict[_Location, int] = {}
        #: Total number of evicted entries.
        self.evicted_count = 0

    def __len__(self) -> int:
        return len(self._outcomes)

    def __contains__(self, request: tuple[str, str]) -> bool:
        return _cache_key(*request) in self._outcomes

    def get(self, request: tuple[str, str]) -> RequestOutcome | None:
        """Returns the cached outcome for (principal, request ID), or None if it is not cached or the ID is empty."""
        _, request_id = request
        if not request_id:
            return None
        packed = self._outcomes.get(_cache_key(*request))
        return self.unpack(packed) if packed is not None else None

    def get_digest(self, request: tuple[str, str]) -> bytes | None:
        """Like `get`, but returns only the request digest, for comparison with a retry."""
        outcome = self.get(request)
        return outcome.request_digest if outcome else None

    def add(self, stream: StreamId, write: Write, offset: int) -> None:
        """Caches a write from the commit at `offset` as its request's outcome, unless the request is already cached."""
        digest = _cache_key(write.principal, write.request_id)
        if digest not in self._outcomes:
            self.restore(digest, (write.subject, write.aspect, stream, write.sequence, offset, write.request_digest))

    def newest_entries(self, count: int) -> list[tuple[bytes, bytes]]:
        """Returns digests and packed outcomes of the `count` newest requests, oldest first."""
        outcomes = self._outcomes
        return [(digest, outcomes[digest]) for digest in [*islice(reversed(self._order), count)][::-1]]

    @property
    def total_count(self) -> int:
        """The total number of requests added, including evicted ones."""
        return self.evicted_count + len(self._order)

    def restore(self, digest: bytes, outcome: tuple[str, str, StreamId, int, int, bytes]) -> None:
        """Inserts an entry, given the fields of its `RequestOutcome`. Entries must be inserted oldest first."""
        subject, aspect, stream, sequence, offset, content_digest = outcome
        location = (stream, aspect)
        location_index = self._location_indexes.get(location)
        if location_index is None:
            location_index = self._location_indexes[location] = len(self._locations)
            self._locations.append(location)
        self._outcomes[digest] = _HEADER.pack(sequence, offset, location_index, content_digest) + subject.encode()
        self._order.append(digest)
        if len(self._order) > self._capacity:
            del self._outcomes[self._order.popleft()]
            self.evicted_count += 1

    def unpack(self, packed: bytes) -> RequestOutcome:
        """Decodes a packed outcome. Safe to call from any thread."""
        sequence, offset, location_index, content_digest = _HEADER.unpack_from(packed)
        stream, aspect = self._locations[location_index]
        subject = packed[_HEADER.size :].decode()
        return RequestOutcome(subject, aspect, stream, sequence, offset, content_digest)


def request_digest(method: str, request: Message, time_fingerprint: str = "") -> bytes:
    """Returns a digest of a request's method and content that is independent of field order on the wire.

    A `request_fingerprint` stands for the content, because a retried read-modify-write reads a newer etag and value.
    A `time_fingerprint` stands for the timestamps, because each attempt computes another end for "in 2 hours".
    """
    content = type(request)()
    if fingerprint := getattr(request, "request_fingerprint", ""):
        content.request_fingerprint = fingerprint  # type: ignore[attr-defined]
    else:
        content.CopyFrom(request)
    for name in IGNORED_FIELDS:
        if name in content.DESCRIPTOR.fields_by_name:
            content.ClearField(name)
    if time_fingerprint:
        _clear_timestamps(content)
        method = f"{method} {time_fingerprint}"
    preimage = method.encode() + b"\0" + serialize_canonical(content)
    return hashlib.blake2b(preimage, digest_size=REQUEST_DIGEST_BYTES).digest()


def _clear_timestamps(message: Message) -> None:
    """Resets the timestamps in a message, except in lists and maps."""
    for _, value in message.ListFields():
        if isinstance(value, Timestamp):
            value.Clear()
        elif isinstance(value, Message):
            _clear_timestamps(value)


def _cache_key(principal: str, request_id: str) -> bytes:
    return hashlib.blake2b(f"{principal}\0{request_id}".encode(), digest_size=DIGEST_BYTES).digest()
