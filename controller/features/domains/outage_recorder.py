"""Records the periods in which this controller had no leader, during which node connectivity was not observed.

The leader periodically stores a heartbeat alongside the event log. A new leader detects an outage by comparing the last
heartbeat with its own clock.
"""

from __future__ import annotations

import asyncio

from controller.fleet.state_view import timestamp
from controller.replica.durable_record import DurableRecord
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.replica.retrying_commits import commit
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import CONTROLLER_OUTAGE
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2

#: Seconds between heartbeats. etcd retains every revision until compaction, which amounts to 100 MB per year.
HEARTBEAT_INTERVAL_S = 60.0

#: Shorter gaps are ignored, because the last heartbeat can be a full interval old even in a normal failover.
MIN_OUTAGE_MS = 120_000


def outage_key(domain: str, controller: str) -> Key[facts_pb2.ControllerOutage]:
    """Returns the key under which a controller's outages are recorded."""
    return Key(domain, f"controllers/{controller}", CONTROLLER_OUTAGE)


class OutageRecorder:
    """Records the outages of one controller."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    async def run(self, journal: Journal) -> None:
        """Records any outage that preceded this leader's election, then stores heartbeats until cancelled."""
        heartbeat = DurableRecord(self._replica.log, journal, "sign-of-life")
        record, now_ms = await heartbeat.load(), wall_clock_ms()
        last_ms = int(record) if record.isdigit() else 0  # The record can be missing, or have another format.
        if last_ms and now_ms - last_ms >= MIN_OUTAGE_MS:
            identity = journal.identity
            outage = facts_pb2.ControllerOutage(start_time=timestamp(last_ms), end_time=timestamp(now_ms))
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
