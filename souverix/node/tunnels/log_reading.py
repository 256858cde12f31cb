"""Runs the command that prints a log, and masks the node's secrets in its lines."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from subprocess import DEVNULL, PIPE, STDOUT
from typing import Any

from souverix.tunnels.endpoint import Local

MAX_LINE_BYTES = 256 * 1024
"""A line is held until it is whole, because a part of a secret is not recognised. A longer one may be left out."""

LEFT_OUT = b"(a line that is too long is left out)\n"


@asynccontextmanager
async def reading(command: Sequence[str], mask: Callable[[str], str]) -> AsyncIterator[Local]:
    """Yields the output of a command as the end of a tunnel. Reading it raises `OSError` if the command fails."""
    process = await asyncio.create_subprocess_exec(
        *command, stdin=DEVNULL, stdout=PIPE, stderr=STDOUT
    )

    async def masked() -> AsyncGenerator[bytes, None]:
        text = ""
        async for lines in _whole_lines(process.stdout):
            text = await asyncio.to_thread(mask, lines.decode(errors="surrogateescape"))
            yield text.encode(errors="surrogateescape")
        if code := await process.wait():
            # A command's own message says why. A line of the log must not get into the audit log.
            last = text.rstrip().rpartition("\n")[2]
            why = f": {last!a}" if last.startswith(f"{command[0]}: ") else ""
            raise OSError(f"{command[0]} has ended with the code {code}{why}")

    async def ignore(_: bytes) -> None:
        """A log takes no input."""

    try:
        async with aclosing(masked()) as pieces:
            yield Local(lambda: anext(pieces, b""), ignore)
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await asyncio.shield(process.communicate())


async def _whole_lines(output: Any) -> AsyncIterator[bytes]:
    rest, is_skipping = b"", False
    while data := await output.read(MAX_LINE_BYTES):
        if is_skipping:
            _, newline, data = data.partition(b"\n")
            is_skipping = not newline
        lines, newline, rest = (rest + data).rpartition(b"\n")
        if newline:
            yield lines + newline
        if len(rest) > MAX_LINE_BYTES:
            rest, is_skipping = b"", True
            yield LEFT_OUT
    if rest:
        yield rest
