"""Authenticates a controller's frames to an agent end to end, including through relays.

The controller signs the challenge, its first frame on a stream, with its certificate's key. The hello and the challenge
each carry an ephemeral X25519 key, from which both sides derive the MAC key for all later frames.
docs/design/node-protocol.md describes the formats.
"""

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
    """Builds the message that the controller certificate's key signs for a serialised challenge frame."""
    return CHALLENGE_TAG + challenge


class FrameTags:
    """Computes MAC tags for the frames after a challenge. Each tag is bound to its stream and its position."""

    __slots__ = ("_count", "_key")

    def __init__(self, own_key: X25519PrivateKey, peer_key: bytes, challenge: bytes) -> None:
        """Derives the MAC key for the serialised `challenge` frame. Raises `ValueError` if `peer_key` is invalid."""
        secret = own_key.exchange(X25519PublicKey.from_public_bytes(peer_key))
        context = FRAME_KEY_TAG + hashlib.sha256(challenge).digest()
        self._key = HKDF(hashes.SHA256(), KEY_BYTES, salt=None, info=context).derive(secret)
        self._count = 0

    def next_tag(self, frame: bytes) -> bytes:
        """Returns the tag for the next serialised frame and advances the frame counter."""
        self._count += 1
        return hmac.digest(self._key, self._count.to_bytes(8, "big") + frame, "sha256")
