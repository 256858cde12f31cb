"""The leader's work on the set of replicas: it advertises their addresses, and lets new members of etcd vote."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress

from controller.eventlog.errors import LogError
from controller.eventlog.etcd_replicas import EtcdReplicas
from controller.replica.directory import ReplicaDirectory
from controller.replica.journal import Journal
from souverix.v1.replica_pb2 import ReplicaAddresses

_log = logging.getLogger(__name__)

#: Seconds between two reads of the directory: less than a new replica needs to start.
INTERVAL_S = 2.0


class ReplicaReconciler:
    """Calls the `listeners` with the addresses of all replicas, at first and after each change."""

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
        """Runs until cancelled."""
        advertised, etcd = None, self._directory.etcd
        while True:
            # Others report a log that is out of reach, and a learner is refused until it has caught up.
            with suppress(LogError):
                if (addresses := await self._directory.addresses()) != advertised:
                    advertised = addresses
                    for listener in self._listeners:
                        listener(addresses)
                if etcd is not None and self._has_own_cluster:
                    await _promote_learners(etcd)
            await (asyncio.Event().wait() if etcd is None else asyncio.sleep(INTERVAL_S))


async def _promote_learners(etcd: EtcdReplicas) -> None:
    for address, member in (await etcd.members()).items():
        # A member has a name once it has started.
        if member.isLearner and member.name:
            await etcd.promote(member)
            _log.info("promoted a member of etcd", extra={"address": address})
