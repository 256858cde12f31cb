"""Encrypts and decrypts backups with age (https://age-encryption.org/v1), piece by piece.

pyrage streams only from one file to another, in one call. So that call runs in a thread, which works while the caller
waits for it. Memory holds one piece.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from queue import SimpleQueue
from typing import BinaryIO

import pyrage

from souverix.formats.backup.keys import format_recipient, identity_of
from souverix.formats.backup.layout import PIECE_BYTES, BackupRefused
from souverix.trust.keys import EncryptionKey

#: How an encrypted file begins.
MAGIC = b"age-encryption.org/v1\n"

#: Largest header, in bytes: several hundred recipients. age itself would read one of any size into memory.
_MAX_HEADER_BYTES = 64 * 1024


class AgeStream:
    """One call of pyrage, which gets this object as its input and its output. `close` ends it."""

    def __init__(self, call: Callable[[AgeStream], None]) -> None:
        self._pieces: SimpleQueue[bytes] = SimpleQueue()
        #: Released when the thread has used up its input, or has ended.
        self._idle = threading.Semaphore(0)
        self._input = memoryview(b"")
        self._output: list[bytes] = []
        self._input_has_ended = self._has_ended = False
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, args=(call,), name="age", daemon=True)
        self._thread.start()
        self._idle.acquire()

    def update(self, piece: bytes) -> bytes:
        """Adds input; empty input is its end. Returns the output that is complete. Raises what pyrage raises."""
        if not self._has_ended:
            self._pieces.put(piece)
            self._idle.acquire()
        if self._error is not None:
            raise self._error
        output, self._output = self._output, []
        return b"".join(output)

    def close(self) -> None:
        """Ends the thread, and drops its output."""
        if not sys.is_finalizing():  # Then no other thread runs any more.
            self._pieces.put(b"")
            self._thread.join()

    def read(self, size: int) -> bytes:
        """Returns input to pyrage."""
        if not self._input and not self._input_has_ended:
            self._idle.release()
            self._input = memoryview(self._pieces.get())
            self._input_has_ended = not self._input
        data, self._input = self._input[:size], self._input[size:]
        return bytes(data)

    def write(self, data: bytes) -> int:
        """Takes output from pyrage."""
        self._output.append(data)
        return len(data)

    def flush(self) -> None:
        """Does nothing; pyrage calls it."""

    def _run(self, call: Callable[[AgeStream], None]) -> None:
        try:
            call(self)
        except BaseException as error:  # noqa: BLE001 a panic of Rust is no Exception; `update` raises it
            self._error = error
        self._has_ended = True
        self._idle.release()


def encryptor(public_keys: Iterable[bytes]) -> AgeStream:
    """Returns a stream that encrypts for each of these raw keys."""
    recipients = [pyrage.x25519.Recipient.from_str(format_recipient(key)) for key in public_keys]
    return AgeStream(lambda stream: pyrage.encrypt_io(stream, stream, recipients))


def decrypted(file: BinaryIO, key: EncryptionKey) -> Iterator[bytes]:
    """Yields what is in an encrypted file, in verified pieces. Raises `BackupRefused`, `OSError`."""
    piece = file.read(_MAX_HEADER_BYTES)
    if b"\n--- " not in piece:
        raise BackupRefused("the backup is truncated or damaged: its header has no end")
    identity = pyrage.x25519.Identity.from_str(identity_of(key))
    with closing(AgeStream(lambda s: pyrage.decrypt_io(s, s, [identity]))) as stream:
        while piece:
            yield _decrypt(stream, piece, key)
            piece = file.read(PIECE_BYTES)
        yield _decrypt(stream, b"", key)


def _decrypt(stream: AgeStream, piece: bytes, key: EncryptionKey) -> bytes:
    try:
        return stream.update(piece)
    except pyrage.DecryptError as error:
        recipient = format_recipient(key.public_key().public_bytes_raw())
        raise BackupRefused(
            f"the key of {recipient} does not open the backup, or its header is damaged: {error}"
        ) from error
    except OSError as error:
        raise BackupRefused(f"the backup is truncated or damaged: {error}") from error
