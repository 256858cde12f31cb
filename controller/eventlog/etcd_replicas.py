"""What etcd knows about the replicas that share a log: a record of each, and the members of its own cluster."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress

from controller.eventlog.errors import OutcomeUnknown
from controller.eventlog.etcd import errors as etcd_errors
from controller.eventlog.etcd.client import Etcd, delete_range, prefix_end, put
from controller.eventlog.etcd.connection import EndpointHealth
from controller.eventlog.etcd_layout import Layout, as_log_errors
from souverix.etcdrpc import etcdrpc_pb2 as pb

#: How long a stopping replica tries to revoke its liveness lease. Otherwise, the lease expires.
REVOKE_TIMEOUT_S = 1.0


class EtcdReplicas:
    """The replicas of one log. Every method raises `LogUnavailable` and `LogRefused`, and may be repeated."""

    def __init__(self, etcd: Etcd, layout: Layout) -> None:
        self._etcd = etcd
        self._layout = layout

    async def records(self, limit: int) -> list[bytes]:
        """Returns the first records, by the id of their replica."""
        prefix = self._layout.replicas
        with as_log_errors():
            reply = await self._etcd.range(prefix, prefix_end(prefix), limit=limit)
        return [each.value for each in reply.kvs]

    async def put(self, replica: str, record: bytes) -> None:
        """Stores the record of a replica."""
        with as_log_errors():
            await self._etcd.put(self._layout.replicas + replica.encode(), record)

    async def keep_alive(self, replica: str, ttl_s: float) -> None:
        """Marks `replica` as up until cancelled. Returns if its lease could not be renewed for `ttl_s`."""
        with as_log_errors():
            lease = await self._etcd.grant(math.ceil(ttl_s))
            try:
                lease.keep_alive()
                key = self._layout.alive + replica.encode()
                await self._etcd.txn([], [put(key, b"", lease.lease_id)])
                await lease.lost()
            finally:
                with suppress(etcd_errors.EtcdError, TimeoutError):
                    async with asyncio.timeout(REVOKE_TIMEOUT_S):
                        await lease.revoke()

    async def alive(self, limit: int) -> set[str]:
        """Returns the IDs of the first `limit` replicas that are up."""
        prefix = self._layout.alive
        with as_log_errors():
            reply = await self._etcd.range(prefix, prefix_end(prefix), limit=limit)
        return {each.key.removeprefix(prefix).decode() for each in reply.kvs}

    async def probe_endpoints(self) -> dict[str, EndpointHealth]:
        """Returns the health of each configured endpoint, by address."""
        with as_log_errors():
            return await self._etcd.probe_endpoints(self._layout.head)

    async def delete(self, replica: str) -> None:
        """Deletes the record of a replica, and how far it has archived the log."""
        keys = (self._layout.replicas, self._layout.alive, self._layout.archived)
        with as_log_errors():
            await self._etcd.txn([], [delete_range(key + replica.encode(), b"") for key in keys])

    async def announce_incarnation(self, incarnation: int) -> None:
        """Asks every leader to write under this incarnation or a later one. Never lowers the announced value."""
        key, value = self._layout.incarnation(self._etcd.cluster_id), b"%016x" % incarnation
        is_higher = pb.Compare(
            key=key, target=pb.Compare.VALUE, result=pb.Compare.GREATER, value=value
        )
        with as_log_errors():
            await self._etcd.txn([is_higher], success=[], failure=[put(key, value)])

    async def announced_incarnation(self) -> int:
        """Returns the highest incarnation announced in this cluster, or 0."""
        with as_log_errors():
            reply = await self._etcd.range(self._layout.incarnation(self._etcd.cluster_id))
        return int(reply.kvs[0].value, 16) if reply.kvs else 0

    async def members(self) -> dict[str, pb.Member]:
        """Returns the members of the cluster, by the HOST:PORT at which their peers reach them."""
        with as_log_errors():
            reply = await self._etcd.call(
                lambda member: member.cluster.MemberList, pb.MemberListRequest(), write=False
            )
        # etcd's gRPC proxy lists itself as a member without peer URLs.
        return {
            each.peerURLs[0].removeprefix("https://"): each
            for each in reply.members
            if each.peerURLs
        }

    async def add_learner(self, address: str) -> None:
        """Adds a member that does not count for the majority, so that a host that never starts stops nobody."""
        if address not in await self.members():
            request = pb.MemberAddRequest(peerURLs=[f"https://{address}"], isLearner=True)
            with as_log_errors():
                await self._etcd.call(lambda member: member.cluster.MemberAdd, request, write=True)

    async def promote(self, learner: pb.Member) -> None:
        """Lets a learner vote. etcd refuses that until it has caught up."""
        request = pb.MemberPromoteRequest(ID=learner.ID)
        with as_log_errors():
            await self._etcd.call(lambda member: member.cluster.MemberPromote, request, write=True)

    async def remove_member(self, address: str) -> None:
        """Removes a member. etcd refuses that if the rest has no running majority.

        Raises `OutcomeUnknown` if etcd does not answer, and another `LogError` if the member remains.
        """
        if (found := (await self.members()).get(address)) is not None:
            request = pb.MemberRemoveRequest(ID=found.ID)
            with as_log_errors():
                try:
                    await self._etcd.call(
                        lambda member: member.cluster.MemberRemove, request, write=True
                    )
                except etcd_errors.OutcomeUnknown as error:
                    raise OutcomeUnknown(str(error)) from error
