"""Streaming encryption and decryption of backups with age (https://age-encryption.org/v1).

pyrage can only stream from one file object to another in a single blocking call. To provide a chunk-by-chunk interface,
that call runs in a thread that is active only while the caller waits for it. One chunk is in memory at a time.
"""

import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from queue import SimpleQueue
from typing import BinaryIO

import pyrage

from souverix.formats.backup.keys import format_identity, format_recipient
from souverix.formats.backup.layout import CHUNK_BYTES, InvalidBackup
from souverix.trust.keys import EncryptionKey

#: The first bytes of an encrypted file.
MAGIC = b"age-encryption.org/v1\n"

#: Maximum header size, enough for several hundred recipients. age itself does not limit the header size.
_MAX_HEADER_BYTES = 64 * 1024


class AgeStream:
    """Runs a pyrage call in a thread and acts as both its input and output file. Call `close` to stop the thread."""

    def __init__(self, call: Callable[[AgeStream], None]) -> None:
        self._chunks: SimpleQueue[bytes] = SimpleQueue()
        #: Released when the thread has consumed its input or has exited.
        self._idle = threading.Semaphore(0)
        self._input = memoryview(b"")
        self._output: list[bytes] = []
        self._input_has_ended = self._has_ended = False
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, args=(call,), name="age", daemon=True)
        self._thread.start()
        self._idle.acquire()

    def update(self, chunk: bytes) -> bytes:
        """Processes a chunk and returns the available output. An empty chunk signals EOF.

        Re-raises any error from pyrage.
        """
        if not self._has_ended:
            self._chunks.put(chunk)
            self._idle.acquire()
        if self._error is not None:
            raise self._error
        output, self._output = self._output, []
        return b"".join(output)

    def close(self) -> None:
        """Stops the thread and discards any remaining output."""
        if not sys.is_finalizing():  # Daemon threads do not run during interpreter shutdown.
            self._chunks.put(b"")
            self._thread.join()

    def read(self, size: int) -> bytes:
        """Returns the next input bytes. Called by pyrage."""
        if not self._input and not self._input_has_ended:
            self._idle.release()
            self._input = memoryview(self._chunks.get())
            self._input_has_ended = not self._input
        data, self._input = self._input[:size], self._input[size:]
        return bytes(data)

    def write(self, data: bytes) -> int:
        """Buffers output bytes. Called by pyrage."""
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


def create_encryptor(public_keys: Iterable[bytes]) -> AgeStream:
    """Returns a stream that encrypts for all of the given raw public keys."""
    recipients = [pyrage.x25519.Recipient.from_str(format_recipient(key)) for key in public_keys]
    return AgeStream(lambda stream: pyrage.encrypt_io(stream, stream, recipients))


def decrypt_file(file: BinaryIO, key: EncryptionKey) -> Iterator[bytes]:
    """Yields the plaintext of an encrypted file in authenticated chunks. Raises `InvalidBackup` or `OSError`."""
    chunk = file.read(_MAX_HEADER_BYTES)
    if b"\n--- " not in chunk:
        raise InvalidBackup("the backup is truncated or corrupt: incomplete encryption header")
    identity = pyrage.x25519.Identity.from_str(format_identity(key))
    with closing(AgeStream(lambda s: pyrage.decrypt_io(s, s, [identity]))) as stream:
        while chunk:
            yield _decrypt_chunk(stream, chunk, key)
            chunk = file.read(CHUNK_BYTES)
        yield _decrypt_chunk(stream, b"", key)


def _decrypt_chunk(stream: AgeStream, chunk: bytes, key: EncryptionKey) -> bytes:
    try:
        return stream.update(chunk)
    except pyrage.DecryptError as error:
        recipient = format_recipient(key.public_key().public_bytes_raw())
        raise InvalidBackup(
            f"failed to decrypt the backup with the key for {recipient} (wrong key or corrupt header): {error}"
        ) from error
    except OSError as error:
        raise InvalidBackup(f"the backup is truncated or corrupt: {error}") from error
