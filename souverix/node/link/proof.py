"""The agent's answer to a controller's challenge."""

from __future__ import annotations

from souverix.agent.v1 import nodelink_pb2
from souverix.node.link.certificates import sign_key_binding
from souverix.node.link.effects import SendProof
from souverix.node.storage.identity import Identity
from souverix.trust.agent_proofs import key_binding_message, proof_attachments, proof_message
from souverix.trust.files import Credentials
from souverix.v1.reconnect_pb2 import EncryptionKey


def prove(
    send: SendProof,
    node: str,
    run: str,
    identity: Identity,
    encryption_key: EncryptionKey | None,
    credentials: Credentials | None,
) -> nodelink_pb2.AgentProof:
    """Returns the proof of the agent's key. With `credentials`, it binds the key to the node's certificate."""
    fields = (send.controller, node, identity.source, run)
    key_binding = key_binding_message(*fields, identity.public_key, send.nonce)
    message = proof_message(*fields, send.nonce)
    proof = nodelink_pb2.AgentProof(encryption_key=encryption_key)
    if credentials is not None:
        proof.voucher.CopyFrom(sign_key_binding(credentials, key_binding))
        message += proof_attachments(proof)
    proof.signature = identity.sign(message)
    return proof
