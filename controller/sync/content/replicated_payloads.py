"""Replicates uploaded payloads across a controller's replicas, so that they survive a failover.

The last upload or deletion of each payload is recorded with a timestamp, and the last write wins. Without these
tombstones, a replica that was offline would resurrect deleted payloads.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError

from controller.content.content_feed import ContentFeed, Item
from controller.scheduling.steady_clock import wall_clock_ms
from souverix.files import sync_directory, write_durably
from souverix.internal.v1.content_pb2 import CONTENT_KIND_DELETED, CONTENT_KIND_PAYLOAD, ContentKind
from souverix.payloads.deltas import DeltaPayloads
from souverix.payloads.download import FindDelta, Source
from souverix.payloads.errors import PayloadNotFound
from souverix.payloads.files import PayloadStore, payload_file_name, run_disk_io
from souverix.trust.digests import is_digest


def sort_deletions_first(items: Iterable[Item]) -> list[Item]:
    """Sorts deletions before uploads. An upload that does not fit blocks later items, and deletions free up space."""
    return sorted(items, key=lambda item: item.kind != CONTENT_KIND_DELETED)


class ReplicatedPayloads(DeltaPayloads):
    """A payload store that replicates uploads and deletions. `records` is the directory for their timestamps.

    All methods can raise `PayloadError` and `OSError`.
    """

    def __init__(
        self,
        store: PayloadStore,
        source: Source | None,
        records: Path,
        find_upstream_delta: FindDelta | None = None,
        other_releases: Callable[[str], Collection[str]] | None = None,
    ) -> None:
        super().__init__(store, source, find_upstream_delta, other_releases)
        self.additions = ContentFeed()
        self._records = records
        #: Serializes copies, because several replicas may offer the same payload.
        self._copy_lock = asyncio.Lock()

    async def store_upload(self, digest: str, source: Source) -> None:
        """Stores an uploaded payload and waits for it to be replicated."""
        # Record the upload first, so that it wins over an older deletion that arrives during the transfer.
        item = await run_disk_io(self._record_now, CONTENT_KIND_PAYLOAD, digest)
        try:
            await super().store_upload(digest, source)
        finally:
            # Publish even after a cancellation, because the payload may already be complete.
            self.additions.add([item])
        await self.additions.wait_until_replicated()

    async def delete(self, digest: str) -> None:
        """Deletes a payload and waits for the deletion to be replicated."""
        await super().delete(digest)
        self.additions.add([await run_disk_io(self._record_now, CONTENT_KIND_DELETED, digest)])
        await self.additions.wait_until_replicated()

    async def is_deleted(self, digest: str) -> bool:
        """Returns whether a user has deleted a payload since its last upload."""
        return (await run_disk_io(self._read_last_change, digest)).kind == CONTENT_KIND_DELETED

    async def copy(self, item: Item, source: Source) -> None:
        """Applies an upload or deletion from another replica, unless a newer change supersedes it."""
        async with self._copy_lock:
            digest, last_change = item.digest, await run_disk_io(self._read_last_change, item.digest)
            is_later = item.change_ms > last_change.change_ms
            if not is_later and CONTENT_KIND_DELETED in (item.kind, last_change.kind):
                return
            if item.kind == CONTENT_KIND_DELETED:
                await super().delete(digest)
            elif not (await self.stat(digest)).uploaded:
                try:
                    await super().store_upload(digest, source)
                except PayloadNotFound:
                    return  # The upload failed, or the payload has been deleted.
            elif not is_later:
                return
            last_change = await run_disk_io(self._record, item)
            if (item.kind, last_change.kind) == (CONTENT_KIND_PAYLOAD, CONTENT_KIND_DELETED):
                await super().delete(digest)  # The payload was deleted locally during the copy.
            self.additions.add([last_change])

    def index(self) -> list[Item]:
        """Lists all tombstones, followed by all uploaded payloads. Blocks."""
        uploaded_digests = self.store.list_retained()
        recorded_digests = filter(is_digest, (f"sha256:{path.name}" for path in self._records.glob("*")))
        items = map(self._read_last_change, sorted({*uploaded_digests, *recorded_digests}))
        return sort_deletions_first(
            item for item in items if item.kind == CONTENT_KIND_DELETED or item.digest in uploaded_digests
        )

    def _read_last_change(self, digest: str) -> Item:
        with suppress(FileNotFoundError, DecodeError):
            item = Item.FromString((self._records / payload_file_name(digest)).read_bytes())
            if item.digest == digest:
                return item
        return Item(kind=CONTENT_KIND_PAYLOAD, digest=digest)

    def _record_now(self, kind: ContentKind, digest: str) -> Item:
        change_ms = max(wall_clock_ms(), self._read_last_change(digest).change_ms + 1)
        return self._record(Item(kind=kind, digest=digest, change_ms=change_ms))

    def _record(self, item: Item) -> Item:
        """Persists `item` if it is the newest change to its payload, and returns the newest change."""
        if (last_change := self._read_last_change(item.digest)).change_ms >= item.change_ms:
            return last_change
        if not self._records.exists():
            self._records.mkdir(mode=0o700, exist_ok=True)
            sync_directory(self._records.parent)
        write_durably(self._records / payload_file_name(item.digest), item.SerializeToString(), private=True)
        return item
