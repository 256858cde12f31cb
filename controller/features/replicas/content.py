"""ContentService: serves blobs, payloads, archive segments and store snapshots to this controller's other replicas."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, suppress

from controller.auth.caller import Caller
from controller.content.blobs import BlobStore, ChunkMissing, InvalidChunk
from controller.content.content_feed import PAGE_ITEMS, ContentFeed, Item
from controller.errors.exceptions import AccessDenied
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.fleet.attention.signals import ContentReplicationSignal
from controller.readmodel.store.snapshots import SnapshotError
from controller.replica.replica import Replica
from controller.rpc.calls import ANONYMOUS
from controller.rpc.services import ServicePart
from controller.sync.content.replicated_payloads import ReplicatedPayloads
from controller.sync.feeds import FeedExchange
from federation.errors import InvalidField, NotFound, WrongState
from souverix.internal.v1 import content_pb2
from souverix.payloads.files import CHUNK_BYTES, PayloadChunks, run_disk_io

#: How long a replica may be missing content before an attention item is raised. Longer than a restart takes.
NOTICE_AFTER_S = 120.0


class ContentMethods(ServicePart):
    """Implements the ContentService RPCs, which raise `AccessDenied` unless the caller is a fellow replica."""

    def __init__(self, replica: Replica, blobs: BlobStore, payloads: ReplicatedPayloads, feeds: FeedExchange) -> None:
        super().__init__(replica)
        self._blobs = blobs
        self._feeds = feeds
        self._payloads = payloads
        self._additions: dict[int, ContentFeed] = {
            content_pb2.CONTENT_STORE_BLOBS: blobs.additions,
            content_pb2.CONTENT_STORE_PAYLOADS: payloads.additions,
        }

    def lagging_replicas(self, min_lag_s: float = 0.0) -> dict[str, str]:
        """Returns the replicas that may have been missing content for at least `min_lag_s`, with the reasons."""
        return self._blobs.additions.lagging_replicas(min_lag_s) | self._payloads.additions.lagging_replicas(min_lag_s)

    def signals(self) -> Iterator[ContentReplicationSignal]:
        """Yields a signal for each replica that has been missing content for at least `NOTICE_AFTER_S`."""
        for replica, reason in self.lagging_replicas(NOTICE_AFTER_S).items():
            yield ContentReplicationSignal(replica, reason)

    async def get_additions(
        self, request: content_pb2.GetAdditionsRequest, caller: Caller
    ) -> content_pb2.GetAdditionsResponse:
        """Returns the content added to a store since the caller's last position.

        Raises `WrongState` if the request was meant for another replica, or `InvalidField` if the store is invalid.
        """
        self._require_replica(caller)
        if request.source != (own_replica := self._replica.config.controller.replica):
            raise WrongState(
                f"the request was meant for another replica but reached {own_replica}; set listen.host on every replica"
            )
        if request.store not in self._additions:
            raise InvalidField("store", "is required")
        self._record_activity(request.replica, for_blobs=request.store == content_pb2.CONTENT_STORE_BLOBS)
        reply = await self._additions[request.store].poll(request)
        reply.feed_digest = self._feeds.own_digest
        if self._replica.is_leader:
            reply.is_leader_stalled = self._replica.is_stalled
        return reply

    async def download_index(
        self, request: content_pb2.DownloadIndexRequest, caller: Caller
    ) -> AsyncIterator[content_pb2.DownloadIndexResponse]:
        """Streams the full index of a content store. Raises `OSError` if the store cannot be read."""
        self._require_replica(caller)
        async for items in self._read_index(request.store):
            for start in range(0, len(items), PAGE_ITEMS):
                yield content_pb2.DownloadIndexResponse(items=items[start : start + PAGE_ITEMS])

    async def download_content(
        self, request: content_pb2.DownloadContentRequest, caller: Caller
    ) -> AsyncIterator[content_pb2.DownloadContentResponse]:
        """Streams a payload, blob chunk, archive segment or state store snapshot.

        Raises `NotFound` if this replica does not have it, and `PayloadError`, `LogError` or `OSError` if it cannot be
        read.
        """
        self._require_replica(caller)
        if request.HasField("store_snapshot"):
            # This is no heartbeat: uploads must not wait for a replica that has not started yet.
            async with aclosing(self._read_snapshot(request.store_snapshot)) as chunks:
                async for _, data, size_bytes in chunks:
                    yield content_pb2.DownloadContentResponse(data=data, size_bytes=size_bytes)
            return
        self._record_activity(request.replica, for_blobs=bool(request.chunk))
        if request.payload and (await self._payloads.stat(request.payload)).uploaded:
            async with aclosing(self._payloads.read(request.payload, request.offset)) as chunks:
                async for _, data, size_bytes in chunks:
                    self._record_activity(request.replica, for_blobs=False)
                    yield content_pb2.DownloadContentResponse(data=data, size_bytes=size_bytes)
            return
        data = await self._read_segment_or_chunk(request)
        for start in range(0, len(data), CHUNK_BYTES):
            chunk = data[start : start + CHUNK_BYTES]
            yield content_pb2.DownloadContentResponse(data=chunk, size_bytes=len(data))

    async def _read_snapshot(self, query: content_pb2.StoreSnapshotQuery) -> PayloadChunks:
        try:
            chunks = self._replica.store.export_snapshot(query.format_digest, query.after_offset)
            async with aclosing(chunks):
                async for chunk in chunks:
                    yield chunk
        except SnapshotError as error:
            raise NotFound(f"the source cannot provide a snapshot: {error}") from error

    async def _read_segment_or_chunk(self, request: content_pb2.DownloadContentRequest) -> bytes:
        log = self._replica.log
        if (
            request.HasField("commit")
            and isinstance(log, ArchivedLog)
            and (segment := await log.read_segment_file(request.commit))
        ):
            return segment[1]
        with suppress(ChunkMissing, InvalidChunk):
            return await self._blobs.get(request.chunk)
        raise NotFound("the requested content is not stored on this replica")

    async def _read_index(self, store: int) -> AsyncIterator[list[Item]]:
        if store == content_pb2.CONTENT_STORE_PAYLOADS:
            yield await run_disk_io(self._payloads.index)
            return
        # Scan by digest prefix to limit memory use and avoid blocking the blob owner index for long.
        for prefix in (f"{digit:x}?" for digit in range(16)):
            digests = await asyncio.to_thread(self._blobs.digests, prefix)
            chunks = [Item(kind=content_pb2.CONTENT_KIND_CHUNK, digest=digest) for digest in digests]
            yield [*chunks, *await self._blobs.owners.index(prefix)]

    def _require_replica(self, caller: Caller) -> None:
        """Raises `AccessDenied` unless the caller is a replica of this controller.

        Without TLS, replicas are anonymous, so any anonymous caller is accepted.
        """
        own_identity = (f"controller:{self._replica.config.controller.id}", self._own_domain)
        expected_identity = own_identity if self._replica.credentials is not None else (ANONYMOUS, "")
        if (caller.principal, caller.issued_by) != expected_identity:
            raise AccessDenied(f"{caller.principal} is not a replica of this controller", principal=caller.principal)

    def _record_activity(self, replica: str, *, for_blobs: bool) -> None:
        """Records that a replica is alive.

        Any RPC proves liveness for payload replication, because storing a large payload takes a long time. Only blob
        RPCs do so for blob replication, so that node reports are not delayed by a replica with a hung disk.
        """
        self._payloads.additions.record_heartbeat(replica)
        if for_blobs:
            self._blobs.additions.record_heartbeat(replica)
