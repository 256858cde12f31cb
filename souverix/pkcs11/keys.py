"""PKCS#11 keys that implement the signing interface of `cryptography` private keys. Every signature is verified.

On disk, such a key is stored as a reference: its URI on the first line, followed by the PEM public key. Reading a
reference does not access the token. All other operations block and can raise `KeyUnavailable`.
"""

import hashlib
import os
import re
from pathlib import Path
from typing import Any, cast

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from souverix.pkcs11.process import AskPin, get_token_process
from souverix.pkcs11.uri import KeyUri, is_uri
from souverix.trust.bounded_files import read_bounded
from souverix.trust.errors import KeyUnavailable, KeyUnreadable
from souverix.trust.keys import MAX_KEY_BYTES, NamedKey, SigningKey, TlsKey, is_tls_key, read_tls_key, to_pem

_PUBLIC_KEY = re.compile(rb"-----BEGIN PUBLIC KEY-----.*?-----END PUBLIC KEY-----", re.DOTALL)

_TEST_LABEL = b"souverix test of a key 1\0"


class Pkcs11Key(NamedKey):
    """A PKCS#11 key with a known public key. Each subclass is registered as a `cryptography` private key type."""

    #: The algorithm arguments that `check` passes to `sign`.
    _test_scheme: tuple[object, ...] = ()

    def __init__(self, uri: KeyUri, public_key: Any, ask_pin: AskPin | None) -> None:
        self.uri = uri
        self._public_key = public_key
        self._ask_pin = ask_pin
        self.reference = f"{uri}\n".encode() + public_key.public_bytes(
            serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        )

    def public_key(self) -> Any:
        """Returns the public key without accessing the token."""
        return self._public_key

    def sign(self, data: bytes, *scheme: Any) -> bytes:
        """Signs `data` and verifies the signature. Raises `KeyUnavailable`.

        Verification is needed because `cryptography` would embed an invalid signature in a certificate unchecked.
        """
        signature = self._signature(data, *scheme)
        try:
            self._public_key.verify(signature, data, *scheme)
        except InvalidSignature:
            raise KeyUnavailable(
                f"{self.uri.name}: the PKCS#11 token returned an invalid signature; the token is "
                "faulty or stores a different key under this name"
            ) from None
        return signature

    def check(self) -> None:
        """Signs random test data to check that the key is usable."""
        self.sign(_TEST_LABEL + os.urandom(16), *self._test_scheme)

    def _signature(self, data: bytes, *scheme: Any) -> bytes:
        return get_token_process(self.uri).call(self.uri, "sign", data, self._ask_pin)


@ec.EllipticCurvePrivateKey.register
class _EcdsaKey(Pkcs11Key):
    _test_scheme = (ec.ECDSA(hashes.SHA256()),)

    def _signature(self, data: bytes, *scheme: Any) -> bytes:
        raw_signature = super()._signature(hashlib.new(scheme[0].algorithm.name, data).digest())
        half_length = len(raw_signature) // 2
        return encode_dss_signature(
            int.from_bytes(raw_signature[:half_length]), int.from_bytes(raw_signature[half_length:])
        )


@ed25519.Ed25519PrivateKey.register
class _Ed25519Key(Pkcs11Key):
    """An Ed25519 key, which signs the message directly instead of its hash."""


@rsa.RSAPrivateKey.register
class _RsaKey(Pkcs11Key):
    _test_scheme = (padding.PKCS1v15(), hashes.SHA256())


def key_from_uri(uri: KeyUri, public_key: object, ask_pin: AskPin | None = None) -> Pkcs11Key:
    """Creates a key object from a URI and a known public key, without accessing the token."""
    if isinstance(public_key, ec.EllipticCurvePublicKey):
        return _EcdsaKey(uri, public_key, ask_pin)
    if isinstance(public_key, rsa.RSAPublicKey):
        return _RsaKey(uri, public_key, ask_pin)
    return _Ed25519Key(uri, public_key, ask_pin)


def read_key_argument(name: str) -> bytes:
    """Returns the contents of a key file, or the argument itself if it is a PKCS#11 URI. Raises `FilesUnusable`."""
    return os.fsencode(name) if is_uri(name) else read_bounded(Path(name), MAX_KEY_BYTES)


def open_key(reference: bytes, ask_pin: AskPin | None = None) -> Pkcs11Key:
    """Opens a key reference. For a bare URI, reads the public key from the token. Also raises `KeyUnreadable`."""
    uri = _parse_reference_uri(reference)
    public_key = _parse_public_key(reference) or _parse_public_key(
        get_token_process(uri).call(uri, "read", b"", ask_pin)
    )
    return key_from_uri(uri, public_key, ask_pin)


def read_ca_key(
    key_data: bytes, passphrase: bytes | None = None, public_key: object = None, ask_pin: AskPin | None = None
) -> TlsKey:
    """Parses a P-256 CA key or a reference to one, without blocking. Raises `KeyUnreadable`.

    Args:
        key_data: A PEM private key, a key reference or a bare PKCS#11 URI.
        passphrase: The passphrase for an encrypted PEM key.
        public_key: The public key. Required for a bare URI.
        ask_pin: Prompts for the PIN if the URI has no pin-source.
    """
    if not is_uri(key_data):
        return read_tls_key(key_data, passphrase)
    return _make_ca_key(_parse_reference_uri(key_data), _parse_public_key(key_data) or public_key, ask_pin)


def ensure_ca_key(uri: KeyUri, ask_pin: AskPin | None = None) -> TlsKey:
    """Returns the P-256 key at a URI, generating it if it does not exist. Also raises `KeyUnreadable`."""
    pem = get_token_process(uri).call(uri, "generate", b"secp256r1", ask_pin)
    return _make_ca_key(uri, _parse_public_key(pem), ask_pin)


def ensure_signing_key(uri: KeyUri, ask_pin: AskPin | None = None) -> SigningKey:
    """Returns the Ed25519 key at a URI, generating it if it does not exist. Also raises `KeyUnreadable`."""
    pem = get_token_process(uri).call(uri, "generate", b"ed25519", ask_pin)
    return as_signing_key(key_from_uri(uri, _parse_public_key(pem), ask_pin))


def as_signing_key(key: Pkcs11Key) -> SigningKey:
    """Casts a key to `SigningKey`. Raises `KeyUnreadable` unless it is an Ed25519 key."""
    if not isinstance(key.public_key(), ed25519.Ed25519PublicKey):
        raise KeyUnreadable(f"{key.uri.name} is not an Ed25519 key, which is required for a root key")
    return cast(SigningKey, key)


def import_key(key: Any, uri: KeyUri, ask_pin: AskPin | None = None) -> Pkcs11Key:
    """Imports a private key into a token and tests it. An existing key at the URI is never overwritten."""
    get_token_process(uri).call(uri, "import", to_pem(key), ask_pin)
    imported_key = key_from_uri(uri, key.public_key(), ask_pin)
    imported_key.check()
    return imported_key


def _make_ca_key(uri: KeyUri, public_key: object, ask_pin: AskPin | None) -> TlsKey:
    if not is_tls_key(public_key):
        raise KeyUnreadable(f"{uri.name} is not an ECDSA P-256 key, which is required for a CA")
    return cast(TlsKey, key_from_uri(uri, public_key, ask_pin))


def _parse_reference_uri(reference: bytes) -> KeyUri:
    return KeyUri.parse(reference.partition(b"\n")[0].decode(errors="replace"))


def _parse_public_key(text: bytes) -> object:
    pem_match = _PUBLIC_KEY.search(text)
    try:
        return pem_match and serialization.load_pem_public_key(pem_match.group())
    except (ValueError, UnsupportedAlgorithm) as error:
        raise KeyUnreadable("failed to parse the public key that follows the PKCS#11 URI") from error
