"""The registry of this controller's replicas and their addresses, stored in the shared etcd."""

import asyncio
import logging
import socket
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import product

from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.errors import LogError
from controller.eventlog.etcd_log import EtcdLog
from controller.eventlog.etcd_replicas import EtcdReplicas
from controller.fleet.skew.builds import find_oldest_build
from controller.replica.replica import Replica
from controller.scheduling.tasks import run_until_failure
from souverix.dial.learned_addresses import MAX_REPLICAS
from souverix.dial.proxies import join_host_port, split_host_port
from souverix.v1 import replica_pb2

_log = logging.getLogger(__name__)

#: Delay before retrying a failed registration.
RETRY_S = 5.0


class ReplicaDirectory:
    """Registers this replica and looks up the others. With SQLite, the local replica is the only one."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        config, log = replica.config, replica.log
        store = log.store if isinstance(log, ArchivedLog) else log
        #: None if the log is stored in SQLite.
        self.etcd = store.replicas if isinstance(store, EtcdLog) else None
        #: This replica's record.
        self.local_record = replica_pb2.Replica(
            id=config.controller.replica,
            address=config.listen.advertised_address(config.listen.address),
            enrollment_address=config.listen.advertised_address(config.listen.enrollment_address),
            member_address=config.log.member_address,
            build=replica.build,
        )
        #: The host problems that etcd is known to have, or None after a write with an unknown outcome.
        self._stored_problems: list[replica_pb2.HostProblem] | None = []
        self._listeners: list[Callable[[], None]] = []

    @contextmanager
    def listen(self, listener: Callable[[], None]) -> Iterator[None]:
        """Calls `listener` whenever the result of `read` may have changed, until the block exits.

        The notification comes from an etcd watch, which can stop silently, so a listener must also poll.
        """
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    async def read(self) -> dict[str, replica_pb2.Replica]:
        """Returns all replicas, keyed and sorted by ID, and updates the controller's build. Raises `LogError`."""
        records = await self.etcd.records(MAX_REPLICAS) if self.etcd is not None else []
        other_replicas = [
            replica for replica in map(replica_pb2.Replica.FromString, records) if replica.id != self.local_record.id
        ]
        replicas = sorted([self.local_record, *other_replicas[: MAX_REPLICAS - 1]], key=lambda replica: replica.id)
        # A stopped replica counts, because it can return and become the leader.
        builds = (replica.build for replica in replicas if replica.HasField("build"))
        self._replica.record_controller_build(find_oldest_build(builds))
        return {replica.id: replica for replica in replicas}

    async def report_host_problems(self, problems: list[replica_pb2.HostProblem]) -> None:
        """Stores the problems of this host in its replica's record, if they have changed. Raises `LogError`."""
        if self.etcd is not None and problems != self._stored_problems:
            self._stored_problems = None
            self.local_record.ClearField("host_problems")
            self.local_record.host_problems.extend(problems)
            await self.etcd.put(self.local_record.id, self.local_record.SerializeToString())
            self._stored_problems = problems

    async def get_live_replicas(self) -> set[str]:
        """Returns the IDs of the replicas that are up, including this one. Raises `LogError`."""
        live_ids = await self.etcd.list_alive(MAX_REPLICAS) if self.etcd is not None else set()
        return live_ids | {self.local_record.id}

    async def addresses(self) -> replica_pb2.ReplicaAddresses:
        """Returns the addresses of all replicas. Raises `LogError`."""
        return list_addresses((await self.read()).values())

    async def run(self) -> None:
        """Registers this replica after log replay, then renews its liveness lease and watches the registry."""
        await self._replica.wait_until_replayed()
        if self.etcd is not None:
            await run_until_failure(self._register(self.etcd), self.etcd.watch_records(self._notify))

    def _notify(self) -> None:
        for listener in self._listeners:
            listener()

    async def _register(self, etcd: EtcdReplicas) -> None:
        logged_error = ""
        config = self._replica.config
        while True:
            if not self.local_record.address:
                self.local_record.local_address = await asyncio.to_thread(
                    _detect_local_address, config.log.endpoints, config.listen.address
                )
            try:
                await etcd.put(self.local_record.id, self.local_record.SerializeToString())
                await etcd.keep_alive(self.local_record.id, config.log.lease_ttl_s)
                logged_error = ""
            except LogError as error:
                if str(error) != logged_error:
                    logged_error = str(error)
                    _log.warning("failed to register this replica", extra={"error": logged_error})
                await asyncio.sleep(RETRY_S)


def list_addresses(replicas: Collection[replica_pb2.Replica]) -> replica_pb2.ReplicaAddresses:
    """Returns the distinct addresses that `replicas` advertise."""
    return replica_pb2.ReplicaAddresses(
        controllers=_distinct([replica.address for replica in replicas]),
        enrollment=_distinct([replica.enrollment_address for replica in replicas]),
    )


def _detect_local_address(endpoints: Sequence[str], listen_address: str) -> str:
    """Returns this host's address on the route to etcd, with the port of `listen_address`, or "" if unknown. Blocks."""
    for endpoint, family in product(endpoints, (socket.AF_INET, socket.AF_INET6)):
        with suppress(OSError, ValueError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(split_host_port(endpoint.rpartition("://")[2]))  # Selects a route, sends nothing.
            return join_host_port(probe.getsockname()[0], split_host_port(listen_address)[1])
    return ""


def _distinct(addresses: Sequence[str]) -> list[str]:
    return list(dict.fromkeys(filter(None, addresses)))
