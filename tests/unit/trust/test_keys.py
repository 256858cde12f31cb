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


def test_a_key_reads_back_and_only_with_its_passphrase() -> None:
    key = new_tls_key()
    pem = to_pem(key, PASSPHRASE)
    assert is_encrypted(pem)
    assert b"PRIVATE KEY" in pem
    assert read_tls_key(pem, PASSPHRASE).private_numbers() == key.private_numbers()
    for wrong in (b"another passphrase", None):
        with pytest.raises(KeyUnreadable):
            read_tls_key(pem, wrong)


def test_a_key_in_clear_takes_no_passphrase() -> None:
    pem = to_pem(SigningKey.generate())
    assert not is_encrypted(pem)
    assert read_signing_key(pem)
    with pytest.raises(KeyUnreadable, match="not encrypted, but a passphrase was given"):
        read_signing_key(pem, PASSPHRASE)


def test_one_kind_of_key_is_not_taken_for_the_other() -> None:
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


def test_a_short_passphrase_protects_nothing() -> None:
    with pytest.raises(KeyUnreadable, match="12 to 1023"):
        to_pem(new_tls_key(), b"short")


@pytest.mark.parametrize("data", [b"", b"not a key", b"x" * (MAX_KEY_BYTES + 1)])
def test_what_is_no_key_is_refused(data: bytes) -> None:
    with pytest.raises(KeyUnreadable):
        read_tls_key(data)


def test_a_signature_is_good_for_its_message_and_key_only() -> None:
    key, verifier = SigningKey.generate(), Ed25519Verifier()
    signature, public = key.sign(b"message"), key.public_key().public_bytes_raw()
    assert verifier.verify(public, b"message", signature)
    assert not verifier.verify(public, b"other", signature)
    assert not verifier.verify(public, b"message", b"short")
    other = SigningKey.generate().public_key().public_bytes_raw()
    for wrong in (other, b"", b"short", bytes(33)):
        assert not verifier.verify(wrong, b"message", signature)
