"""Hash chains and signatures, which make event streams tamper-evident.

A batch signature is a signed checkpoint of a stream's hash chain.

    h_0 = SHA-256(tag, length-prefixed domain, controller, incarnation, lane)
    h_n = SHA-256(h_{n-1}, SHA-256(event bytes))
    signature = sign(tag, h_0, n, h_n)

Because h_0 identifies the stream, neither events nor signatures can be replayed in another stream.

A pruned event leaves its digest, so the rest of its batch stays verifiable. A batch without any remaining event is
*collapsed*: it keeps only its length and signature, so the hashes inside it are unknown.

To detect forks there, a chain hash in a prunable lane is followed by the *writer epoch*. Each leader picks a random
nonce, and starts a new epoch with its first write to a stream. A leader never reuses a sequence number, so two logs
with the same epoch at one sequence number have the same events up to it. Raft's terms and Kafka's leader epochs
(KIP-101) work the same way, but are counters, which a rollback would repeat. A batch never spans two epochs.
"""

import functools
import hashlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from federation.events.codec import Write, stream_to_message
from federation.events.identifiers import Lane, StreamId
from souverix.internal.v1 import event_pb2

CHAIN_TAG = b"souverix.chain.v1\0"
SIGNATURE_TAG = b"souverix.seal.v1\0"
GENESIS_TAG = b"souverix.genesis.v1\0"

DIGEST_BYTES = 32

#: A writer epoch consists of a leader's nonce, and a checksum of the chain hash at which the epoch started.
EPOCH_NONCE_BYTES = 4
EPOCH_BYTES = 8

#: Placeholder for each event of a collapsed batch (see `federation.storage.retention`).
PRUNED_EVENT = b""

_UNKNOWN_DIGEST = bytes(DIGEST_BYTES)
_PLACEHOLDER_TAG = event_pb2.Event(pruned_digest=_UNKNOWN_DIGEST).SerializeToString()[:-DIGEST_BYTES]
_PLACEHOLDER_BYTES = len(_PLACEHOLDER_TAG) + DIGEST_BYTES

#: Lanes that can be pruned. The control and audit lanes are kept in full, as proof of permissions and actions.
PRUNABLE_LANES = frozenset({Lane.STATE, Lane.TELEMETRY, Lane.LOCAL})

#: Maximum size of a locally written batch. It is half of what a peer accepts, which leaves space for one more event.
MAX_OWN_BATCH_BYTES = 256 * 1024


class Signer(Protocol):
    """A private key of this controller. The driver chooses the algorithm (Ed25519 in production)."""

    @property
    def key_id(self) -> str:
        """The key ID that appears in signatures."""

    def sign(self, message: bytes) -> bytes:
        """Signs a message."""


class Verifier(Protocol):
    """Verifies signatures with raw public keys."""

    def verify(self, public_key: bytes, message: bytes, signature: bytes) -> bool:
        """Returns whether the signature is valid. An invalid signature does not raise an exception."""


#: Number of cached h_0 values. Every signature needs its stream's h_0, and most signatures belong to a few streams.
CHAIN_START_CACHE_SIZE = 16_384


@functools.lru_cache(CHAIN_START_CACHE_SIZE)
def chain_start(stream: StreamId) -> bytes:
    """Returns the stream's initial 32-byte chain hash, h_0."""
    digest = hashlib.sha256(CHAIN_TAG)
    for part in (stream.domain, stream.origin.controller, stream.origin.incarnation, str(int(stream.lane))):
        encoded = part.encode()
        digest.update(len(encoded).to_bytes(4, "big"))
        digest.update(encoded)
    return digest.digest()


def build_placeholder(event: bytes) -> bytes:
    """Returns the placeholder that stands for a pruned event in the hash chain."""
    return _PLACEHOLDER_TAG + hashlib.sha256(event).digest()


def is_pruned(event: bytes) -> bool:
    """Returns whether an entry of a batch is a placeholder, with or without a digest."""
    return not event or (len(event) == _PLACEHOLDER_BYTES and event.startswith(_PLACEHOLDER_TAG))


def is_collapsed(batch: event_pb2.EventBatch) -> bool:
    """Returns whether pruning has removed all events of the batch, and their digests."""
    return not any(batch.events) and bool(get_epoch(batch.signature.chain_hash))


def get_epoch(chain_hash: bytes) -> bytes:
    """Returns the writer epoch of a chain hash. It is empty in h_0, and in lanes that are never pruned."""
    return chain_hash[DIGEST_BYTES:]


def _enter_epoch(chain_hash: bytes, nonce: bytes) -> bytes:
    """Returns `chain_hash` with the epoch in which the leader that picked `nonce` continues the stream."""
    if get_epoch(chain_hash).startswith(nonce):
        return chain_hash
    return chain_hash[:DIGEST_BYTES] + (nonce + hashlib.sha256(chain_hash).digest())[:EPOCH_BYTES]


def _enter_epoch_of(chain_hash: bytes, batch_signature: event_pb2.BatchSignature) -> bytes:
    return _enter_epoch(chain_hash, get_epoch(batch_signature.chain_hash)[:EPOCH_NONCE_BYTES])


def extend_chain(chain_hash: bytes, events: Iterable[bytes]) -> bytes:
    """Returns the chain hash that results from appending `events` within one epoch.

    Placeholders count as their events only in a chain with an epoch, so nobody can hide a control or audit event.
    """
    sha256, digest, epoch = hashlib.sha256, chain_hash[:DIGEST_BYTES], get_epoch(chain_hash)
    for event in events:
        if len(event) == _PLACEHOLDER_BYTES and epoch and is_pruned(event):
            digest = sha256(digest + event[-DIGEST_BYTES:]).digest()
        else:
            digest = sha256(digest + sha256(event).digest()).digest()
    return digest + epoch


def hash_excerpt(chain_hash: bytes, events: Iterable[bytes]) -> bytes:
    """Like `extend_chain` in the control lane, except that placeholders count as their events.

    The result proves that the other events are in the stream, and nothing about the hidden ones.
    """
    for event in events:
        digest = event[-DIGEST_BYTES:] if event and is_pruned(event) else hashlib.sha256(event).digest()
        chain_hash = hashlib.sha256(chain_hash + digest).digest()
    return chain_hash


def hash_batch_prefix(
    previous_hash: bytes, events: Sequence[bytes], batch_signature: event_pb2.BatchSignature
) -> bytes:
    """Returns the chain hash after the first `events` of a batch. Inside a collapsed batch, only its epoch is known."""
    if not any(events) and (epoch := get_epoch(batch_signature.chain_hash)):
        return _UNKNOWN_DIGEST + epoch
    return extend_chain(_enter_epoch_of(previous_hash, batch_signature), events)


def is_same_history(chain_hash: bytes, other_hash: bytes) -> bool:
    """Compares two chain hashes at one sequence number, or only their epochs if a digest is unknown."""
    if chain_hash.startswith(_UNKNOWN_DIGEST) or other_hash.startswith(_UNKNOWN_DIGEST):
        return get_epoch(chain_hash) == get_epoch(other_hash) != b""
    return chain_hash == other_hash


def matches_signature(chain_hash: bytes, batch: event_pb2.EventBatch) -> bool:
    """Returns whether the batch's events, hashed onto `chain_hash`, produce the batch's signed chain hash.

    A collapsed batch must continue the epoch of `chain_hash`, or have an epoch that started at `chain_hash`.
    """
    if int(batch.stream.lane) in PRUNABLE_LANES:
        chain_hash = _enter_epoch_of(chain_hash, batch.signature)
    if is_collapsed(batch):
        return get_epoch(chain_hash) == get_epoch(batch.signature.chain_hash)
    return extend_chain(chain_hash, batch.events[:]) == batch.signature.chain_hash


def can_join(earlier: event_pb2.BatchSignature, later: event_pb2.BatchSignature) -> bool:
    """Returns whether two consecutive batches have the same key and epoch, so that the later signature can cover
    both.
    """
    return earlier.key_id == later.key_id and get_epoch(earlier.chain_hash) == get_epoch(later.chain_hash)


def signature_message(stream: StreamId, sequence: int, chain_hash: bytes) -> bytes:
    """Returns the bytes to sign for a signature (a signed checkpoint of a stream's hash chain)."""
    return SIGNATURE_TAG + chain_start(stream) + sequence.to_bytes(8, "big") + chain_hash


def sign_chain(signer: Signer, stream: StreamId, sequence: int, chain_hash: bytes) -> event_pb2.BatchSignature:
    """Creates a signature by signing a stream's hash chain.

    Args:
        signer: The writer's signing key.
        stream: The stream to sign.
        sequence: The sequence number of the last event that the signature covers.
        chain_hash: The chain hash after that event.
    """
    return event_pb2.BatchSignature(
        sequence=sequence,
        chain_hash=chain_hash,
        key_id=signer.key_id,
        value=signer.sign(signature_message(stream, sequence, chain_hash)),
    )


def build_signed_batches(
    signer: Signer, stream: StreamId, chain_hash: bytes, writes: Sequence[Write], epoch_nonce: bytes
) -> Iterator[tuple[event_pb2.EventBatch, list[Write]]]:
    """Splits consecutive writes into signed batches, and yields each batch together with its writes.

    `chain_hash` is the stream's hash before the first write. A batch exceeds `MAX_OWN_BATCH_BYTES` only if it consists
    of a single larger event.
    """
    if stream.lane in PRUNABLE_LANES:
        chain_hash = _enter_epoch(chain_hash, epoch_nonce)
    for chunk in _split_by_size(writes):
        events = [write.raw for write in chunk]
        chain_hash = extend_chain(chain_hash, events)
        batch = event_pb2.EventBatch(
            stream=stream_to_message(stream),
            first_sequence=chunk[0].sequence,
            events=events,
            signature=sign_chain(signer, stream, chunk[-1].sequence, chain_hash),
        )
        yield batch, chunk


def _split_by_size(writes: Sequence[Write]) -> Iterator[list[Write]]:
    chunk: list[Write] = []
    size_bytes = 0
    for write in writes:
        if chunk and size_bytes + len(write.raw) > MAX_OWN_BATCH_BYTES:
            yield chunk
            chunk, size_bytes = [], 0
        chunk.append(write)
        size_bytes += len(write.raw)
    yield chunk


def compute_key_id(public_key: bytes) -> str:
    """Returns the ID of a public key: the first 16 hexadecimal digits of its SHA-256 hash."""
    return hashlib.sha256(public_key).hexdigest()[:16]
