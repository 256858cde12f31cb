"""Private keys and their PEM encoding.

ECDSA P-256 is used for TLS and CAs, Ed25519 for signing events and files, and X25519 for encrypting bundles. TLS does
not use Ed25519 because gRPC handshakes fail with Ed25519 leaf certificates.
"""

import contextlib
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
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from souverix.inputs.secrets import iter_passphrase_forms
from souverix.inputs.text import InputError, decode_text
from souverix.trust.errors import KeyUnreadable

#: Maximum size of a PEM private key. An encrypted P-256 or Ed25519 key is about 350 bytes.
MAX_KEY_BYTES = 16 * 1024

#: Passphrase length limits. The maximum is imposed by OpenSSL.
MIN_PASSPHRASE = 12
MAX_PASSPHRASE = 1023

TlsKey = EllipticCurvePrivateKey
SigningKey = Ed25519PrivateKey
EncryptionKey = X25519PrivateKey


class NamedKey:
    """A private key that is stored in a PKCS#11 token. Signing blocks and can raise `KeyUnavailable`."""

    #: The key's URI and public key, which are written to disk instead of the private key. Not secret.
    reference: bytes


def new_tls_key() -> TlsKey:
    """Generates a P-256 key for TLS or a CA."""
    return generate_private_key(SECP256R1())


def is_tls_key(key: object) -> bool:
    """Returns whether a public key is ECDSA P-256, the only type that certificates are issued for."""
    return isinstance(key, EllipticCurvePublicKey) and isinstance(key.curve, SECP256R1)


def sign_with_tls_key(key: TlsKey, message: bytes) -> bytes:
    """Signs a message with ECDSA P-256 and SHA-256, and returns the DER signature.

    Every message must start with a domain separation tag, because TLS signs handshakes with the same key.
    """
    return key.sign(message, ECDSA(hashes.SHA256()))


def is_signed_by_tls_key(key: object, message: bytes, signature: bytes) -> bool:
    """Returns whether an ECDSA signature is valid for a certificate's public key."""
    if not isinstance(key, EllipticCurvePublicKey):
        return False
    try:
        key.verify(signature, message, ECDSA(hashes.SHA256()))
    except InvalidSignature, ValueError:
        return False
    return True


class Ed25519Verifier:
    """Verifies Ed25519 signatures (RFC 8032) with raw public keys."""

    def verify(self, public_key: bytes, message: bytes, signature: bytes) -> bool:
        """Returns whether the signature is valid. Returns False for a malformed public key."""
        try:
            Ed25519PublicKey.from_public_bytes(public_key).verify(signature, message)
        except InvalidSignature, ValueError:
            return False
        return True


def public_key_hash(key: PublicKeyTypes) -> bytes:
    """Returns the SHA-256 of a public key's DER SubjectPublicKeyInfo, which users compare to verify the key."""
    spki = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(spki).digest()


def to_pem(key: TlsKey | SigningKey | EncryptionKey, passphrase: bytes | None = None) -> bytes:
    """Encodes a key as PKCS #8 PEM, encrypted if a passphrase is given (PBES2: scrypt or PBKDF2, AES-256).

    For a `NamedKey`, returns its reference instead. Raises `KeyUnreadable` if the passphrase is too short or too long.
    """
    if isinstance(key, NamedKey):
        return key.reference
    if passphrase is not None and not MIN_PASSPHRASE <= len(passphrase) <= MAX_PASSPHRASE:
        raise KeyUnreadable(f"the passphrase must have {MIN_PASSPHRASE} to {MAX_PASSPHRASE} characters")
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption() if passphrase is None else serialization.BestAvailableEncryption(passphrase),
    )


def read_tls_key(pem: bytes, passphrase: bytes | None = None) -> TlsKey:
    """Reads a P-256 key. Raises `KeyUnreadable`."""
    key = _load_private_key(pem, passphrase)
    if not isinstance(key, TlsKey) or not isinstance(key.curve, SECP256R1):
        raise KeyUnreadable("the key is not an ECDSA P-256 key, which is required for TLS")
    return key


def read_signing_key(pem: bytes, passphrase: bytes | None = None) -> SigningKey:
    """Reads an Ed25519 key. Raises `KeyUnreadable`."""
    key = _load_private_key(pem, passphrase)
    if not isinstance(key, SigningKey):
        raise KeyUnreadable("the key is not an Ed25519 key, which is required for signing")
    return key


def read_encryption_key(pem: bytes) -> EncryptionKey:
    """Reads an X25519 key, which is unencrypted so that a controller can start unattended. Raises `KeyUnreadable`."""
    key = _load_private_key(pem, None)
    if not isinstance(key, EncryptionKey):
        raise KeyUnreadable("the key is not an X25519 key, which is required for bundle encryption")
    return key


def is_encrypted(pem: bytes) -> bool:
    """Returns whether a PEM key requires a passphrase."""
    return b"ENCRYPTED PRIVATE KEY" in pem[:MAX_KEY_BYTES]


def match_passphrase(pem: bytes, passphrase: bytes) -> bytes:
    """Returns the form of a passphrase that decrypts a key (see `iter_passphrase_forms`), or else `passphrase`.

    Raises `KeyUnreadable` if no form matches and the passphrase is not UTF-8, which is then the likely cause.
    """
    for form in iter_passphrase_forms(passphrase):
        with contextlib.suppress(ValueError, TypeError, UnsupportedAlgorithm):
            serialization.load_pem_private_key(pem, password=form)
            return form
    try:
        decode_text(passphrase)
    except InputError as error:
        raise KeyUnreadable(f"the passphrase does not open the key, and is {error.cause}") from error
    return passphrase


def _load_private_key(pem: bytes, passphrase: bytes | None) -> object:
    if len(pem) > MAX_KEY_BYTES:
        raise KeyUnreadable(f"the key is too large ({len(pem)} bytes, limit {MAX_KEY_BYTES})")
    if pem.startswith(b"pkcs11:"):
        raise KeyUnreadable("a PKCS#11 URI is not supported for this key; it must be in a file")
    try:
        return serialization.load_pem_private_key(pem, password=passphrase and match_passphrase(pem, passphrase))
    except TypeError as error:
        problem = "encrypted, but no" if passphrase is None else "not encrypted, but a"
        raise KeyUnreadable(f"the key is {problem} passphrase was given") from error
    except (ValueError, UnsupportedAlgorithm) as error:
        raise KeyUnreadable("failed to read the key: invalid PKCS #8 PEM or wrong passphrase") from error
