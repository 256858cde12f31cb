"""Enforces uplink limits for payloads and tunnels. Usage persists across restarts."""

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

from souverix.agent.v1.delta_pb2 import Delta
from souverix.files import write_durably
from souverix.payloads.download import FindDelta, Source
from souverix.payloads.errors import PayloadPostponed
from souverix.payloads.files import PayloadChunks, run_disk_io
from souverix.payloads.link_limits import MIB, NO_LIMITS, LinkBudget, LinkLimits
from souverix.settings.stored import select_known_fields

#: The usage file in a controller's data directory, or in an agent's or relay's state directory.
FILE_NAME = "uplink.json"

#: The daily usage is saved after this many bytes, which is the most that a crash can leave uncounted.
SAVE_EVERY_BYTES = MIB

#: Counts tunnel traffic against the link's limits (`LimitedLink.meter_traffic`).
TrafficMeter = Callable[[int], Awaitable[None]]

_log = logging.getLogger(__name__)


class LinkUsage(NamedTuple):
    """The bytes that a link has transferred on one day, and the currently postponed payload with its reason."""

    day: str = ""
    carried_bytes: int = 0
    waits: str = ""


class LimitedLink:
    """A process's rate-limited uplink to its controller. Usage is saved in `directory`."""

    def __init__(self, source: Source, limits: LinkLimits, directory: Path) -> None:
        self._source = source
        self._file = directory / FILE_NAME
        self._saved_usage = read_usage(directory)
        self._budget = LinkBudget(limits, self._saved_usage.day, self._saved_usage.carried_bytes)

    async def fetch(self, digest: str, offset: int) -> PayloadChunks:
        """Yields a payload's chunks starting at `offset`. Implements `souverix.payloads.download.Source`.

        Raises `PayloadPostponed` if a limit prevents or interrupts the transfer, another `PayloadError`, or `OSError`.
        """
        await self.check(digest)
        try:
            async with aclosing(self._source(digest, offset)) as chunks:
                async for chunk in chunks:
                    delay_s = self._budget.record_transfer(len(chunk.data), time.monotonic())
                    yield chunk
                    if chunk.offset + len(chunk.data) < chunk.size_bytes:
                        await self.check(digest)
                        await asyncio.sleep(delay_s)
        finally:
            await self._save(self._saved_usage.waits, 1)

    async def meter_traffic(self, size_bytes: int) -> None:
        """Counts tunnel traffic against the link's limits and waits as long as the rate limit requires.

        A size of 0 saves the usage to disk. Raises `PayloadPostponed` if a limit forbids the traffic, or `OSError`.
        """
        blocker = self._budget.blocker(datetime.now(UTC))
        await self._save(self._saved_usage.waits, SAVE_EVERY_BYTES if size_bytes else 1)
        if blocker:
            raise PayloadPostponed(blocker)
        if size_bytes:
            await asyncio.sleep(self._budget.record_transfer(size_bytes, time.monotonic()))

    async def check(self, digest: str) -> None:
        """Raises `PayloadPostponed` if a limit currently forbids downloads, or `OSError` if saving the usage fails."""
        blocker = self._budget.blocker(datetime.now(UTC))
        await self._save(f"{digest}: {blocker}" if blocker else "", SAVE_EVERY_BYTES)
        if blocker:
            raise PayloadPostponed(blocker)

    async def _save(self, wait_reason: str, min_bytes: int) -> None:
        """Saves the usage if the day or the wait reason has changed, or if it has grown by `min_bytes`."""
        saved_usage, usage = self._saved_usage, LinkUsage(self._budget.day, self._budget.used_bytes, wait_reason)
        if usage[::2] != saved_usage[::2] or usage.carried_bytes >= saved_usage.carried_bytes + min_bytes:
            self._saved_usage = usage
            await run_disk_io(write_durably, self._file, json.dumps(usage._asdict()).encode())


async def skip_metering(size_bytes: int) -> None:
    """Does nothing. Used as the traffic meter for a link that has no limits."""


def apply_link_limits(
    source: Callable[..., PayloadChunks], find_delta: FindDelta, limits: LinkLimits, directory: Path
) -> tuple[Source, FindDelta, TrafficMeter]:
    """Returns a payload source, delta lookup and tunnel meter that share one set of link limits.

    Args:
        source: The source to wrap. Must accept a `limits` keyword, like `souverix.payloads.download.download`.
        find_delta: The delta lookup to wrap.
        limits: The limits to enforce.
        directory: Where the link's usage is saved.
    """
    if limits == NO_LIMITS:
        return source, find_delta, skip_metering
    link = LimitedLink(partial(source, limits=limits), limits, directory)

    async def find_if_open(digest: str, bases: Sequence[str]) -> Delta | None:
        # Callers keep retrying while transfers are blocked, and each lookup would cost a TLS handshake.
        await link.check(digest)
        return await find_delta(digest, bases)

    return link.fetch, find_if_open, link.meter_traffic


def read_usage(directory: Path) -> LinkUsage:
    """Reads the saved link usage. Returns zero usage if the file is missing or unreadable."""
    file = directory / FILE_NAME
    try:
        day, carried_bytes, wait_reason = select_known_fields(LinkUsage, json.loads(file.read_bytes())).values()
        return LinkUsage(str(day), int(carried_bytes), str(wait_reason))
    except FileNotFoundError:
        return LinkUsage()
    except (OSError, ValueError, TypeError) as error:
        _log.warning("failed to read the uplink usage file", extra={"path": str(file), "error": str(error)})
        return LinkUsage()
