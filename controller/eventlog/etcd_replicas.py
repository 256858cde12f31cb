"""The replica registry in etcd, and membership operations on the etcd cluster."""

import asyncio
import math
from collections.abc import Callable
from contextlib import aclosing, suppress

from controller.eventlog.errors import OutcomeUnknown
from controller.eventlog.etcd import errors as etcd_errors
from controller.eventlog.etcd.client import Etcd, delete_range, prefix_end, put
from controller.eventlog.etcd.connection import EndpointHealth
from controller.eventlog.etcd_layout import KeyLayout, as_log_errors
from souverix.etcdrpc import etcdrpc_pb2 as pb

#: How long a stopping replica tries to revoke its liveness lease. Otherwise, the lease expires.
REVOKE_TIMEOUT_S = 1.0

#: Delay before an interrupted watch is started again.
WATCH_RETRY_S = 1.0


class EtcdReplicas:
    """The replicas that share a log.

    All methods are safe to retry, and can raise `LogUnavailable` and `LogRequestRejected`.
    """

    def __init__(self, etcd: Etcd, layout: KeyLayout) -> None:
        self._etcd = etcd
        self._layout = layout

    async def records(self, limit: int) -> list[bytes]:
        """Returns up to `limit` replica records, ordered by replica ID."""
        prefix = self._layout.replicas
        with as_log_errors():
            reply = await self._etcd.range(prefix, prefix_end(prefix), limit=limit)
        return [kv.value for kv in reply.kvs]

    async def watch_records(self, notify: Callable[[], None]) -> None:
        """Calls `notify` whenever the replica records may have changed, until cancelled (see `_watch`)."""
        await self._watch(self._layout.replicas, prefix_end(self._layout.replicas), notify)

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

    async def list_alive(self, limit: int) -> set[str]:
        """Returns the IDs of the first `limit` replicas that are up."""
        prefix = self._layout.alive
        with as_log_errors():
            reply = await self._etcd.range(prefix, prefix_end(prefix), limit=limit)
        return {kv.key.removeprefix(prefix).decode() for kv in reply.kvs}

    async def probe_endpoints(self) -> dict[str, EndpointHealth]:
        """Returns the health of each configured endpoint, by address."""
        with as_log_errors():
            return await self._etcd.probe_endpoints(self._layout.head)

    async def delete(self, replica: str) -> None:
        """Deletes a replica's record, liveness key and archived offset."""
        keys = (self._layout.replicas, self._layout.alive, self._layout.archived_prefix)
        with as_log_errors():
            await self._etcd.txn([], [delete_range(key + replica.encode(), b"") for key in keys])

    async def announce_incarnation(self, incarnation: str, *, unless_above: str) -> str:
        """Publishes the minimum incarnation that leaders must use, and returns the published value.

        A value higher than `unless_above` is kept, so replicas that notice the same restore agree on one incarnation.
        """
        key = self._layout.incarnation_key(self._etcd.cluster_id)
        is_higher = pb.Compare(key=key, target=pb.Compare.VALUE, result=pb.Compare.GREATER, value=unless_above.encode())
        with as_log_errors():
            await self._etcd.txn([is_higher], success=[], failure=[put(key, incarnation.encode())])
        return await self.announced_incarnation()

    async def announced_incarnation(self) -> str:
        """Returns the highest incarnation announced in this cluster, or an empty string."""
        with as_log_errors():
            reply = await self._etcd.range(self._layout.incarnation_key(self._etcd.cluster_id))
        return reply.kvs[0].value.decode() if reply.kvs else ""

    async def watch_incarnation(self, notify: Callable[[], None]) -> None:
        """Calls `notify` whenever an incarnation may have been announced, until cancelled (see `_watch`)."""
        await self._watch(self._layout.incarnation_key(self._etcd.cluster_id), b"", notify)

    async def _watch(self, key: bytes, range_end: bytes, notify: Callable[[], None]) -> None:
        """Calls `notify` when a watch on the keys starts, reports a change, or fails. Never raises.

        A restore interrupts the watch, unless a proxy hides it. A watch can also stop silently, so callers must still
        read the keys occasionally.
        """
        while True:
            with suppress(etcd_errors.EtcdError):
                revision = (await self._etcd.range(key)).header.revision
                notify()
                changes = self._etcd.watch(key, range_end, start_revision=revision + 1, reports_idle=False)
                async with aclosing(changes):
                    async for _ in changes:
                        notify()
            notify()
            await asyncio.sleep(WATCH_RETRY_S)

    async def members(self) -> dict[str, pb.Member]:
        """Returns the etcd cluster members, keyed by peer address (HOST:PORT)."""
        with as_log_errors():
            reply = await self._etcd.call(lambda member: member.cluster.MemberList, pb.MemberListRequest(), write=False)
        # etcd's gRPC proxy lists itself as a member without peer URLs.
        return {member.peerURLs[0].removeprefix("https://"): member for member in reply.members if member.peerURLs}

    async def add_learner(self, address: str) -> None:
        """Adds a non-voting member, so that the quorum is unaffected if the new host never starts."""
        if address not in await self.members():
            request = pb.MemberAddRequest(peerURLs=[f"https://{address}"], isLearner=True)
            with as_log_errors():
                await self._etcd.call(lambda member: member.cluster.MemberAdd, request, write=True)

    async def promote(self, learner: pb.Member) -> None:
        """Promotes a learner to a voting member. etcd rejects the request until the learner has caught up."""
        request = pb.MemberPromoteRequest(ID=learner.ID)
        with as_log_errors():
            await self._etcd.call(lambda member: member.cluster.MemberPromote, request, write=True)

    async def remove_member(self, address: str) -> None:
        """Removes a member. etcd rejects the request if the remaining members would not have a quorum.

        Raises `OutcomeUnknown` if etcd does not respond, and another `LogError` if the member was not removed.
        """
        if (target := (await self.members()).get(address)) is not None:
            request = pb.MemberRemoveRequest(ID=target.ID)
            with as_log_errors():
                try:
                    await self._etcd.call(lambda member: member.cluster.MemberRemove, request, write=True)
                except etcd_errors.OutcomeUnknown as error:
                    raise OutcomeUnknown(str(error)) from error
