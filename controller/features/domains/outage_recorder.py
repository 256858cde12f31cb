"""Records the times in which this controller had no leader, because nobody recorded the connectivity of its nodes then.

Each leader stores a heartbeat beside the log. The next one compares it with its own time.
"""

from __future__ import annotations

import asyncio

from controller.fleet.facts import timestamp
from controller.replica.durable_record import DurableRecord
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.replica.retrying_commits import commit
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import CONTROLLER_OUTAGE
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2

#: Seconds between two heartbeats. etcd keeps each until its history is compacted: 100 MB in a year.
HEARTBEAT_INTERVAL_S = 60.0

#: Shorter outages are not recorded: the last heartbeat can be as old as its interval before a fail-over.
MIN_OUTAGE_MS = 120_000


def outage_key(domain: str, controller: str) -> Key[facts_pb2.ControllerOutage]:
    """Returns the key under which a controller's outages are recorded."""
    return Key(domain, f"controllers/{controller}", CONTROLLER_OUTAGE)


class OutageRecorder:
    """Records the outages of one controller."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    async def run(self, journal: Journal) -> None:
        """Records the outage before this leadership, if there was one. Then stores heartbeats until cancelled."""
        heartbeat = DurableRecord(self._replica.log, journal, "sign-of-life")
        last_ms, now_ms = int(await heartbeat.load() or 0), wall_clock_ms()
        if last_ms and now_ms - last_ms >= MIN_OUTAGE_MS:
            identity = journal.identity
            outage = facts_pb2.ControllerOutage(
                start_time=timestamp(last_ms), end_time=timestamp(now_ms)
            )
            await commit(
                journal,
                lambda proposal: proposal.write(
                    *outage_key(identity.domain, identity.controller),
                    outage,
                    principal=f"controller:{identity.controller}",
                ),
            )
        while True:
            await heartbeat.store(b"%d" % wall_clock_ms())
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)
