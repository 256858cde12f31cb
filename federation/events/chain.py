"""Hash chains and seals, which make event streams tamper-evident.

A seal is a signed checkpoint of a stream's hash chain.

    h_0 = SHA-256(tag, length-prefixed domain, controller, incarnation, lane)
    h_n = SHA-256(h_{n-1}, event bytes)
    seal = signature over (tag, h_0, n, h_n)

Because h_0 identifies the stream, neither events nor seals can be replayed in another stream.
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

#: Placeholder for an event that pruning has removed from a run (see `federation.storage.retention`).
PRUNED_EVENT = b""

#: Lanes that can be pruned. The control and audit lanes are kept in full, as proof of permissions and actions.
PRUNABLE_LANES = frozenset({Lane.STATE, Lane.TELEMETRY})

#: Maximum size of a locally written run. It is half of what a peer accepts, which leaves space for one more event.
MAX_OWN_RUN_BYTES = 256 * 1024


class Signer(Protocol):
    """A private key of this controller. The driver chooses the algorithm (Ed25519 in production)."""

    @property
    def key_id(self) -> str:
        """The key ID that appears in seals."""

    def sign(self, message: bytes) -> bytes:
        """Signs a message."""


class KeyPair(Signer, Protocol):
    """A `Signer` that also exposes its public key."""

    @property
    def public_key(self) -> bytes:
        """The raw public key."""


class Verifier(Protocol):
    """Verifies signatures with raw public keys."""

    def verify(self, public_key: bytes, message: bytes, signature: bytes) -> bool:
        """Returns whether the signature is valid. An invalid signature does not raise an exception."""


#: Number of cached h_0 values. Every seal needs its stream's h_0, and most seals belong to a few streams.
CHAIN_START_CACHE_SIZE = 16_384


@functools.lru_cache(CHAIN_START_CACHE_SIZE)
def chain_start(stream: StreamId) -> bytes:
    """Returns the stream's initial 32-byte chain hash, h_0."""
    digest = hashlib.sha256(CHAIN_TAG)
    for part in (
        stream.domain,
        stream.origin.controller,
        stream.origin.incarnation,
        str(int(stream.lane)),
    ):
        encoded = part.encode()
        digest.update(len(encoded).to_bytes(4, "big"))
        digest.update(encoded)
    return digest.digest()


def extend_chain(chain_hash: bytes, events: Iterable[bytes]) -> bytes:
    """Returns the chain hash that results from appending `events`."""
    sha256 = hashlib.sha256
    for event in events:
        chain_hash = sha256(chain_hash + event).digest()
    return chain_hash


def has_removed_events(run: event_pb2.Run) -> bool:
    """Returns whether pruning has removed events from the run."""
    return PRUNED_EVENT in run.events and int(run.stream.lane) in PRUNABLE_LANES


def matches_seal(chain_hash: bytes, run: event_pb2.Run) -> bool:
    """Returns whether the run's events, hashed onto `chain_hash`, produce the run's signed chain hash.

    A pruned run always passes, because the hashes of its removed events cannot be computed.
    """
    return extend_chain(chain_hash, run.events) == run.seal.chain_hash or has_removed_events(run)


def seal_message(stream: StreamId, sequence: int, chain_hash: bytes) -> bytes:
    """Returns the bytes to sign for a seal (a signed checkpoint of a stream's hash chain)."""
    return SEAL_TAG + chain_start(stream) + sequence.to_bytes(8, "big") + chain_hash


def seal(signer: Signer, stream: StreamId, sequence: int, chain_hash: bytes) -> event_pb2.Seal:
    """Creates a seal by signing a stream's hash chain.

    Args:
        signer: The writer's signing key.
        stream: The stream to seal.
        sequence: The sequence number of the last event that the seal covers.
        chain_hash: The chain hash after that event.
    """
    return event_pb2.Seal(
        sequence=sequence,
        chain_hash=chain_hash,
        key_id=signer.key_id,
        signature=signer.sign(seal_message(stream, sequence, chain_hash)),
    )


def build_sealed_runs(
    signer: Signer, stream: StreamId, chain_hash: bytes, writes: Sequence[Write]
) -> Iterator[tuple[event_pb2.Run, list[Write]]]:
    """Splits consecutive writes into signed runs, and yields each run together with its writes.

    `chain_hash` is the stream's hash before the first write. A run exceeds `MAX_OWN_RUN_BYTES` only if it consists of a
    single larger event.
    """
    for batch in _split_by_size(writes):
        events = [write.raw for write in batch]
        chain_hash = extend_chain(chain_hash, events)
        run = event_pb2.Run(
            stream=stream_to_message(stream),
            first_sequence=batch[0].sequence,
            events=events,
            seal=seal(signer, stream, batch[-1].sequence, chain_hash),
        )
        yield run, batch


def _split_by_size(writes: Sequence[Write]) -> Iterator[list[Write]]:
    batch: list[Write] = []
    size_bytes = 0
    for write in writes:
        if batch and size_bytes + len(write.raw) > MAX_OWN_RUN_BYTES:
            yield batch
            batch, size_bytes = [], 0
        batch.append(write)
        size_bytes += len(write.raw)
    yield batch


def compute_key_id(public_key: bytes) -> str:
    """Returns the ID of a public key: the first 16 hexadecimal digits of its SHA-256 hash."""
    return hashlib.sha256(public_key).hexdigest()[:16]
