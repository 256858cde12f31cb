"""Checks the answer to a challenge. From a node that is bound to a TPM, only a quote by its attestation key counts."""

from __future__ import annotations

import hashlib
from typing import Final

from controller.fleet.attestation.bindings import binding_of
from controller.fleet.attestation.challenges import Challenge
from controller.fleet.attestation.counters import LastCounters
from controller.fleet.attestation.record import Submission
from controller.fleet.attestation.statement import (
    StatementRefused,
    check_form,
    measurements_in,
    read_statement,
)
from controller.fleet.facts import Facts
from federation.events.aspects import ATTESTATION
from federation.events.chain import Verifier
from souverix.agent.v1.nodelink_pb2 import AttestationStatement
from souverix.tpm.boot_log import replay
from souverix.tpm.structures import QUOTE, Attest, Public, StructureError, verified_attest
from souverix.trust.agent_proofs import (
    DIGEST_BYTES,
    MAX_BOOT_LOG_BYTES,
    QUOTE_SCHEME,
    QUOTED_PCRS,
    Attester,
    boot_digest,
    statement_message,
)
from souverix.v1 import attestation_pb2
from souverix.v1.attestation_pb2 import MeasuredBoot, TpmAttestation, TpmCounters

#: Most characters that are recorded of an agent's error: a path and a cause.
MAX_ERROR_CHARACTERS: Final = 400


def known_boot(facts: Facts, domain: str, node: str) -> MeasuredBoot | None:
    """Returns the recorded result of replaying the boot log of a node, or None."""
    recorded = ATTESTATION.read(facts, domain, f"nodes/{node}")
    return recorded.tpm.boot if recorded is not None and recorded.tpm.boot.digest else None


def read_answer(
    facts: Facts,
    domain: str,
    challenge: Challenge,
    statement: AttestationStatement,
    verifier: Verifier,
    last_counters: LastCounters,
) -> Submission:
    """Checks the statement that answers a challenge, and notes a quote's counters. Raises `StatementRefused`."""
    attester = challenge.attester
    binding = binding_of(facts, domain, attester.node)
    if binding is None:
        measurements = read_statement(statement, attester, verifier)
        return Submission(attester.node, domain, measurements, challenge.demand_ms)
    quoted = _verified_quote(statement, attester, binding.attestation_key)
    reset, restart, clock_ms = quoted.counters
    tpm = TpmAttestation(
        counters=TpmCounters(reset_count=reset, restart_count=restart, clock_ms=clock_ms),
        boot=_boot_of(statement, quoted, challenge.known_boot),
    )
    before = last_counters.exchange(statement.public_key, tpm.counters)
    measurements = measurements_in(statement, attester, tpm)
    return Submission(attester.node, domain, measurements, challenge.demand_ms, before)


def _verified_quote(statement: AttestationStatement, attester: Attester, key: bytes) -> Attest:
    check_form(statement)
    if statement.scheme != QUOTE_SCHEME:
        raise StatementRefused(
            "QUOTE_REQUIRED", "the node is bound to a TPM, but a key in a file has signed"
        )
    if statement.public_key != hashlib.sha256(key).digest():
        raise StatementRefused("KEY_NOT_BOUND", "the quote is not by the node's attestation key")
    try:
        quoted = verified_attest(Public.parse(key), statement.quote.attest, statement.signature)
    except StructureError as error:
        raise StatementRefused("BAD_SIGNATURE", str(error)) from error
    digest = hashlib.sha256(statement_message(statement, attester)).digest()
    if quoted.type != QUOTE or quoted.extra_data != digest:
        raise StatementRefused("BAD_SIGNATURE", "it has no quote over this statement and challenge")
    return quoted


def _boot_of(
    statement: AttestationStatement, quoted: Attest, known: MeasuredBoot | None
) -> MeasuredBoot:
    # Before the digest is used: that of other PCRs, which anybody can set, may equal a good one.
    if quoted.selection != {"sha256": QUOTED_PCRS}:
        message = "the quote covers other PCRs than 0 to 9 of the SHA-256 bank"
        if not any(quoted.selection.values()):
            message = (
                "the quote covers no PCR; activate the TPM's SHA-256 bank in the firmware's setup"
            )
        return MeasuredBoot(log_state=attestation_pb2.BOOT_LOG_STATE_NOT_QUOTED, message=message)
    quote = statement.quote
    digest = boot_digest(quote, quoted.digest)
    if known is not None and known.digest == digest:
        return known
    if quote.boot_log_error:
        error = "".join(filter(str.isprintable, quote.boot_log_error[:MAX_ERROR_CHARACTERS]))
        state = attestation_pb2.BOOT_LOG_STATE_UNREADABLE
        if quote.is_boot_log_missing:
            state = attestation_pb2.BOOT_LOG_STATE_MISSING
        return MeasuredBoot(log_state=state, message=f'the agent says "{error}"', digest=digest)
    log, values = statement.boot_log, list(quote.pcr_values)
    if len(log) > MAX_BOOT_LOG_BYTES:
        raise StatementRefused("OVERSIZED", f"its boot log is above {MAX_BOOT_LOG_BYTES} bytes")
    if hashlib.sha256(log).digest() != quote.boot_log_digest:
        raise StatementRefused("PARTS_CONTRADICT", "its boot log is not the one that it names")
    has_form = [len(each) for each in values] == [DIGEST_BYTES] * len(QUOTED_PCRS)
    if not has_form or hashlib.sha256(b"".join(values)).digest() != quoted.digest:
        raise StatementRefused("PARTS_CONTRADICT", "its PCR values are not the quoted ones")
    boot = replay(log, values)
    boot.digest = digest
    return boot
