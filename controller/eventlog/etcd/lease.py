"""Keeps an etcd lease alive and tracks how long it is guaranteed to be valid.

The TTL is measured from the time at which the last acknowledged keep-alive was sent, so the client never considers a
lease valid for longer than the server does. This local check is still only advisory: a write that requires the lease
must also compare the key attached to it.

The event loop starts each keep-alive, so a replica whose loop hangs loses its lease. A thread completes it, because an
asynchronous call needs about a dozen iterations of the loop, which can add up to more than the TTL under heavy load.
"""

import asyncio
import logging
import math
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from queue import SimpleQueue

import grpc

from controller.eventlog.etcd.connection import EtcdConnection, MemberChannel, Metadata, RetryBackoff
from controller.eventlog.etcd.errors import AccessDenied, EtcdError, NoResponse, TokenStale, translate_error
from controller.scheduling.polling import until_next_poll_s
from souverix.etcdrpc import etcdrpc_pb2 as pb
from souverix.tasks import spawn

PINGS_PER_TTL = 3
"""Keep-alives per TTL. Two can fail before the lease is at risk."""
ATTEMPTS_PER_PING = 2
"""Attempts per keep-alive interval. Each retry uses a different member, so one hung member cannot expire the lease.

At most six keep-alives are in flight.
"""

_log = logging.getLogger(__name__)


def now_s() -> float:
    """Return a monotonic time that, where supported, keeps advancing while the machine is suspended."""
    if hasattr(time, "CLOCK_BOOTTIME"):
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.monotonic()


class Lease:
    """A granted lease, kept alive until it is revoked or lost."""

    def __init__(self, connection: EtcdConnection, lease_id: int, ttl_s: int, sent_s: float) -> None:
        self._connection = connection
        self.lease_id = lease_id
        self.ttl_s = ttl_s
        self._renewed_s = sent_s
        self._valid_until_s = sent_s + ttl_s
        self._expiry_lock = threading.Lock()
        self._lost = asyncio.Event()
        self._keep_alive_task: asyncio.Task[None] | None = None
        self._calls: list[grpc.Call] = []
        # The loop's default executor could be busy with slow disk I/O.
        self._threads = ThreadPoolExecutor(PINGS_PER_TTL * ATTEMPTS_PER_PING, "etcd-lease")

    @property
    def age_s(self) -> float:
        """Seconds since the last acknowledged keep-alive was sent."""
        return now_s() - self._renewed_s

    @property
    def valid(self) -> bool:
        """Whether the lease is guaranteed to be valid. A lost lease never becomes valid again."""
        self._check_expiry()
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
                # A replica has two leases. Renewing them together saves wake-ups, and one of gRPC's threads.
                next_ping_s = time.monotonic() + until_next_poll_s(interval_s)
                try:
                    await self._ping(min(attempt_s, self._remaining_s()))
                    backoff.reset()
                    delay_s = next_ping_s - time.monotonic()
                except EtcdError as error:
                    _log.info("failed to renew lease %x: %s; retrying", self.lease_id, error)
                    delay_s = backoff.next_s()
                await asyncio.sleep(min(delay_s, self._remaining_s()))
        finally:
            self._lost.set()
            self._threads.shutdown(wait=False)
            for call in self._calls:
                call.cancel()

    async def _ping(self, attempt_s: float) -> None:
        """Send one keep-alive. Raises EtcdError if it fails or gets no response within `attempt_s` seconds.

        A response that arrives after the timeout still extends the lease, or reports its loss.
        """
        member = await self._connection.get_member(time.monotonic() + attempt_s)
        metadata = self._connection.metadata
        outcome = self._send(member, metadata)
        finished = asyncio.wrap_future(outcome)
        finished.add_done_callback(lambda _: self._check_expiry())
        await asyncio.wait([finished], timeout=attempt_s)
        # Check the thread's own future, because a busy event loop learns of the result late.
        failure = (
            outcome.result()
            if outcome.done()
            else NoResponse(f"{member.address} did not respond within {attempt_s:.2f} s")
        )
        if failure is None:
            return
        if isinstance(failure, TokenStale | AccessDenied):
            await self._renew_token(member, dict(metadata).get("token"), failure)
        else:
            self._connection.mark_unhealthy(member)
        raise failure

    async def _renew_token(self, member: MemberChannel, stale_token: str | None, failure: EtcdError) -> None:
        """Log in again, leaving half of the lease's remaining time for another member in case this one hangs."""
        timeout_s = self._remaining_s() / 2
        deadline_s = time.monotonic() + timeout_s
        try:
            # The deadline alone limits neither the login RPC nor the wait for another request's login.
            async with asyncio.timeout(timeout_s):
                await self._connection.renew_token(stale_token, failure, deadline_s)
        except TimeoutError as error:
            self._connection.mark_unhealthy(member)
            raise NoResponse(f"login to {member.address} timed out after {timeout_s:.2f} s") from error

    def _send(self, member: MemberChannel, metadata: Metadata) -> Future[EtcdError | None]:
        """Start a keep-alive without blocking. The future yields its error, or None once its response is applied."""
        sent_s = now_s()
        # Open a new stream per keep-alive, so that it uses the current token and a healthy member. The request side
        # stays open until the response arrives, as it does with etcd's own client.
        requests = SimpleQueue[pb.LeaseKeepAliveRequest | None]()
        requests.put(pb.LeaseKeepAliveRequest(ID=self.lease_id))
        call = member.blocking_lease.LeaseKeepAlive(
            iter(requests.get, None), metadata=metadata, timeout=self._remaining_s()
        )
        self._calls = [*(earlier for earlier in self._calls if earlier.is_active()), call]

        def receive() -> EtcdError | None:
            try:
                self._on_reply(next(call), sent_s)
            except StopIteration:
                return NoResponse(f"{member.address} closed the keep-alive stream")
            except grpc.RpcError as error:
                return translate_error(error)
            finally:
                call.cancel()
                requests.put(None)
            return None

        return self._threads.submit(receive)

    def _check_expiry(self) -> None:
        if not self._remaining_s():
            self._lost.set()

    def _remaining_s(self) -> float:
        with self._expiry_lock:
            return max(0.0, self._valid_until_s - now_s())

    def _on_reply(self, reply: pb.LeaseKeepAliveResponse, sent_s: float) -> None:
        with self._expiry_lock:
            if reply.TTL <= 0:
                self._valid_until_s = -math.inf
            elif now_s() < self._valid_until_s:
                self._valid_until_s = max(self._valid_until_s, sent_s + reply.TTL)
                self._renewed_s = max(self._renewed_s, sent_s)
