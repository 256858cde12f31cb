"""Replicates blobs, payloads and log archive segments, which are stored on local disks rather than in etcd.

Each replica polls every other replica for new content, and each request acknowledges the previous response. A replica
that may have missed additions also scans the source's full index. All content is verified against its digest.

A starting replica that is far behind the log also downloads a snapshot of the state store.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from typing import Any

import grpc

from controller.content.blobs import BlobStore, BlobStoreError
from controller.content.content_feed import Item
from controller.eventlog.errors import LogError
from controller.fleet.enrollment.errors import CaUnavailable
from controller.pki.issuing import Issuer
from controller.pki.key_store import CA_ENTRY
from controller.readmodel.store.snapshots import LocalStore, SnapshotError
from controller.replica.directory import ReplicaDirectory
from controller.replica.replica import REPLAY_READ_BYTES, Replica
from controller.scheduling.polling import wait_for_poll
from controller.scheduling.tasks import cancel_and_wait
from controller.sync.content.replicated_payloads import ReplicatedPayloads, sort_deletions_first
from controller.sync.feeds import FeedExchange
from souverix.dial.dialer import Connection, Dialer
from souverix.internal.v1 import content_pb2, content_pb2_grpc
from souverix.payloads.download import OPTIONS
from souverix.payloads.errors import PayloadError, PayloadNotFound
from souverix.payloads.files import PayloadChunk, PayloadChunks
from souverix.trust.channels import ClientTls
from souverix.trust.errors import TrustError
from souverix.trust.files import Credentials
from souverix.trust.keys import new_tls_key

_log = logging.getLogger(__name__)

#: Interval between attempts to read the replica directory or to connect, in seconds.
INTERVAL_S = 1.0

#: Delay before downloading content again after it could not be stored, in seconds.
STORE_RETRY_S = 5.0

#: Connection timeout, in seconds. Replicas are expected to have low latency to each other.
CONNECT_TIMEOUT_S = 5.0

#: Timeout for each message, in seconds. It is long because a sender that resumes a payload first rereads the part
#: already sent.
MESSAGE_TIMEOUT_S = 60.0

#: Timeout for each message of a snapshot, in seconds. The source copies its whole store before the first message.
#: Keepalives detect a dead source much sooner.
SNAPSHOT_TIMEOUT_S = 300.0

#: A shorter backlog of commits is always replayed, which takes at most a few seconds.
MIN_SNAPSHOT_BACKLOG_BYTES = 1024 * 1024

#: A backlog below this fraction of the local store's size is also replayed. Per byte, a replay is much slower than a
#: copy.
MIN_SNAPSHOT_BACKLOG_FRACTION = 0.02

_STORES = (content_pb2.CONTENT_STORE_BLOBS, content_pb2.CONTENT_STORE_PAYLOADS)
_LINK_ERRORS = (grpc.aio.AioRpcError, TimeoutError)
_STORE_ERRORS = (BlobStoreError, PayloadError, OSError)


class ContentReplicator:
    """Copies content from the other replicas to this replica. `issuer` is None if the controller has no CA."""

    def __init__(
        self,
        replica: Replica,
        directory: ReplicaDirectory,
        blobs: BlobStore,
        payloads: ReplicatedPayloads,
        issuer: Issuer | None,
        feeds: FeedExchange,
    ) -> None:
        self._replica = replica
        self._replica_id = replica.config.controller.replica
        self._directory = directory
        self._blobs = blobs
        self._feeds = feeds
        self._payloads = payloads
        self._issuer = issuer

    async def run(self) -> None:
        """Runs one replication task per store for each other replica in the directory, until cancelled."""
        await self._replica.wait_until_replayed()
        followers: dict[tuple[str, str, int], asyncio.Task[None]] = {}
        directory_changed = asyncio.Event()
        with self._directory.listen(directory_changed.set):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._backfill_archive())
                while True:
                    try:
                        peers = await self._refresh_peers()
                    except LogError:  # An unavailable log store is reported elsewhere.
                        await asyncio.sleep(INTERVAL_S)
                        continue
                    desired_keys = {(*peer, store) for peer in peers.items() for store in _STORES}
                    await cancel_and_wait(*map(followers.pop, followers.keys() - desired_keys))
                    for key in desired_keys - followers.keys():
                        followers[key] = tasks.create_task(self._follow(*key))
                    await wait_for_poll(directory_changed)

    async def discover_peers(self) -> None:
        """Discovers the other replicas before serving starts, so that even the first upload waits for replication."""
        with suppress(LogError):
            await self._refresh_peers()

    async def _refresh_peers(self) -> dict[str, str]:
        """Reads the other replicas' addresses by ID, and registers those replicas as replication targets.

        Raises `LogError` if the replica directory cannot be read.
        """
        replicas = (await self._directory.read()).values()
        peers = {replica.id: replica.address or replica.local_address for replica in replicas}
        del peers[self._replica_id]
        for additions in (self._blobs.additions, self._payloads.additions):
            additions.set_followers(peers)
        self._feeds.set_replicas(peers)
        return peers

    async def fetch_segment(self, commit: int) -> bytes | None:
        """Downloads the archive segment that contains `commit` from another replica. Returns None if none provides it.

        Raises `LogError` if the replica directory cannot be read.
        """
        for address in filter(None, (await self._refresh_peers()).values()):
            await self._replica.keys.fetch()
            with suppress(*_LINK_ERRORS, PayloadNotFound):
                async with Dialer(OPTIONS) as dialer, await self._connect(dialer, address) as connection:
                    stub = content_pb2_grpc.ContentServiceStub(connection.channel)
                    return await self._download(stub, commit=commit)
        return None

    async def offer_snapshots(self, store: LocalStore) -> AsyncGenerator[tuple[str, PayloadChunks]]:
        """Implements `SnapshotSource`. Offers every live replica, unless replaying the log is faster."""
        try:
            live_ids = await self._directory.get_live_replicas() - {self._replica_id}
            if not live_ids or not await self._is_far_behind(store):
                return
            # Fetch the archive first, so that the snapshot does not become outdated in the meantime.
            await self._replica.complete_archive()
            peers = await self._refresh_peers()
            await self._replica.keys.fetch()
        except LogError:
            return  # The replay reports the error if it persists.
        query = content_pb2.StoreSnapshotQuery(format_digest=store.format_digest, after_offset=store.next_offset)
        for replica_id, address in peers.items():
            if address and replica_id in live_ids:
                yield replica_id, self._download_snapshot(address, query)

    async def _is_far_behind(self, store: LocalStore) -> bool:
        """Returns whether the commits that `store` lacks justify a snapshot. Raises `LogError`."""
        offset = store.next_offset
        remaining_bytes = max(MIN_SNAPSHOT_BACKLOG_BYTES, int(MIN_SNAPSHOT_BACKLOG_FRACTION * store.size_bytes))
        end_offset = (await self._replica.log.head()).next_offset
        while remaining_bytes > 0 and offset < end_offset:
            commits = await self._replica.log.read(offset, min(remaining_bytes, REPLAY_READ_BYTES))
            if not commits:  # The log was rolled back.
                break
            offset += len(commits)
            remaining_bytes -= sum(len(data) for _, data in commits)
        return remaining_bytes <= 0

    async def _download_snapshot(self, address: str, query: content_pb2.StoreSnapshotQuery) -> PayloadChunks:
        try:
            async with Dialer(OPTIONS) as dialer, await self._connect(dialer, address) as connection:
                stub = content_pb2_grpc.ContentServiceStub(connection.channel)
                chunks = self._download_chunks(stub, store_snapshot=query)
                async with aclosing(chunks):
                    async for chunk in chunks:
                        yield chunk
        except _LINK_ERRORS as error:
            raise SnapshotError(_format_link_error(error)) from error
        except PayloadNotFound as error:
            raise SnapshotError(str(error)) from error

    async def _backfill_archive(self) -> None:
        """Keeps trying to download the archive segments that no replica could provide at startup."""
        while True:
            await self._replica.complete_archive()
            await asyncio.sleep(MESSAGE_TIMEOUT_S)

    async def _connect(self, dialer: Dialer, address: str) -> Connection:
        credentials = await self._credentials()
        tls = ClientTls.from_credentials(credentials, credentials.controller_name()) if credentials else None
        return await dialer.open([address], tls, CONNECT_TIMEOUT_S)

    def _loaded_credentials(self) -> Credentials | None:
        return self._replica.credentials.current if self._replica.credentials else None

    async def _credentials(self) -> Credentials | None:
        """Returns this replica's TLS credentials, or temporary credentials if it has missed a CA rotation.

        A replica learns about rotations from the log, but after a long outage it must first connect to another replica
        to download that part of the log.
        """
        current_credentials = self._loaded_credentials()
        if current_credentials is None or self._issuer is None or self._replica.keys.store.get(CA_ENTRY) is None:
            return current_credentials
        with suppress(CaUnavailable, TrustError):  # The certificate renewer reports these errors.
            chain = self._issuer.current_ca().certificates
            if chain != current_credentials.ca_chain:
                key, roots = new_tls_key(), tuple(dict.fromkeys((*current_credentials.roots, chain[-1])))
                certificates = await self._issuer.sign(self._issuer.issue_own, key.public_key())
                return Credentials(key, certificates, roots)
        return current_credentials

    async def _follow(self, source: str, address: str, store: Any) -> None:
        """Replicates one store from the `source` replica until cancelled, reconnecting after errors."""
        request = content_pb2.GetAdditionsRequest(replica=self._replica_id, source=source, store=store)
        logged_error = ""
        while address:
            retry_delay_s, problem = INTERVAL_S, ""
            credentials = self._loaded_credentials()
            try:
                async with Dialer(OPTIONS) as dialer, await self._connect(dialer, address) as connection:
                    stub = content_pb2_grpc.ContentServiceStub(connection.channel)
                    try:
                        await self._copy_additions(stub, request, credentials)
                        continue  # Reconnect immediately with the renewed certificate.
                    except _LINK_ERRORS:
                        raise
                    except _STORE_ERRORS as error:
                        retry_delay_s, problem = STORE_RETRY_S, str(error)
                        request.problem = problem
                        await stub.GetAdditions(request, timeout=MESSAGE_TIMEOUT_S)
            except _LINK_ERRORS as error:
                problem = _format_link_error(error)
            if problem != logged_error:
                logged_error = problem
                fields = {"source": source, "error": problem}
                _log.warning("failed to copy content from another replica", extra=fields)
            await asyncio.sleep(retry_delay_s)

    async def _copy_additions(
        self, stub: Any, request: content_pb2.GetAdditionsRequest, credentials: Credentials | None
    ) -> None:
        """Copies new content until an error occurs, or until `credentials` are renewed and no index scan is running.

        Progress is stored in `request`, so that the next connection can resume from it.
        """
        index_task: asyncio.Task[None] | None = None
        try:
            while index_task is not None or self._loaded_credentials() is credentials:
                reply = await stub.GetAdditions(request, timeout=MESSAGE_TIMEOUT_S)
                self._feeds.record_replica_digest(request.source, reply.feed_digest)
                if reply.HasField("is_leader_stalled"):
                    self._replica.record_leader_status(is_stalled=reply.is_leader_stalled)
                if reply.has_gap or (index_task is None and not request.has_index):
                    await cancel_and_wait(*filter(None, [index_task]))
                    request.has_index = False
                    index_task = asyncio.create_task(self._copy_index(stub, request.source, request.store))
                try:
                    await self._copy(stub, request.store, reply.items)
                except _LINK_ERRORS as error:
                    # Report the error to the source, so that its uploads do not wait forever if the failure persists.
                    request.problem = _format_link_error(error)
                    raise
                request.epoch, request.position = reply.epoch, reply.position
                if index_task is not None and index_task.done():
                    finished_task, index_task = index_task, None
                    finished_task.result()
                    request.has_index = True
                request.problem = ""
        finally:
            await cancel_and_wait(*filter(None, [index_task]))

    async def _copy_index(self, stub: Any, source: str, store: Any) -> None:
        """Copies all missing content listed in the source replica's full index."""
        call = stub.DownloadIndex(content_pb2.DownloadIndexRequest(store=store))
        async with aclosing(_read_with_timeout(call, MESSAGE_TIMEOUT_S)) as pages:
            async for page in pages:
                await self._copy(stub, store, page.items)
        is_payloads = store == content_pb2.CONTENT_STORE_PAYLOADS
        (self._payloads if is_payloads else self._blobs).additions.mark_index_scanned(source)

    async def _copy(self, stub: Any, store: int, items: Sequence[Item]) -> None:
        """Copies the listed payloads or blobs from another replica."""

        def download_payload(digest: str, offset: int) -> PayloadChunks:
            return self._download_chunks(stub, payload=digest, offset=offset)

        if store == content_pb2.CONTENT_STORE_PAYLOADS:
            for item in sort_deletions_first(items):
                await self._payloads.copy(item, download_payload)
        elif items:
            chunks = [entry.digest for entry in items if entry.kind == content_pb2.CONTENT_KIND_CHUNK]
            for digest in await self._blobs.missing(chunks):
                with suppress(PayloadNotFound):  # The source's copy was corrupt.
                    await self._blobs.put(digest, await self._download(stub, chunk=digest))
            await self._blobs.owners.copy(items)

    async def _download(self, stub: Any, **file: Any) -> bytes:
        return b"".join([chunk.data async for chunk in self._download_chunks(stub, **file)])

    async def _download_chunks(self, stub: Any, **file: Any) -> PayloadChunks:
        """Downloads a file in chunks. Raises `PayloadNotFound` if the source replica does not have it."""
        call = stub.DownloadContent(content_pb2.DownloadContentRequest(replica=self._replica_id, **file))
        timeout_s = SNAPSHOT_TIMEOUT_S if "store_snapshot" in file else MESSAGE_TIMEOUT_S
        try:
            async with aclosing(_read_with_timeout(call, timeout_s)) as messages:
                async for message in messages:
                    yield PayloadChunk(0, message.data, message.size_bytes)
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.NOT_FOUND:
                raise
            raise PayloadNotFound(str(error.details())) from error


def _format_link_error(error: grpc.aio.AioRpcError | TimeoutError) -> str:
    return "timed out" if isinstance(error, TimeoutError) else str(error.details())


async def _read_with_timeout(call: Any, timeout_s: float) -> AsyncGenerator[Any]:
    """Yields the messages from a streaming RPC, with a timeout per message rather than an overall deadline."""
    try:
        while (message := await asyncio.wait_for(call.read(), timeout_s)) is not grpc.aio.EOF:
            yield message
    finally:
        call.cancel()
