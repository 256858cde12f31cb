"""Brings the feeds up to date from one peer: the parent, or another replica."""

from __future__ import annotations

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

#: Longest wait for packs to be named, in seconds. The peer may have to make whole feeds, after those of others.
FIND_TIMEOUT_S: Final = 900.0

#: Seconds before the next attempt. They double with each failure: an attempt costs a handshake.
FIRST_RETRY_S, MAX_RETRY_S = 1.0, 300.0

Request = feeds_pb2.FindFeedPacksRequest


class Peer(NamedTuple):
    """The steps of an update. They raise `PayloadError` and `OSError`."""

    #: For people.
    name: str
    #: Returns digests of packs.
    find: Callable[[Request], Awaitable[Sequence[str]]]
    #: Fetches a pack, and merges it.
    bring: Callable[[str], Awaitable[None]]


async def find_packs(
    addresses: Sequence[str], tls: ClientTls | None, request: Request
) -> list[str]:
    """Asks the first replica that answers. Raises `PayloadUnavailable`."""
    try:
        async with Dialer(OPTIONS) as dialer, await dialer.open(addresses, tls) as connection:
            stub = feeds_pb2_grpc.FeedSyncServiceStub(connection.channel)
            return list((await stub.FindFeedPacks(request, timeout=FIND_TIMEOUT_S)).digests)
    except grpc.aio.AioRpcError as error:
        raise PayloadUnavailable(str(error.details())) from error


class Fetcher:
    """The updates from one peer."""

    def __init__(self, peer: Peer, feeds: LiveFeeds, payloads: Payloads) -> None:
        self._peer = peer
        self._feeds = feeds
        self._payloads = payloads
        self._answered: tuple[bytes, Request] | None = None
        #: The pack whose transfer was interrupted.
        self._pending = ""
        self._pause_s = self._next_s = 0.0
        self._updating = asyncio.Lock()

    def hurry(self) -> None:
        """Ends the pause after a failure."""
        self._next_s = 0.0

    async def update(self, stamp: bytes, request: Request) -> None:
        """Asks the peer, unless nothing has changed on either side. A failure is noted with the feeds."""
        async with self._updating:
            if (stamp, request) == self._answered or time.monotonic() < self._next_s:
                return
            try:
                if not await self._continue():
                    for digest in await self._peer.find(request):
                        await self._bring(digest)
                    self._answered, self._pending = (stamp, request), ""
            except (PayloadError, OSError) as error:
                self._pause_s = min(2 * self._pause_s or FIRST_RETRY_S, MAX_RETRY_S)
                self._next_s = time.monotonic() + self._pause_s
                is_wait = isinstance(error, PayloadUnavailable)
                self._feeds.note(self._peer.name, str(error), is_wait=is_wait)
            else:
                self._pause_s = 0.0
                self._feeds.note(self._peer.name, "")

    async def _continue(self) -> bool:
        """Finishes the interrupted pack, if the peer still sends it. On a thin link, the feed changes before a whole
        one has arrived, and to begin again each time would never end.
        """
        digest = self._pending
        if not digest or not (stored_bytes := (await self._payloads.stat(digest)).stored_bytes):
            return False
        try:
            await self._bring(digest)
        except PayloadPostponed:
            raise
        except PayloadError:
            if (await self._payloads.stat(digest)).stored_bytes <= stored_bytes:
                return False
            self._pause_s = 0.0
            raise
        return True

    async def _bring(self, digest: str) -> None:
        self._pending = digest
        try:
            await self._peer.bring(digest)
        finally:
            self._payloads.remember(digest, None)  # No node waits for it.
        self._pending = ""
