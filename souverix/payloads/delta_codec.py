"""The subprocess that creates or applies a delta: a Zstandard frame (RFC 8878) that uses the base as its prefix.

It is a separate process because it needs about as much memory as the base and payload combined, and because deltas are
untrusted input. It writes the result to standard output and errors to standard error.
"""

import hashlib
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

# The parent process also imports this module, and does not need zstd.
lazy from compression import zstd

#: Maximum size of a payload or base for delta transfer.
MAX_BYTES = 256 * 1024 * 1024

#: The process kills itself after this timeout, even if its parent has exited. A server needs only a few seconds.
TIMEOUT_S = 120

#: The window spans a base and a payload.
_WINDOW_LOG = (2 * MAX_BYTES - 1).bit_length()

#: Memory needed in addition to the file contents, for the interpreter and the compressor's tables.
_OVERHEAD_BYTES = 64 * 1024 * 1024

_BLOCK_BYTES = 512 * 1024

_CGROUPS = Path("/sys/fs/cgroup")


def create_delta(base: Path, payload: Path, write: Callable[[bytes], object]) -> None:
    """Writes the delta from `base` to `payload`. Both files must be named by their digests.

    Raises `ValueError` if a file is corrupt or there is not enough memory, or `OSError`.
    """
    size_bytes, hasher = payload.stat().st_size, hashlib.sha256()
    parameter = zstd.CompressionParameter
    options: dict[int, int] = {parameter.window_log: _WINDOW_LOG, parameter.enable_long_distance_matching: 1}
    compressor = zstd.ZstdCompressor(options=options, zstd_dict=_load_base(base, size_bytes))
    compressor.set_pledged_input_size(size_bytes)
    with payload.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            hasher.update(block)
            write(compressor.compress(block))
    if hasher.hexdigest() != payload.name:
        raise ValueError("the payload is corrupt")
    write(compressor.flush())


def apply_delta(base: Path, delta: Path, digest: str, size_bytes: int, write: Callable[[bytes], object]) -> None:
    """Reconstructs a payload from a delta. Nothing is written until the result has been verified.

    Args:
        base: The base file, named by its digest.
        delta: The delta file.
        digest: The expected payload digest, as "sha256:…".
        size_bytes: The expected payload size.
        write: Called with each block of the payload.

    Raises:
        ValueError: If the result does not match, the base or delta is corrupt, or there is not enough memory.
        OSError: If reading or writing fails.
    """
    prefix, hasher, remaining_bytes = _load_base(base, size_bytes), hashlib.sha256(), size_bytes
    for block in _decompress(prefix, delta):
        hasher.update(block)
        if (remaining_bytes := remaining_bytes - len(block)) < 0:
            break
    if remaining_bytes or f"sha256:{hasher.hexdigest()}" != digest:
        raise ValueError("the delta does not produce the expected payload")
    for block in _decompress(prefix, delta):
        write(block)


def _decompress(prefix: Any, delta: Path) -> Iterator[bytes]:
    options: dict[int, int] = {zstd.DecompressionParameter.window_log_max: _WINDOW_LOG}
    decompressor = zstd.ZstdDecompressor(prefix, options)
    with delta.open("rb") as file:
        while not decompressor.eof:
            data = b""
            if decompressor.needs_input and not (data := file.read(_BLOCK_BYTES)):
                raise ValueError("the delta is incomplete")
            try:
                yield decompressor.decompress(data, _BLOCK_BYTES)
            except zstd.ZstdError as error:
                raise ValueError(f"the delta is corrupt: {error}") from error


def _load_base(base: Path, size_bytes: int) -> Any:
    base_bytes = base.stat().st_size
    # The library copies the base, and later keeps the whole payload as its window.
    needed_bytes = base_bytes + max(base_bytes, size_bytes) + _OVERHEAD_BYTES
    if any(needed_bytes > available_bytes for available_bytes in available_memory()):
        raise ValueError(f"not enough memory to process the delta ({needed_bytes} bytes needed)")
    content = base.read_bytes()
    if hashlib.sha256(content).hexdigest() != base.name:
        raise ValueError("the delta base is corrupt")
    return zstd.ZstdDict(content, is_raw=True).as_prefix


def available_memory(proc: Path = Path("/proc"), cgroups: Path = _CGROUPS) -> Iterator[int]:
    """Yields the available bytes of the host and of each enclosing cgroup (v2) that has a memory limit.

    Memory is checked in advance because a service manager stops the whole service if one of its processes is
    OOM-killed.
    """
    with suppress(OSError, KeyError):
        yield 1024 * int(_read_fields(proc / "meminfo")["MemAvailable:"])
    with suppress(OSError):
        own_cgroup = Path((proc / "self/cgroup").read_text().rpartition("0::/")[2].strip())
        for group in (cgroups / path for path in (own_cgroup, *own_cgroup.parents)):
            with suppress(OSError, ValueError):  # This cgroup has no limit.
                used_bytes = int(_read_fields(group / "memory.stat")["anon"])
                yield int((group / "memory.max").read_text()) - used_bytes


def _read_fields(file: Path) -> dict[str, str]:
    return {name: value for name, value, *_ in map(str.split, file.read_text().splitlines())}


def main(verb: str, base: str, file: str, digest: str = "", size_bytes: str = "") -> None:
    """Runs `make BASE PAYLOAD` or `apply BASE DELTA DIGEST SIZE`.

    Args:
        verb: "make" or "apply".
        base: The path of the base file.
        file: The path of the payload for "make", or of the delta for "apply".
        digest: For "apply", the expected payload digest.
        size_bytes: For "apply", the expected payload size in decimal.
    """
    signal.alarm(TIMEOUT_S)
    os.nice(10)
    try:
        if verb == "make":
            create_delta(Path(base), Path(file), sys.stdout.buffer.write)
        else:
            apply_delta(Path(base), Path(file), digest, int(size_bytes), sys.stdout.buffer.write)
    except (ValueError, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
