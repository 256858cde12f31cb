"""Builds the agent's response to a controller's challenge."""

from collections.abc import Callable

from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from souverix.agent.v1 import nodelink_pb2
from souverix.node.errors import StateUnavailable
from souverix.node.link.certificates import sign_key_binding
from souverix.node.link.effects import SendProof
from souverix.node.link.signing import run_with_key
from souverix.node.storage.identity import AgentIdentity
from souverix.tpm.errors import TpmError
from souverix.trust.agent_proofs import (
    build_key_binding_message,
    encryption_key_message,
    proof_attachments,
    proof_message,
)
from souverix.trust.files import Credentials
from souverix.trust.secret_messages import endorse_key
from souverix.v1.reconnect_pb2 import EncryptionKey


async def build_proof(
    send: SendProof,
    node: str,
    agent_instance_id: str,
    identity: AgentIdentity,
    secrets_key: Callable[[], bytes | None],
    credentials: Credentials | None,
) -> nodelink_pb2.AgentProof:
    """Returns a proof of possession of the agent key. With `credentials`, it also binds the key to the node
    certificate.

    On a node without a TPM, `secrets_key` returns the public key for encrypting secrets, or None. Raises
    StateUnavailable if TPM signing fails.
    """
    fields = (send.controller, node, identity.source, agent_instance_id)
    key_binding = build_key_binding_message(*fields, identity.public_key, send.nonce)
    message = proof_message(*fields, send.nonce)
    if credentials is not None and credentials.tpm_keys is not None:
        tpm_key = credentials.tpm_keys.secrets.public_key()
        key: bytes | None = tpm_key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
    else:
        key = secrets_key()
    if credentials is None:
        proof = nodelink_pb2.AgentProof(encryption_key=EncryptionKey(public_key=key) if key else None)
    else:
        try:
            proof = await run_with_key(credentials, lambda: _sign_with_certificate(credentials, node, key_binding, key))
        except TpmError as error:
            raise StateUnavailable(str(error)) from error
        message += proof_attachments(proof)
    proof.signature = identity.sign(message)
    return proof


def _sign_with_certificate(
    credentials: Credentials, node: str, key_binding: bytes, secrets_key: bytes | None
) -> nodelink_pb2.AgentProof:
    """Returns the parts of a proof that are signed with the certificate's private key."""
    proof = nodelink_pb2.AgentProof(voucher=sign_key_binding(credentials, key_binding))
    if secrets_key:
        message = encryption_key_message(node, secrets_key)
        proof.encryption_key.CopyFrom(endorse_key(secrets_key, message, credentials))
    return proof
