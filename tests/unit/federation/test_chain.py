import hashlib

import pytest

from controller.pki.signing import Ed25519Signer
from federation.events.chain import chain_start, compute_key_id, extend_chain, sign_chain, signature_message
from federation.events.identifiers import Lane, Origin, StreamId
from souverix.trust.keys import Ed25519Verifier

STREAM = StreamId("edge-a1", Origin("edge-a1-control", "1"), Lane.STATE)
OTHERS = [
    STREAM._replace(domain="edge-a2"),
    STREAM._replace(origin=Origin("region-a-control", "1")),
    STREAM._replace(origin=Origin("edge-a1-control", "2")),
    STREAM._replace(lane=Lane.CONTROL),
    StreamId("edge-a1e", Origin("dge-a1-control", "1"), Lane.STATE),
]


@pytest.mark.parametrize("other", OTHERS)
def test_every_stream_has_a_chain_of_its_own(other: StreamId) -> None:
    assert chain_start(other) != chain_start(STREAM)


def test_chain_hash_covers_the_previous_hash_and_the_event() -> None:
    start = chain_start(STREAM)
    first = hashlib.sha256(start + hashlib.sha256(b"one").digest()).digest()
    assert extend_chain(start, [b"one", b"two"]) == hashlib.sha256(first + hashlib.sha256(b"two").digest()).digest()


def test_chain_may_be_extended_in_parts() -> None:
    start = chain_start(STREAM)
    assert extend_chain(extend_chain(start, [b"one"]), [b"two", b"three"]) == extend_chain(
        start, [b"one", b"two", b"three"]
    )


def test_signature_is_valid_only_for_its_stream_sequence_and_hash() -> None:
    signer, verifier = Ed25519Signer.generate(), Ed25519Verifier()
    chain_hash = extend_chain(chain_start(STREAM), [b"one"])
    made = sign_chain(signer, STREAM, 1, chain_hash)

    def is_good(stream: StreamId, sequence: int, chain_hash: bytes) -> bool:
        message = signature_message(stream, sequence, chain_hash)
        return verifier.verify(signer.public_key, message, made.value)

    assert (made.key_id, made.sequence) == (compute_key_id(signer.public_key), 1)
    assert is_good(STREAM, 1, chain_hash)
    assert not is_good(STREAM, 2, chain_hash)
    assert not is_good(STREAM, 1, chain_start(STREAM))
    assert not any(is_good(other, 1, chain_hash) for other in OTHERS)
