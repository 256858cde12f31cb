"""The etcd client: reads, writes, transactions, watches and leases on one cluster.

The client never repeats a write whose answer is missing. It raises OutcomeUnknown, and the caller must find out: only
the caller knows what the write means.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from typing import Self

from controller.eventlog.etcd.connection import TRY_TIMEOUT_S, Connection
from controller.eventlog.etcd.errors import EtcdRefused
from controller.eventlog.etcd.lease import Lease, now_s
from controller.eventlog.etcd.watch import watch
from souverix.etcdrpc import etcdrpc_pb2 as pb


def prefix_end(prefix: bytes) -> bytes:
    """Return the exclusive end of the range of all keys that begin with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    if not stem:
        return b"\0"
    return stem[:-1] + bytes((stem[-1] + 1,))


def created_at(key: bytes, revision: int) -> pb.Compare:
    """Condition: the key was created at this revision (0: it does not exist)."""
    return pb.Compare(key=key, target=pb.Compare.CREATE, create_revision=revision)


def value_is(key: bytes, value: bytes) -> pb.Compare:
    """Condition: the key exists with exactly this value."""
    return pb.Compare(key=key, target=pb.Compare.VALUE, value=value)


def put(key: bytes, value: bytes, lease_id: int = 0) -> pb.RequestOp:
    """Operation: write the key, bound to a lease if one is given."""
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease_id))


def get(key: bytes) -> pb.RequestOp:
    """Operation: read the key."""
    return pb.RequestOp(request_range=pb.RangeRequest(key=key))


def delete_range(key: bytes, range_end: bytes) -> pb.RequestOp:
    """Operation: delete all keys from `key` up to, but not including, `range_end`."""
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=range_end))


class Etcd(Connection):
    """Client of one etcd cluster. Open it before use; close it after."""

    async def __aenter__(self) -> Self:
        try:
            await self.open()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def range(
        self, key: bytes, range_end: bytes = b"", *, limit: int = 0
    ) -> pb.RangeResponse:
        """Read a key, or keys up to `range_end`, linearisably. Raises EtcdUnavailable, ReplyTooLarge, EtcdRefused."""
        request = pb.RangeRequest(key=key, range_end=range_end, limit=limit)
        return await self.call(lambda member: member.kv.Range, request, write=False)

    async def put(self, key: bytes, value: bytes) -> pb.PutResponse:
        """Write one key. Raises OutcomeUnknown, EtcdUnavailable, EtcdRefused."""
        request = pb.PutRequest(key=key, value=value)
        return await self.call(lambda member: member.kv.Put, request, write=True)

    async def txn(
        self,
        compare: Sequence[pb.Compare],
        success: Sequence[pb.RequestOp],
        failure: Sequence[pb.RequestOp] = (),
    ) -> pb.TxnResponse:
        """Run `success` if all of `compare` hold, else `failure`, in one step.

        Raises OutcomeUnknown, EtcdUnavailable, EtcdRefused.
        """
        request = pb.TxnRequest(compare=compare, success=success, failure=failure)
        return await self.call(lambda member: member.kv.Txn, request, write=True)

    async def compact(self, revision: int, timeout_s: float = TRY_TIMEOUT_S) -> None:
        """Delete all values that were replaced before the revision. Returns when their space can be reused.

        Raises what a write raises, and Compacted.
        """
        request = pb.CompactionRequest(revision=revision, physical=True)
        await self.call(
            lambda member: member.kv.Compact, request, write=True, try_timeout_s=timeout_s
        )

    async def defragment(self, timeout_s: float) -> None:
        """Make the connected member rewrite its file without the free space.

        The member answers no calls until that is done. Raises what a write raises.
        """
        await self.call(
            lambda member: member.maintenance.Defragment,
            pb.DefragmentRequest(),
            write=True,
            try_timeout_s=timeout_s,
        )

    async def status(self) -> pb.StatusResponse:
        """Return version, size, etcd leader and alarms of the member that answers.

        Raises EtcdUnavailable, and AccessRefused if this version of etcd requires the root role.
        """
        return await self.call(
            lambda member: member.maintenance.Status, pb.StatusRequest(), write=False
        )

    def watch(
        self, key: bytes, range_end: bytes = b"", *, start_revision: int
    ) -> AsyncGenerator[Sequence[pb.Event], None]:
        """Yield the changes of the range from `start_revision` on, once and in order.

        Yields an empty batch after every few seconds of silence. Raises Compacted, and EtcdUnavailable when the watch
        is interrupted.
        """
        return watch(self, key, range_end, start_revision)

    async def grant(self, ttl_s: int) -> Lease:
        """Return a new lease of at least `ttl_s` seconds. It is not kept alive yet.

        Raises EtcdUnavailable, EtcdRefused. If an answer is lost, the unused lease expires by itself.
        """
        sent_s = now_s()
        reply: pb.LeaseGrantResponse = await self.call(
            lambda member: member.lease.LeaseGrant, pb.LeaseGrantRequest(TTL=ttl_s), write=False
        )
        if reply.error:
            raise EtcdRefused(f"no lease granted: {reply.error}")
        return Lease(self, reply.ID, reply.TTL, sent_s)
