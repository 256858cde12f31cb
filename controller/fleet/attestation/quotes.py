"""Verifies challenge responses. A node that is bound to a TPM must respond with a quote signed by its
attestation key.
"""

import hashlib
from typing import Final

from controller.fleet.attestation.bindings import read_active_binding
from controller.fleet.attestation.challenges import Challenge
from controller.fleet.attestation.counters import LastCounters
from controller.fleet.attestation.record import Submission
from controller.fleet.attestation.statement import (
    StatementRejected,
    extract_measurements,
    validate_statement,
    verify_statement,
)
from controller.fleet.state_view import StateView
from federation.events.aspects import ATTESTATION
from federation.events.chain import Verifier
from souverix.agent.v1.nodelink_pb2 import AttestationStatement
from souverix.tpm.boot_log import replay
from souverix.tpm.structures import QUOTE, Attest, Public, StructureError, verify_attest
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

#: Maximum recorded length of an agent's error message. Enough for a path and a cause.
MAX_ERROR_CHARACTERS: Final = 400


def read_known_boot(state_view: StateView, domain: str, node: str) -> MeasuredBoot | None:
    """Returns the recorded result of replaying a node's boot log, or None."""
    attestation = ATTESTATION.read(state_view, domain, f"nodes/{node}")
    return attestation.tpm.boot if attestation is not None and attestation.tpm.boot.digest else None


def verify_challenge_response(
    state_view: StateView,
    domain: str,
    challenge: Challenge,
    statement: AttestationStatement,
    verifier: Verifier,
    last_counters: LastCounters,
) -> Submission:
    """Verifies the response to a challenge and returns it as a submission for appraisal.

    Args:
        state_view: The replicated state.
        domain: The node's domain.
        challenge: The challenge being answered.
        statement: The node's response.
        verifier: Verifies the signature if the node is not bound to a TPM.
        last_counters: The TPM counter cache, which is updated from the quote.

    Raises:
        StatementRejected: If the statement is malformed or not correctly signed.
    """
    attester = challenge.attester
    binding = read_active_binding(state_view, domain, attester.node)
    if binding is None:
        measurements = verify_statement(statement, attester, verifier)
        return Submission(attester.node, domain, measurements, challenge.trigger_ms)
    verified_quote = _verify_quote(statement, attester, binding.attestation_key)
    reset_count, restart_count, clock_ms = verified_quote.counters
    tpm = TpmAttestation(
        counters=TpmCounters(reset_count=reset_count, restart_count=restart_count, clock_ms=clock_ms),
        boot=_evaluate_boot(statement, verified_quote, challenge.known_boot),
    )
    previous_counters = last_counters.exchange(statement.public_key, tpm.counters)
    measurements = extract_measurements(statement, attester, tpm)
    return Submission(attester.node, domain, measurements, challenge.trigger_ms, previous_counters)


def _verify_quote(statement: AttestationStatement, attester: Attester, key: bytes) -> Attest:
    validate_statement(statement)
    if statement.scheme != QUOTE_SCHEME:
        raise StatementRejected(
            "QUOTE_REQUIRED", "the node is bound to a TPM, but the statement was signed with a software key"
        )
    if statement.public_key != hashlib.sha256(key).digest():
        raise StatementRejected("KEY_NOT_BOUND", "the quote was not signed with the node's attestation key")
    try:
        verified_quote = verify_attest(Public.parse(key), statement.quote.attest, statement.signature)
    except StructureError as error:
        raise StatementRejected("BAD_SIGNATURE", str(error)) from error
    digest = hashlib.sha256(statement_message(statement, attester)).digest()
    if verified_quote.type != QUOTE or verified_quote.extra_data != digest:
        raise StatementRejected("BAD_SIGNATURE", "the TPM quote does not cover this statement and challenge")
    return verified_quote


def _evaluate_boot(
    statement: AttestationStatement, verified_quote: Attest, previous_boot: MeasuredBoot | None
) -> MeasuredBoot:
    """Checks the boot log against the quoted PCRs, reusing `previous_boot` if the boot is unchanged."""
    # Check the PCR selection before trusting the digest. Anyone can set other PCRs so that they produce a known-good
    # digest.
    if verified_quote.selection != {"sha256": QUOTED_PCRS}:
        message = "the quote must cover exactly PCRs 0 to 9 of the SHA-256 bank"
        if not any(verified_quote.selection.values()):
            message = "the quote covers no PCRs; enable the TPM's SHA-256 bank in the firmware setup"
        return MeasuredBoot(log_state=attestation_pb2.BOOT_LOG_STATE_NOT_QUOTED, message=message)
    quote = statement.quote
    digest = boot_digest(quote, verified_quote.digest)
    if previous_boot is not None and previous_boot.digest == digest:
        return previous_boot
    if quote.boot_log_error:
        error = "".join(filter(str.isprintable, quote.boot_log_error[:MAX_ERROR_CHARACTERS]))
        state = attestation_pb2.BOOT_LOG_STATE_UNREADABLE
        if quote.is_boot_log_missing:
            state = attestation_pb2.BOOT_LOG_STATE_MISSING
        return MeasuredBoot(log_state=state, message=f'the agent reported "{error}"', digest=digest)
    log, values = statement.boot_log, list(quote.pcr_values)
    if len(log) > MAX_BOOT_LOG_BYTES:
        raise StatementRejected("OVERSIZED", f"the boot log exceeds {MAX_BOOT_LOG_BYTES} bytes")
    if hashlib.sha256(log).digest() != quote.boot_log_digest:
        raise StatementRejected("PARTS_CONTRADICT", "the boot log does not match its digest in the statement")
    is_well_formed = [len(value) for value in values] == [DIGEST_BYTES] * len(QUOTED_PCRS)
    if not is_well_formed or hashlib.sha256(b"".join(values)).digest() != verified_quote.digest:
        raise StatementRejected("PARTS_CONTRADICT", "the PCR values do not match the quote")
    boot = replay(log, values)
    boot.digest = digest
    return boot
