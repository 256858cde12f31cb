"""FeedSyncService: makes packs for children and for other replicas, and keeps the latest among the payloads."""

from __future__ import annotations

import asyncio
import sqlite3
import tempfile
from collections import OrderedDict, defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from controller.auth.caller import Caller
from controller.errors.exceptions import AccessDenied
from controller.features.advisories.feeds.live import LiveFeeds
from controller.features.advisories.feeds.packs import write_pack
from controller.features.advisories.feeds.states import covers
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS
from controller.rpc.host import Host
from controller.rpc.services import ServicePart
from controller.sync.bundle.peers import get_bundle_peer
from federation.errors import NotFound
from souverix.internal.v1 import feeds_pb2
from souverix.internal.v1.feeds_pb2 import FeedState
from souverix.payloads.errors import PayloadUnavailable
from souverix.payloads.files import on_disk

#: Packs that stay among the payloads. Most children have the same base, and so share one.
MAX_PACKS: Final = 256

#: Beyond this size, only enough for two bundles stay: packs must not push the copies of releases out.
MAX_PACK_BYTES: Final = 2**30
MIN_PACKS: Final = 2 * len(ECOSYSTEMS)


class FeedOffers(ServicePart):
    """The packs of one replica. The methods raise `PayloadError` and `OSError`."""

    def __init__(self, host: Host, feeds: LiveFeeds) -> None:
        super().__init__(host.replica)
        #: What each child has asked for last, by controller and ecosystem.
        self.asked: dict[str, dict[str, FeedState]] = {}
        self._feeds = feeds
        self._payloads = host.payloads
        self._public = host.payload_rights.public
        #: The sizes of the packs in bytes, by digest, the least recently used first.
        self._sizes: OrderedDict[str, int] = OrderedDict()
        #: Their digests, by header.
        self._digests: dict[bytes, str] = {}
        #: One pack is made at a time, and each caller has one place in the queue.
        self._making = asyncio.Lock()
        self._callers: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def find_feed_packs(
        self, request: feeds_pb2.FindFeedPacksRequest, caller: Caller
    ) -> feeds_pb2.FindFeedPacksResponse:
        """Names the packs that bring a caller up to date. Raises `AccessDenied`."""
        self._admit(request.controller, caller)
        if request.controller != self._state.controller:
            self.heard(request.controller, request.wanted)
        async with self._callers[request.controller]:
            digests = await self.packs(_by_ecosystem(request.wanted).values())
        return feeds_pb2.FindFeedPacksResponse(digests=digests)

    def heard(self, child: str, wanted: feeds_pb2.WantedFeeds) -> None:
        """Notes what a child has and wants."""
        self.asked[child] = _by_ecosystem(wanted)

    async def packs(self, held: Iterable[FeedState]) -> list[str]:
        """Returns the digests of the packs for somebody who has so much of some feeds, the smallest first."""
        digests = []
        for theirs in held:
            own = self._feeds.states.get(theirs.ecosystem)
            if own is not None and (
                not covers(theirs.imports, own.imports)
                or theirs.advisory_count < own.advisory_count
            ):
                shared = own.imports.keys() & theirs.imports.keys()
                base = {each: min(own.imports[each], theirs.imports[each]) for each in shared}
                async with self._making:
                    digests.append(await self._pack(own, base))
        return sorted(digests, key=lambda digest: self._sizes.get(digest, 0))

    async def keep(self, digest: str) -> None:
        """Notes a use of a pack that is among the payloads, and deletes the oldest ones."""
        sizes = self._sizes
        sizes[digest] = (await self._payloads.stat(digest)).stored_bytes
        sizes.move_to_end(digest)
        while len(sizes) > (MAX_PACKS if sum(sizes.values()) <= MAX_PACK_BYTES else MIN_PACKS):
            oldest, _ = sizes.popitem(last=False)
            self._public.discard(oldest)
            self._digests = {key: each for key, each in self._digests.items() if each != oldest}
            if not (await self._payloads.stat(oldest)).uploaded:
                await on_disk(self._payloads.store.delete, oldest)

    async def _pack(self, own: FeedState, base: dict[str, int]) -> str:
        key = feeds_pb2.FeedPackHeader(base=base, state=own).SerializeToString(deterministic=True)
        digest, store = self._digests.get(key), self._feeds.store
        if digest is None or await on_disk(self._payloads.store.file, digest) is None:
            with tempfile.TemporaryFile(dir=store.path.parent) as file:
                try:
                    await on_disk(write_pack, store, own.ecosystem, base, file)
                except sqlite3.Error as error:
                    raise PayloadUnavailable(f"{store.path.name}: {error}") from error
                digest = await self._payloads.cache_file(file)
        self._digests[key] = digest
        self._public.add(digest)
        await self.keep(digest)
        return digest

    def _admit(self, controller: str, caller: Caller) -> None:
        """Without TLS, a caller is who it says."""
        domain = self._own_domain if controller == self._state.controller else None
        with suppress(NotFound):
            if domain is None:
                peer = get_bundle_peer(self._replica.config, self._state, controller)
                domain = None if peer.is_parent else peer.domain
        is_named = (caller.principal, caller.issued_by) == (f"controller:{controller}", domain)
        if domain is None or not (is_named or self._replica.credentials is None):
            raise AccessDenied(
                f"{caller.principal} is no child or replica of this controller under that id",
                principal=caller.principal,
            )


def _by_ecosystem(wanted: feeds_pb2.WantedFeeds) -> dict[str, FeedState]:
    return {each.ecosystem: each for each in wanted.feeds if each.ecosystem in ECOSYSTEMS}
