"""The signed messages match the formats in docs/design/node-protocol.md."""

import hashlib

from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import (
    Attester,
    build_key_binding_message,
    build_signed_frame_message,
    chain_next,
    chain_start,
    custody_message,
    extend_register,
    proof_attachments,
    proof_message,
    replay_end_message,
    statement_message,
)

SPEAKER = Attester("edge-zone-a1-control", "n1", "s1", "r1")
KEY, NONCE, HEAD = b"k" * 32, b"n" * 32, b"h" * 32


def parts(*words: bytes) -> bytes:
    return b"".join(len(word).to_bytes(4, "big") + word for word in words)


def statement() -> nodelink_pb2.AttestationStatement:
    statement = nodelink_pb2.AttestationStatement(scheme="ed25519", public_key=KEY, nonce=NONCE)
    statement.time.seconds, statement.time.nanos = 1_800_000_000, 5
    statement.registers.add(name="a", value=HEAD).events.add(name="x", digest=b"d" * 32)
    return statement


def test_the_messages_are_as_documented() -> None:
    attester = parts(*(word.encode() for word in SPEAKER))
    assert proof_message(*SPEAKER, NONCE) == b"souverix.proof.v1\0" + attester + NONCE
    proof = nodelink_pb2.AgentProof(
        voucher={"certificate": b"c", "signature": b"v"},
        encryption_key={"public_key": KEY, "signature": b"s", "certificates": [b"1", b"2"]},
    )
    assert proof_attachments(proof) == parts(b"c", b"v", KEY, b"s", b"1", b"2")
    assert build_key_binding_message(*SPEAKER, KEY, NONCE) == (b"souverix.voucher.v1\0" + attester + parts(KEY) + NONCE)
    assert replay_end_message(b"t", 7, 2, HEAD) == (b"souverix.replay-end.v1\0" + parts(b"t", b"7", b"2") + HEAD)
    assert custody_message(7, HEAD) == b"souverix.custody.v1\0" + parts(b"7") + HEAD
    assert build_signed_frame_message(b"t", 3, b"frame") == b"souverix.said.v2\0" + parts(b"t", b"3") + b"frame"
    assert statement_message(statement(), SPEAKER) == (
        b"souverix.attestation.v1\0" + attester + parts(b"ed25519", KEY, NONCE, b"1800000000.5", b"a", HEAD, b"1", b"x")
    )


def test_the_hash_chain_and_registers_are_as_documented() -> None:
    start = hashlib.sha256(b"souverix.replay.v1\0" + parts(b"n1", b"s1", b"3")).digest()
    assert chain_start("n1", "s1", 3) == start
    assert chain_next(HEAD, b"r") == hashlib.sha256(HEAD + b"r").digest()
    once = hashlib.sha256(bytes(32) + KEY).digest()
    assert extend_register([]) == bytes(32)
    assert extend_register([KEY, NONCE]) == hashlib.sha256(once + NONCE).digest()
