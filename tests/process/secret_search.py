"""Searches files and data for a secret, including in encoded or compressed form."""

import base64
import contextlib
import hashlib
import json
import zlib
from collections.abc import Iterator
from pathlib import Path

import zstandard

_ZSTD_FRAME = bytes.fromhex("28b52ffd")
_GZIP_MEMBER = bytes.fromhex("1f8b08")


def files_leaking(directory: Path, text: str) -> set[str]:
    """Returns the files in a directory tree that contain a secret, in any form that `leaks` detects."""
    leaking_files = set()
    for file in filter(Path.is_file, directory.rglob("*")):
        # Some files are short-lived, such as a running updater's marker.
        with contextlib.suppress(FileNotFoundError):
            if not file.is_symlink() and leaks(file.read_bytes(), text):
                leaking_files.add(str(file.relative_to(directory)))
    return leaking_files


def leaks(data: bytes, text: str) -> bool:
    """Returns whether data contains a secret, its base64 encoding or its SHA-256, including in compressed parts."""
    wanted = [text.encode(), text.encode().hex().encode()]
    # A string has three possible base64 encodings, depending on its offset.
    for before in range(3):
        form = base64.b64encode(bytes(before) + text.encode())
        wanted.append(form[4 if before else 0 : -4])
    for hashed in (text, json.dumps(text)):
        digest = hashlib.sha256(hashed.encode())
        wanted += [digest.digest(), digest.hexdigest().encode(), base64.b64encode(digest.digest())]
    return any(form in part for part in (data, *decompressed(data)) for form in wanted)


def decompressed(data: bytes) -> Iterator[bytes]:
    if data.startswith(_GZIP_MEMBER):
        with contextlib.suppress(zlib.error):
            yield zlib.decompressobj(wbits=31).decompress(data)
    at = data.find(_ZSTD_FRAME)
    while at >= 0:
        # It may only look like a frame, or need a dictionary.
        with contextlib.suppress(zstandard.ZstdError):
            yield zstandard.ZstdDecompressor().decompressobj().decompress(data[at:])
        at = data.find(_ZSTD_FRAME, at + 1)
