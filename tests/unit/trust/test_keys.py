import pytest

from souverix.trust.errors import KeyUnreadable
from souverix.trust.keys import (
    MAX_KEY_BYTES,
    Ed25519Verifier,
    EncryptionKey,
    SigningKey,
    is_encrypted,
    is_tls_key,
    new_tls_key,
    read_encryption_key,
    read_signing_key,
    read_tls_key,
    to_pem,
)

PASSPHRASE = b"correct horse battery"


def test_encrypted_key_loads_only_with_its_passphrase() -> None:
    key = new_tls_key()
    pem = to_pem(key, PASSPHRASE)
    assert is_encrypted(pem)
    assert b"PRIVATE KEY" in pem
    assert read_tls_key(pem, PASSPHRASE).private_numbers() == key.private_numbers()
    for wrong in (b"another passphrase", None):
        with pytest.raises(KeyUnreadable):
            read_tls_key(pem, wrong)


def test_unencrypted_key_rejects_a_passphrase() -> None:
    pem = to_pem(SigningKey.generate())
    assert not is_encrypted(pem)
    assert read_signing_key(pem)
    with pytest.raises(KeyUnreadable, match="not encrypted, but a passphrase was given"):
        read_signing_key(pem, PASSPHRASE)


def test_key_types_are_not_interchangeable() -> None:
    with pytest.raises(KeyUnreadable, match="not an ECDSA P-256"):
        read_tls_key(to_pem(SigningKey.generate()))
    with pytest.raises(KeyUnreadable, match="not an Ed25519"):
        read_signing_key(to_pem(new_tls_key()))
    with pytest.raises(KeyUnreadable, match="not an X25519"):
        read_encryption_key(to_pem(SigningKey.generate()))
    encryption_key = EncryptionKey.generate()
    again = read_encryption_key(to_pem(encryption_key))
    assert again.private_bytes_raw() == encryption_key.private_bytes_raw()
    assert is_tls_key(new_tls_key().public_key())
    assert not is_tls_key(SigningKey.generate().public_key())


def test_short_passphrase_is_rejected() -> None:
    with pytest.raises(KeyUnreadable, match="12 to 1023"):
        to_pem(new_tls_key(), b"short")


@pytest.mark.parametrize("data", [b"", b"not a key", b"x" * (MAX_KEY_BYTES + 1)])
def test_invalid_key_is_rejected(data: bytes) -> None:
    with pytest.raises(KeyUnreadable):
        read_tls_key(data)


def test_signature_is_valid_only_for_its_message_and_key() -> None:
    key, verifier = SigningKey.generate(), Ed25519Verifier()
    signature, public = key.sign(b"message"), key.public_key().public_bytes_raw()
    assert verifier.verify(public, b"message", signature)
    assert not verifier.verify(public, b"other", signature)
    assert not verifier.verify(public, b"message", b"short")
    other = SigningKey.generate().public_key().public_bytes_raw()
    for wrong in (other, b"", b"short", bytes(33)):
        assert not verifier.verify(wrong, b"message", signature)
