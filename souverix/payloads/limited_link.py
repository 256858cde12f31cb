"""Keeps payloads and tunnels to the limits of a link. What was carried is remembered over restarts."""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import NamedTuple

from souverix.payloads.download import FindDelta, Source
from souverix.payloads.errors import PayloadPostponed
from souverix.payloads.files import Pieces, on_disk
from souverix.payloads.link_limits import MIB, NO_LIMITS, LinkBudget, LinkLimits
from souverix.trust.durable_files import write_durably
from souverix.v1.payload_pb2 import Delta

#: File in the data directory of a controller, or in the state directory of an agent or relay.
FILE_NAME = "uplink.json"

#: Bytes after which the volume of the day is written down during a transfer. A crash forgets at most these.
SAVE_EVERY_BYTES = MIB

#: Counts bytes of a tunnel (`LimitedLink.carry`).
Carry = Callable[[int], Awaitable[None]]

_log = logging.getLogger(__name__)


class Usage(NamedTuple):
    """What a link has carried on one day, and what waits for it now, with the reason."""

    day: str = ""
    carried_bytes: int = 0
    waits: str = ""


class LimitedLink:
    """The link of one process to its controller. `directory` is where it notes its usage."""

    def __init__(self, source: Source, limits: LinkLimits, directory: Path) -> None:
        self._source = source
        self._file = directory / FILE_NAME
        self._saved = read_usage(directory)
        self._budget = LinkBudget(limits, self._saved.day, self._saved.carried_bytes)

    async def fetch(self, digest: str, offset: int) -> Pieces:
        """Yields a payload from an offset on (`souverix.payloads.download.Source`).

        Raises `OSError` and `PayloadError`, also if a limit forbids the transfer or ends it.
        """
        await self.check(digest)
        try:
            async with aclosing(self._source(digest, offset)) as pieces:
                async for piece in pieces:
                    pause_s = self._budget.carried(len(piece.data), time.monotonic())
                    yield piece
                    if piece.offset + len(piece.data) < piece.size_bytes:
                        await self.check(digest)
                        await asyncio.sleep(pause_s)
        finally:
            await self._save(self._saved.waits, 1)

    async def carry(self, size_bytes: int) -> None:
        """Counts bytes of a tunnel, and waits until the link may carry them. With 0, the usage is written down.

        Raises `PayloadPostponed` if a limit forbids it, and `OSError`.
        """
        blocker = self._budget.blocker(datetime.now(UTC))
        await self._save(self._saved.waits, SAVE_EVERY_BYTES if size_bytes else 1)
        if blocker:
            raise PayloadPostponed(blocker)
        if size_bytes:
            await asyncio.sleep(self._budget.carried(size_bytes, time.monotonic()))

    async def check(self, digest: str) -> None:
        """Raises `PayloadPostponed` if a limit forbids to fetch a payload now, and `OSError`."""
        blocker = self._budget.blocker(datetime.now(UTC))
        await self._save(f"{digest}: {blocker}" if blocker else "", SAVE_EVERY_BYTES)
        if blocker:
            raise PayloadPostponed(blocker)

    async def _save(self, waits: str, min_bytes: int) -> None:
        """Writes the usage down if it is another day, something else waits, or so many bytes more were carried."""
        saved, usage = self._saved, Usage(self._budget.day, self._budget.used_bytes, waits)
        if usage[::2] != saved[::2] or usage.carried_bytes >= saved.carried_bytes + min_bytes:
            self._saved = usage
            await on_disk(write_durably, self._file, json.dumps(usage._asdict()).encode())


async def carry_freely(size_bytes: int) -> None:
    """The `Carry` of a link without limits."""


def limited(
    source: Callable[..., Pieces], find_delta: FindDelta, limits: LinkLimits, directory: Path
) -> tuple[Source, FindDelta, Carry]:
    """Returns a source, its search for deltas, and a count for tunnels, which share the limits of their link.

    The given source gets the limits, too, as `souverix.payloads.download.download` does. `directory` is as for
    `LimitedLink`.
    """
    if limits == NO_LIMITS:
        return source, find_delta, carry_freely
    link = LimitedLink(partial(source, limits=limits), limits, directory)

    async def find_if_open(digest: str, bases: Sequence[str]) -> Delta | None:
        # Callers ask again and again while the link is closed, and each question would cost a handshake.
        await link.check(digest)
        return await find_delta(digest, bases)

    return link.fetch, find_if_open, link.carry


def read_usage(directory: Path) -> Usage:
    """Returns the usage that a process has noted in its directory."""
    file = directory / FILE_NAME
    try:
        day, carried_bytes, waits = json.loads(file.read_bytes()).values()
        return Usage(str(day), int(carried_bytes), str(waits))
    except FileNotFoundError:
        return Usage()
    except (OSError, ValueError, AttributeError, TypeError) as error:
        _log.warning("uplink usage file unreadable", extra={"path": str(file), "error": str(error)})
        return Usage()
