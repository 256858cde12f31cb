"""An etcd lease. This module keeps it alive, and knows for how long it is certainly valid.

Validity counts from the time when the last answered ping was sent. So the client never considers a lease valid for
longer than the server does. This is still only a belief: a write that must not happen without the lease must compare
the key bound to it.

An answer counts even if it is late. A process that ends ten thousand streams at once does everything late, including
the reading of answers. If it gave up late pings, it would lose a lease that the server has renewed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time

from grpc import aio

from controller.eventlog.etcd.connection import Connection, Member, RetryBackoff
from controller.eventlog.etcd.errors import (
    AccessRefused,
    AnswerMissing,
    EtcdError,
    TokenStale,
    translate,
)
from souverix.etcdrpc import etcdrpc_pb2 as pb
from souverix.tasks import spawn

PINGS_PER_TTL = 3
"""Pings per time to live: two may fail before the lease is in danger."""
TRIES_PER_PING = 2
"""Attempts per ping interval. Each goes to another member, so that a hung member leaves enough time.

At most six pings are in progress.
"""

_log = logging.getLogger(__name__)


def now_s() -> float:
    """Return the time of a clock that never jumps, and goes on while the machine sleeps, as the server's does."""
    if hasattr(time, "CLOCK_BOOTTIME"):
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.monotonic()


class Lease:
    """A granted lease, kept alive until it is revoked or lost."""

    def __init__(self, connection: Connection, lease_id: int, ttl_s: int, sent_s: float) -> None:
        self._connection = connection
        self.lease_id = lease_id
        self.ttl_s = ttl_s
        self._valid_until_s = sent_s + ttl_s
        self._lost = asyncio.Event()
        self._keep_alive_task: asyncio.Task[None] | None = None
        self._in_flight: set[asyncio.Task[None]] = set()

    @property
    def valid(self) -> bool:
        """Whether the lease is certainly valid. Once false, always false."""
        if now_s() >= self._valid_until_s:
            self._lost.set()
        return not self._lost.is_set()

    def keep_alive(self) -> None:
        """Start to renew the lease, until it is lost or released."""
        self._keep_alive_task = spawn(self._keep_alive_loop(), on_failure=None)

    async def lost(self) -> None:
        """Wait until the lease is no longer valid."""
        await self._lost.wait()

    async def abandon(self) -> None:
        """Treat the lease as lost and stop renewing it. It expires by itself."""
        self._lost.set()
        if self._keep_alive_task is not None:
            self._keep_alive_task.cancel()
            await asyncio.wait([self._keep_alive_task])
            self._keep_alive_task = None

    async def revoke(self) -> None:
        """Stop renewing the lease and tell the server, so that the keys bound to it are deleted now.

        Raises EtcdError if the server cannot be reached; the lease then expires by itself.
        """
        await self.abandon()
        request = pb.LeaseRevokeRequest(ID=self.lease_id)
        await self._connection.call(lambda member: member.lease.LeaseRevoke, request, write=False)

    async def _keep_alive_loop(self) -> None:
        interval_s = self.ttl_s / PINGS_PER_TTL
        attempt_s = interval_s / TRIES_PER_PING
        backoff = RetryBackoff(max_s=attempt_s)
        try:
            while self.valid:
                pause_s = interval_s
                try:
                    await self._ping(min(attempt_s, self._remaining_s()))
                    backoff.reset()
                except EtcdError as error:
                    _log.info("failed to renew lease %x: %s; retrying", self.lease_id, error)
                    pause_s = backoff.next_s()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._lost.wait(), min(pause_s, self._remaining_s()))
        finally:
            self._lost.set()
            for renewal in self._in_flight:
                renewal.cancel()

    async def _ping(self, attempt_s: float) -> None:
        """Renew the lease at one member. Raises EtcdError, also if there is no answer within `attempt_s` seconds. A
        later answer still counts.
        """
        deadline_s = time.monotonic() + attempt_s
        member = await self._connection.member(deadline_s)
        renewal = asyncio.create_task(self._renew(member))
        self._in_flight.add(renewal)
        renewal.add_done_callback(self._on_renewal_done)
        done, _ = await asyncio.wait((renewal,), timeout=max(0.0, deadline_s - time.monotonic()))
        if not done:
            self._connection.mark_unhealthy(member)
            raise AnswerMissing(f"{member.address} gave no answer within {attempt_s:.2f} s")
        renewal.result()

    def _on_renewal_done(self, renewal: asyncio.Task[None]) -> None:
        self._in_flight.discard(renewal)
        if not renewal.cancelled() and (error := renewal.exception()) is not None:
            level = logging.DEBUG if isinstance(error, EtcdError) else logging.ERROR
            _log.log(level, "keep-alive of lease %x failed: %r", self.lease_id, error)

    async def _renew(self, member: Member) -> None:
        metadata = self._connection.metadata
        sent_s = now_s()
        # Use one short stream for each ping, so that each has a fresh token and a healthy member.
        call = member.lease.LeaseKeepAlive(metadata=metadata)
        try:
            await call.write(pb.LeaseKeepAliveRequest(ID=self.lease_id))
            reply = await call.read()
        except asyncio.InvalidStateError as error:
            self._connection.mark_unhealthy(member)
            raise AnswerMissing(f"{member.address} ended the keepalive stream") from error
        except aio.AioRpcError as error:
            failure = translate(error)
            if isinstance(failure, TokenStale | AccessRefused):
                stale_token = dict(metadata).get("token")
                deadline_s = time.monotonic() + self._remaining_s()
                await self._connection.renew_token(stale_token, failure, deadline_s)
            else:
                self._connection.mark_unhealthy(member)
            raise failure from error
        finally:
            call.cancel()
        if reply is aio.EOF:
            self._connection.mark_unhealthy(member)
            raise AnswerMissing(f"{member.address} ended the keepalive stream")
        self._on_reply(reply, sent_s)

    def _remaining_s(self) -> float:
        return max(0.0, self._valid_until_s - now_s())

    def _on_reply(self, reply: pb.LeaseKeepAliveResponse, sent_s: float) -> None:
        if reply.TTL <= 0:
            self._lost.set()
        elif self.valid:
            self._valid_until_s = max(self._valid_until_s, sent_s + reply.TTL)
