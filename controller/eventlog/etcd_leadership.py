"""Elects the leader with an etcd lease: the leadership key exists only as long as its lease."""

import asyncio
import logging
import math
from contextlib import aclosing, suppress

from controller.eventlog.etcd.client import Etcd, created_at, get, put
from controller.eventlog.etcd.connection import RetryBackoff
from controller.eventlog.etcd.errors import Compacted, EtcdError, EtcdRequestRejected, EtcdUnavailable, OutcomeUnknown
from controller.eventlog.etcd.lease import Lease
from controller.eventlog.port import Leadership
from souverix.etcdrpc import etcdrpc_pb2 as pb

_log = logging.getLogger(__name__)


class EtcdLeadershipLease:
    """Leadership backed by an etcd lease that is renewed in the background."""

    def __init__(self, lease: Lease, leadership: Leadership) -> None:
        self.leadership = leadership
        self.ttl_s = lease.ttl_s
        self._lease = lease

    @property
    def age_s(self) -> float:
        """Seconds since etcd last confirmed the lease."""
        return self._lease.age_s

    @property
    def valid(self) -> bool:
        """Whether the lease is guaranteed to be valid."""
        return self._lease.valid

    async def lost(self) -> None:
        """Wait until the lease is lost or released."""
        await self._lease.lost()

    async def release(self) -> None:
        """Resign immediately. If etcd is unreachable, the lease expires after its TTL."""
        await _revoke(self._lease)


async def campaign(etcd: Etcd, key: bytes, candidate_id: str, ttl_s: float, token_base: int = 0) -> EtcdLeadershipLease:
    """Wait until `candidate_id` acquires the leadership key, retrying through etcd outages.

    The fencing token is the create_revision of `key` plus `token_base`. Raises EtcdRequestRejected.
    """
    backoff = RetryBackoff()
    while True:
        try:
            response = await etcd.range(key)
            if not response.kvs:
                lease = await _try_to_acquire(etcd, key, candidate_id, ttl_s, token_base)
                if lease is not None:
                    return lease
            else:
                await _wait_until_vacant(etcd, key, response.header.revision, ttl_s)
            backoff.reset()
        except EtcdRequestRejected:
            raise
        except EtcdError as error:
            _log.info("campaign for %s failed: %s; retrying", key.decode(), error)
            await asyncio.sleep(backoff.next_s())


async def _try_to_acquire(
    etcd: Etcd, key: bytes, candidate_id: str, ttl_s: float, token_base: int
) -> EtcdLeadershipLease | None:
    lease = await etcd.grant(math.ceil(ttl_s))
    try:
        token = await _claim(etcd, key, candidate_id, lease)
    except BaseException:
        await lease.abandon()
        raise
    if token is None:
        await _revoke(lease)
        return None
    lease.keep_alive()
    return EtcdLeadershipLease(lease, Leadership(token_base + token))


async def _claim(etcd: Etcd, key: bytes, candidate_id: str, lease: Lease) -> int | None:
    """Create the leadership key and return its create_revision, or None if another candidate created it first."""
    while lease.valid:
        try:
            reply = await etcd.txn(
                compare=[created_at(key, 0)],
                success=[put(key, candidate_id.encode(), lease.lease_id)],
                failure=[get(key)],
            )
        except OutcomeUnknown:
            # A retry resolves the outcome, because the key's lease ID shows who created it.
            continue
        if reply.succeeded:
            return reply.header.revision
        holder = reply.responses[0].response_range.kvs[0]
        return holder.create_revision if holder.lease == lease.lease_id else None
    raise EtcdUnavailable("the lease expired before the election was confirmed")


async def _wait_until_vacant(etcd: Etcd, key: bytes, revision: int, timeout_s: float) -> None:
    """Wait until the key is deleted, the revision is compacted, or the timeout expires.

    The caller must read the key again. The timeout is needed because in etcd 3.4.23, a watch that starts exactly at the
    compacted revision silently misses a delete at that revision.
    """
    with suppress(Compacted, TimeoutError):
        async with asyncio.timeout(timeout_s), aclosing(etcd.watch(key, start_revision=revision + 1)) as watch:
            async for changes in watch:
                if any(event.type == pb.Event.DELETE for event in changes):
                    return


async def _revoke(lease: Lease) -> None:
    try:
        await lease.revoke()
    except EtcdError as error:
        _log.info("failed to revoke lease %x: %s; it will expire", lease.lease_id, error)
