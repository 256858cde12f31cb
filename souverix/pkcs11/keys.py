"""Keys in a PKCS#11 token that sign like the private keys of `cryptography`. Each signature is verified.

What is stored in place of such a key is its reference: the URI on one line, then the public key as PEM. Reading that
needs no PKCS#11 token. All else blocks, and raises `KeyUnavailable`.
"""

from __future__ import annotations

import hashlib
import os
import re
from pathlib import Path
from typing import Any, cast

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from souverix.pkcs11.process import AskPin, process_for
from souverix.pkcs11.uri import KeyUri, is_uri
from souverix.trust.bounded_files import read_bounded
from souverix.trust.errors import KeyUnavailable, KeyUnreadable
from souverix.trust.keys import (
    MAX_KEY_BYTES,
    NamedKey,
    SigningKey,
    TlsKey,
    is_tls_key,
    read_tls_key,
    to_pem,
)

_PUBLIC_KEY = re.compile(rb"-----BEGIN PUBLIC KEY-----.*?-----END PUBLIC KEY-----", re.DOTALL)

_TEST_LABEL = b"souverix test of a key 1\0"


class Pkcs11Key(NamedKey):
    """A key whose public key is known. Each subclass is registered as the private key of its type."""

    #: The arguments of `sign` after the message, for a test.
    _test_scheme: tuple[object, ...] = ()

    def __init__(self, uri: KeyUri, public_key: Any, ask_pin: AskPin | None) -> None:
        self.uri = uri
        self._public_key = public_key
        self._ask_pin = ask_pin
        self.reference = f"{uri}\n".encode() + public_key.public_bytes(
            serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        )

    def public_key(self) -> Any:
        """The public key. It needs no PKCS#11 token."""
        return self._public_key

    def sign(self, data: bytes, *scheme: Any) -> bytes:
        """Returns a verified signature: `cryptography` puts any bytes into a certificate. Raises `KeyUnavailable`."""
        signature = self._signature(data, *scheme)
        try:
            self._public_key.verify(signature, data, *scheme)
        except InvalidSignature:
            raise KeyUnavailable(
                f"{self.uri.name}: the signature is wrong; the PKCS#11 token has another key under this name, or is "
                "faulty"
            ) from None
        return signature

    def check(self) -> None:
        """Makes a signature that means nothing, to learn whether the key can be used."""
        self.sign(_TEST_LABEL + os.urandom(16), *self._test_scheme)

    def _signature(self, data: bytes, *scheme: Any) -> bytes:
        return process_for(self.uri).call(self.uri, "sign", data, self._ask_pin)


@ec.EllipticCurvePrivateKey.register
class _EcdsaKey(Pkcs11Key):
    _test_scheme = (ec.ECDSA(hashes.SHA256()),)

    def _signature(self, data: bytes, *scheme: Any) -> bytes:
        raw = super()._signature(hashlib.new(scheme[0].algorithm.name, data).digest())
        half = len(raw) // 2
        return encode_dss_signature(int.from_bytes(raw[:half]), int.from_bytes(raw[half:]))


@ed25519.Ed25519PrivateKey.register
class _Ed25519Key(Pkcs11Key):
    """Signs the message itself."""


@rsa.RSAPrivateKey.register
class _RsaKey(Pkcs11Key):
    _test_scheme = (padding.PKCS1v15(), hashes.SHA256())


def key_at(uri: KeyUri, public_key: object, ask_pin: AskPin | None = None) -> Pkcs11Key:
    """Returns the key with a known public key. Does not ask the PKCS#11 token."""
    if isinstance(public_key, ec.EllipticCurvePublicKey):
        return _EcdsaKey(uri, public_key, ask_pin)
    if isinstance(public_key, rsa.RSAPublicKey):
        return _RsaKey(uri, public_key, ask_pin)
    return _Ed25519Key(uri, public_key, ask_pin)


def stored_key(name: str) -> bytes:
    """Returns the content of the file that a command is given as a key, or the URI itself. Raises `FilesUnusable`."""
    return os.fsencode(name) if is_uri(name) else read_bounded(Path(name), MAX_KEY_BYTES)


def open_key(reference: bytes, ask_pin: AskPin | None = None) -> Pkcs11Key:
    """Returns the key of a reference. For a URI alone, asks the PKCS#11 token. Also raises `KeyUnreadable`."""
    uri = _uri_in(reference)
    public_key = _public_key_in(reference) or _public_key_in(
        process_for(uri).call(uri, "read", b"", ask_pin)
    )
    return key_at(uri, public_key, ask_pin)


def read_authority_key(
    stored: bytes,
    passphrase: bytes | None = None,
    public_key: object = None,
    ask_pin: AskPin | None = None,
) -> TlsKey:
    """Reads a P-256 key, or its reference. A URI alone needs `public_key`. Never blocks. Raises `KeyUnreadable`."""
    if not is_uri(stored):
        return read_tls_key(stored, passphrase)
    return _authority_key(_uri_in(stored), _public_key_in(stored) or public_key, ask_pin)


def ensure_authority_key(uri: KeyUri, ask_pin: AskPin | None = None) -> TlsKey:
    """Returns the P-256 key at a URI. It is generated there if there is none. Also raises `KeyUnreadable`."""
    pem = process_for(uri).call(uri, "generate", b"secp256r1", ask_pin)
    return _authority_key(uri, _public_key_in(pem), ask_pin)


def ensure_signing_key(uri: KeyUri, ask_pin: AskPin | None = None) -> SigningKey:
    """Returns the Ed25519 key at a URI. It is generated there if there is none. Also raises `KeyUnreadable`."""
    pem = process_for(uri).call(uri, "generate", b"ed25519", ask_pin)
    return as_signing_key(key_at(uri, _public_key_in(pem), ask_pin))


def as_signing_key(key: Pkcs11Key) -> SigningKey:
    """Returns the same key. Raises `KeyUnreadable` unless it is an Ed25519 key."""
    if not isinstance(key.public_key(), ed25519.Ed25519PublicKey):
        raise KeyUnreadable(f"{key.uri.name} is not an Ed25519 key, as a root key must be")
    return cast(SigningKey, key)


def import_key(key: Any, uri: KeyUri, ask_pin: AskPin | None = None) -> Pkcs11Key:
    """Copies a private key to a URI, unless it is there, and tests it there. Never replaces another key."""
    process_for(uri).call(uri, "import", to_pem(key), ask_pin)
    imported = key_at(uri, key.public_key(), ask_pin)
    imported.check()
    return imported


def _authority_key(uri: KeyUri, public_key: object, ask_pin: AskPin | None) -> TlsKey:
    if not is_tls_key(public_key):
        raise KeyUnreadable(f"{uri.name} is not an ECDSA P-256 key, as an authority needs")
    return cast(TlsKey, key_at(uri, public_key, ask_pin))


def _uri_in(reference: bytes) -> KeyUri:
    return KeyUri.parse(reference.partition(b"\n")[0].decode(errors="replace"))


def _public_key_in(text: bytes) -> object:
    block = _PUBLIC_KEY.search(text)
    try:
        return block and serialization.load_pem_public_key(block.group())
    except (ValueError, UnsupportedAlgorithm) as error:
        raise KeyUnreadable("the public key after the PKCS#11 URI cannot be read") from error
