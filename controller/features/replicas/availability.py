"""Determines which replicas are up, and how many more failures the controller is certain to survive.

A controller accepts writes while one replica is up and etcd has a quorum, so its fault tolerance is the smaller of two
margins. For example, three replicas on a three-member etcd have two spare replicas but one spare voter, and tolerate
one failure.
"""

import asyncio
import math
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress

from controller.eventlog.errors import LogError, LogRequestRejected
from controller.eventlog.etcd.connection import EndpointHealth
from controller.eventlog.etcd_replicas import EtcdReplicas
from controller.fleet.attention.signals import AvailabilitySignal, Signals
from controller.replica.directory import ReplicaDirectory
from controller.replica.replica import Replica
from controller.scheduling.polling import until_next_poll_s
from controller.telemetry import catalogue
from souverix.etcdrpc.etcdrpc_pb2 import Member
from souverix.v1 import replica_pb2
from souverix.v1.replica_pb2 import LIVENESS_DOWN, LIVENESS_UP, ListReplicasResponse

#: Interval between checks while a replica or etcd is failing, so that an outage is timed more precisely.
RECHECK_INTERVAL_S = 5.0

#: Timeout after which etcd is considered unreachable. Shorter than the default client timeout.
READ_TIMEOUT_S = 5.0

#: How long a replica or endpoint must be down before it needs attention, so that a quick restart raises no item.
GRACE_PERIOD_S = 15.0


class AvailabilityMonitor:
    """One replica's view of all replicas and of etcd. Standbys run it too, so attention items survive a failover."""

    def __init__(self, replica: Replica, directory: ReplicaDirectory, signals: Signals) -> None:
        self._replica = replica
        self._directory = directory
        self._signals = signals
        self._endpoints: Mapping[str, EndpointHealth] = {}
        self._last_known = ListReplicasResponse(replicas=[directory.local_record])
        #: When each replica (by ID) or endpoint (by address) was first seen down, in monotonic seconds.
        self._down_since_s: dict[str, float] = {}
        self._is_current = False
        #: Since when every read from etcd has failed, in monotonic seconds. Infinite if the last read succeeded.
        self._unavailable_since_s = math.inf

    async def run(self) -> None:
        """Keeps the signals, gauges and endpoint health up to date until cancelled."""
        await self._replica.wait_until_replayed()
        await self.observe()
        while (etcd := self._directory.etcd) is not None:
            if self._replica.config.log.endpoints:
                try:
                    self._endpoints = await etcd.probe_endpoints()
                except LogError:
                    self._endpoints = {}
            await self.observe()
            with suppress(LogError, TimeoutError):  # The next round retries.
                async with asyncio.timeout(READ_TIMEOUT_S):
                    await self._directory.report_host_problems(list(self._signals.read(replica_pb2.HostProblem)))
            is_healthy = self._is_current and not self._down_since_s
            await asyncio.sleep(until_next_poll_s() if is_healthy else RECHECK_INTERVAL_S)

    async def observe(self) -> ListReplicasResponse:
        """Returns the status of all replicas. If etcd is unreachable, their liveness is reported as unknown."""
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                status = await self._read()
        except LogError, TimeoutError:
            self._is_current = False
            self._unavailable_since_s = min(self._unavailable_since_s, time.monotonic())
            status = ListReplicasResponse(replicas=self._last_known.replicas)
            for replica in status.replicas:
                replica.ClearField("liveness")
                replica.ClearField("is_leader")
        else:
            self._is_current, self._unavailable_since_s = True, math.inf
            self._last_known.CopyFrom(status)
        status.etcd_endpoints.extend(
            replica_pb2.EtcdEndpoint(address=address, liveness=LIVENESS_UP if health.is_up else LIVENESS_DOWN)
            for address, health in self._endpoints.items()
        )
        # A replica that was down keeps its attention item until it is known to have recovered.
        down = [replica.id for replica in self._last_known.replicas if replica.liveness == LIVENESS_DOWN]
        down += [address for address, health in self._endpoints.items() if not health.is_up]
        self._down_since_s = {name: self._down_since_s.get(name, time.monotonic()) for name in down}
        return status

    def signals(self) -> Iterator[AvailabilitySignal]:
        """Yields the replicas and endpoints that have been down for longer than the grace period."""
        cutoff_s, status = time.monotonic() - GRACE_PERIOD_S, self._last_known
        down = [name for name, since_s in self._down_since_s.items() if since_s <= cutoff_s]
        is_known = self._is_current and status.HasField("fault_tolerance")
        yield AvailabilitySignal(
            down_replicas=[replica.id for replica in status.replicas if replica.id in down],
            down_endpoints=[name for name in down if name in self._endpoints],
            fault_tolerance=status.fault_tolerance if is_known else None,
            is_etcd_unavailable=self._directory.etcd is not None and self._unavailable_since_s <= cutoff_s,
            host_problems=[
                (replica.id, problem)
                for replica in status.replicas
                if replica.id != self._directory.local_record.id
                for problem in replica.host_problems
            ],
        )

    def gauges(self) -> Iterator[catalogue.GaugeValue]:
        """Yields the liveness of each replica, if it is known."""
        if self._is_current:
            for replica in self._last_known.replicas:
                yield catalogue.REPLICA_UP, int(replica.liveness == LIVENESS_UP), replica.id

    async def _read(self) -> ListReplicasResponse:
        """Reads each replica's liveness and leadership, and computes the remaining fault tolerance."""
        etcd = self._directory.etcd
        status = ListReplicasResponse(replicas=(await self._directory.read()).values())
        live = await self._directory.get_live_replicas()
        leader = (await self._replica.log.current_leader() or "").partition("@")[0]
        for entry in status.replicas:
            entry.liveness = LIVENESS_UP if entry.id in live else LIVENESS_DOWN
            entry.is_leader = entry.id == leader
        spare_replicas = sum(replica.id in live for replica in status.replicas) - 1
        spare_voters = 0 if etcd is None else await self._read_members(etcd, status.replicas)
        if spare_voters is not None:
            status.fault_tolerance = min(spare_replicas, spare_voters)
        elif spare_replicas == 0:
            status.fault_tolerance = 0
        return status

    async def _read_members(self, etcd: EtcdReplicas, replicas: Collection[replica_pb2.Replica]) -> int | None:
        """Sets the member state of `replicas`. Returns how many voters etcd can still lose, or None if unknown."""
        if not self._replica.config.log.member_address:
            with suppress(LogRequestRejected):
                return spare_external_voters((await etcd.members()).values(), self._endpoints)
            return None
        members, healthy_count = await etcd.members(), 0
        for entry in replicas:
            if (member := members.get(entry.member_address)) is None:
                entry.member_state = replica_pb2.MEMBER_STATE_ABSENT
            elif member.isLearner:
                entry.member_state = replica_pb2.MEMBER_STATE_LEARNER
            else:
                entry.member_state = replica_pb2.MEMBER_STATE_VOTER
                # A replica renews its lease through its own member, which proves that both work.
                healthy_count += entry.liveness == LIVENESS_UP
        return _count_spare_voters(healthy_count, sum(not etcd_member.isLearner for etcd_member in members.values()))


def spare_external_voters(members: Collection[Member], endpoints: Mapping[str, EndpointHealth]) -> int | None:
    """Returns how many voters an external etcd can still lose, or None if `endpoints` do not account for every voter.

    A voter is healthy if it has answered at an endpoint, and down if an endpoint among its client URLs has failed.
    """
    responding_ids = {health.member_id for health in endpoints.values()}
    failed_addresses = {address for address, health in endpoints.items() if not health.is_up}
    voters = [member for member in members if not member.isLearner]
    unresponsive_voters = [voter for voter in voters if voter.ID not in responding_ids]
    if not voters or any(
        failed_addresses.isdisjoint(url.rpartition("://")[2] for url in voter.clientURLs)
        for voter in unresponsive_voters
    ):
        return None
    return _count_spare_voters(len(voters) - len(unresponsive_voters), len(voters))


def _count_spare_voters(healthy_count: int, voter_count: int) -> int:
    return max(0, healthy_count - (voter_count // 2 + 1))
