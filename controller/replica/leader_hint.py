"""Looks up the leader's address, so that a standby can redirect clients."""

import asyncio
import contextlib
import math
import time

from controller.config.sections import ControllerConfig
from controller.eventlog.errors import LogError
from controller.eventlog.port import Log

#: How long the lookup is cached. After a failover, all agents ask at the same time.
CACHE_TTL_S = 1.0


def get_candidate_name(config: ControllerConfig) -> str:
    """Returns this replica's name in leader elections: "replica@address"."""
    listen = config.listen
    return f"{config.controller.replica}@{listen.advertised_address(listen.address) or listen.address}"


class LeaderHint:
    """A cached lookup of the current leader. `own_candidate` is this replica's `get_candidate_name`."""

    def __init__(self, log: Log, own_candidate: str) -> None:
        self._log = log
        self._own_candidate = own_candidate
        self._leader = ""
        self._refreshed_s = -math.inf

    async def leader(self) -> str:
        """Returns the leader as "replica@address", or "" if unknown.

        Concurrent callers get the cached value while it is being refreshed.
        """
        if time.monotonic() - self._refreshed_s > CACHE_TTL_S:
            self._refreshed_s = time.monotonic()
            with contextlib.suppress(LogError, TimeoutError):
                async with asyncio.timeout(CACHE_TTL_S):
                    self._leader = await self._log.current_leader() or ""
        # A newly elected replica that is not serving yet must not redirect to itself, because clients would switch away
        # from an address that already works.
        return "" if self._leader == self._own_candidate else self._leader

    async def address(self) -> str:
        """Returns the address at which the leader listens, or "" if unknown."""
        return (await self.leader()).rpartition("@")[2]
