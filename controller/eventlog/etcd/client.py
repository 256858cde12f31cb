"""An etcd client that supports reads, writes, transactions, watches and leases.

The client never retries a write that got no response. It raises OutcomeUnknown instead, because only the caller knows
how to determine whether the write was applied.
"""

import time
from collections.abc import AsyncGenerator, Sequence
from typing import Self

from controller.eventlog.etcd.connection import ATTEMPT_TIMEOUT_S, EtcdConnection
from controller.eventlog.etcd.errors import EtcdRequestRejected
from controller.eventlog.etcd.lease import Lease, now_s
from controller.eventlog.etcd.metrics import read_sizes
from controller.eventlog.etcd.watch import watch
from souverix.etcdrpc import etcdrpc_pb2 as pb


def prefix_end(prefix: bytes) -> bytes:
    """Return the exclusive end of the range of all keys that begin with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    if not stem:
        return b"\0"
    return stem[:-1] + bytes((stem[-1] + 1,))


def created_at(key: bytes, revision: int) -> pb.Compare:
    """Build a comparison that succeeds if `key` was created at `revision`. Revision 0 matches a missing key."""
    return pb.Compare(key=key, target=pb.Compare.CREATE, create_revision=revision)


def value_is(key: bytes, value: bytes) -> pb.Compare:
    """Build a comparison that succeeds if `key` exists and has exactly `value`."""
    return pb.Compare(key=key, target=pb.Compare.VALUE, value=value)


def put(key: bytes, value: bytes, lease_id: int = 0) -> pb.RequestOp:
    """Build a put operation. The key is attached to a lease if `lease_id` is given."""
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease_id))


def get(key: bytes) -> pb.RequestOp:
    """Build an operation that reads one key."""
    return pb.RequestOp(request_range=pb.RangeRequest(key=key))


def delete_range(key: bytes, range_end: bytes) -> pb.RequestOp:
    """Build an operation that deletes all keys in [`key`, `range_end`)."""
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=range_end))


class Etcd(EtcdConnection):
    """A client for one etcd cluster. Use it as an async context manager, or call `open` and `close`."""

    async def __aenter__(self) -> Self:
        try:
            await self.open()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def range(self, key: bytes, range_end: bytes = b"", *, limit: int = 0) -> pb.RangeResponse:
        """Perform a linearizable read of a key or key range.

        Raises EtcdUnavailable, ReplyTooLarge, EtcdRequestRejected.
        """
        request = pb.RangeRequest(key=key, range_end=range_end, limit=limit)
        response: pb.RangeResponse = await self.call(lambda member: member.kv.Range, request, write=False)
        return response

    async def put(self, key: bytes, value: bytes) -> pb.PutResponse:
        """Write one key. Raises OutcomeUnknown, EtcdUnavailable, EtcdRequestRejected."""
        request = pb.PutRequest(key=key, value=value)
        response: pb.PutResponse = await self.call(lambda member: member.kv.Put, request, write=True)
        return response

    async def txn(
        self, compare: Sequence[pb.Compare], success: Sequence[pb.RequestOp], failure: Sequence[pb.RequestOp] = ()
    ) -> pb.TxnResponse:
        """Atomically run `success` if all comparisons are true, and `failure` otherwise.

        Raises OutcomeUnknown, EtcdUnavailable, EtcdRequestRejected.
        """
        request = pb.TxnRequest(compare=compare, success=success, failure=failure)
        response: pb.TxnResponse = await self.call(lambda member: member.kv.Txn, request, write=True)
        return response

    async def compact(self, revision: int, timeout_s: float = ATTEMPT_TIMEOUT_S) -> None:
        """Compact the key history up to `revision`, and wait until the space can be reused.

        Raises Compacted and the same errors as `put`.
        """
        request = pb.CompactionRequest(revision=revision, physical=True)
        await self.call(lambda member: member.kv.Compact, request, write=True, attempt_timeout_s=timeout_s)

    async def defragment(self, timeout_s: float) -> None:
        """Defragment the connected member, which serves no requests until it has finished.

        Raises the same errors as `put`.
        """
        await self.call(
            lambda member: member.maintenance.Defragment,
            pb.DefragmentRequest(),
            write=True,
            attempt_timeout_s=timeout_s,
        )

    async def status(self) -> pb.StatusResponse:
        """Return the connected member's version, database size, leader and alarms.

        Raises EtcdUnavailable, and AccessDenied if this etcd version requires the root role.
        """
        response: pb.StatusResponse = await self.call(
            lambda member: member.maintenance.Status, pb.StatusRequest(), write=False
        )
        return response

    async def read_sizes_from_metrics(self) -> pb.StatusResponse | None:
        """Return the size fields of `status` without needing a role, or None if the metrics are not served.

        Raises EtcdUnavailable.
        """
        member = await self.get_member(time.monotonic() + ATTEMPT_TIMEOUT_S)
        return await read_sizes(member.address, self._access.tls)

    def watch(
        self, key: bytes, range_end: bytes = b"", *, start_revision: int, reports_idle: bool = True
    ) -> AsyncGenerator[Sequence[pb.Event]]:
        """Yield each change to the key range exactly once and in order, starting at `start_revision`.

        With `reports_idle`, an idle watch yields an empty batch every few seconds. Raises Compacted, and
        EtcdUnavailable if the watch is interrupted.
        """
        return watch(self, key, range_end, start_revision, reports_idle=reports_idle)

    async def grant(self, ttl_s: int) -> Lease:
        """Create a lease with a TTL of at least `ttl_s` seconds. Call `Lease.keep_alive` to start renewing it.

        If a response is lost, the orphaned lease simply expires. Raises EtcdUnavailable, EtcdRequestRejected.
        """
        sent_s = now_s()
        reply: pb.LeaseGrantResponse = await self.call(
            lambda member: member.lease.LeaseGrant, pb.LeaseGrantRequest(TTL=ttl_s), write=False
        )
        if reply.error:
            raise EtcdRequestRejected(f"failed to grant etcd lease: {reply.error}")
        return Lease(self, reply.ID, reply.TTL, sent_s)
