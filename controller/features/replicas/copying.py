"""Copies blobs, payloads and files of the archive from the other replicas (decision 134).

Every replica follows every other one. It asks for the latest additions, and its next question confirms them. Whenever
it may have missed some, it also goes through the other's whole index. Everything is verified by its digest.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from typing import Any

import grpc

from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.errors import LogError
from controller.fleet.enrollment.errors import CaUnavailable
from controller.pki.issuing import Issuer
from controller.pki.key_store import CA_ENTRY
from controller.replica.additions import Item
from controller.replica.blobs import BlobStore, BlobStoreError
from controller.replica.directory import ReplicaDirectory
from controller.replica.replica import Replica
from controller.scheduling.tasks import cancel_and_wait
from controller.sync.content.kept_payloads import ReplicatedPayloads, sort_deletions_first
from controller.sync.feeds import FeedExchange
from souverix.dial.dialer import Connection, Dialer
from souverix.internal.v1 import content_pb2, content_pb2_grpc
from souverix.payloads.download import OPTIONS
from souverix.payloads.errors import PayloadAbsent, PayloadError
from souverix.payloads.files import Piece, Pieces
from souverix.trust.channels import ClientTls
from souverix.trust.errors import TrustError
from souverix.trust.files import Credentials
from souverix.trust.keys import new_tls_key

_log = logging.getLogger(__name__)

#: Seconds between two reads of the directory, and between two attempts to reach a replica.
INTERVAL_S = 1.0

#: Pause in seconds after content could not be stored. The next attempt transfers it again.
STORE_RETRY_S = 5.0

#: Longest wait for a connection, in seconds: replicas are near each other.
CONNECT_TIMEOUT_S = 5.0

#: Longest wait for a message, in seconds. To continue a payload, its sender first reads all that is before.
SILENCE_S = 60.0

_STORES = (content_pb2.CONTENT_STORE_BLOBS, content_pb2.CONTENT_STORE_PAYLOADS)
_LINK_ERRORS = (grpc.aio.AioRpcError, TimeoutError)
_STORE_ERRORS = (BlobStoreError, PayloadError, OSError)


class Copying:
    """The copying at one replica. `issuer` is None if the controller holds no authority."""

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
        self._own = replica.config.controller.replica
        self._directory = directory
        self._blobs = blobs
        self._feeds = feeds
        self._payloads = payloads
        self._issuer = issuer

    async def run(self) -> None:
        """Follows the replicas in the directory, until cancelled."""
        await self._replica.replayed()
        following: dict[tuple[str, str, int], asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._complete_archive())
            while True:
                with suppress(LogError):  # Others report a log that is out of reach.
                    others = await self._others()
                    wanted = {(*each, store) for each in others.items() for store in _STORES}
                    await cancel_and_wait(*map(following.pop, following.keys() - wanted))
                    for key in wanted - following.keys():
                        following[key] = tasks.create_task(self._follow(*key))
                await asyncio.sleep(INTERVAL_S)

    async def begin(self) -> None:
        """Learns of the other replicas, so that the first upload waits for them, too."""
        with suppress(LogError):
            await self._others()

    async def _others(self) -> dict[str, str]:
        """Returns the addresses of the other replicas, and expects them to copy. Raises `LogError`."""
        replicas = (await self._directory.read()).values()
        others = {each.id: each.address or each.local_address for each in replicas}
        del others[self._own]
        for additions in (self._blobs.additions, self._payloads.additions):
            additions.expect(others)
        self._feeds.expect(others)
        return others

    async def segment(self, commit: int) -> bytes | None:
        """Returns the file of another replica's archive that holds a commit, or None. Raises `LogError`."""
        for address in filter(None, (await self._others()).values()):
            await self._replica.keys.fetch()
            with suppress(*_LINK_ERRORS, PayloadAbsent):
                async with Dialer(OPTIONS) as dialer, await self._open(dialer, address) as opened:
                    stub = content_pb2_grpc.ContentServiceStub(opened.channel)
                    return await self._whole(stub, commit=commit)
        return None

    async def _complete_archive(self) -> None:
        """Fetches the history that a replay has not needed, too: its other copies may be lost."""
        log = self._replica.log
        while isinstance(log, ArchivedLog):
            with suppress(LogError):
                await log.fetch_back_to(0)
            await asyncio.sleep(SILENCE_S)

    async def _open(self, dialer: Dialer, address: str) -> Connection:
        own = await self._credentials()
        tls = ClientTls.of(own, own.controller_name()) if own else None
        return await dialer.open([address], tls, CONNECT_TIMEOUT_S)

    def _loaded_credentials(self) -> Credentials | None:
        return self._replica.credentials.current if self._replica.credentials else None

    async def _credentials(self) -> Credentials | None:
        """Returns the own credentials; or, if a rotation has left them behind, some that are made for one connection.

        A replica learns of a rotation from the log. After a long absence, it needs the archive of another to read that.
        """
        own = self._loaded_credentials()
        if own is None or self._issuer is None or self._replica.keys.store.get(CA_ENTRY) is None:
            return own
        with suppress(CaUnavailable, TrustError):  # The renewal reports these.
            chain = self._issuer.authority().certificates
            if chain != own.authorities:
                key, roots = new_tls_key(), tuple(dict.fromkeys((*own.roots, chain[-1])))
                issued = await self._issuer.sign(self._issuer.issue_own, key.public_key())
                return Credentials(key, issued, roots)
        return own

    async def _follow(self, source: str, address: str, store: Any) -> None:
        """Copies one store of a replica, until cancelled."""
        request = content_pb2.GetAdditionsRequest(replica=self._own, source=source, store=store)
        logged = ""
        while address:
            pause_s, problem = INTERVAL_S, ""
            credentials = self._loaded_credentials()
            try:
                async with Dialer(OPTIONS) as dialer, await self._open(dialer, address) as opened:
                    stub = content_pb2_grpc.ContentServiceStub(opened.channel)
                    try:
                        await self._copy_additions(stub, request, credentials)
                        continue  # Reconnect at once with the renewed certificate.
                    except _LINK_ERRORS:
                        raise
                    except _STORE_ERRORS as error:
                        pause_s, problem = STORE_RETRY_S, str(error)
                        request.problem = problem
                        await stub.GetAdditions(request, timeout=SILENCE_S)
            except _LINK_ERRORS as error:
                problem = _problem_of(error)
            if problem != logged:
                logged = problem
                fields = {"source": source, "error": problem}
                _log.warning("failed to copy from another replica", extra=fields)
            await asyncio.sleep(pause_s)

    async def _copy_additions(
        self, stub: Any, request: content_pb2.GetAdditionsRequest, credentials: Credentials | None
    ) -> None:
        """Runs until an error, or until `credentials` have been renewed and no index is being copied.

        `request` keeps the progress, for the next connection.
        """
        indexing: asyncio.Task[None] | None = None
        try:
            while indexing is not None or self._loaded_credentials() is credentials:
                reply = await stub.GetAdditions(request, timeout=SILENCE_S)
                self._feeds.heard(request.source, reply.feed_stamp)
                if reply.has_gap or (indexing is None and not request.has_index):
                    await cancel_and_wait(*filter(None, [indexing]))
                    request.has_index = False
                    indexing = asyncio.create_task(
                        self._copy_index(stub, request.source, request.store)
                    )
                try:
                    await self._copy(stub, request.store, reply.items)
                except _LINK_ERRORS as error:
                    # It may fail again and again, and uploads there must not wait for ever.
                    request.problem = _problem_of(error)
                    raise
                request.epoch, request.position = reply.epoch, reply.position
                if indexing is not None and indexing.done():
                    indexed, indexing = indexing, None
                    indexed.result()
                    request.has_index = True
                request.problem = ""
        finally:
            await cancel_and_wait(*filter(None, [indexing]))

    async def _copy_index(self, stub: Any, source: str, store: Any) -> None:
        call = stub.DownloadIndex(content_pb2.DownloadIndexRequest(store=store))
        async with aclosing(_messages(call)) as pages:
            async for page in pages:
                await self._copy(stub, store, page.items)
        is_payloads = store == content_pb2.CONTENT_STORE_PAYLOADS
        (self._payloads if is_payloads else self._blobs).additions.note_compared(source)

    async def _copy(self, stub: Any, store: int, items: Sequence[Item]) -> None:
        def payload(digest: str, offset: int) -> Pieces:
            return self._pieces(stub, payload=digest, offset=offset)

        if store == content_pb2.CONTENT_STORE_PAYLOADS:
            for item in sort_deletions_first(items):
                await self._payloads.copy(item, payload)
        elif items:
            chunks = [each.digest for each in items if each.kind == content_pb2.CONTENT_KIND_CHUNK]
            for digest in await self._blobs.missing(chunks):
                with suppress(PayloadAbsent):  # It was damaged there.
                    await self._blobs.put(digest, await self._whole(stub, chunk=digest))
            await self._blobs.owners.copy(items)

    async def _whole(self, stub: Any, **file: Any) -> bytes:
        return b"".join([piece.data async for piece in self._pieces(stub, **file)])

    async def _pieces(self, stub: Any, **file: Any) -> Pieces:
        """Raises `PayloadAbsent` if the replica does not have the file."""
        call = stub.DownloadContent(content_pb2.DownloadContentRequest(replica=self._own, **file))
        try:
            async with aclosing(_messages(call)) as messages:
                async for message in messages:
                    yield Piece(0, message.data, message.size_bytes)
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.NOT_FOUND:
                raise
            raise PayloadAbsent(str(error.details())) from error


def _problem_of(error: grpc.aio.AioRpcError | TimeoutError) -> str:
    return "no answer" if isinstance(error, TimeoutError) else str(error.details())


async def _messages(call: Any) -> AsyncGenerator[Any]:
    """Yields the messages of a stream of any length. Only silence has a limit."""
    try:
        while (message := await asyncio.wait_for(call.read(), SILENCE_S)) is not grpc.aio.EOF:
            yield message
    finally:
        call.cancel()
