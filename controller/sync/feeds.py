"""Connects advisory feeds to sync sessions, bundles and replication between replicas.

A digest is a short hash that changes whenever the feeds change. Peers announce their digests, so no polling is needed
when there are no feeds.
"""

import asyncio
import time
from collections.abc import Collection, Mapping
from typing import NamedTuple, Protocol

from controller.sync.content.stored_sboms import DeclaredSbom
from controller.sync.driver import SessionDriver
from souverix.internal.v1 import feeds_pb2, sync_pb2


class BundledFeeds(Protocol):
    """The advisory feed operations that bundles use. All methods can raise `OSError` and `PayloadError`."""

    async def wanted(self) -> feeds_pb2.WantedFeeds:
        """Returns the feed request to include in a bundle for the parent."""

    def record_child_request(self, child: str, wanted_feeds: feeds_pb2.WantedFeeds) -> None:
        """Records the feed request from a child's newest bundle."""

    async def build_child_packs(
        self, child: str, domain: str, sboms: Collection[DeclaredSbom], *, full: bool
    ) -> list[str]:
        """Prepares the advisory packs for a child's bundle, and returns their payload digests.

        Args:
            child: The child's controller ID.
            domain: The child's domain.
            sboms: The SBOMs in the bundle, whose packages the packs must also cover.
            full: Whether to include advisories that the child already has.
        """

    async def merge(self, digest: str) -> None:
        """Merges an advisory pack from the parent. The pack must already be in the payload store."""


class ReplicaFeedDigest(NamedTuple):
    """Another replica's latest feed digest, and the monotonic time at which it was received."""

    address: str
    digest: bytes
    received_s: float


class FeedExchange:
    """Tracks the feed digests of this replica and its peers. An empty digest means that there are no feeds."""

    def __init__(self, children: Mapping[str, SessionDriver]) -> None:
        #: None if the advisories feature is not installed.
        self.bundled: BundledFeeds | None = None
        #: Identical on all replicas that have imported the same feeds.
        self.own_digest = b""
        self.parent_digest = b""
        #: The number of digest announcements received from the parent.
        self.parent_notices = 0
        #: The other replicas' digests, keyed by replica ID.
        self.replicas: dict[str, ReplicaFeedDigest] = {}
        #: Set once this replica or a peer has a feed.
        self.in_use = asyncio.Event()
        self._children = children
        self._announced_digest = b""

    def announce(self, digest: bytes) -> None:
        """Announces a digest to all connected children, and to children that connect later."""
        if digest != self._announced_digest:
            self._announced_digest = digest
            for child in list(self._children.values()):
                self.send_digest(child)

    def send_digest(self, child: SessionDriver) -> None:
        """Sends the current digest, if any, to a child."""
        if self._announced_digest:
            child.send(sync_pb2.Frame(feeds=feeds_pb2.FeedNotice(digest=self._announced_digest)))

    def on_notice(self, driver: SessionDriver, notice: feeds_pb2.FeedNotice) -> None:
        """Records a digest announced by the parent. Announcements from children are ignored."""
        if not driver.is_child:
            self.parent_digest = notice.digest
            self.parent_notices += 1
            self.in_use.set()

    def set_replicas(self, addresses: Mapping[str, str]) -> None:
        """Updates the set of other replicas. A new replica is treated as if it had just responded."""
        initial_digest = ReplicaFeedDigest("", b"", time.monotonic())
        self.replicas = {
            replica: self.replicas.get(replica, initial_digest)._replace(address=address)
            for replica, address in addresses.items()
        }

    def record_replica_digest(self, replica: str, digest: bytes) -> None:
        """Records another replica's digest."""
        if (previous := self.replicas.get(replica)) is not None:
            self.replicas[replica] = ReplicaFeedDigest(previous.address, digest, time.monotonic())
        if digest:
            self.in_use.set()
