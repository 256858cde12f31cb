"""AdvisoryFeedService: imports advisories, and lists the feeds."""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

import grpc

from controller.auth.caller import Caller
from controller.errors.exceptions import ServiceError
from controller.features.advisories.feeds.archives import InvalidFeedFile
from controller.features.advisories.feeds.auditing import build_audit_fields
from controller.features.advisories.feeds.live import LiveFeeds
from controller.replica.replica import Replica
from controller.rpc.audited_calls import audit_call
from controller.rpc.services import ServicePart
from controller.scheduling.tasks import run_uninterrupted
from souverix.v1.advisory_feed_pb2 import (
    ImportAdvisoriesRequest,
    ImportAdvisoriesResponse,
    ListFeedsRequest,
    ListFeedsResponse,
)

#: Idle timeout of an upload, in seconds. A stalled upload blocks other imports until it times out.
IDLE_TIMEOUT_S: Final = 60.0


class FeedMethods(ServicePart):
    """Implements the advisory feed RPCs.

    `wait_for_replicas` waits until an import is replicated, and returns the IDs of replicas that are still behind.
    """

    def __init__(
        self, replica: Replica, feeds: LiveFeeds, wait_for_replicas: Callable[[], Awaitable[list[str]]]
    ) -> None:
        super().__init__(replica)
        self._feeds = feeds
        self._wait_for_replicas = wait_for_replicas
        #: Allows only one upload at a time, because concurrent uploads could fill the disk.
        self._upload_lock = asyncio.Lock()

    async def list_feeds(self, request: ListFeedsRequest, caller: Caller) -> ListFeedsResponse:
        """Returns the feeds and the latest update error of each failing source."""
        return ListFeedsResponse(feeds=self._feeds.list_feeds(), problems=self._feeds.problems | self._feeds.postponed)

    async def import_advisories(
        self, requests: AsyncIterator[ImportAdvisoriesRequest], caller: Caller
    ) -> ImportAdvisoriesResponse:
        """Imports an uploaded file and writes an audit record. Raises `ServiceError`."""
        self._replica.require_leader()  # Only the leader can write the audit record.
        if self._upload_lock.locked():
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "ADVISORIES_BUSY",
                "another advisory import is in progress on this controller; retry when it has finished",
                retry_after_ms=5_000,
            )
        try:
            async with self._upload_lock:
                reply = await self._import(requests, caller)
        except InvalidFeedFile as error:
            raise ServiceError(
                grpc.StatusCode.INVALID_ARGUMENT, "ADVISORIES_UNREADABLE", f"no advisories were imported: {error}"
            ) from error
        except TimeoutError as error:
            raise ServiceError(
                grpc.StatusCode.DEADLINE_EXCEEDED,
                "UPLOAD_STALLED",
                f"upload stalled: no data received for {IDLE_TIMEOUT_S:g} s; retry the import",
            ) from error
        except OSError as error:
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "ADVISORIES_STORAGE_FAILED",
                f"failed to store advisories in the controller's data_dir: {error}",
            ) from error
        reply.pending_replicas.extend(await self._wait_for_replicas())
        return reply

    async def _import(
        self, requests: AsyncIterator[ImportAdvisoriesRequest], caller: Caller
    ) -> ImportAdvisoriesResponse:
        options, reply = ImportAdvisoriesRequest(), ImportAdvisoriesResponse()
        hasher = hashlib.sha256()

        async def read_chunks() -> AsyncIterator[bytes]:
            while (request := await asyncio.wait_for(anext(requests, None), IDLE_TIMEOUT_S)) is not None:
                options.complete |= request.complete
                hasher.update(request.data)
                yield request.data

        async def import_and_audit(path: Path) -> None:
            previous_feeds = self._feeds.current
            reply.CopyFrom(await self._feeds.import_file(path, complete=options.complete))
            fields = build_audit_fields(hasher.hexdigest(), reply, previous_feeds, self._feeds.current)
            await audit_call(self._replica, caller, options, **fields)

        async with self._feeds.spool("upload", read_chunks()) as path:
            # Write the audit record even if the client disconnects.
            await run_uninterrupted(import_and_audit(path))
        return reply
