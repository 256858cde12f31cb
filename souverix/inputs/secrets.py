"""Extracts a secret from the content of a file. A byte order mark and the final line end are never part of it."""

from codecs import BOM_UTF8
from collections.abc import Iterator
from typing import IO

from souverix.inputs.text import decode_text

#: Maximum number of bytes read for a passphrase, password or PIN.
_MAX_LINE_BYTES = 16 * 1024


def decode_secret(data: bytes) -> str:
    """Returns a configuration secret, which can have several lines, such as a private key. Raises `InputError`."""
    return decode_text(data).removesuffix("\n").removesuffix("\r")


def decode_token(data: bytes) -> str:
    """Returns a credential without its surrounding whitespace. Raises `InputError`."""
    return decode_text(data).strip()


def read_password(file: IO[bytes]) -> str:
    """Returns the password or PIN on the first line, including any spaces. Raises `InputError` and `OSError`."""
    return decode_text(read_passphrase(file))


def read_passphrase(file: IO[bytes]) -> bytes:
    """Returns the passphrase of an existing key, which is on the first line. Raises `OSError`.

    The line is not decoded, because a key can have been encrypted with any bytes.
    """
    return file.readline(_MAX_LINE_BYTES).removeprefix(BOM_UTF8).rstrip(b"\r\n")


def iter_passphrase_forms(passphrase: bytes) -> Iterator[bytes]:
    """Yields a passphrase, followed by the other byte strings that its file can have stood for.

    Release 0.1.0 and OpenSSL include a file's byte order mark in the passphrase. OpenSSL also includes the carriage
    return of CRLF, and both of them if the file was converted to CRLF twice.
    """
    for suffix in (b"", b"\r", b"\r\r"):
        yield passphrase + suffix
        yield BOM_UTF8 + passphrase + suffix
