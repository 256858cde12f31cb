"""Remembers when a leader of this controller was last known to be observing its nodes.

A new leader inherits LIVE records, and gives those nodes a grace period to reconnect. That is only justified if the
records were true a moment ago. After a long outage, a restore or a rebuild, they are not evidence of anything.

The time is kept as the modification time of an empty local file, so it survives a restart and costs no log space.
"""

import asyncio
import contextlib
import math
import os
import time

from controller.replica.leader_hint import LeaderHint, get_candidate_name
from controller.replica.replica import Replica

FILE_NAME = "nodes-observed"

#: Interval between updates of the file. It must be well below the shortest grace period.
UPDATE_INTERVAL_S = 3.0


class LastObservation:
    """The time at which this replica last knew of a leader that kept the nodes' connectivity records true."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        # Not the replica's own hint, whose cache would then hide a new leader from clients.
        self._leader_hint = LeaderHint(replica.log, get_candidate_name(replica.config))
        self._path = replica.config.controller.data_dir / FILE_NAME
        #: The monotonic time from which this replica's own records are confirmed. Infinite unless it records them.
        self.observing_from_s = math.inf

    async def run(self) -> None:
        """Keeps the time up to date until cancelled."""
        age_s = await self.read_age_s()
        self._replica.record_node_observation(max(0.0, time.time() - age_s))
        await self._replica.wait_until_replayed()
        while True:
            if await self._are_nodes_observed():
                await self.update()
            await asyncio.sleep(UPDATE_INTERVAL_S)

    async def update(self) -> None:
        """Records that the nodes are observed now. On an unwritable disk, the next leader grants no grace period."""
        self._replica.record_node_observation(time.time())
        with contextlib.suppress(OSError):
            await asyncio.to_thread(self._touch, time.time())

    async def forget(self) -> None:
        """Records that the connectivity records may never have been true, for example because they were imported."""
        with contextlib.suppress(OSError):
            await asyncio.to_thread(self._path.unlink)

    async def read_age_s(self) -> float:
        """Returns the seconds since the nodes were last observed, or infinity if that time is unknown."""
        try:
            age_s = time.time() - (await asyncio.to_thread(self._path.stat)).st_mtime
        except OSError:
            return math.inf
        return max(0.0, age_s) if age_s > -UPDATE_INTERVAL_S else math.inf

    async def _are_nodes_observed(self) -> bool:
        replica = self._replica
        if replica.is_stalled or replica.freshness.is_stale:
            return False
        if replica.is_leader:
            return time.monotonic() >= self.observing_from_s
        return bool(await self._leader_hint.leader())

    def _touch(self, time_s: float) -> None:
        self._path.touch(mode=0o600)
        os.utime(self._path, (time_s, time_s))
