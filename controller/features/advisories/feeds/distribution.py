"""Distributes feeds to other replicas, and to children over sync links or in bundles.

Peers announce a digest, which is a hash of their feed states. When a digest changes, the receiver requests packs with
the advisories that it is missing. See docs/design/sync-protocol.md.
"""

import asyncio
import hashlib
import os
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from controller.content import content_feed
from controller.features.advisories.feeds.archives import InvalidFeedFile
from controller.features.advisories.feeds.ecosystem_tracker import EcosystemTracker
from controller.features.advisories.feeds.fetching import FeedFetcher, FeedPeer, Request, find_packs
from controller.features.advisories.feeds.live import LiveFeeds
from controller.features.advisories.feeds.pack_service import FeedPackService
from controller.features.advisories.feeds.states import compute_feed_digest
from controller.features.advisories.feeds.statuses import read_status
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS
from controller.features.supply.sboms.index import LiveSboms
from controller.rpc.host import Host
from controller.sync.bundle.ledger import BUNDLES_DIRECTORY, BundleLedger
from controller.sync.content.stored_sboms import DeclaredSbom
from controller.sync.parent_tls import tls_to_parent
from controller.sync.strategy import get_effective_sync_strategy
from controller.sync.upstream_payloads import ParentPayloadClient
from souverix.internal.v1.feeds_pb2 import FeedState, WantedFeeds
from souverix.payloads.download import download
from souverix.payloads.errors import PayloadCorrupt, PayloadError, PayloadUnavailable
from souverix.payloads.files import run_disk_io
from souverix.trust.channels import ClientTls
from souverix.v1.authority_pb2 import SYNC_MODE_MANUAL

#: Interval between checks for changed digests or newly needed ecosystems, in seconds. The checks are local.
INTERVAL_S = 0.5

#: How long an export waits for updates from the parent, and an import waits for replication, in seconds. Both block a
#: user's command.
WAIT_S: Final = 30.0


class FeedDistributor:
    """Exchanges feeds with peers, and implements `controller.sync.feeds.BundledFeeds`. Idle until a feed exists."""

    def __init__(
        self, host: Host, feeds: LiveFeeds, pack_service: FeedPackService, ecosystem_tracker: EcosystemTracker
    ) -> None:
        self._host = host
        self._exchange = host.links.feeds
        self._feeds = feeds
        self._pack_service = pack_service
        self._ecosystem_tracker = ecosystem_tracker
        #: Changes the announced digest on restart, so that children resend their requests, which are not persisted.
        self._salt = os.urandom(8)
        self._parent_notice_count = 0
        self._parent_fetcher: FeedFetcher | None = None
        if (parent_config := host.config.parent) is not None:
            find_parent_packs = partial(
                self._find_parent_packs, ParentPayloadClient(host.replica, host.links, parent_config)
            )
            peer = FeedPeer(f"parent {parent_config.controller}", find_parent_packs, self._fetch_parent_pack)
            self._parent_fetcher = FeedFetcher(peer, feeds, host.payloads)

    @property
    def needed_ecosystems(self) -> set[str]:
        """The ecosystems known to be in use at this controller or its descendants."""
        return self._ecosystem_tracker.known.union(*self._pack_service.child_requests.values())

    @property
    def lost_ecosystems(self) -> set[str]:
        """The ecosystems whose feed this controller has had complete, but this replica has not."""
        status = read_status(self._host.replica, self._host.config.controller.domain)
        return set(status.feeds) - {name for name, state in self._feeds.states.items() if state.HasField("archive")}

    async def run(self) -> None:
        """Fetches feed updates from the parent and the other replicas until cancelled."""
        with self._feeds.listen(lambda _: self._announce()):
            self._announce()
            await self._feeds.loaded.wait()
            await self._host.replica.wait_until_replayed()
            if self.lost_ecosystems:
                self._exchange.in_use.set()  # The loop finds out whether they are still needed.
            await self._exchange.in_use.wait()
            await self._load_child_requests()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._follow_replicas())
                while True:
                    self._announce()
                    await self._update_from_parent()
                    await asyncio.sleep(INTERVAL_S)

    async def wait_for_replicas(self) -> list[str]:
        """Waits for the running replicas to catch up, and returns the IDs of replicas that are still behind."""
        exchange, deadline_s = self._exchange, time.monotonic() + WAIT_S
        while True:
            lagging_replicas = {
                replica_id: announcement
                for replica_id, announcement in exchange.replicas.items()
                if announcement.digest != exchange.own_digest
            }
            now_s = time.monotonic()
            if now_s > deadline_s or all(
                now_s - announcement.received_s > content_feed.FOLLOWER_TIMEOUT_S
                for announcement in lagging_replicas.values()
            ):
                return sorted(lagging_replicas)
            await asyncio.sleep(INTERVAL_S)

    async def prefetch(self, sboms: Collection[DeclaredSbom]) -> None:
        """Tries to fetch a release's SBOMs and any missing feeds for their packages. Raises `OSError`."""
        if self._exchange.in_use.is_set():
            await self._host.get(LiveSboms).fetch_releases(sboms)
            complete_feeds = {name for name, state in self._feeds.states.items() if state.HasField("archive")}
            if await self._ecosystem_tracker.refresh() - complete_feeds:
                await self._update_from_parent()

    async def wanted(self) -> WantedFeeds:
        """Returns the feed request to include in a bundle for the parent."""
        await self._load_child_requests()
        return (await self._build_parent_request()).wanted

    def record_child_request(self, child: str, wanted_feeds: WantedFeeds) -> None:
        """Records the feed request from a child's newest bundle."""
        self._pack_service.record_child_request(child, wanted_feeds)

    async def build_child_packs(
        self, child: str, domain: str, sboms: Collection[DeclaredSbom], *, full: bool
    ) -> list[str]:
        """Builds packs for the ecosystems that a child has requested or is known to use, and returns their digests.

        Args:
            child: The child's controller ID.
            domain: The child's domain.
            sboms: The SBOMs in the bundle, whose packages the packs must also cover.
            full: Whether to include advisories that the child already has.

        Raises:
            PayloadUnavailable: If a pack cannot be built.
            OSError: If disk I/O fails.
        """
        if not self._exchange.in_use.is_set():
            return []
        await self._load_child_requests()
        requested_feeds = self._pack_service.child_requests.setdefault(child, {})
        for ecosystem in await self._ecosystem_tracker.find_in_subtree(
            domain, sboms, ECOSYSTEMS.keys() - requested_feeds
        ):
            requested_feeds[ecosystem] = FeedState(ecosystem=ecosystem)
        with suppress(TimeoutError):
            await asyncio.wait_for(self._update_from_parent(), WAIT_S)
        child_states = [
            FeedState(ecosystem=name) if full else requested_feeds[name] for name in sorted(requested_feeds)
        ]
        try:
            return await self._pack_service.build_packs(child_states)
        except PayloadError as error:
            advice = "export with --without-payload all to omit them"
            raise PayloadUnavailable(f"failed to add advisories to the bundle: {error}; {advice}") from error

    async def merge(self, digest: str) -> None:
        """Merges a pack from the payload store into the feeds. Raises `PayloadError` or `OSError`."""
        try:
            await self._feeds.merge(self._host.payloads.store, digest)
        except InvalidFeedFile as error:
            await run_disk_io(self._host.payloads.store.delete, digest)
            raise PayloadCorrupt(str(error)) from error
        await self._pack_service.mark_used(digest)

    def _announce(self) -> None:
        """Recomputes the hash of the local feed states and announces it to peers."""
        exchange = self._exchange
        exchange.own_digest = compute_feed_digest(self._feeds.states.values())
        # Announce even without a local feed, so that children report which feeds to fetch on their behalf.
        if exchange.own_digest or exchange.parent_digest:
            exchange.announce(hashlib.sha256(self._salt + exchange.own_digest).digest()[:16])
            exchange.in_use.set()

    async def _load_child_requests(self) -> None:
        """Loads the feed requests that children sent in bundles before this replica started."""
        ledger = BundleLedger(self._host.config.controller.data_dir / BUNDLES_DIRECTORY)
        with suppress(OSError):  # The next export reports the error.
            for child, wanted_feeds in (await asyncio.to_thread(ledger.wanted_feeds)).items():
                if child not in self._pack_service.child_requests:
                    self._pack_service.record_child_request(child, wanted_feeds)

    def _build_request(self, ecosystems: Iterable[str]) -> Request:
        """Builds a feed update request that contains the local state of each ecosystem's feed."""
        request = Request(controller=self._host.config.controller.id)
        for ecosystem in sorted(ecosystems):
            wanted_feed = request.wanted.feeds.add(ecosystem=ecosystem)
            wanted_feed.MergeFrom(self._feeds.states.get(ecosystem, FeedState()))
            wanted_feed.ClearField("archive")
        return request

    async def _build_parent_request(self) -> Request:
        await self._ecosystem_tracker.refresh()
        return self._build_request(self.needed_ecosystems | self._feeds.states.keys())

    async def _update_from_parent(self) -> None:
        """Fetches feed updates from the parent controller, if it has announced feeds and is connected."""
        request, exchange = await self._build_parent_request(), self._exchange
        if self._parent_fetcher is None or not exchange.parent_digest or not request.wanted.feeds:
            return
        session = self._host.links.parent
        if self._parent_notice_count != exchange.parent_notices:
            self._parent_notice_count = exchange.parent_notices
            self._parent_fetcher.skip_backoff()
        elif session is None or not session.live.is_set():
            return  # With scheduled sync, do not connect outside the schedule.
        await self._parent_fetcher.update(exchange.parent_digest, request)

    async def _find_parent_packs(self, parent: ParentPayloadClient, request: Request) -> list[str]:
        """Requests the digests of the missing advisory packs from the parent controller."""
        if get_effective_sync_strategy(self._host.replica).mode == SYNC_MODE_MANUAL:
            raise PayloadUnavailable("in manual sync mode, advisory feeds can be updated only by importing bundles")
        await self._host.carry(0)  # Skip the request while the link does not allow payloads.
        return await find_packs(await parent.addresses(), tls_to_parent(self._host.replica), request)

    async def _fetch_parent_pack(self, digest: str) -> None:
        await self._host.payloads.fetch(digest)
        await self.merge(digest)

    async def _follow_replicas(self) -> None:
        """Continuously fetches updates from replicas whose feeds differ from the local feeds."""
        exchange, fetchers = self._exchange, dict[tuple[str, str], FeedFetcher]()
        while True:
            cutoff_s = time.monotonic() - content_feed.FOLLOWER_TIMEOUT_S
            changed_digests = {
                (f"replica {replica}", announcement.address): announcement.digest
                for replica, announcement in exchange.replicas.items()
                if announcement.digest not in (b"", exchange.own_digest) and announcement.received_s > cutoff_s
            }
            for key in fetchers.keys() - changed_digests.keys():
                del fetchers[key]
                self._feeds.set_problem(key[0], "")
            for key, digest in changed_digests.items():
                if key not in fetchers:
                    fetchers[key] = FeedFetcher(self._create_replica_peer(*key), self._feeds, self._host.payloads)
                await fetchers[key].update(digest, self._build_request(ECOSYSTEMS))
            await asyncio.sleep(INTERVAL_S)

    def _create_replica_peer(self, name: str, address: str) -> FeedPeer:
        def tls() -> ClientTls | None:
            credentials = self._host.replica.credentials
            return (
                ClientTls.from_credentials(credentials.current, credentials.current.controller_name())
                if credentials
                else None
            )

        async def fetch_pack(digest: str) -> None:
            await self._host.payloads.cache(digest, partial(download, [address], tls))
            await self.merge(digest)

        return FeedPeer(name, lambda request: find_packs([address], tls(), request), fetch_pack)
