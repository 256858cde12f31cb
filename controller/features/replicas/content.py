"""ContentService: gives the other replicas what is not in the log. `copying.py` is the caller."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, suppress

from controller.auth.caller import Caller
from controller.errors.exceptions import AccessDenied
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.fleet.attention.signals import ContentReplicationSignal
from controller.replica.additions import PAGE_ITEMS, ContentFeed, Item
from controller.replica.blobs import BlobStore, ChunkMissing, InvalidChunk
from controller.replica.replica import Replica
from controller.rpc.calls import ANONYMOUS
from controller.rpc.services import ServicePart
from controller.sync.content.kept_payloads import ReplicatedPayloads
from controller.sync.feeds import FeedExchange
from federation.errors import InvalidField, NotFound, WrongState
from souverix.internal.v1 import content_pb2
from souverix.payloads.files import PIECE_BYTES, on_disk

#: Seconds for which a replica may lack content before it needs attention: longer than a restart.
NOTICE_AFTER_S = 120.0


class ContentMethods(ServicePart):
    """The content of one replica. The methods raise `AccessDenied` for all but its controller."""

    def __init__(
        self, replica: Replica, blobs: BlobStore, payloads: ReplicatedPayloads, feeds: FeedExchange
    ) -> None:
        super().__init__(replica)
        self._blobs = blobs
        self._feeds = feeds
        self._payloads = payloads
        self._additions: dict[int, ContentFeed] = {
            content_pb2.CONTENT_STORE_BLOBS: blobs.additions,
            content_pb2.CONTENT_STORE_PAYLOADS: payloads.additions,
        }

    def lacking(self, for_s: float = 0.0) -> dict[str, str]:
        """Returns the other replicas that are not known to have all that is here, each with the reason."""
        return self._blobs.additions.lacking(for_s) | self._payloads.additions.lacking(for_s)

    def signals(self) -> Iterator[ContentReplicationSignal]:
        """Yields the replicas that have lacked content for long."""
        for replica, reason in self.lacking(NOTICE_AFTER_S).items():
            yield ContentReplicationSignal(replica, reason)

    async def get_additions(
        self, request: content_pb2.GetAdditionsRequest, caller: Caller
    ) -> content_pb2.GetAdditionsResponse:
        """Returns the next additions to a store. Raises `WrongState`, `InvalidField`."""
        self._admit(caller)
        if request.source != (own := self._replica.config.controller.replica):
            raise WrongState(f"replica {own} answers at this address: set listen.host at each one")
        if request.store not in self._additions:
            raise InvalidField("store", "is required")
        self._heard(request.replica, for_blobs=request.store == content_pb2.CONTENT_STORE_BLOBS)
        reply = await self._additions[request.store].after(request)
        reply.feed_stamp = self._feeds.own_stamp
        return reply

    async def download_index(
        self, request: content_pb2.DownloadIndexRequest, caller: Caller
    ) -> AsyncIterator[content_pb2.DownloadIndexResponse]:
        """Yields all items of a store. Raises `OSError`."""
        self._admit(caller)
        async for items in self._index(request.store):
            for start in range(0, len(items), PAGE_ITEMS):
                yield content_pb2.DownloadIndexResponse(items=items[start : start + PAGE_ITEMS])

    async def download_content(
        self, request: content_pb2.DownloadContentRequest, caller: Caller
    ) -> AsyncIterator[content_pb2.DownloadContentResponse]:
        """Yields a file in pieces. Raises `NotFound`, `PayloadError`, `LogError`, `OSError`."""
        self._admit(caller)
        self._heard(request.replica, for_blobs=bool(request.chunk))
        if request.payload and (await self._payloads.stat(request.payload)).uploaded:
            async with aclosing(self._payloads.read(request.payload, request.offset)) as pieces:
                async for _, data, size_bytes in pieces:
                    self._heard(request.replica, for_blobs=False)
                    yield content_pb2.DownloadContentResponse(data=data, size_bytes=size_bytes)
            return
        data = await self._small_file(request)
        for start in range(0, len(data), PIECE_BYTES):
            piece = data[start : start + PIECE_BYTES]
            yield content_pb2.DownloadContentResponse(data=piece, size_bytes=len(data))

    async def _small_file(self, request: content_pb2.DownloadContentRequest) -> bytes:
        log = self._replica.log
        if (
            request.HasField("commit")
            and isinstance(log, ArchivedLog)
            and (found := await log.file_at(request.commit))
        ):
            return found[1]
        with suppress(ChunkMissing, InvalidChunk):
            return await self._blobs.get(request.chunk)
        raise NotFound("this replica does not have the file")

    async def _index(self, store: int) -> AsyncIterator[list[Item]]:
        if store == content_pb2.CONTENT_STORE_PAYLOADS:
            yield await on_disk(self._payloads.index)
            return
        # In parts, so that neither memory nor the thread of the owners is taken for long.
        for prefix in (f"{digit:x}?" for digit in range(16)):
            digests = await asyncio.to_thread(self._blobs.digests, prefix)
            chunks = [Item(kind=content_pb2.CONTENT_KIND_CHUNK, digest=each) for each in digests]
            yield [*chunks, *await self._blobs.owners.index(prefix)]

    def _admit(self, caller: Caller) -> None:
        """Without TLS, a replica gives no name."""
        own = (f"controller:{self._replica.config.controller.id}", self._own_domain)
        expected = own if self._replica.credentials is not None else (ANONYMOUS, "")
        if (caller.principal, caller.issued_by) != expected:
            raise AccessDenied(
                f"{caller.principal} is no replica of this controller", principal=caller.principal
            )

    def _heard(self, replica: str, *, for_blobs: bool) -> None:
        """Notes that a replica is alive.

        For payloads any call counts: to store a large one takes long. Reports must not wait for a disk that hangs.
        """
        self._payloads.additions.heard(replica)
        if for_blobs:
            self._blobs.additions.heard(replica)
