"""Where sessions, bundles and the copying between replicas meet the feeds of advisories (decision 166).

A stamp is a short hash that changes with the feeds. Peers tell their stamps, so nobody asks while there is no feed.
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
    """What bundles need of the feature. The methods raise `OSError` and `PayloadError`."""

    async def wanted(self) -> feeds_pb2.WantedFeeds:
        """Returns what a bundle for the parent asks for."""

    def heard(self, child: str, wanted: feeds_pb2.WantedFeeds) -> None:
        """Takes what the newest bundle of a child asks for."""

    async def packs_for(
        self, child: str, domain: str, sboms: Collection[DeclaredSbom], *, full: bool
    ) -> list[str]:
        """Returns the digests of the packs for a child's bundle that has some SBOMs."""

    async def merge(self, digest: str) -> None:
        """Merges a pack of the parent, which is among the payloads."""


class ReplicaStamp(NamedTuple):
    """What another replica has said last, and when, in monotonic seconds."""

    address: str
    stamp: bytes
    heard_s: float


class FeedExchange:
    """The stamps of one replica and of its peers. An empty stamp stands for no feeds."""

    def __init__(self, children: Mapping[str, SessionDriver]) -> None:
        #: None without the feature.
        self.bundled: BundledFeeds | None = None
        #: Equal at replicas that have the same imports.
        self.own_stamp = b""
        self.parent_stamp = b""
        #: How often the parent has told its stamp.
        self.parent_notices = 0
        #: The other replicas, by id.
        self.replicas: dict[str, ReplicaStamp] = {}
        #: Set once this replica or a peer has a feed.
        self.in_use = asyncio.Event()
        self._children = children
        self._announced = b""

    def announce(self, stamp: bytes) -> None:
        """Tells the children a stamp, now and when they connect."""
        if stamp != self._announced:
            self._announced = stamp
            for child in list(self._children.values()):
                self.live(child)

    def live(self, child: SessionDriver) -> None:
        """Tells a child the stamp, if there is one."""
        if self._announced:
            child.send(sync_pb2.Frame(feeds=feeds_pb2.FeedNotice(stamp=self._announced)))

    def on_notice(self, driver: SessionDriver, notice: feeds_pb2.FeedNotice) -> None:
        """Takes the stamp of the parent. That of a child is ignored."""
        if not driver.is_child:
            self.parent_stamp = notice.stamp
            self.parent_notices += 1
            self.in_use.set()

    def expect(self, addresses: Mapping[str, str]) -> None:
        """Sets the other replicas. A new one counts as if it had just answered."""
        new = ReplicaStamp("", b"", time.monotonic())
        self.replicas = {
            replica: self.replicas.get(replica, new)._replace(address=address)
            for replica, address in addresses.items()
        }

    def heard(self, replica: str, stamp: bytes) -> None:
        """Takes the stamp of another replica."""
        if (known := self.replicas.get(replica)) is not None:
            self.replicas[replica] = ReplicaStamp(known.address, stamp, time.monotonic())
        if stamp:
            self.in_use.set()
