"""Forecasts command delivery delays caused by controller links and by nodes that connect on a schedule."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np

from controller.fleet.connectivity.schedule import Schedule, get_node_schedule, grace_s
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.state_view import timestamp
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.hops import estimate_unscheduled_delay_ms
from controller.readmodel.snapshot import Snapshot
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import LINK_STATE
from souverix.formatting import format_exact_duration, format_whole_duration
from souverix.v1 import command_pb2

#: Limits on how much a connection schedule can extend the default TTL, in milliseconds. Limits are needed because all
#: targets share one expiry time and every node chooses its own interval. The first limit covers daily connections. The
#: second is shorter because a command that must not run twice should not run late either.
MAX_DEFAULT_WAIT_MS = 25 * 3_600_000
MAX_AT_MOST_ONCE_WAIT_MS = 3_600_000


class _Arrival(NamedTuple):
    """The expected arrival of a command at a group of nodes.

    `time_ms` is in milliseconds since the epoch. `last_hop` is the node's own schedule, or else that of the slowest
    controller link on the route.
    """

    time_ms: int
    node_count: int
    last_hop: Schedule
    is_node_schedule: bool


class DeliveryForecaster:
    """Predicts delivery times from the known connection schedules of controllers and nodes."""

    def __init__(self, replica: Replica, issue_ms: int) -> None:
        self._replica = replica
        self._state = replica.state
        self._issue_ms = issue_ms
        # The forecast needs the last known connectivity modes, so no domain is marked as unreachable.
        self._snapshot = Snapshot(replica.nodes.columns, wall_clock_ms(), {})

    @cached_property
    def _freshness(self) -> Freshness:
        """The state of the controller links, which a command to this controller's own nodes rarely needs."""
        return get_current_freshness(self._replica)

    def _is_remote(self, domain: str) -> bool:
        return bool(self._replica.routes[domain].hops)

    def latest_delivery_ms(self, domain: str, nodes: Sequence[str], semantics: int) -> int:
        """Returns the latest expected delivery time to `nodes`, in milliseconds since the epoch.

        The result includes the grace period for late connections, and equals the issue time if no schedule delays the
        command. Nodes that are expected after the maximum wait for `semantics` are ignored. The result excludes the
        delay of manual and opportunistic links, which `estimate_unscheduled_delay_ms` returns.
        """
        is_at_most_once = semantics == command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE
        max_wait_ms = MAX_AT_MOST_ONCE_WAIT_MS if is_at_most_once else MAX_DEFAULT_WAIT_MS
        times_ms = [
            arrival.time_ms + int(grace_s(min(arrival.last_hop.interval_ms, max_wait_ms) / 1000) * 1000)
            for arrival in self._predict_arrivals(domain, nodes)
            if arrival.time_ms - self._issue_ms <= max_wait_ms
        ]
        due_ms = self._freshness.unscheduled_sync_due_ms(domain) if self._is_remote(domain) else None
        if due_ms is not None and due_ms - self._issue_ms <= max_wait_ms:
            allowance_ms = estimate_unscheduled_delay_ms(self._state.authority, self._freshness.own_domain, domain)
            times_ms.append(due_ms - allowance_ms)
        return max(times_ms, default=self._issue_ms)

    def predict_waits(self, domain: str, nodes: Sequence[str], expire_ms: int) -> Iterator[command_pb2.CommandWait]:
        """Yields one entry per cause of delivery delay.

        Nodes that the command will not reach before `expire_ms` are listed separately.
        """
        for wait in self._group_by_cause(domain, nodes, expire_ms):
            wait.expire_time.FromMilliseconds(expire_ms)
            yield wait

    def _group_by_cause(self, domain: str, nodes: Sequence[str], expire_ms: int) -> Iterator[command_pb2.CommandWait]:
        schedules = self._freshness.schedules(domain)
        if nodes and self._freshness.is_air_gapped(domain):
            yield command_pb2.CommandWait(
                domain=domain,
                node_count=len(nodes),
                cause="air-gapped; the command and its result travel by bundle",
                air_gapped=True,
            )
            return
        if nodes and (due_ms := self._freshness.unscheduled_sync_due_ms(domain)) is not None:
            yield self._predict_unscheduled_sync(domain, nodes, due_ms, expire_ms)
            return
        if nodes and self._freshness.unexpectedly_unreachable([domain]):
            cause = f"the controller of {domain} is unreachable"
            yield command_pb2.CommandWait(domain=domain, node_count=len(nodes), cause=cause)
            return
        groups: defaultdict[tuple[bool, bool], list[_Arrival]] = defaultdict(list)
        for arrival in self._predict_arrivals(domain, nodes):
            groups[arrival.is_node_schedule, arrival.time_ms >= expire_ms].append(arrival)
        for (_, expires_first), arrivals in sorted(groups.items()):
            latest_arrival = max(arrivals)
            result_ms = min(latest_arrival.time_ms, expire_ms)
            for schedule in reversed(schedules):
                result_ms = schedule.first_after(result_ms + 1)
            interval = format_exact_duration(latest_arrival.last_hop.interval_ms // 1000 or 1)
            yield command_pb2.CommandWait(
                domain=domain,
                node_count=sum(arrival.node_count for arrival in arrivals),
                cause=f"scheduled connections, up to {interval} apart"
                if latest_arrival.is_node_schedule
                else f"a link on the route to {domain} syncs only every {interval}",
                delivery_time=timestamp(latest_arrival.time_ms),
                result_time=timestamp(result_ms),
                expires_first=expires_first,
            )

    def _predict_unscheduled_sync(
        self, domain: str, nodes: Sequence[str], due_ms: int, expire_ms: int
    ) -> command_pb2.CommandWait:
        """Describes the wait for a sync that can happen at any time until `due_ms`.

        The delivery time is left unknown if the command may expire first, or if nodes have their own schedules.
        """
        wait = command_pb2.CommandWait(domain=domain, node_count=len(nodes))
        if due_ms < expire_ms and not any(self._predict_arrivals(domain, nodes)):
            wait.cause = f"{domain} is between syncs, and may sync earlier than expected"
            wait.delivery_time.FromMilliseconds(due_ms)
            wait.result_time.FromMilliseconds(due_ms)
        else:
            remaining = format_whole_duration((due_ms - self._freshness.now_ms) / 1000)
            wait.cause = f"{domain} is between syncs, and may not sync for another {remaining}"
        return wait

    def _predict_arrivals(self, domain: str, nodes: Sequence[str]) -> Iterator[_Arrival]:
        """Yields the predicted delivery times for nodes that depend on a connection or sync schedule.

        All other nodes receive the command either immediately or at an unpredictable time.
        """
        schedules = self._freshness.schedules(domain) if self._is_remote(domain) else ()
        time_ms = self._issue_ms
        for schedule in schedules:
            time_ms = schedule.first_after(time_ms)
        ids, unscheduled_count = self._snapshot.columns.ids, len(nodes)
        rows = ids.find_rows(nodes).astype(np.int64)
        subjects = self._snapshot.columns.subjects(rows[self._snapshot.column("mode", rows) == Mode.EDGE_CACHED])
        # The node index lags under a stream of commits, and a missed schedule would let the command expire too early.
        unindexed_subjects = filter(self._replica.nodes.is_dirty, (f"nodes/{node}" for node in nodes))
        for subject in {*subjects, *unindexed_subjects}:
            link = LINK_STATE.read(self._state, domain, subject)
            if link is not None and (connection_schedule := get_node_schedule(link)) is not None:
                unscheduled_count -= 1
                # The delivery is still pending, so the node did not receive it during its last connection.
                connection_ms = connection_schedule.first_after(max(time_ms, connection_schedule.last_ms + 1))
                yield _Arrival(connection_ms, 1, connection_schedule, is_node_schedule=True)
        if schedules and unscheduled_count:
            slowest_schedule = max(schedules, key=lambda schedule: schedule.interval_ms)
            yield _Arrival(time_ms, unscheduled_count, slowest_schedule, is_node_schedule=False)
