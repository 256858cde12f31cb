"""Advertises replica addresses and promotes etcd learners to voting members. Runs on the leader."""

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

#: Interval between replica directory reads, in seconds. Shorter than a new replica's startup time.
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
        while True:
            # An unavailable log store is reported elsewhere, and etcd rejects a promotion until the learner has caught
            # up.
            with suppress(LogError):
                if (addresses := await self._directory.addresses()) != advertised_addresses:
                    advertised_addresses = addresses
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
            _log.info("promoted an etcd learner to voting member", extra={"address": address})
