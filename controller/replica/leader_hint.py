"""Tells callers of a standby where the leader is."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time

from controller.config.sections import ControllerConfig
from controller.eventlog.errors import LogError
from controller.eventlog.port import Log

#: How long the answer is cached, in seconds. Agents that lost their leader all ask at once.
CACHE_S = 1.0


def candidate_of(config: ControllerConfig) -> str:
    """Returns how a replica appears in elections: "replica@address"."""
    listen = config.listen
    return f"{config.controller.replica}@{listen.advertised(listen.address) or listen.address}"


class LeaderHint:
    """The leader of this controller, as the log named it last. `own` is this replica, as `candidate_of` gives it."""

    def __init__(self, log: Log, own: str) -> None:
        self._log = log
        self._own = own
        self._leader = ""
        self._asked_s = -math.inf

    async def leader(self) -> str:
        """Returns the leader as "replica@address", or "" if unknown. Only one caller at a time waits for the log."""
        if time.monotonic() - self._asked_s > CACHE_S:
            self._asked_s = time.monotonic()
            with contextlib.suppress(LogError, TimeoutError):
                async with asyncio.timeout(CACHE_S):
                    self._leader = await self._log.current_leader() or ""
        # A replica that is about to serve must not send callers to itself: they would leave the way that they came.
        return "" if self._leader == self._own else self._leader

    async def address(self) -> str:
        """Returns the address at which the leader listens, or "" if unknown."""
        return (await self.leader()).rpartition("@")[2]
