"""Checks the form and the signature of an attestation statement.

A register starts as zeros and is extended by each measured part, like a PCR of a TPM. So its value cannot be chosen
freely.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from federation.events.chain import Verifier
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import (
    DIGEST_BYTES,
    QUOTE_SCHEME,
    SOFTWARE_SCHEME,
    Attester,
    extended,
    statement_message,
)
from souverix.v1.attestation_pb2 import TpmAttestation

#: Most registers of a statement. A TPM has 24.
MAX_REGISTERS: Final = 32

#: Most measured parts in all registers together: several times the number of an agent's files.
MAX_EVENTS: Final = 1024

#: Longest name of a part, which is a path.
MAX_EVENT_NAME_BYTES: Final = 256

#: Largest statement without its boot log: the most parts, with names of usual length.
MAX_STATEMENT_BYTES: Final = 128 * 1024

#: Most characters of a name that an error message repeats.
MAX_QUOTED: Final = 80

#: Valid register names.
REGISTER_PATTERN: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")


class StatementRefused(Exception):
    """The statement is refused without an appraisal. `reason` is listed in docs/develop/protocol/signed-messages.md."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason
        self.message = message


@dataclass(frozen=True, slots=True)
class Measurements:
    """The content of a verified statement. Values are "sha256:" and hexadecimal digits."""

    registers: dict[str, str]
    scheme: str
    public_key: bytes
    run: str
    #: The time by the node's clock, in milliseconds since the epoch. None: missing or not valid.
    node_ms: int | None
    #: Returns the measured parts of a register, as (name, digest). Needed only for registers with findings.
    parts_of: Callable[[str], list[tuple[str, str]]] = field(compare=False)
    #: What a TPM has proved. None: the key is in a file.
    tpm: TpmAttestation | None = None

    @property
    def digest(self) -> str:
        """Digest of the registers and the key, as "sha256:" and hexadecimal digits."""
        return measurements_digest(self.registers, self.public_key)


def read_statement(
    statement: nodelink_pb2.AttestationStatement, attester: Attester, verifier: Verifier
) -> Measurements:
    """Checks the statement of a node that is bound to no TPM, and returns its content. Raises `StatementRefused`.

    The caller must check that the nonce belongs to this attester.
    """
    check_form(statement)
    if statement.scheme == QUOTE_SCHEME:
        _refuse("KEY_NOT_BOUND", "it is a quote, but the node is bound to no TPM")
    message = statement_message(statement, attester)
    if not verifier.verify(statement.public_key, message, statement.signature):
        raise StatementRefused(
            "BAD_SIGNATURE", "the statement is not signed with the key it names over this challenge"
        )
    return measurements_in(statement, attester)


def measurements_in(
    statement: nodelink_pb2.AttestationStatement,
    attester: Attester,
    tpm: TpmAttestation | None = None,
) -> Measurements:
    """Returns the content of a statement whose form and signature were checked."""
    return Measurements(
        {each.name: digest_text(each.value) for each in statement.registers},
        statement.scheme,
        statement.public_key,
        attester.run,
        _node_ms(statement),
        lambda name: _parts_of(statement, name),
        tpm,
    )


def measurements_digest(registers: dict[str, str], public_key: bytes) -> str:
    """Returns the digest of a set of registers and a key."""
    preimage = "".join(f"{name}={value}\n" for name, value in sorted(registers.items()))
    return digest_text(hashlib.sha256(preimage.encode() + public_key).digest())


def digest_text(digest: bytes) -> str:
    """Returns a digest as text, as it is stored in facts."""
    return f"sha256:{digest.hex()}"


def check_form(statement: nodelink_pb2.AttestationStatement) -> None:
    """Checks the limits and the registers of a statement. Raises `StatementRefused`."""
    size, registers = statement.ByteSize() - len(statement.boot_log), statement.registers
    if size > MAX_STATEMENT_BYTES:
        _refuse("OVERSIZED", f"the statement is {size} bytes; at most {MAX_STATEMENT_BYTES} are")
    if len(registers) > MAX_REGISTERS:
        _refuse("OVERSIZED", f"it has {len(registers)} registers; at most {MAX_REGISTERS}")
    events = sum(len(register.events) for register in registers)
    if events > MAX_EVENTS:
        _refuse("OVERSIZED", f"its registers have {events} parts; at most {MAX_EVENTS} are allowed")
    if statement.scheme not in (SOFTWARE_SCHEME, QUOTE_SCHEME):
        scheme = statement.scheme[:MAX_QUOTED]
        _refuse("SCHEME_UNKNOWN", f"scheme {scheme!r} is not one this version knows")
    if len(statement.public_key) != DIGEST_BYTES:
        _refuse("MALFORMED", f"the key of a statement has {DIGEST_BYTES} bytes")
    names = [register.name for register in registers]
    if names != sorted(set(names)):
        _refuse("MALFORMED", "registers are named once each, in the order of their names")
    for register in statement.registers:
        _check_register(register)


def _check_register(register: nodelink_pb2.MeasurementRegister) -> None:
    if not REGISTER_PATTERN.fullmatch(register.name):
        _refuse("MALFORMED", f"{register.name[:MAX_QUOTED]!r} is no name of a register")
    for event in register.events:
        if not event.name or len(event.name.encode()) > MAX_EVENT_NAME_BYTES:
            _refuse("MALFORMED", f"a part of {register.name} has no name, or a longer one than any")
        if len(event.digest) != DIGEST_BYTES:
            _refuse("MALFORMED", f"a part of {register.name} has no digest of {DIGEST_BYTES} bytes")
    if register.value != extended(event.digest for event in register.events):
        _refuse("PARTS_CONTRADICT", f"the parts of {register.name} do not lead to its value")


def _parts_of(statement: nodelink_pb2.AttestationStatement, name: str) -> list[tuple[str, str]]:
    return [
        (event.name, digest_text(event.digest))
        for register in statement.registers
        if register.name == name
        for event in register.events
    ]


def _node_ms(statement: nodelink_pb2.AttestationStatement) -> int | None:
    try:
        return statement.time.ToMilliseconds() if statement.HasField("time") else None
    except ValueError:
        return None


def _refuse(reason: str, message: str) -> None:
    raise StatementRefused(reason, message)
