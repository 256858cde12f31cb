"""The process that makes or applies one delta: a Zstandard frame (RFC 8878) with the base as its prefix.

It is a process of its own because it needs about as much memory as base and payload together, and because a delta is
input from another machine. It writes its result to standard output, or why it failed to standard error.
"""

from __future__ import annotations

import hashlib
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

#: Largest payload, and largest base, for which there are deltas.
MAX_BYTES = 256 * 1024 * 1024

#: Time in seconds after which the process ends itself, also if its parent is gone. A server needs a few.
TIMEOUT_S = 120

#: The window spans a base and a payload.
_WINDOW_LOG = (2 * MAX_BYTES - 1).bit_length()

#: Memory besides the files' content: the interpreter and the tables of the compressor.
_OVERHEAD_BYTES = 64 * 1024 * 1024

_BLOCK_BYTES = 512 * 1024

_CGROUPS = Path("/sys/fs/cgroup")


def make(base: Path, payload: Path, write: Callable[[bytes], object]) -> None:
    """Writes the delta from one file to another. Both are named by their digests.

    Raises `ValueError` if a file is damaged or memory is short, and `OSError`.
    """
    zstd, size_bytes, hasher = _zstd(), payload.stat().st_size, hashlib.sha256()
    parameter = zstd.CompressionParameter
    options = {parameter.window_log: _WINDOW_LOG, parameter.enable_long_distance_matching: 1}
    compressor = zstd.ZstdCompressor(options=options, zstd_dict=_prefix(base, size_bytes))
    compressor.set_pledged_input_size(size_bytes)
    with payload.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            hasher.update(block)
            write(compressor.compress(block))
    if hasher.hexdigest() != payload.name:
        raise ValueError("the payload is damaged")
    write(compressor.flush())


def apply(
    base: Path, delta: Path, digest: str, size_bytes: int, write: Callable[[bytes], object]
) -> None:
    """Writes the payload that a delta gives, but only once it is known to have this digest and size.

    Raises `ValueError` if it has not, if the base is damaged or memory is short; and `OSError`.
    """
    prefix, hasher, left_bytes = _prefix(base, size_bytes), hashlib.sha256(), size_bytes
    for block in _decompressed(prefix, delta):
        hasher.update(block)
        if (left_bytes := left_bytes - len(block)) < 0:
            break
    if left_bytes or f"sha256:{hasher.hexdigest()}" != digest:
        raise ValueError("the delta gives other content")
    for block in _decompressed(prefix, delta):
        write(block)


def _decompressed(prefix: Any, delta: Path) -> Iterator[bytes]:
    zstd = _zstd()
    options = {zstd.DecompressionParameter.window_log_max: _WINDOW_LOG}
    decompressor = zstd.ZstdDecompressor(prefix, options)
    with delta.open("rb") as file:
        while not decompressor.eof:
            data = b""
            if decompressor.needs_input and not (data := file.read(_BLOCK_BYTES)):
                raise ValueError("the delta is incomplete")
            try:
                yield decompressor.decompress(data, _BLOCK_BYTES)
            except zstd.ZstdError as error:
                raise ValueError(f"the delta is damaged: {error}") from error


def _prefix(base: Path, size_bytes: int) -> Any:
    base_bytes = base.stat().st_size
    # The library copies the base, and later keeps the whole payload as its window.
    needed_bytes = base_bytes + max(base_bytes, size_bytes) + _OVERHEAD_BYTES
    if any(needed_bytes > each for each in available_memory()):
        raise ValueError(f"{needed_bytes} bytes of memory are not available")
    content = base.read_bytes()
    if hashlib.sha256(content).hexdigest() != base.name:
        raise ValueError("the base is damaged")
    return _zstd().ZstdDict(content, is_raw=True).as_prefix


def available_memory(proc: Path = Path("/proc"), cgroups: Path = _CGROUPS) -> Iterator[int]:
    """Yields the bytes that the host, and each cgroup (v2) with a limit around this process, have left.

    A service manager stops the whole service if the kernel kills one of its processes for want of memory.
    """
    with suppress(OSError, KeyError):
        yield 1024 * int(_fields(proc / "meminfo")["MemAvailable:"])
    with suppress(OSError):
        own = Path((proc / "self/cgroup").read_text().rpartition("0::/")[2].strip())
        for group in (cgroups / each for each in (own, *own.parents)):
            with suppress(OSError, ValueError):  # It has no limit.
                used_bytes = int(_fields(group / "memory.stat")["anon"])
                yield int((group / "memory.max").read_text()) - used_bytes


def _fields(file: Path) -> dict[str, str]:
    return {name: value for name, value, *_ in map(str.split, file.read_text().splitlines())}


def _zstd() -> Any:
    """Imports the library, which the processes that start this one do not need."""
    if sys.version_info >= (3, 14):
        from compression import zstd
    else:
        from backports import zstd
    return zstd


def main(verb: str, base: str, file: str, digest: str = "", size_bytes: str = "") -> None:
    """Runs `make BASE PAYLOAD` or `apply BASE DELTA DIGEST SIZE`."""
    signal.alarm(TIMEOUT_S)
    os.nice(10)
    try:
        if verb == "make":
            make(Path(base), Path(file), sys.stdout.buffer.write)
        else:
            apply(Path(base), Path(file), digest, int(size_bytes), sys.stdout.buffer.write)
    except (ValueError, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
