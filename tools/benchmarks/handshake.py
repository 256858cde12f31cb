"""The handshake of a simulated node. All nodes use the same key, because only its verification costs time."""

from __future__ import annotations

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import proof_message

_KEY = Ed25519PrivateKey.generate()
_PUBLIC = _KEY.public_key().public_bytes_raw()
_RUN = "benchmark"


def handshake(node: str) -> nodelink_pb2.ConnectRequest:
    """Returns the first frame."""
    hello = nodelink_pb2.AgentHello(node=node, source=_source(node), public_key=_PUBLIC, run=_RUN)
    return nodelink_pb2.ConnectRequest(hello=hello)


def answer(node: str, frame: nodelink_pb2.ConnectResponse) -> nodelink_pb2.ConnectRequest | None:
    """Returns the answer to a challenge, or None once the node is accepted. Raises `RuntimeError` if it is refused."""
    if frame.HasField("goodbye"):
        raise RuntimeError(f"{node} was sent away: {frame.goodbye.message}")
    if not frame.HasField("challenge"):
        return None
    message = proof_message(
        frame.fence.controller, node, _source(node), _RUN, frame.challenge.nonce
    )
    proof = nodelink_pb2.AgentProof(signature=_KEY.sign(message))
    return nodelink_pb2.ConnectRequest(proof=proof)


def _source(node: str) -> str:
    return f"source-{node}"
