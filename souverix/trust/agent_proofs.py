"""The messages that agents sign, and the hashes in them, for agents and controllers.

docs/design/node-protocol.md describes the formats, and docs/design/node-protocol.md that of
attestation statements.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from souverix.agent.v1 import nodelink_pb2

PROOF_TAG = b"souverix.proof.v1\0"
KEY_BINDING_TAG = b"souverix.voucher.v1\0"
CHAIN_TAG = b"souverix.replay.v1\0"
END_TAG = b"souverix.replay-end.v1\0"
CUSTODY_TAG = b"souverix.custody.v1\0"
SIGNED_FRAME_TAG = b"souverix.said.v2\0"
WIPED_TAG = b"souverix.wiped.v1\0"
STATEMENT_TAG = b"souverix.attestation.v1\0"
ENCRYPTION_KEY_TAG = b"souverix.encryption-key.v1\0"

#: Kinds of frames that take effect in the log, or are parts of such. Behind a relay, the agent signs them.
SIGNED_KINDS = frozenset(
    {"report", "replay_chunk", "result", "attestation", "leave_request", "fragment"}
)

#: Most reports in a batch that a relay stores: as many as an agent sends without an acknowledgement.
MAX_CUSTODY_REPORTS = 64

#: Length of raw Ed25519 public keys (RFC 8032).
PUBLIC_KEY_BYTES = 32

#: Length of the registers of an attestation statement, and of the digests that extend them (SHA-256).
DIGEST_BYTES = 32

#: The signature scheme of attestation statements: Ed25519, with a key in the agent's state directory.
SOFTWARE_SCHEME = "ed25519"

#: The scheme of statements that a TPM signs: a quote, with the SHA-256 of the same message as qualifying data.
QUOTE_SCHEME = "tpm2-quote"

#: The PCRs of a quote, in the SHA-256 bank: those of the firmware and of GRUB. Higher ones change while Linux runs.
QUOTED_PCRS = tuple(range(10))

#: Largest boot log: half a frame. Most have less than 100 KiB.
MAX_BOOT_LOG_BYTES = 512 * 1024

#: The digest that an agent attests for the configuration of a component that it cannot inspect.
NOT_INSPECTED = b"\xff" * DIGEST_BYTES


class Attester(NamedTuple):
    """The author of an attestation statement: the agent of a node, in one run, connected to one controller."""

    controller: str
    node: str
    source: str
    run: str


def proof_message(controller: str, node: str, source: str, run: str, nonce: bytes) -> bytes:
    """Returns the message that an agent signs to prove that it holds the node's key.

    It names the controller, so that nobody in between can use the proof at another controller.
    """
    return PROOF_TAG + _parts(controller, node, source, run) + nonce


def proof_attachments(proof: nodelink_pb2.AgentProof) -> bytes:
    """Returns what an agent that asks for seals appends to the proof message, so that no relay can change it."""
    binding, key = proof.voucher, proof.encryption_key
    return _parts(
        binding.certificate, binding.signature, key.public_key, key.signature, *key.certificates
    )


def key_binding_message(
    controller: str, node: str, source: str, run: str, public_key: bytes, nonce: bytes
) -> bytes:
    """Returns the message that the key of the node's certificate signs to bind the agent's key to the certificate.

    The signature is valid only for this controller and this handshake.
    """
    return KEY_BINDING_TAG + _parts(controller, node, source, run, public_key) + nonce


def encryption_key_message(node: str, public_key: bytes) -> bytes:
    """Returns the message that the key of the node's certificate signs to confirm the node's key for secret values."""
    return ENCRYPTION_KEY_TAG + _parts(node, public_key)


def chain_start(node: str, source: str, first: int) -> bytes:
    """Returns h_0 of a replay that begins with the report numbered `first`."""
    return hashlib.sha256(CHAIN_TAG + _parts(node, source, str(first))).digest()


def chain_next(head: bytes, report: bytes) -> bytes:
    """Returns h_n, computed from h_(n-1) and the n-th serialised report."""
    return hashlib.sha256(head + report).digest()


def end_message(token: bytes, last: int, remaining: int, head: bytes) -> bytes:
    """Returns the message that an agent signs to end a replay: token, last report, rest, end of the hash chain."""
    return END_TAG + _parts(token, str(last), str(remaining)) + head


def custody_message(last: int, head: bytes) -> bytes:
    """Returns the message that an agent signs when a relay stores its reports: the last one's number and the end of the
    hash chain, which begins with node, source and first number.
    """
    return CUSTODY_TAG + _parts(str(last)) + head


def signed_frame_message(token: bytes, number: int, frame: bytes) -> bytes:
    """Returns the message that an agent signs for a frame sent through a relay: session token, number of the signed
    frame in this session, and the serialised frame.
    """
    return SIGNED_FRAME_TAG + _parts(token, str(number)) + frame


def wiped_message(order: str, *, data_wiped: bool) -> bytes:
    """Returns the message that the key of the node's certificate signs to confirm a wipe. The order names the node."""
    return WIPED_TAG + _parts(order, str(int(data_wiped)))


def statement_message(statement: nodelink_pb2.AttestationStatement, attester: Attester) -> bytes:
    """Returns the message that is signed for an attestation statement, whose signature is not part of it."""
    time = f"{statement.time.seconds}.{statement.time.nanos}"
    parts: list[str | bytes] = [*attester, statement.scheme]
    parts += [statement.public_key, statement.nonce, time]
    for register in statement.registers:
        parts += [register.name, register.value, str(len(register.events))]
        parts += [event.name for event in register.events]
    if statement.scheme == QUOTE_SCHEME:
        parts.append(_boot_log_parts(statement.quote))
    return STATEMENT_TAG + _parts(*parts)


def boot_digest(quote: nodelink_pb2.TpmQuote, pcr_digest: bytes) -> bytes:
    """Returns what identifies a boot log, or its absence, together with the quoted PCR values."""
    return hashlib.sha256(_boot_log_parts(quote) + pcr_digest).digest()


def _boot_log_parts(quote: nodelink_pb2.TpmQuote) -> bytes:
    return _parts(quote.boot_log_digest, quote.boot_log_error, str(int(quote.is_boot_log_missing)))


def extended(digests: Iterable[bytes]) -> bytes:
    """Returns the value of a register that was extended by these digests, in order, like a PCR of a TPM."""
    value = bytes(DIGEST_BYTES)
    for digest in digests:
        value = hashlib.sha256(value + digest).digest()
    return value


def _parts(*values: str | bytes) -> bytes:
    """Each value with its length in front, so that there is only one way to read them."""
    raw = (value.encode() if isinstance(value, str) else value for value in values)
    return b"".join(len(each).to_bytes(4, "big") + each for each in raw)
