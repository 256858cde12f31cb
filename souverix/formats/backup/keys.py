"""X25519 backup keys in the age text format (https://age-encryption.org/v1)."""

import pyrage
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

from souverix.inputs.text import InputError, decode_text
from souverix.trust.errors import KeyUnreadable
from souverix.trust.keys import EncryptionKey

_PUBLIC_PREFIX, _PRIVATE_PREFIX = "age", "age-secret-key-"

#: The alphabet and checksum generator of Bech32 (BIP 173), which age uses to encode keys.
_BECH32_ALPHABET = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_GENERATOR = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)

#: Number of 5-bit digits in a 256-bit key and in the checksum.
_KEY_DIGITS, _CHECKSUM_DIGITS = 52, 6


def new_key() -> tuple[bytes, str]:
    """Generates a key pair. Returns the content of the private key file and the encoded public key."""
    key = EncryptionKey.generate()
    return format_key_file(key), format_recipient(key.public_key().public_bytes_raw())


def format_key_file(key: EncryptionKey) -> bytes:
    """Formats a private key as a file for `age --identity`."""
    recipient = format_recipient(key.public_key().public_bytes_raw())
    return f"# public key: {recipient}\n{format_identity(key)}\n".encode()


def read_key(data: bytes) -> EncryptionKey:
    """Parses a file that contains exactly one private key. Raises `KeyUnreadable`."""
    try:
        lines = [line.strip() for line in decode_text(data).splitlines()]
        [identity] = [line for line in lines if line and not line.startswith("#")]
        pyrage.x25519.Identity.from_str(identity)
    except InputError as error:
        raise KeyUnreadable(f"failed to read the key file: {error}") from error
    except (ValueError, pyrage.IdentityError) as error:
        raise KeyUnreadable("the file must contain exactly one key that starts with AGE-SECRET-KEY-1") from error
    return EncryptionKey.from_private_bytes(_decode_bech32(identity))


def format_identity(key: EncryptionKey) -> str:
    """Encodes a private key as an age identity."""
    return _encode_bech32(_PRIVATE_PREFIX, key.private_bytes_raw()).upper()


def format_recipient(public_key: bytes) -> str:
    """Encodes a raw public key as an age recipient."""
    return _encode_bech32(_PUBLIC_PREFIX, public_key)


def parse_recipient(text: str) -> bytes:
    """Decodes an age recipient into a raw public key. Raises `KeyUnreadable` if the key is invalid."""
    invalid_key_error = KeyUnreadable("invalid public key; use the key printed by `souverixctl backup new-key`")
    try:
        pyrage.x25519.Recipient.from_str(text)
    except pyrage.RecipientError as error:
        raise invalid_key_error from error
    public_key = _decode_bech32(text)
    if not is_valid_recipient(public_key):
        raise invalid_key_error
    return public_key


def is_valid_recipient(public_key: bytes) -> bool:
    """Returns whether a raw public key is usable. Low-order points, such as all zeros, yield no shared secret."""
    try:
        EncryptionKey.generate().exchange(X25519PublicKey.from_public_bytes(public_key))
    except ValueError:
        return False
    return True


def _encode_bech32(prefix: str, key: bytes) -> str:
    digits = _to_base32_digits(int.from_bytes(key) << 4, _KEY_DIGITS)
    checksum_input = [*(ord(char) >> 5 for char in prefix), 0, *(ord(char) & 31 for char in prefix), *digits]
    checksum = 1
    for digit in (*checksum_input, *bytes(_CHECKSUM_DIGITS)):
        top_bits, checksum = checksum >> 25, (checksum & 0x1FFFFFF) << 5 ^ digit
        for bit, term in enumerate(_GENERATOR):
            checksum ^= term * (top_bits >> bit & 1)
    digits += _to_base32_digits(checksum ^ 1, _CHECKSUM_DIGITS)
    return f"{prefix}1{''.join(_BECH32_ALPHABET[digit] for digit in digits)}"


def _to_base32_digits(number: int, count: int) -> list[int]:
    return [number >> 5 * place & 31 for place in reversed(range(count))]


def _decode_bech32(text: str) -> bytes:
    """Decodes a Bech32 key that age has already validated."""
    number = 0
    for digit in text.lower()[-_KEY_DIGITS - _CHECKSUM_DIGITS : -_CHECKSUM_DIGITS]:
        number = number << 5 | _BECH32_ALPHABET.index(digit)
    return (number >> 4).to_bytes(32)
