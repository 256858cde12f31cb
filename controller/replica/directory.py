"""The replicas of this controller, and their addresses. Each one registers beside the log that they share."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Sequence
from contextlib import suppress
from itertools import product

from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.errors import LogError
from controller.eventlog.etcd_log import EtcdLog
from controller.replica.replica import Replica
from souverix.dial.learning import MAX_REPLICAS
from souverix.dial.proxies import split
from souverix.settings.addresses import address_of
from souverix.v1 import replica_pb2

_log = logging.getLogger(__name__)

#: Pause in seconds before a replica tries again to register.
RETRY_S = 5.0


class ReplicaDirectory:
    """The directory, as one replica sees it. A log in SQLite has only this replica."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        config, log = replica.config, replica.log
        store = log.store if isinstance(log, ArchivedLog) else log
        #: None with SQLite.
        self.etcd = store.replicas if isinstance(store, EtcdLog) else None
        #: This replica's record.
        self.own = replica_pb2.Replica(
            id=config.controller.replica,
            address=config.listen.advertised(config.listen.address),
            enrollment_address=config.listen.advertised(config.listen.enrollment_address),
            member_address=config.log.member_address,
        )

    async def read(self) -> dict[str, replica_pb2.Replica]:
        """Returns the replicas, by id and in its order. Raises `LogError`."""
        records = await self.etcd.records(MAX_REPLICAS) if self.etcd is not None else []
        others = [
            each for each in map(replica_pb2.Replica.FromString, records) if each.id != self.own.id
        ]
        replicas = sorted([self.own, *others[: MAX_REPLICAS - 1]], key=lambda each: each.id)
        return {each.id: each for each in replicas}

    async def live_replicas(self) -> set[str]:
        """Returns the IDs of the replicas that are up, including this one. Raises `LogError`."""
        leased = await self.etcd.alive(MAX_REPLICAS) if self.etcd is not None else set()
        return leased | {self.own.id}

    async def addresses(self) -> replica_pb2.ReplicaAddresses:
        """Returns the addresses of all replicas. Raises `LogError`."""
        replicas = (await self.read()).values()
        return replica_pb2.ReplicaAddresses(
            controllers=_distinct([each.address for each in replicas]),
            enrollment=_distinct([each.enrollment_address for each in replicas]),
        )

    async def run(self) -> None:
        """Registers this replica once its log is read, and holds its liveness lease until cancelled."""
        await self._replica.replayed()
        logged_error = ""
        config = self._replica.config
        while self.etcd is not None:
            if not self.own.address:
                self.own.local_address = await asyncio.to_thread(
                    _local_address, config.log.endpoints, config.listen.address
                )
            try:
                await self.etcd.put(self.own.id, self.own.SerializeToString())
                await self.etcd.keep_alive(self.own.id, config.log.lease_ttl_s)
                logged_error = ""
            except LogError as error:
                if str(error) != logged_error:
                    logged_error = str(error)
                    _log.warning("failed to register this replica", extra={"error": logged_error})
                await asyncio.sleep(RETRY_S)


def _local_address(endpoints: Sequence[str], listen_address: str) -> str:
    """Returns where others in the network of etcd reach a listener on all addresses; empty if unknown. Blocks."""
    for endpoint, family in product(endpoints, (socket.AF_INET, socket.AF_INET6)):
        with suppress(OSError, ValueError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(split(endpoint.rpartition("://")[2]))  # This only chooses the route.
            return address_of(probe.getsockname()[0], split(listen_address)[1])
    return ""


def _distinct(addresses: Sequence[str]) -> list[str]:
    return list(dict.fromkeys(filter(None, addresses)))
