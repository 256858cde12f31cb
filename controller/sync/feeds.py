"""Connects advisory feeds to sync sessions, bundles and replication between replicas.

A stamp is a short hash that changes whenever the feeds change. Peers announce their stamps, so no polling is needed
when there are no feeds.
"""

from __future__ import annotations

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


class ReplicaStamp(NamedTuple):
    """Another replica's latest feed stamp, and the monotonic time at which it was received."""

    address: str
    stamp: bytes
    received_s: float


class FeedExchange:
    """Tracks the feed stamps of this replica and its peers. An empty stamp means that there are no feeds."""

    def __init__(self, children: Mapping[str, SessionDriver]) -> None:
        #: None if the advisories feature is not installed.
        self.bundled: BundledFeeds | None = None
        #: Identical on all replicas that have imported the same feeds.
        self.own_stamp = b""
        self.parent_stamp = b""
        #: The number of stamp announcements received from the parent.
        self.parent_notices = 0
        #: The other replicas' stamps, keyed by replica ID.
        self.replicas: dict[str, ReplicaStamp] = {}
        #: Set once this replica or a peer has a feed.
        self.in_use = asyncio.Event()
        self._children = children
        self._announced_stamp = b""

    def announce(self, stamp: bytes) -> None:
        """Announces a stamp to all connected children, and to children that connect later."""
        if stamp != self._announced_stamp:
            self._announced_stamp = stamp
            for child in list(self._children.values()):
                self.send_stamp(child)

    def send_stamp(self, child: SessionDriver) -> None:
        """Sends the current stamp, if any, to a child."""
        if self._announced_stamp:
            child.send(sync_pb2.Frame(feeds=feeds_pb2.FeedNotice(stamp=self._announced_stamp)))

    def on_notice(self, driver: SessionDriver, notice: feeds_pb2.FeedNotice) -> None:
        """Records a stamp announced by the parent. Announcements from children are ignored."""
        if not driver.is_child:
            self.parent_stamp = notice.stamp
            self.parent_notices += 1
            self.in_use.set()

    def set_replicas(self, addresses: Mapping[str, str]) -> None:
        """Updates the set of other replicas. A new replica is treated as if it had just responded."""
        initial_stamp = ReplicaStamp("", b"", time.monotonic())
        self.replicas = {
            replica: self.replicas.get(replica, initial_stamp)._replace(address=address)
            for replica, address in addresses.items()
        }

    def record_replica_stamp(self, replica: str, stamp: bytes) -> None:
        """Records another replica's stamp."""
        if (previous := self.replicas.get(replica)) is not None:
            self.replicas[replica] = ReplicaStamp(previous.address, stamp, time.monotonic())
        if stamp:
            self.in_use.set()
