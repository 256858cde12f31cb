"""Fetches feed updates from a single peer: the parent or another replica."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

import grpc

from controller.features.advisories.feeds.live import LiveFeeds
from souverix.dial.dialer import Dialer
from souverix.internal.v1 import feeds_pb2, feeds_pb2_grpc
from souverix.payloads.download import OPTIONS
from souverix.payloads.errors import PayloadError, PayloadPostponed, PayloadUnavailable
from souverix.payloads.transfers import Payloads
from souverix.trust.channels import ClientTls

#: Timeout of `FindFeedPacks`, in seconds. The peer may have to pack entire feeds, and serves callers in turn.
FIND_TIMEOUT_S: Final = 900.0

#: Bounds of the exponential backoff, in seconds. Every attempt costs a TLS handshake.
FIRST_RETRY_S, MAX_RETRY_S = 1.0, 300.0

Request = feeds_pb2.FindFeedPacksRequest


class FeedPeer(NamedTuple):
    """A source of feed packs. Both callbacks can raise `PayloadError` and `OSError`."""

    #: The name shown in error messages.
    name: str
    #: Returns the digests of the packs that satisfy a request.
    find: Callable[[Request], Awaitable[Sequence[str]]]
    #: Downloads a pack and merges it into the feeds.
    fetch: Callable[[str], Awaitable[None]]


async def find_packs(addresses: Sequence[str], tls: ClientTls | None, request: Request) -> list[str]:
    """Requests pack digests from the first reachable address. Raises `PayloadUnavailable`."""
    try:
        async with Dialer(OPTIONS) as dialer, await dialer.open(addresses, tls) as connection:
            stub = feeds_pb2_grpc.FeedSyncServiceStub(connection.channel)
            return list((await stub.FindFeedPacks(request, timeout=FIND_TIMEOUT_S)).digests)
    except grpc.aio.AioRpcError as error:
        raise PayloadUnavailable(str(error.details())) from error


class FeedFetcher:
    """Fetches packs from one peer, with backoff after failures."""

    def __init__(self, peer: FeedPeer, feeds: LiveFeeds, payloads: Payloads) -> None:
        self._peer = peer
        self._feeds = feeds
        self._payloads = payloads
        self._last_completed: tuple[bytes, Request] | None = None
        #: The digest of the pack whose download was interrupted, if any.
        self._pending_digest = ""
        self._backoff_s = self._next_attempt_s = 0.0
        self._lock = asyncio.Lock()

    def skip_backoff(self) -> None:
        """Allows the next attempt immediately."""
        self._next_attempt_s = 0.0

    async def update(self, feed_digest: bytes, request: Request) -> None:
        """Fetches missing packs if the peer's digest or the request has changed. Records errors in `LiveFeeds`."""
        async with self._lock:
            if (feed_digest, request) == self._last_completed or time.monotonic() < self._next_attempt_s:
                return
            try:
                if not await self._resume_download():
                    for digest in await self._peer.find(request):
                        await self._fetch_pack(digest)
                    self._last_completed, self._pending_digest = (feed_digest, request), ""
            except (PayloadError, OSError) as error:
                self._backoff_s = min(2 * self._backoff_s or FIRST_RETRY_S, MAX_RETRY_S)
                self._next_attempt_s = time.monotonic() + self._backoff_s
                is_postponed = isinstance(error, PayloadUnavailable)
                self._feeds.set_problem(self._peer.name, str(error), is_postponed=is_postponed)
            else:
                self._backoff_s = 0.0
                self._feeds.set_problem(self._peer.name, "")

    async def _resume_download(self) -> bool:
        """Tries to finish an interrupted pack download, and returns whether it completed.

        On a slow link, the feed can change faster than a full pack downloads. Restarting with the newest pack every
        time would never finish.
        """
        digest = self._pending_digest
        if not digest or not (stored_bytes := (await self._payloads.stat(digest)).stored_bytes):
            return False
        try:
            await self._fetch_pack(digest)
        except PayloadPostponed:
            raise
        except PayloadError:
            if (await self._payloads.stat(digest)).stored_bytes <= stored_bytes:
                return False
            self._backoff_s = 0.0
            raise
        return True

    async def _fetch_pack(self, digest: str) -> None:
        self._pending_digest = digest
        try:
            await self._peer.fetch(digest)
        finally:
            self._payloads.record_result(digest, None)  # Clear any error: no node needs this payload.
        self._pending_digest = ""
