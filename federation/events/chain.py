"""Hash chains and seals of streams.

A seal is a signed checkpoint of a stream's hash chain.

    h_0 = SHA-256(tag, length-prefixed domain, controller, incarnation, lane)
    h_n = SHA-256(h_{n-1}, event bytes)
    seal = signature over (tag, h_0, n, h_n)

h_0 identifies the stream. So neither events nor seals can be copied into another stream.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from federation.events.codec import Write, stream_to_message
from federation.events.identifiers import Lane, StreamId
from souverix.internal.v1 import event_pb2

CHAIN_TAG = b"souverix.chain.v1\0"
SEAL_TAG = b"souverix.seal.v1\0"
GENESIS_TAG = b"souverix.genesis.v1\0"

#: What stands in a run in place of an event that was removed because it was old (see `federation.storage.retention`).
REMOVED = b""

#: Lanes whose old events can be removed. The others prove who was allowed to do what, and who did it.
SHORTENED_LANES = frozenset({Lane.STATE, Lane.TELEMETRY})

#: Largest own run, in bytes. It is half the largest run that a peer accepts, so that one more event still fits.
MAX_OWN_RUN_BYTES = 256 * 1024


class Signer(Protocol):
    """A private key of this controller. The driver chooses the algorithm (Ed25519 in production)."""

    @property
    def key_id(self) -> str:
        """The id of the key, as named in seals."""

    def sign(self, message: bytes) -> bytes:
        """Signs a message."""


class KeyPair(Signer, Protocol):
    """A `Signer` that also has its public key."""

    @property
    def public_key(self) -> bytes:
        """The raw public key."""


class Verifier(Protocol):
    """Verifies signatures with raw public keys."""

    def verify(self, public_key: bytes, message: bytes, signature: bytes) -> bool:
        """Tells whether the signature is valid. Does not raise for an invalid one."""


#: Number of h_0 values in the cache. Every seal needs one, and a controller often sees the same few streams.
CHAIN_START_CACHE_SIZE = 16_384


@functools.lru_cache(CHAIN_START_CACHE_SIZE)
def chain_start(stream: StreamId) -> bytes:
    """Returns h_0 of a stream, 32 bytes."""
    digest = hashlib.sha256(CHAIN_TAG)
    for part in (
        stream.domain,
        stream.origin.controller,
        str(stream.origin.incarnation),
        str(int(stream.lane)),
    ):
        encoded = part.encode()
        digest.update(len(encoded).to_bytes(4, "big"))
        digest.update(encoded)
    return digest.digest()


def extend(chain_hash: bytes, events: Iterable[bytes]) -> bytes:
    """Returns the chain hash after further events."""
    sha256 = hashlib.sha256
    for event in events:
        chain_hash = sha256(chain_hash + event).digest()
    return chain_hash


def lacks_events(run: event_pb2.Run) -> bool:
    """Tells whether old events were removed from a run."""
    return REMOVED in run.events and int(run.stream.lane) in SHORTENED_LANES


def matches_seal(chain_hash: bytes, run: event_pb2.Run) -> bool:
    """Tells whether the events of a run follow `chain_hash` and lead to the hash in its seal.

    The hash of a removed event cannot be computed. So a run that lacks events counts as good, and only its seal proves
    it.
    """
    return extend(chain_hash, run.events) == run.seal.chain_hash or lacks_events(run)


def seal_message(stream: StreamId, sequence: int, chain_hash: bytes) -> bytes:
    """Returns the bytes that a seal signs."""
    return SEAL_TAG + chain_start(stream) + sequence.to_bytes(8, "big") + chain_hash


def seal(signer: Signer, stream: StreamId, sequence: int, chain_hash: bytes) -> event_pb2.Seal:
    """Signs the chain up to one event."""
    return event_pb2.Seal(
        sequence=sequence,
        chain_hash=chain_hash,
        key_id=signer.key_id,
        signature=signer.sign(seal_message(stream, sequence, chain_hash)),
    )


def sealed_runs(
    signer: Signer, stream: StreamId, chain_hash: bytes, writes: Sequence[Write]
) -> Iterator[tuple[event_pb2.Run, list[Write]]]:
    """Splits consecutive writes that follow `chain_hash` into signed runs, and returns each run with its writes.

    A run has at most `MAX_OWN_RUN_BYTES`, unless it consists of a single larger event.
    """
    for part in _split(writes):
        events = [write.raw for write in part]
        chain_hash = extend(chain_hash, events)
        run = event_pb2.Run(
            stream=stream_to_message(stream),
            first_sequence=part[0].sequence,
            events=events,
            seal=seal(signer, stream, part[-1].sequence, chain_hash),
        )
        yield run, part


def _split(writes: Sequence[Write]) -> Iterator[list[Write]]:
    part: list[Write] = []
    size = 0
    for write in writes:
        if part and size + len(write.raw) > MAX_OWN_RUN_BYTES:
            yield part
            part, size = [], 0
        part.append(write)
        size += len(write.raw)
    yield part


def key_id_of(public_key: bytes) -> str:
    """Returns the id of a public key: the first 16 hexadecimal digits of its SHA-256."""
    return hashlib.sha256(public_key).hexdigest()[:16]
