"""Advertises replica addresses and promotes etcd learners to voting members. Runs on the leader."""

import asyncio
import logging
import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from controller.eventlog.errors import LogError
from controller.eventlog.etcd_replicas import EtcdReplicas
from controller.replica.directory import ReplicaDirectory, list_addresses
from controller.replica.journal import Journal
from controller.scheduling.polling import wait_for_poll
from souverix.v1.replica_pb2 import Replica, ReplicaAddresses

_log = logging.getLogger(__name__)

#: Interval between passes while a replica is joining or etcd is failing, in seconds. Shorter than a new replica's
#: startup time.
INTERVAL_S = 2.0


class ReplicaReconciler:
    """Calls `listeners` with the addresses of all replicas, at startup and whenever they change."""

    def __init__(
        self,
        directory: ReplicaDirectory,
        listeners: Sequence[Callable[[ReplicaAddresses], None]],
        has_own_cluster: bool,
    ) -> None:
        self._directory = directory
        self._listeners = listeners
        self._has_own_cluster = has_own_cluster

    async def run(self, journal: Journal) -> None:
        """Advertises address changes and promotes etcd learners until cancelled."""
        advertised_addresses, etcd = None, self._directory.etcd
        directory_changed = asyncio.Event()
        with self._directory.listen(directory_changed.set):
            while True:
                is_settled = False
                # An unavailable log store is reported elsewhere, and etcd rejects a promotion until the learner has
                # caught up.
                with suppress(LogError):
                    replicas = (await self._directory.read()).values()
                    if (addresses := list_addresses(replicas)) != advertised_addresses:
                        advertised_addresses = addresses
                        for listener in self._listeners:
                            listener(addresses)
                    is_settled = etcd is None or not self._has_own_cluster or await _promote_learners(etcd, replicas)
                if etcd is None:  # No other replica can join.
                    await asyncio.Event().wait()
                await wait_for_poll(directory_changed, math.inf if is_settled else INTERVAL_S)


async def _promote_learners(etcd: EtcdReplicas, replicas: Iterable[Replica]) -> bool:
    """Promotes the learners that have started. Returns whether every replica was a voter already."""
    members = await etcd.members()
    for address, member in members.items():
        # A member has a name once it has started.
        if member.isLearner and member.name:
            await etcd.promote(member)
            _log.info("promoted an etcd learner to voting member", extra={"address": address})
    # A joining replica is registered before its member is added.
    voters = {address for address, member in members.items() if not member.isLearner}
    return all(replica.member_address in voters for replica in replicas)
