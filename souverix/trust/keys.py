"""Private keys and their PEM form: ECDSA P-256 for TLS and authorities, Ed25519 for signatures of events and files,
X25519 for the encryption of bundles.

TLS has its own type because gRPC's handshake fails with Ed25519 leaves.
"""

from __future__ import annotations

import hashlib

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric.ec import (
    ECDSA,
    SECP256R1,
    EllipticCurvePrivateKey,
    EllipticCurvePublicKey,
    generate_private_key,
)
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from souverix.trust.errors import KeyUnreadable

#: Longest PEM of a private key that is read, in bytes. An encrypted P-256 or Ed25519 key has about 350.
MAX_KEY_BYTES = 16 * 1024

#: Shortest and longest passphrase for the encryption of a key. OpenSSL takes no longer ones.
MIN_PASSPHRASE = 12
MAX_PASSPHRASE = 1023

TlsKey = EllipticCurvePrivateKey
SigningKey = Ed25519PrivateKey
EncryptionKey = X25519PrivateKey


class NamedKey:
    """A private key that stays in a PKCS#11 token. Signing blocks, and raises `KeyUnavailable`."""

    #: What is stored in place of the key: its URI and its public key. It is no secret.
    reference: bytes


def new_tls_key() -> TlsKey:
    """A new key for TLS or for an authority."""
    return generate_private_key(SECP256R1())


def is_tls_key(key: object) -> bool:
    """Whether a public key has the one type for which certificates are issued."""
    return isinstance(key, EllipticCurvePublicKey) and isinstance(key.curve, SECP256R1)


def sign_with_tls_key(key: TlsKey, message: bytes) -> bytes:
    """Signs with the key of a certificate: ECDSA P-256 with SHA-256, DER.

    Every message must begin with its own tag, so that it cannot be mistaken for data that TLS signs with the same key.
    """
    return key.sign(message, ECDSA(hashes.SHA256()))


def is_signed_by_tls_key(key: object, message: bytes, signature: bytes) -> bool:
    """Whether the private key of a certificate's public key made a signature."""
    if not isinstance(key, EllipticCurvePublicKey):
        return False
    try:
        key.verify(signature, message, ECDSA(hashes.SHA256()))
    except (InvalidSignature, ValueError):
        return False
    return True


class Ed25519Verifier:
    """Verifies Ed25519 signatures (RFC 8032) by raw public keys."""

    def verify(self, public_key: bytes, message: bytes, signature: bytes) -> bool:
        """Whether the signature is valid. False if `public_key` is not a key."""
        try:
            Ed25519PublicKey.from_public_bytes(public_key).verify(signature, message)
        except (InvalidSignature, ValueError):
            return False
        return True


def public_key_hash(key: EllipticCurvePublicKey) -> bytes:
    """SHA-256 of a public key (its SubjectPublicKeyInfo in DER), which people compare."""
    spki = key.public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return hashlib.sha256(spki).digest()


def to_pem(key: TlsKey | SigningKey | EncryptionKey, passphrase: bytes | None = None) -> bytes:
    """The key as PKCS #8 PEM. With a passphrase it is encrypted (PBES2: scrypt or PBKDF2, AES-256).

    For a `NamedKey`, it is the reference. Raises `KeyUnreadable` if the passphrase is too short or too long.
    """
    if isinstance(key, NamedKey):
        return key.reference
    if passphrase is not None and not MIN_PASSPHRASE <= len(passphrase) <= MAX_PASSPHRASE:
        raise KeyUnreadable(f"a passphrase has {MIN_PASSPHRASE} to {MAX_PASSPHRASE} characters")
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption()
        if passphrase is None
        else serialization.BestAvailableEncryption(passphrase),
    )


def read_tls_key(pem: bytes, passphrase: bytes | None = None) -> TlsKey:
    """Reads a P-256 key. Raises `KeyUnreadable`."""
    key = _read(pem, passphrase)
    if not isinstance(key, TlsKey) or not isinstance(key.curve, SECP256R1):
        raise KeyUnreadable("the key is not an ECDSA P-256 key, as TLS here needs")
    return key


def read_signing_key(pem: bytes, passphrase: bytes | None = None) -> SigningKey:
    """Reads an Ed25519 key. Raises `KeyUnreadable`."""
    key = _read(pem, passphrase)
    if not isinstance(key, SigningKey):
        raise KeyUnreadable("the key is not an Ed25519 key, as signatures here need")
    return key


def read_encryption_key(pem: bytes) -> EncryptionKey:
    """Reads an X25519 key. It is not encrypted, because a controller reads it at its start. Raises `KeyUnreadable`."""
    key = _read(pem, None)
    if not isinstance(key, EncryptionKey):
        raise KeyUnreadable("the key is not an X25519 key, as bundles need")
    return key


def is_encrypted(pem: bytes) -> bool:
    """Whether a PEM needs a passphrase."""
    return b"ENCRYPTED PRIVATE KEY" in pem[:MAX_KEY_BYTES]


def _read(pem: bytes, passphrase: bytes | None) -> object:
    if len(pem) > MAX_KEY_BYTES:
        raise KeyUnreadable(
            f"a key of {len(pem)} bytes is too large; at most {MAX_KEY_BYTES} are read"
        )
    if pem.startswith(b"pkcs11:"):
        raise KeyUnreadable("this key must be in a file: a PKCS#11 URI is not accepted here")
    try:
        return serialization.load_pem_private_key(pem, password=passphrase)
    except TypeError as error:
        problem = (
            "a passphrase, and none was" if passphrase is None else "no passphrase, and one was"
        )
        raise KeyUnreadable(f"the key needs {problem} given") from error
    except (ValueError, UnsupportedAlgorithm) as error:
        raise KeyUnreadable(
            "the key cannot be read: no PKCS #8 PEM, or another passphrase"
        ) from error
