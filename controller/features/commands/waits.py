"""Tells what a command waits for: a link between controllers, or nodes that connect at intervals."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from controller.fleet.connectivity.schedule import Schedule, grace_s, node_schedule
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.facts import timestamp
from controller.fleet.twin.freshness import Freshness
from controller.readmodel.snapshot import Snapshot
from controller.replica.node_rules import current_freshness
from controller.replica.replica import Replica
from federation.events.aspects import LINK_STATE
from souverix.formatting import format_exact_duration
from souverix.v1 import command_pb2

#: Longest waits for a schedule that lengthen the default ttl, in milliseconds. One expiry holds for all targets, and a
#: node chooses its own interval. The first covers daily visits. A command that must not run twice should not run late.
MAX_DEFAULT_WAIT_MS = 25 * 3_600_000
MAX_AT_MOST_ONCE_WAIT_MS = 3_600_000


class _Arrival(NamedTuple):
    """When a command should reach some nodes, in milliseconds since the epoch. `last` is its last scheduled link."""

    time_ms: int
    node_count: int
    last: Schedule
    is_visit: bool


class Forecaster:
    """Follows a command along the schedules of links and nodes, as they are known here."""

    def __init__(self, replica: Replica, issue_ms: int) -> None:
        self._state = replica.state
        self._issue_ms = issue_ms
        self._freshness: Freshness = current_freshness(replica)
        # The last known modes count here, so no domain is given as unreachable.
        self._snapshot = Snapshot(replica.nodes.columns, self._freshness.now_ms, {})

    def latest_ms(self, domain: str, nodes: Sequence[str], semantics: int) -> int:
        """Returns when the last of some nodes gets the command if links are late but not overdue, in milliseconds since
        the epoch. It is the time of issue if no schedule is in the way. Nodes that are expected later than a default
        ttl may wait do not count.
        """
        is_once = semantics == command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE
        max_wait_ms = MAX_AT_MOST_ONCE_WAIT_MS if is_once else MAX_DEFAULT_WAIT_MS
        return max(
            (
                each.time_ms + int(grace_s(min(each.last.interval_ms, max_wait_ms) / 1000) * 1000)
                for each in self._arrivals(domain, nodes)
                if each.time_ms - self._issue_ms <= max_wait_ms
            ),
            default=self._issue_ms,
        )

    def waits(
        self, domain: str, nodes: Sequence[str], expire_ms: int
    ) -> Iterator[command_pb2.CommandWait]:
        """Yields what some nodes of a domain wait for: one entry for each cause, and one more if it expires first."""
        schedules = self._freshness.schedules(domain)
        if nodes and self._freshness.lost([domain]):
            cause = f"the controller of {domain} cannot be reached"
            yield command_pb2.CommandWait(domain=domain, node_count=len(nodes), cause=cause)
            return
        groups: defaultdict[tuple[bool, bool], list[_Arrival]] = defaultdict(list)
        for arrival in self._arrivals(domain, nodes):
            groups[arrival.is_visit, arrival.time_ms >= expire_ms].append(arrival)
        for (_, expires_first), arrivals in sorted(groups.items()):
            latest = max(arrivals)
            result_ms = min(latest.time_ms, expire_ms)
            for schedule in reversed(schedules):
                result_ms = schedule.first_after(result_ms + 1)
            every = format_exact_duration(latest.last.interval_ms // 1000 or 1)
            yield command_pb2.CommandWait(
                domain=domain,
                node_count=sum(each.node_count for each in arrivals),
                cause=f"connecting only at intervals, of up to {every}"
                if latest.is_visit
                else f"a link on the way to {domain} syncs only every {every}",
                delivery_time=timestamp(latest.time_ms),
                result_time=timestamp(result_ms),
                expires_first=expires_first,
            )

    def _arrivals(self, domain: str, nodes: Sequence[str]) -> Iterator[_Arrival]:
        """Yields the arrivals that a schedule decides. Other nodes get the command at once, or at an unknown time."""
        schedules, time_ms = self._freshness.schedules(domain), self._issue_ms
        for schedule in schedules:
            time_ms = schedule.first_after(time_ms)
        ids, others = self._snapshot.columns.ids, len(nodes)
        rows = ids.rows_of(nodes).astype(np.int64)
        for row in rows[self._snapshot.column("mode", rows) == Mode.EDGE_CACHED].tolist():
            link = LINK_STATE.read(self._state, domain, f"nodes/{ids.id_of(row)}")
            if link is not None and (visits := node_schedule(link)) is not None:
                others -= 1
                # It has not got the command at its last visit, or it would not wait.
                visit_ms = visits.first_after(max(time_ms, visits.last_ms + 1))
                yield _Arrival(visit_ms, 1, visits, is_visit=True)
        if schedules and others:
            slowest = max(schedules, key=lambda schedule: schedule.interval_ms)
            yield _Arrival(time_ms, others, slowest, is_visit=False)
