"""FeedSyncService: builds packs for children and other replicas, and caches them in the payload store."""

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
from souverix.payloads.files import run_disk_io

#: Maximum number of cached packs. Most children start from the same base, so they share a pack.
MAX_PACKS: Final = 256

#: Above this total size, the cache shrinks to `MIN_PACKS` (enough for two bundles), so that packs do not evict cached
#: release payloads.
MAX_PACK_BYTES: Final = 2**30
MIN_PACKS: Final = 2 * len(ECOSYSTEMS)


class FeedPackService(ServicePart):
    """Builds and caches feed packs. Methods can raise `PayloadError` and `OSError`."""

    def __init__(self, host: Host, feeds: LiveFeeds) -> None:
        super().__init__(host.replica)
        #: Each child's latest request, keyed by controller ID and then by ecosystem.
        self.child_requests: dict[str, dict[str, FeedState]] = {}
        self._feeds = feeds
        self._payloads = host.payloads
        self._public_digests = host.payload_rights.public
        #: Pack sizes in bytes, keyed by digest, least recently used first.
        self._pack_sizes: OrderedDict[str, int] = OrderedDict()
        #: Pack digests, keyed by serialized pack header.
        self._pack_digests: dict[bytes, str] = {}
        #: Packs are built one at a time. The per-caller locks keep a single caller from filling the queue.
        self._build_lock = asyncio.Lock()
        self._caller_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def find_feed_packs(
        self, request: feeds_pb2.FindFeedPacksRequest, caller: Caller
    ) -> feeds_pb2.FindFeedPacksResponse:
        """Returns the digests of the packs that bring the caller up to date. Raises `AccessDenied`."""
        self._authorize(request.controller, caller)
        if request.controller != self._state.controller:
            self.record_child_request(request.controller, request.wanted)
        async with self._caller_locks[request.controller]:
            digests = await self.build_packs(_by_ecosystem(request.wanted).values())
        return feeds_pb2.FindFeedPacksResponse(digests=digests)

    def record_child_request(self, child: str, wanted_feeds: feeds_pb2.WantedFeeds) -> None:
        """Records which feeds a child wants, and its current state of each feed."""
        self.child_requests[child] = _by_ecosystem(wanted_feeds)

    async def build_packs(self, peer_states: Iterable[FeedState]) -> list[str]:
        """Builds the packs that a peer with the given feed states is missing. Returns their digests, smallest first."""
        digests = []
        for peer_state in peer_states:
            local_state = self._feeds.states.get(peer_state.ecosystem)
            if local_state is not None and (
                not covers(peer_state.imports, local_state.imports)
                or peer_state.advisory_count < local_state.advisory_count
            ):
                shared_origins = local_state.imports.keys() & peer_state.imports.keys()
                base_imports = {
                    origin: min(local_state.imports[origin], peer_state.imports[origin]) for origin in shared_origins
                }
                async with self._build_lock:
                    digests.append(await self._get_or_build_pack(local_state, base_imports))
        return sorted(digests, key=lambda digest: self._pack_sizes.get(digest, 0))

    async def mark_used(self, digest: str) -> None:
        """Marks a stored pack as recently used, and evicts the oldest packs if the cache is full."""
        sizes = self._pack_sizes
        sizes[digest] = (await self._payloads.stat(digest)).stored_bytes
        sizes.move_to_end(digest)
        while len(sizes) > (MAX_PACKS if sum(sizes.values()) <= MAX_PACK_BYTES else MIN_PACKS):
            oldest_digest, _ = sizes.popitem(last=False)
            self._public_digests.discard(oldest_digest)
            self._pack_digests = {
                key: cached_digest
                for key, cached_digest in self._pack_digests.items()
                if cached_digest != oldest_digest
            }
            if not (await self._payloads.stat(oldest_digest)).uploaded:
                await run_disk_io(self._payloads.store.delete, oldest_digest)

    async def _get_or_build_pack(self, state: FeedState, base: dict[str, int]) -> str:
        """Returns the digest of a pack with the advisories imported since the version vector `base`."""
        key = feeds_pb2.FeedPackHeader(base=base, state=state).SerializeToString(deterministic=True)
        digest, store = self._pack_digests.get(key), self._feeds.store
        if digest is None or await run_disk_io(self._payloads.store.file, digest) is None:
            with tempfile.TemporaryFile(dir=store.path.parent) as file:
                try:
                    await run_disk_io(write_pack, store, state.ecosystem, base, file)
                except sqlite3.Error as error:
                    raise PayloadUnavailable(f"{store.path.name}: {error}") from error
                digest = await self._payloads.cache_file(file)
        self._pack_digests[key] = digest
        self._public_digests.add(digest)
        await self.mark_used(digest)
        return digest

    def _authorize(self, controller: str, caller: Caller) -> None:
        """Raises `AccessDenied` unless the caller is a child or replica. Without TLS, the claimed ID is trusted."""
        domain = self._own_domain if controller == self._state.controller else None
        with suppress(NotFound):
            if domain is None:
                peer = get_bundle_peer(self._replica.config, self._state, controller)
                domain = None if peer.is_parent else peer.domain
        identity_matches = (caller.principal, caller.issued_by) == (f"controller:{controller}", domain)
        if domain is None or not (identity_matches or self._replica.credentials is None):
            raise AccessDenied(
                f"{caller.principal} is not a child or replica of this controller, or its identity "
                "does not match the controller ID in the request",
                principal=caller.principal,
            )


def _by_ecosystem(wanted_feeds: feeds_pb2.WantedFeeds) -> dict[str, FeedState]:
    return {state.ecosystem: state for state in wanted_feeds.feeds if state.ecosystem in ECOSYSTEMS}
