"""The keys of backups: X25519, written as age writes them (https://age-encryption.org/v1)."""

from __future__ import annotations

import pyrage
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

from souverix.trust.errors import KeyUnreadable
from souverix.trust.keys import EncryptionKey

_PUBLIC, _PRIVATE = "age", "age-secret-key-"

#: Bech32 (BIP 173), the text form of age's keys: its digits, and the generator of its checksum.
_DIGITS = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_GENERATOR = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)

#: Digits of 5 bits for a key of 256 bits, and for the checksum.
_KEY_DIGITS, _CHECKSUM_DIGITS = 52, 6


def new_key() -> tuple[bytes, str]:
    """Makes a key. Returns the content of its file, and its public key as text."""
    key = EncryptionKey.generate()
    return key_file(key), format_recipient(key.public_key().public_bytes_raw())


def key_file(key: EncryptionKey) -> bytes:
    """Returns a private key as a file for `age --identity`."""
    recipient = format_recipient(key.public_key().public_bytes_raw())
    return f"# public key: {recipient}\n{identity_of(key)}\n".encode()


def read_key(data: bytes) -> EncryptionKey:
    """Reads a file with one private key. Raises `KeyUnreadable`."""
    lines = [line.strip() for line in data.decode(errors="replace").splitlines()]
    try:
        [identity] = [line for line in lines if line and not line.startswith("#")]
        pyrage.x25519.Identity.from_str(identity)
    except (ValueError, pyrage.IdentityError) as error:
        raise KeyUnreadable(
            "the file must have one key that begins with AGE-SECRET-KEY-1"
        ) from error
    return EncryptionKey.from_private_bytes(_decode(identity))


def identity_of(key: EncryptionKey) -> str:
    """Returns a private key as text."""
    return _encode(_PRIVATE, key.private_bytes_raw()).upper()


def format_recipient(public_key: bytes) -> str:
    """Returns a raw public key as text."""
    return _encode(_PUBLIC, public_key)


def parse_recipient(text: str) -> bytes:
    """Returns the raw form of a public key for which backups can be encrypted. Raises `KeyUnreadable`."""
    refusal = KeyUnreadable("no public key: take the one that `souverixctl backup new-key` prints")
    try:
        pyrage.x25519.Recipient.from_str(text)
    except pyrage.RecipientError as error:
        raise refusal from error
    public_key = _decode(text)
    if not is_recipient(public_key):
        raise refusal
    return public_key


def is_recipient(public_key: bytes) -> bool:
    """Tells whether a backup can be encrypted for a raw key. For some, such as all zeros, X25519 gives no secret."""
    try:
        EncryptionKey.generate().exchange(X25519PublicKey.from_public_bytes(public_key))
    except ValueError:
        return False
    return True


def _encode(prefix: str, key: bytes) -> str:
    digits = _digits_of(int.from_bytes(key) << 4, _KEY_DIGITS)
    checked = [*(ord(c) >> 5 for c in prefix), 0, *(ord(c) & 31 for c in prefix), *digits]
    checksum = 1
    for digit in (*checked, *bytes(_CHECKSUM_DIGITS)):
        top, checksum = checksum >> 25, (checksum & 0x1FFFFFF) << 5 ^ digit
        for bit, term in enumerate(_GENERATOR):
            checksum ^= term * (top >> bit & 1)
    digits += _digits_of(checksum ^ 1, _CHECKSUM_DIGITS)
    return f"{prefix}1{''.join(_DIGITS[digit] for digit in digits)}"


def _digits_of(number: int, count: int) -> list[int]:
    return [number >> 5 * place & 31 for place in reversed(range(count))]


def _decode(text: str) -> bytes:
    """Returns the key in a text that age has accepted."""
    number = 0
    for digit in text.lower()[-_KEY_DIGITS - _CHECKSUM_DIGITS : -_CHECKSUM_DIGITS]:
        number = number << 5 | _DIGITS.index(digit)
    return (number >> 4).to_bytes(32)
