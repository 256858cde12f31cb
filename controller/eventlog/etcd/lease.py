"""Keeps an etcd lease alive and tracks how long it is guaranteed to be valid.

The TTL is measured from the time at which the last acknowledged keep-alive was sent, so the client never considers a
lease valid for longer than the server does. This local check is still only advisory: a write that requires the lease
must also compare the key attached to it.

Late responses still extend the lease. An overloaded process, for example one that is closing ten thousand streams,
reads responses late. Discarding them would make it give up a lease that the server has renewed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time

from grpc import aio

from controller.eventlog.etcd.connection import EtcdConnection, MemberChannel, RetryBackoff
from controller.eventlog.etcd.errors import (
    AccessDenied,
    EtcdError,
    NoResponse,
    TokenStale,
    translate_error,
)
from souverix.etcdrpc import etcdrpc_pb2 as pb
from souverix.tasks import spawn

PINGS_PER_TTL = 3
"""Keep-alives per TTL. Two can fail before the lease is at risk."""
ATTEMPTS_PER_PING = 2
"""Attempts per keep-alive interval. Each retry uses a different member, so one hung member cannot expire the lease.

At most six keep-alives are in flight.
"""
OVERLOAD_LAG_S = 0.05
"""A timer that fires this late indicates that the event loop is too busy to read responses promptly."""

_log = logging.getLogger(__name__)


def now_s() -> float:
    """Return a monotonic time that, where supported, keeps advancing while the machine is suspended."""
    if hasattr(time, "CLOCK_BOOTTIME"):
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.monotonic()


class Lease:
    """A granted lease, kept alive until it is revoked or lost."""

    def __init__(
        self, connection: EtcdConnection, lease_id: int, ttl_s: int, sent_s: float
    ) -> None:
        self._connection = connection
        self.lease_id = lease_id
        self.ttl_s = ttl_s
        self._valid_until_s = sent_s + ttl_s
        self._lost = asyncio.Event()
        self._keep_alive_task: asyncio.Task[None] | None = None
        self._in_flight: set[asyncio.Task[None]] = set()

    @property
    def valid(self) -> bool:
        """Whether the lease is guaranteed to be valid. A lost lease never becomes valid again."""
        if now_s() >= self._valid_until_s:
            self._lost.set()
        return not self._lost.is_set()

    def keep_alive(self) -> None:
        """Renew the lease in the background until it is lost or released."""
        self._keep_alive_task = spawn(self._keep_alive_loop(), on_failure=None)

    async def lost(self) -> None:
        """Wait until the lease is no longer valid."""
        await self._lost.wait()

    async def abandon(self) -> None:
        """Mark the lease as lost and stop renewing it, leaving it to expire."""
        self._lost.set()
        if self._keep_alive_task is not None:
            self._keep_alive_task.cancel()
            await asyncio.wait([self._keep_alive_task])
            self._keep_alive_task = None

    async def revoke(self) -> None:
        """Revoke the lease, which immediately deletes the keys attached to it.

        Raises EtcdError if etcd is unreachable. The lease then expires after its TTL.
        """
        await self.abandon()
        request = pb.LeaseRevokeRequest(ID=self.lease_id)
        await self._connection.call(lambda member: member.lease.LeaseRevoke, request, write=False)

    async def _keep_alive_loop(self) -> None:
        interval_s = self.ttl_s / PINGS_PER_TTL
        attempt_s = interval_s / ATTEMPTS_PER_PING
        backoff = RetryBackoff(max_s=attempt_s)
        try:
            while self.valid:
                delay_s = interval_s
                try:
                    await self._ping(min(attempt_s, self._remaining_s()))
                    backoff.reset()
                except EtcdError as error:
                    _log.info("failed to renew lease %x: %s; retrying", self.lease_id, error)
                    delay_s = backoff.next_s()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._lost.wait(), min(delay_s, self._remaining_s()))
        finally:
            self._lost.set()
            for renewal in self._in_flight:
                renewal.cancel()

    async def _ping(self, attempt_s: float) -> None:
        """Send one keep-alive. Raises EtcdError if it fails or gets no response within `attempt_s` seconds.

        A response that arrives after the timeout still extends the lease.
        """
        deadline_s = time.monotonic() + attempt_s
        member = await self._connection.get_member(deadline_s)
        renewal = asyncio.create_task(self._renew(member))
        self._in_flight.add(renewal)
        renewal.add_done_callback(self._on_renewal_done)
        done, _ = await asyncio.wait((renewal,), timeout=max(0.0, deadline_s - time.monotonic()))
        if not done:
            # If this process is overloaded, the member is probably healthy, and reconnecting would take even more
            # round trips. The member then gets a second attempt.
            is_overloaded = time.monotonic() - deadline_s > OVERLOAD_LAG_S
            if not is_overloaded or len(self._in_flight) > 1:
                self._connection.mark_unhealthy(member)
            raise NoResponse(f"{member.address} did not respond within {attempt_s:.2f} s")
        renewal.result()

    def _on_renewal_done(self, renewal: asyncio.Task[None]) -> None:
        self._in_flight.discard(renewal)
        if not renewal.cancelled() and (error := renewal.exception()) is not None:
            level = logging.DEBUG if isinstance(error, EtcdError) else logging.ERROR
            _log.log(level, "keep-alive of lease %x failed: %r", self.lease_id, error)

    async def _renew(self, member: MemberChannel) -> None:
        metadata = self._connection.metadata
        sent_s = now_s()
        # Open a new stream per keep-alive, so that it uses the current token and a healthy member.
        call = member.lease.LeaseKeepAlive(metadata=metadata)
        try:
            await call.write(pb.LeaseKeepAliveRequest(ID=self.lease_id))
            reply = await call.read()
        except asyncio.InvalidStateError as error:
            self._connection.mark_unhealthy(member)
            raise NoResponse(f"{member.address} closed the keep-alive stream") from error
        except aio.AioRpcError as error:
            failure = translate_error(error)
            if isinstance(failure, TokenStale | AccessDenied):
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
            raise NoResponse(f"{member.address} closed the keep-alive stream")
        self._on_reply(reply, sent_s)

    def _remaining_s(self) -> float:
        return max(0.0, self._valid_until_s - now_s())

    def _on_reply(self, reply: pb.LeaseKeepAliveResponse, sent_s: float) -> None:
        if reply.TTL <= 0:
            self._lost.set()
        elif self.valid:
            self._valid_until_s = max(self._valid_until_s, sent_s + reply.TTL)
