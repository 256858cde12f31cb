"""How a controller authenticates its frames to an agent, through any relay. docs/design/node-protocol.md
describes the formats.

The controller signs the first frame of a stream, the challenge, with the key of its certificate. The hello and the
challenge each contain a new X25519 key. Both sides derive a key from them, for the tags of all later frames.
"""

from __future__ import annotations

import hashlib
import hmac

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

CHALLENGE_TAG = b"souverix.challenge.v1\0"
FRAME_KEY_TAG = b"souverix.frame-key.v1\0"

#: Length of the derived key, and of a frame's tag (HMAC-SHA-256).
KEY_BYTES = 32


def challenge_message(challenge: bytes) -> bytes:
    """Returns the message that the key of a controller's certificate signs for a serialised challenge frame."""
    return CHALLENGE_TAG + challenge


class FrameTags:
    """The tags of the frames that follow a challenge. A tag is valid only at its position in this one stream."""

    __slots__ = ("_count", "_key")

    def __init__(self, own_key: X25519PrivateKey, peer_key: bytes, challenge: bytes) -> None:
        """`challenge` is the serialised frame that was signed. Raises `ValueError` if `peer_key` is no X25519 key."""
        secret = own_key.exchange(X25519PublicKey.from_public_bytes(peer_key))
        context = FRAME_KEY_TAG + hashlib.sha256(challenge).digest()
        self._key = HKDF(hashes.SHA256(), KEY_BYTES, salt=None, info=context).derive(secret)
        self._count = 0

    def next_tag(self, frame: bytes) -> bytes:
        """Returns the tag of the next serialised frame, and counts the frame."""
        self._count += 1
        return hmac.digest(self._key, self._count.to_bytes(8, "big") + frame, "sha256")
