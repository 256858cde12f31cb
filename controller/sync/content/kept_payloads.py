"""The uploaded payloads of a controller, which all its replicas keep (decision 134).

The last upload or deletion of each payload is recorded with its time, and the later one counts. Without that, a replica
that was away would bring a deleted payload back.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError

from controller.replica.additions import ContentFeed, Item
from controller.scheduling.steady_clock import wall_clock_ms
from souverix.internal.v1.content_pb2 import CONTENT_KIND_DELETED, CONTENT_KIND_PAYLOAD, ContentKind
from souverix.payloads.deltas import DeltaPayloads
from souverix.payloads.download import FindDelta, Source
from souverix.payloads.errors import PayloadAbsent
from souverix.payloads.files import PayloadStore, is_digest, name_of, on_disk
from souverix.trust.durable_files import sync_directory, write_durably


def deletions_first(items: Iterable[Item]) -> list[Item]:
    """Orders changes for copying. A payload that does not fit stops those after it, and a deletion may make room."""
    return sorted(items, key=lambda each: each.kind != CONTENT_KIND_DELETED)


class KeptPayloads(DeltaPayloads):
    """The payloads of one replica. `records` is a directory. The methods raise `PayloadError` and `OSError`."""

    def __init__(
        self,
        store: PayloadStore,
        source: Source | None,
        records: Path,
        find_above: FindDelta | None = None,
        other_releases: Callable[[str], Collection[str]] | None = None,
    ) -> None:
        super().__init__(store, source, find_above, other_releases)
        self.additions = ContentFeed()
        self._records = records
        #: Several replicas offer the same payload.
        self._copying = asyncio.Lock()

    async def take(self, digest: str, source: Source) -> None:
        """Like `Payloads.take`, and waits for the copies at other replicas."""
        # Recorded first, so that an earlier deletion which arrives meanwhile does not count.
        item = await on_disk(self._record_now, CONTENT_KIND_PAYLOAD, digest)
        try:
            await super().take(digest, source)
        finally:
            self.additions.add([item])  # Also if the caller is gone: the payload may be complete.
        await self.additions.copied()

    async def delete(self, digest: str) -> None:
        """Like `Payloads.delete`, at all replicas."""
        await super().delete(digest)
        self.additions.add([await on_disk(self._record_now, CONTENT_KIND_DELETED, digest)])
        await self.additions.copied()

    async def is_deleted(self, digest: str) -> bool:
        """Returns whether a user has deleted a payload since its last upload."""
        return (await on_disk(self._last, digest)).kind == CONTENT_KIND_DELETED

    async def copy(self, item: Item, source: Source) -> None:
        """Repeats an upload or a deletion of another replica, unless a later one is known."""
        async with self._copying:
            digest, last = item.digest, await on_disk(self._last, item.digest)
            is_later = item.change_ms > last.change_ms
            if not is_later and CONTENT_KIND_DELETED in (item.kind, last.kind):
                return
            if item.kind == CONTENT_KIND_DELETED:
                await super().delete(digest)
            elif not (await self.stat(digest)).uploaded:
                try:
                    await super().take(digest, source)
                except PayloadAbsent:
                    return  # Its upload has failed, or it is deleted.
            elif not is_later:
                return
            last = await on_disk(self._record, item)
            if (item.kind, last.kind) == (CONTENT_KIND_PAYLOAD, CONTENT_KIND_DELETED):
                await super().delete(digest)  # It was deleted here meanwhile.
            self.additions.add([last])

    def index(self) -> list[Item]:
        """Returns the deletions, and then the kept payloads. Blocks."""
        kept = self.store.kept()
        recorded = filter(is_digest, (f"sha256:{path.name}" for path in self._records.glob("*")))
        items = map(self._last, sorted({*kept, *recorded}))
        return deletions_first(
            each for each in items if each.kind == CONTENT_KIND_DELETED or each.digest in kept
        )

    def _last(self, digest: str) -> Item:
        with suppress(FileNotFoundError, DecodeError):
            item = Item.FromString((self._records / name_of(digest)).read_bytes())
            if item.digest == digest:
                return item
        return Item(kind=CONTENT_KIND_PAYLOAD, digest=digest)

    def _record_now(self, kind: ContentKind, digest: str) -> Item:
        change_ms = max(wall_clock_ms(), self._last(digest).change_ms + 1)
        return self._record(Item(kind=kind, digest=digest, change_ms=change_ms))

    def _record(self, item: Item) -> Item:
        """Returns the change that counts now."""
        if (last := self._last(item.digest)).change_ms >= item.change_ms:
            return last
        if not self._records.exists():
            self._records.mkdir(mode=0o700, exist_ok=True)
            sync_directory(self._records.parent)
        write_durably(self._records / name_of(item.digest), item.SerializeToString(), private=True)
        return item
