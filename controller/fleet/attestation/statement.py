"""Validates the structure and signature of an attestation statement.

Like a TPM PCR, a register starts at zero and is extended with each measured part, so its value cannot be chosen freely.
"""

import hashlib
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from federation.events.chain import Verifier
from federation.limits.attestation import MAX_REGISTERS
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import (
    DIGEST_BYTES,
    QUOTE_SCHEME,
    SOFTWARE_SCHEME,
    Attester,
    extend_register,
    statement_message,
)
from souverix.v1.attestation_pb2 import TpmAttestation

#: Maximum number of measured parts across all registers. Several times the number of files in an agent installation.
MAX_EVENTS: Final = 1024

#: Maximum length of a part's name, which is a file path.
MAX_EVENT_NAME_BYTES: Final = 256

#: Maximum statement size, excluding the boot log. Fits `MAX_EVENTS` parts with names of typical length.
MAX_STATEMENT_BYTES: Final = 128 * 1024

#: Maximum length of an untrusted name quoted in an error message.
MAX_QUOTED_CHARS: Final = 80

#: Valid register names.
REGISTER_PATTERN: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")


class StatementRejected(Exception):
    """A statement was rejected before appraisal. See docs/design/node-protocol.md for the `reason`
    values.
    """

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason
        self.message = message


@dataclass(frozen=True, slots=True)
class Measurements:
    """The content of a verified statement. Register values have the form "sha256:<hex>"."""

    registers: dict[str, str]
    scheme: str
    public_key: bytes
    agent_instance_id: str
    #: The node's clock in milliseconds since the epoch, or None if the timestamp is missing or invalid.
    node_ms: int | None
    #: Returns the measured parts of a register, as (name, digest). Needed only for registers with findings.
    get_parts: Callable[[str], list[tuple[str, str]]] = field(compare=False)
    #: The data proven by the TPM quote, or None if the node uses a software key.
    tpm: TpmAttestation | None = None

    @property
    def digest(self) -> str:
        """The digest of the registers and the key, as "sha256:<hex>"."""
        return measurements_digest(self.registers, self.public_key)


def verify_statement(
    statement: nodelink_pb2.AttestationStatement, attester: Attester, verifier: Verifier
) -> Measurements:
    """Verifies a statement from a node that is not bound to a TPM, and returns the measurements.

    The caller must check that the nonce was issued to this attester.

    Raises:
        StatementRejected: If the statement is malformed or its signature is invalid.
    """
    validate_statement(statement)
    if statement.scheme == QUOTE_SCHEME:
        _reject("KEY_NOT_BOUND", "the statement is a TPM quote, but the node is not bound to a TPM")
    message = statement_message(statement, attester)
    if not verifier.verify(statement.public_key, message, statement.signature):
        raise StatementRejected(
            "BAD_SIGNATURE", "the statement's signature is not valid for its public key and this challenge"
        )
    return extract_measurements(statement, attester)


def extract_measurements(
    statement: nodelink_pb2.AttestationStatement, attester: Attester, tpm: TpmAttestation | None = None
) -> Measurements:
    """Extracts the measurements from a statement that has already been verified."""
    return Measurements(
        {register.name: format_digest(register.value) for register in statement.registers},
        statement.scheme,
        statement.public_key,
        attester.agent_instance_id,
        _get_node_ms(statement),
        lambda name: _measured_parts(statement, name),
        tpm,
    )


def measurements_digest(registers: dict[str, str], public_key: bytes) -> str:
    """Returns the digest of a set of registers and a key."""
    preimage = "".join(f"{name}={value}\n" for name, value in sorted(registers.items()))
    return format_digest(hashlib.sha256(preimage.encode() + public_key).digest())


def format_digest(digest: bytes) -> str:
    """Formats a digest as "sha256:<hex>", the form stored in records."""
    return f"sha256:{digest.hex()}"


def validate_statement(statement: nodelink_pb2.AttestationStatement) -> None:
    """Validates a statement's size and registers. Raises `StatementRejected` if they are invalid."""
    size, registers = statement.ByteSize() - len(statement.boot_log), statement.registers
    if size > MAX_STATEMENT_BYTES:
        _reject("OVERSIZED", f"the statement is too large ({size} bytes, limit {MAX_STATEMENT_BYTES})")
    if len(registers) > MAX_REGISTERS:
        _reject("OVERSIZED", f"the statement has too many registers ({len(registers)}, limit {MAX_REGISTERS})")
    events = sum(len(register.events) for register in registers)
    if events > MAX_EVENTS:
        _reject("OVERSIZED", f"the statement has too many measurements ({events}, limit {MAX_EVENTS})")
    if statement.scheme not in (SOFTWARE_SCHEME, QUOTE_SCHEME):
        scheme = statement.scheme[:MAX_QUOTED_CHARS]
        _reject("SCHEME_UNKNOWN", f"unsupported attestation scheme {scheme!r}")
    if len(statement.public_key) != DIGEST_BYTES:
        _reject("MALFORMED", f"the statement's public key must be {DIGEST_BYTES} bytes long")
    names = [register.name for register in registers]
    if names != sorted(set(names)):
        _reject("MALFORMED", "register names must be unique and sorted")
    for register in statement.registers:
        _check_register(register)


def _check_register(register: nodelink_pb2.MeasurementRegister) -> None:
    if not REGISTER_PATTERN.fullmatch(register.name):
        _reject("MALFORMED", f"invalid register name {register.name[:MAX_QUOTED_CHARS]!r}")
    for event in register.events:
        if not event.name or len(event.name.encode()) > MAX_EVENT_NAME_BYTES:
            _reject("MALFORMED", f"register {register.name} has a measurement whose name is empty or too long")
        if len(event.digest) != DIGEST_BYTES:
            _reject(
                "MALFORMED", f"register {register.name} has a measurement whose digest is not {DIGEST_BYTES} bytes long"
            )
    if register.value != extend_register(event.digest for event in register.events):
        _reject("PARTS_CONTRADICT", f"the value of register {register.name} does not match its measurements")


def _measured_parts(statement: nodelink_pb2.AttestationStatement, name: str) -> list[tuple[str, str]]:
    return [
        (event.name, format_digest(event.digest))
        for register in statement.registers
        if register.name == name
        for event in register.events
    ]


def _get_node_ms(statement: nodelink_pb2.AttestationStatement) -> int | None:
    try:
        return statement.time.ToMilliseconds() if statement.HasField("time") else None
    except ValueError:
        return None


def _reject(reason: str, message: str) -> None:
    raise StatementRejected(reason, message)
