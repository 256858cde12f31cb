"""Signing keys of simulated controllers: HMAC instead of Ed25519, so that millions of signatures are fast."""

import hashlib
import hmac
from functools import cache

from federation.events.chain import compute_key_id


class KeyedHashSigner:
    """A controller's HMAC key, which also serves as its public key."""

    def __init__(self, name: str) -> None:
        self.public_key = hashlib.sha256(name.encode()).digest()
        self._key_id = compute_key_id(self.public_key)

    @property
    def key_id(self) -> str:
        """Returns the id of the key."""
        return self._key_id

    def sign(self, message: bytes) -> bytes:
        """Signs a message."""
        return hmac.digest(self.public_key, message, "sha256")


class KeyedHashVerifier:
    """Verifies signatures of `KeyedHashSigner`."""

    def verify(self, public_key: bytes, message: bytes, signature: bytes) -> bool:
        """Returns whether a signature is valid."""
        return hmac.digest(public_key, message, "sha256") == signature


VERIFIER = KeyedHashVerifier()


@cache
def signer_of(name: str) -> KeyedHashSigner:
    """Returns the key of a controller. It is the same in every simulation."""
    return KeyedHashSigner(name)


ROOT = signer_of("root")
