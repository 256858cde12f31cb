"""Elects the leader with an etcd lease: the leadership key exists only as long as its lease."""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import aclosing, suppress

from controller.eventlog.etcd.client import Etcd, created_at, get, put
from controller.eventlog.etcd.connection import RetryBackoff
from controller.eventlog.etcd.errors import (
    Compacted,
    EtcdError,
    EtcdRefused,
    EtcdUnavailable,
    OutcomeUnknown,
)
from controller.eventlog.etcd.lease import Lease
from controller.eventlog.port import Leadership
from souverix.etcdrpc import etcdrpc_pb2 as pb

_log = logging.getLogger(__name__)


class EtcdLeadershipLease:
    """A leadership held through an etcd lease that is kept alive in the background."""

    def __init__(self, lease: Lease, leadership: Leadership) -> None:
        self.leadership = leadership
        self.ttl_s = lease.ttl_s
        self._lease = lease

    @property
    def valid(self) -> bool:
        """Whether the lease is certainly valid."""
        return self._lease.valid

    async def lost(self) -> None:
        """Wait until the lease is lost or released."""
        await self._lease.lost()

    async def release(self) -> None:
        """Give up the leadership at once. If etcd cannot be reached, the lease expires by itself."""
        await _revoke(self._lease)


async def campaign(
    etcd: Etcd, key: bytes, candidate: str, ttl_s: float, token_base: int = 0
) -> EtcdLeadershipLease:
    """Wait until `key` belongs to this candidate. Raises EtcdRefused; outages only cause a wait.

    The fencing token is the key's create_revision plus `token_base`.
    """
    backoff = RetryBackoff()
    while True:
        try:
            present = await etcd.range(key)
            if not present.kvs:
                elected = await _try_to_acquire(etcd, key, candidate, ttl_s, token_base)
                if elected is not None:
                    return elected
            else:
                await _wait_until_vacant(etcd, key, present.header.revision, ttl_s)
            backoff.reset()
        except EtcdRefused:
            raise
        except EtcdError as error:
            _log.info("campaign for %s failed: %s; retrying", key.decode(), error)
            await asyncio.sleep(backoff.next_s())


async def _try_to_acquire(
    etcd: Etcd, key: bytes, candidate: str, ttl_s: float, token_base: int
) -> EtcdLeadershipLease | None:
    lease = await etcd.grant(math.ceil(ttl_s))
    try:
        token = await _claim(etcd, key, candidate, lease)
    except BaseException:
        await lease.abandon()
        raise
    if token is None:
        await _revoke(lease)
        return None
    lease.keep_alive()
    return EtcdLeadershipLease(lease, Leadership(token_base + token))


async def _claim(etcd: Etcd, key: bytes, candidate: str, lease: Lease) -> int | None:
    """Return the key's create_revision if the key is now bound to our lease, or None if another one was faster."""
    while lease.valid:
        try:
            reply = await etcd.txn(
                compare=[created_at(key, 0)],
                success=[put(key, candidate.encode(), lease.lease_id)],
                failure=[get(key)],
            )
        except OutcomeUnknown:
            # Repeating the claim shows the outcome: the key then exists, with our lease or with another one.
            continue
        if reply.succeeded:
            return reply.header.revision
        holder = reply.responses[0].response_range.kvs[0]
        return holder.create_revision if holder.lease == lease.lease_id else None
    raise EtcdUnavailable("the lease expired before the claim was confirmed")


async def _wait_until_vacant(etcd: Etcd, key: bytes, revision: int, timeout_s: float) -> None:
    """Wait until the key is deleted, the history is compacted, or the time is over. The caller reads the key again.

    The wait has a limit, because a watch of etcd 3.4.23 that starts at the compacted revision misses a delete there,
    without an error.
    """
    with suppress(Compacted, TimeoutError):
        async with (
            asyncio.timeout(timeout_s),
            aclosing(etcd.watch(key, start_revision=revision + 1)) as watch,
        ):
            async for changes in watch:
                if any(event.type == pb.Event.DELETE for event in changes):
                    return


async def _revoke(lease: Lease) -> None:
    try:
        await lease.revoke()
    except EtcdError as error:
        _log.info("failed to revoke lease %x: %s; it will expire", lease.lease_id, error)
