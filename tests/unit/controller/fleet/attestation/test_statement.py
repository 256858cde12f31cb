"""Tests the size limits, structure and signature of attestation statements."""

import random
from collections.abc import Callable

import pytest
from google.protobuf.message import DecodeError

from controller.fleet.attestation.statement import MAX_EVENTS, StatementRejected, verify_statement
from controller.pki.signing import Ed25519Signer
from federation.limits.attestation import MAX_REGISTERS
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import Attester, extend_register, statement_message
from souverix.trust.keys import Ed25519Verifier

SIGNER = Ed25519Signer.generate()
SPEAKER = Attester("c", "n1", "s1", "r1")
VERIFIER = Ed25519Verifier()

Statement = nodelink_pb2.AttestationStatement


def unsigned_statement(**registers: list[bytes]) -> Statement:
    statement = Statement(nonce=b"\x05" * 32, scheme="ed25519", public_key=SIGNER.public_key)
    statement.time.seconds = 1_800_000_000
    for name, digests in sorted(registers.items()):
        register = statement.registers.add(name=name, value=extend_register(digests))
        for number, digest in enumerate(digests):
            register.events.add(name=f"f{number}", digest=digest)
    return statement


def sign_statement(statement: Statement, attester: Attester = SPEAKER) -> Statement:
    statement.signature = SIGNER.sign(statement_message(statement, attester))
    return statement


def rejection_reason(statement: Statement, attester: Attester = SPEAKER) -> str:
    with pytest.raises(StatementRejected) as exc_info:
        verify_statement(statement, attester, VERIFIER)
    return exc_info.value.reason


def test_valid_statement_is_parsed() -> None:
    statement = verify_statement(sign_statement(unsigned_statement(a=[b"\x01" * 32], b=[])), SPEAKER, VERIFIER)
    assert statement.registers["b"] == "sha256:" + "0" * 64
    assert statement.get_parts("a") == [("f0", "sha256:" + "01" * 32)]
    assert (statement.agent_instance_id, statement.node_ms) == ("r1", 1_800_000_000_000)


@pytest.mark.parametrize(
    "attester",
    [
        Attester("other", "n1", "s1", "r1"),
        Attester("c", "n2", "s1", "r1"),
        Attester("c", "n1", "s2", "r1"),
        Attester("c", "n1", "s1", "r2"),
        Attester("cn", "1", "s1", "r1"),
    ],
)
def test_statement_is_bound_to_its_node_run_and_controller(attester: Attester) -> None:
    assert rejection_reason(sign_statement(unsigned_statement(a=[b"\x01" * 32])), attester) == "BAD_SIGNATURE"


def _other_nonce(statement: Statement) -> None:
    statement.nonce = b"\x06" * 32


def _other_time(statement: Statement) -> None:
    statement.time.nanos = 1


def _other_value(statement: Statement) -> None:
    statement.registers[0].events[0].digest = b"\x09" * 32
    statement.registers[0].value = extend_register([b"\x09" * 32])


def _other_part_name(statement: Statement) -> None:
    statement.registers[0].events[0].name = "another.py"


def _register_less(statement: Statement) -> None:
    del statement.registers[0]


def _register_more(statement: Statement) -> None:
    statement.registers.add(name="zz", value=bytes(32))


def _other_key(statement: Statement) -> None:
    statement.public_key = Ed25519Signer.generate().public_key


@pytest.mark.parametrize(
    "change", [_other_nonce, _other_time, _other_value, _other_part_name, _register_less, _register_more, _other_key]
)
def test_modifying_any_field_invalidates_the_statement(change: Callable[[Statement], None]) -> None:
    statement = sign_statement(unsigned_statement(a=[b"\x01" * 32]))
    change(statement)
    assert rejection_reason(statement) == "BAD_SIGNATURE"


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        (unsigned_statement(**{f"r{n:02}": [] for n in range(MAX_REGISTERS + 1)}), "OVERSIZED"),
        (unsigned_statement(a=[b"\x01" * 32] * (MAX_EVENTS + 1)), "OVERSIZED"),
        (unsigned_statement(a=[b"short"]), "MALFORMED"),
        (unsigned_statement(**{"Not a name": []}), "MALFORMED"),
    ],
)
def test_limits_are_checked_before_the_signature(statement: Statement, reason: str) -> None:
    assert rejection_reason(statement) == reason


def test_oversized_part_name_or_statement_is_rejected() -> None:
    named = unsigned_statement(a=[b"\x01" * 32])
    named.registers[0].events[0].name = "x" * 257
    assert rejection_reason(named) == "MALFORMED"
    large = unsigned_statement(a=[b"\x01" * 32] * 1000)
    for event in large.registers[0].events:
        event.name = "x" * 200
    assert rejection_reason(large) == "OVERSIZED"


def test_registers_must_be_unique_sorted_and_consistent_with_their_parts() -> None:
    twice = unsigned_statement(a=[])
    twice.registers.add(name="a", value=bytes(32))
    assert rejection_reason(sign_statement(twice)) == "MALFORMED"
    turned = unsigned_statement(b=[])
    turned.registers.add(name="a", value=bytes(32))
    assert rejection_reason(sign_statement(turned)) == "MALFORMED"
    chosen = unsigned_statement(a=[b"\x01" * 32])
    chosen.registers[0].value = b"\x42" * 32
    assert rejection_reason(sign_statement(chosen)) == "PARTS_CONTRADICT"


def test_mutated_statement_never_verifies_with_different_content() -> None:
    rng = random.Random(11)
    whole = sign_statement(unsigned_statement(a=[b"\x01" * 32], b=[b"\x02" * 32] * 3)).SerializeToString()
    original = verify_statement(Statement.FromString(whole), SPEAKER, VERIFIER)
    rejection = 0
    for _ in range(2_000):
        raw = bytearray(whole)
        raw[rng.randrange(len(raw))] ^= 1 << rng.randrange(8)
        try:
            statement = verify_statement(Statement.FromString(bytes(raw)), SPEAKER, VERIFIER)
        except DecodeError, StatementRejected:
            rejection += 1
            continue
        # Protobuf may ignore the flipped bit.
        assert statement == original
        assert statement.get_parts("b") == original.get_parts("b")
    assert rejection > 1_900
