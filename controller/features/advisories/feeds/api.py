"""AdvisoryFeedService: imports advisories, and lists the feeds."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

import grpc

from controller.auth.caller import Caller
from controller.errors.exceptions import ServiceError
from controller.features.advisories.feeds.archives import BadFile
from controller.features.advisories.feeds.auditing import audit_fields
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

#: Seconds after which a silent upload ends. Others are refused until then.
SILENCE_S: Final = 60.0


class FeedMethods(ServicePart):
    """The feeds of one replica. `copied` waits for the other replicas, and returns those that lack something."""

    def __init__(
        self, replica: Replica, feeds: LiveFeeds, copied: Callable[[], Awaitable[list[str]]]
    ) -> None:
        super().__init__(replica)
        self._feeds = feeds
        self._copied = copied
        #: One upload at a time: each can fill the disk.
        self._uploading = asyncio.Lock()

    async def list_feeds(self, request: ListFeedsRequest, caller: Caller) -> ListFeedsResponse:
        """Returns the feeds, and the sources that fail."""
        return ListFeedsResponse(
            feeds=self._feeds.listed(), problems=self._feeds.problems | self._feeds.waits
        )

    async def import_advisories(
        self, requests: AsyncIterator[ImportAdvisoriesRequest], caller: Caller
    ) -> ImportAdvisoriesResponse:
        """Imports a file, and audits that. Raises `ServiceError`."""
        self._replica.require_leader()  # A standby could not audit it.
        if self._uploading.locked():
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "ADVISORIES_BUSY",
                "another import of advisories runs on this controller; try again when it is over",
                retry_after_ms=5_000,
            )
        try:
            async with self._uploading:
                reply = await self._import(requests, caller)
        except BadFile as error:
            raise ServiceError(
                grpc.StatusCode.INVALID_ARGUMENT,
                "ADVISORIES_UNREADABLE",
                f"nothing of the file is imported: {error}",
            ) from error
        except TimeoutError as error:
            raise ServiceError(
                grpc.StatusCode.DEADLINE_EXCEEDED,
                "UPLOAD_STALLED",
                f"nothing arrived for {SILENCE_S:g} s; import the file again",
            ) from error
        except OSError as error:
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "ADVISORIES_STORAGE_FAILED",
                f"the import failed on the disk of this controller's data_dir: {error}",
            ) from error
        reply.pending_replicas.extend(await self._copied())
        return reply

    async def _import(
        self, requests: AsyncIterator[ImportAdvisoriesRequest], caller: Caller
    ) -> ImportAdvisoriesResponse:
        options, reply = ImportAdvisoriesRequest(), ImportAdvisoriesResponse()
        hasher = hashlib.sha256()

        async def pieces() -> AsyncIterator[bytes]:
            while (request := await asyncio.wait_for(anext(requests, None), SILENCE_S)) is not None:
                options.complete |= request.complete
                hasher.update(request.data)
                yield request.data

        async def import_audited(path: Path) -> None:
            before = self._feeds.current
            reply.CopyFrom(await self._feeds.import_file(path, whole=options.complete))
            fields = audit_fields(hasher.hexdigest(), reply, before, self._feeds.current)
            await audit_call(self._replica, caller, options, **fields)

        async with self._feeds.received("upload", pieces()) as path:
            # A caller who hangs up must not escape the audit.
            await run_uninterrupted(import_audited(path))
        return reply
