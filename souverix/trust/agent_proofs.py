"""Builds the messages and hashes that agents sign and controllers verify.

docs/design/node-protocol.md describes the formats.
"""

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

#: Frame kinds that cause writes to the event log, and their fragments. The agent signs these when behind a relay.
SIGNED_KINDS = frozenset({"report", "replay_chunk", "result", "attestation", "leave_request", "fragment"})

#: Maximum reports per batch that a relay stores. Equal to the agent's limit on unacknowledged reports.
MAX_CUSTODY_REPORTS = 64

#: Length of raw Ed25519 public keys (RFC 8032).
PUBLIC_KEY_BYTES = 32

#: Length of attestation register values and of the digests that extend them (SHA-256).
DIGEST_BYTES = 32

#: The software attestation scheme: Ed25519, with a key stored in the agent's state directory.
SOFTWARE_SCHEME = "ed25519"

#: The TPM attestation scheme: a quote whose qualifying data is the SHA-256 of the statement message.
QUOTE_SCHEME = "tpm2-quote"

#: The quoted SHA-256 PCRs, which cover the firmware and GRUB. Higher PCRs change while Linux is running.
QUOTED_PCRS = tuple(range(10))

#: Maximum boot log size, which is half a frame. Most logs are smaller than 100 KiB.
MAX_BOOT_LOG_BYTES = 512 * 1024

#: The configuration digest that an agent attests for a component that it cannot inspect.
NOT_INSPECTED = b"\xff" * DIGEST_BYTES


class Attester(NamedTuple):
    """Identifies the author of an attestation statement: one instance of a node's agent, connected to one
    controller.
    """

    controller: str
    node: str
    source: str
    agent_instance_id: str


def proof_message(controller: str, node: str, source: str, agent_instance_id: str, nonce: bytes) -> bytes:
    """Builds the message that an agent signs to prove possession of the node's key.

    Args:
        controller: The controller ID. Prevents an intermediary from replaying the proof to another controller.
        node: The node ID.
        source: The ID of the agent's state directory.
        agent_instance_id: The ID of the agent process.
        nonce: The controller's challenge.
    """
    return PROOF_TAG + _encode_parts(controller, node, source, agent_instance_id) + nonce


def proof_attachments(proof: nodelink_pb2.AgentProof) -> bytes:
    """Encodes the key binding and encryption key in an agent's proof for signing, so that a relay cannot alter them."""
    binding, key = proof.voucher, proof.encryption_key
    return _encode_parts(binding.certificate, binding.signature, key.public_key, key.signature, *key.certificates)


def build_key_binding_message(
    controller: str, node: str, source: str, agent_instance_id: str, public_key: bytes, nonce: bytes
) -> bytes:
    """Builds the message that binds the agent's `public_key` to the node certificate, whose key signs it.

    The other arguments are the same as for `proof_message`, and restrict the signature to one controller and handshake.
    """
    return KEY_BINDING_TAG + _encode_parts(controller, node, source, agent_instance_id, public_key) + nonce


def encryption_key_message(node: str, public_key: bytes) -> bytes:
    """Builds the message that the node certificate's key signs to endorse the node's secret encryption key."""
    return ENCRYPTION_KEY_TAG + _encode_parts(node, public_key)


def chain_start(node: str, source: str, first_sequence: int) -> bytes:
    """Returns the initial hash chain value h_0 for a replay that starts at report number `first_sequence`."""
    return hashlib.sha256(CHAIN_TAG + _encode_parts(node, source, str(first_sequence))).digest()


def chain_next(previous_hash: bytes, report: bytes) -> bytes:
    """Returns h_n, computed from h_(n-1) and the n-th serialised report."""
    return hashlib.sha256(previous_hash + report).digest()


def replay_end_message(token: bytes, last_sequence: int, remaining_reports: int, chain_hash: bytes) -> bytes:
    """Builds the message that an agent signs after it has resent its buffered reports.

    Args:
        token: The session token.
        last_sequence: The sequence number of the last report sent.
        remaining_reports: The number of reports still in the backlog.
        chain_hash: The final hash chain value.
    """
    return END_TAG + _encode_parts(token, str(last_sequence), str(remaining_reports)) + chain_hash


def custody_message(last_sequence: int, chain_hash: bytes) -> bytes:
    """Builds the message that an agent signs when a relay buffers its reports.

    `last_sequence` is the last report's sequence number. `chain_hash` is the final hash chain value, which also covers
    the node ID, the source ID and the first report's sequence number.
    """
    return CUSTODY_TAG + _encode_parts(str(last_sequence)) + chain_hash


def build_signed_frame_message(token: bytes, number: int, frame: bytes) -> bytes:
    """Builds the message that an agent signs for a frame that is sent through a relay.

    `token` is the session token, and `number` counts the signed frames within the session.
    """
    return SIGNED_FRAME_TAG + _encode_parts(token, str(number)) + frame


def wiped_message(order: str, *, data_wiped: bool) -> bytes:
    """Builds the message that the node certificate's key signs to confirm a wipe. `order` identifies the node."""
    return WIPED_TAG + _encode_parts(order, str(int(data_wiped)))


def statement_message(statement: nodelink_pb2.AttestationStatement, attester: Attester) -> bytes:
    """Builds the message to sign for an attestation statement. It excludes the statement's signature field."""
    time = f"{statement.time.seconds}.{statement.time.nanos}"
    parts: list[str | bytes] = [*attester, statement.scheme]
    parts += [statement.public_key, statement.nonce, time]
    for register in statement.registers:
        parts += [register.name, register.value, str(len(register.events))]
        parts += [event.name for event in register.events]
    if statement.scheme == QUOTE_SCHEME:
        parts.append(_encode_boot_log(statement.quote))
    return STATEMENT_TAG + _encode_parts(*parts)


def boot_digest(quote: nodelink_pb2.TpmQuote, pcr_digest: bytes) -> bytes:
    """Returns a digest that covers the boot log (or its absence) and the quoted PCR values."""
    return hashlib.sha256(_encode_boot_log(quote) + pcr_digest).digest()


def _encode_boot_log(quote: nodelink_pb2.TpmQuote) -> bytes:
    return _encode_parts(quote.boot_log_digest, quote.boot_log_error, str(int(quote.is_boot_log_missing)))


def extend_register(digests: Iterable[bytes]) -> bytes:
    """Computes a register value by extending it with each digest in order, like a TPM PCR."""
    value = bytes(DIGEST_BYTES)
    for digest in digests:
        value = hashlib.sha256(value + digest).digest()
    return value


def _encode_parts(*values: str | bytes) -> bytes:
    """Concatenates values with length prefixes, so that the encoding is unambiguous."""
    encoded_values = (value.encode() if isinstance(value, str) else value for value in values)
    return b"".join(len(part).to_bytes(4, "big") + part for part in encoded_values)
