"""Moves feeds down the tree, by link and by bundle, and between replicas (docs/design/sync-protocol.md)."""

from __future__ import annotations

import asyncio
import hashlib
import os
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from controller.features.advisories.feeds.archives import BadFile
from controller.features.advisories.feeds.fetching import Fetcher, Peer, Request, find_packs
from controller.features.advisories.feeds.live import LiveFeeds
from controller.features.advisories.feeds.offers import FeedOffers
from controller.features.advisories.feeds.presence import Presence
from controller.features.advisories.feeds.states import stamp_of
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS
from controller.features.supply.sboms.index import LiveSboms
from controller.replica import additions
from controller.rpc.host import Host
from controller.sync.bundle.ledger import BUNDLES_DIRECTORY, BundleLedger
from controller.sync.content.payloads import ParentPayloadClient, tls_to_parent
from controller.sync.content.stored_sboms import DeclaredSbom
from controller.sync.strategy import effective_sync_strategy
from souverix.internal.v1.feeds_pb2 import FeedState, WantedFeeds
from souverix.payloads.download import download
from souverix.payloads.errors import PayloadDamaged, PayloadError, PayloadUnavailable
from souverix.payloads.files import on_disk
from souverix.trust.channels import ClientTls
from souverix.v1.authority_pb2 import SYNC_MODE_MANUAL

#: Seconds between two comparisons of stamps and of wanted ecosystems. They need no network.
INTERVAL_S = 0.5

#: Longest wait in seconds of an export for the parent's news, and of an import for the copies. A person waits for both.
WAIT_S: Final = 30.0


class Distribution:
    """The exchange of feeds at one replica (`controller.sync.feeds.BundledFeeds`). It rests until there is a feed."""

    def __init__(
        self, host: Host, feeds: LiveFeeds, offers: FeedOffers, presence: Presence
    ) -> None:
        self._host = host
        self._exchange = host.links.feeds
        self._feeds = feeds
        self._offers = offers
        self._presence = presence
        #: Makes children ask again after a restart, which forgets what they want.
        self._salt = os.urandom(8)
        self._notices = 0
        self._from_parent: Fetcher | None = None
        if (section := host.config.parent) is not None:
            find = partial(self._find_above, ParentPayloadClient(host.replica, host.links, section))
            peer = Peer(f"parent {section.controller}", find, self._bring_from_above)
            self._from_parent = Fetcher(peer, feeds, host.payloads)

    @property
    def needed(self) -> set[str]:
        """The ecosystems that are known to be present here or below."""
        return self._presence.known.union(*self._offers.asked.values())

    async def run(self) -> None:
        """Follows the parent and the other replicas, until cancelled."""
        with self._feeds.listen(lambda _: self._announce()):
            self._announce()
            await self._exchange.in_use.wait()
            await self._feeds.loaded.wait()
            await self._host.replica.replayed()
            await self._recall()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._follow_replicas())
                while True:
                    self._announce()
                    await self._update_from_parent()
                    await asyncio.sleep(INTERVAL_S)

    async def copied(self) -> list[str]:
        """Waits until the other replicas that run have the same imports. Returns the ids of those that have not."""
        exchange, end_s = self._exchange, time.monotonic() + WAIT_S
        while True:
            behind = {
                id_: r for id_, r in exchange.replicas.items() if r.stamp != exchange.own_stamp
            }
            now_s = time.monotonic()
            if now_s > end_s or all(
                now_s - r.heard_s > additions.FOLLOWER_TIMEOUT_S for r in behind.values()
            ):
                return sorted(behind)
            await asyncio.sleep(INTERVAL_S)

    async def fetch_for(self, sboms: Collection[DeclaredSbom]) -> None:
        """Fetches the SBOMs of a release, and the feeds that are missing for them, if links allow. Raises `OSError`."""
        if self._exchange.in_use.is_set():
            await self._host.get(LiveSboms).fetch_releases(sboms)
            whole = {name for name, each in self._feeds.states.items() if each.HasField("archive")}
            if await self._presence.anywhere() - whole:
                await self._update_from_parent()

    async def wanted(self) -> WantedFeeds:
        """Returns what a bundle for the parent asks for."""
        await self._recall()
        return (await self._request_above()).wanted

    def heard(self, child: str, wanted: WantedFeeds) -> None:
        """Takes what the newest bundle of a child asks for."""
        self._offers.heard(child, wanted)

    async def packs_for(
        self, child: str, domain: str, sboms: Collection[DeclaredSbom], *, full: bool
    ) -> list[str]:
        """Returns the packs of the ecosystems that a child has asked for, or is known here to need.

        Raises `PayloadUnavailable`, `OSError`.
        """
        if not self._exchange.in_use.is_set():
            return []
        await self._recall()
        asked = self._offers.asked.setdefault(child, {})
        for ecosystem in await self._presence.below(domain, sboms, ECOSYSTEMS.keys() - asked):
            asked[ecosystem] = FeedState(ecosystem=ecosystem)
        with suppress(TimeoutError):
            await asyncio.wait_for(self._update_from_parent(), WAIT_S)
        held = [FeedState(ecosystem=name) if full else asked[name] for name in sorted(asked)]
        try:
            return await self._offers.packs(held)
        except PayloadError as error:
            advice = "export with --without-payload all to leave them out"
            raise PayloadUnavailable(
                f"the advisories cannot be packed ({error}); {advice}"
            ) from error

    async def merge(self, digest: str) -> None:
        """Merges a pack that is among the payloads. Raises `PayloadError`, `OSError`."""
        try:
            await self._feeds.merge(self._host.payloads.store, digest)
        except BadFile as error:
            await on_disk(self._host.payloads.store.delete, digest)
            raise PayloadDamaged(str(error)) from error
        await self._offers.keep(digest)

    def _announce(self) -> None:
        exchange = self._exchange
        exchange.own_stamp = stamp_of(self._feeds.states.values())
        # Also without a feed of its own: the children say what this controller should fetch for them.
        if exchange.own_stamp or exchange.parent_stamp:
            exchange.announce(hashlib.sha256(self._salt + exchange.own_stamp).digest()[:16])
            exchange.in_use.set()

    async def _recall(self) -> None:
        """Reads what children have asked for in bundles, before this replica has started."""
        ledger = BundleLedger(self._host.config.controller.data_dir / BUNDLES_DIRECTORY)
        with suppress(OSError):  # The next export tells of it.
            for child, wanted in (await asyncio.to_thread(ledger.wanted_feeds)).items():
                if child not in self._offers.asked:
                    self._offers.heard(child, wanted)

    def _request(self, ecosystems: Iterable[str]) -> Request:
        request = Request(controller=self._host.config.controller.id)
        for ecosystem in sorted(ecosystems):
            wanted = request.wanted.feeds.add(ecosystem=ecosystem)
            wanted.MergeFrom(self._feeds.states.get(ecosystem, FeedState()))
            wanted.ClearField("archive")
        return request

    async def _request_above(self) -> Request:
        await self._presence.anywhere()
        return self._request(self.needed | self._feeds.states.keys())

    async def _update_from_parent(self) -> None:
        request, exchange = await self._request_above(), self._exchange
        if self._from_parent is None or not exchange.parent_stamp or not request.wanted.feeds:
            return
        session = self._host.links.parent
        if self._notices != exchange.parent_notices:
            self._notices = exchange.parent_notices
            self._from_parent.hurry()
        elif session is None or not session.live.is_set():
            return  # A controller that syncs by a schedule does not dial in between.
        await self._from_parent.update(exchange.parent_stamp, request)

    async def _find_above(self, parent: ParentPayloadClient, request: Request) -> list[str]:
        if effective_sync_strategy(self._host.replica).mode == SYNC_MODE_MANUAL:
            raise PayloadUnavailable("in the sync mode manual, only bundles bring feeds")
        await self._host.carry(0)  # While the link is closed to payloads, a question is wasted.
        return await find_packs(
            await parent.addresses(), tls_to_parent(self._host.replica), request
        )

    async def _bring_from_above(self, digest: str) -> None:
        await self._host.payloads.fetch(digest)
        await self.merge(digest)

    async def _follow_replicas(self) -> None:
        exchange, fetchers = self._exchange, dict[tuple[str, str], Fetcher]()
        while True:
            silent_s = time.monotonic() - additions.FOLLOWER_TIMEOUT_S
            others = {
                (f"replica {replica}", each.address): each.stamp
                for replica, each in exchange.replicas.items()
                if each.stamp not in (b"", exchange.own_stamp) and each.heard_s > silent_s
            }
            for key in fetchers.keys() - others.keys():
                del fetchers[key]
                self._feeds.note(key[0], "")
            for key, stamp in others.items():
                if key not in fetchers:
                    fetchers[key] = Fetcher(
                        self._replica_at(*key), self._feeds, self._host.payloads
                    )
                await fetchers[key].update(stamp, self._request(ECOSYSTEMS))
            await asyncio.sleep(INTERVAL_S)

    def _replica_at(self, name: str, address: str) -> Peer:
        def tls() -> ClientTls | None:
            own = self._host.replica.credentials
            return ClientTls.of(own.current, own.current.controller_name()) if own else None

        async def bring(digest: str) -> None:
            await self._host.payloads.cache(digest, partial(download, [address], tls))
            await self.merge(digest)

        return Peer(name, lambda request: find_packs([address], tls(), request), bring)
