"""Tests the feed of content store additions that other replicas read."""

import asyncio

import pytest

from controller.content import content_feed
from controller.content.content_feed import ContentFeed, Item
from tests.unit.controller.replica.manual_follower import ManualFollower


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(content_feed, "POLL_TIMEOUT_S", 0)
    monkeypatch.setattr(content_feed, "REPLICATION_GRACE_S", 0.01)


async def test_a_replica_that_is_too_far_behind_learns_of_the_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(content_feed, "MAX_RECENT_ADDITIONS", 2)
    added = ContentFeed()
    other = ManualFollower(added)
    assert (await other.ask()).has_gap
    for digests, has_gap in (("ab", False), ("cde", True), ("f", False)):
        added.add(Item(digest=digest) for digest in digests)
        reply = await other.ask()
        assert ("".join(item.digest for item in reply.items), reply.has_gap) == (digests[-2:], has_gap)


async def test_write_waits_for_one_copy_and_reports_the_slower_replica() -> None:
    added = ContentFeed()
    other = ManualFollower(added)
    added.set_followers(["r2", "r3"])
    added.add([Item()])
    copied = asyncio.create_task(added.wait_until_replicated())
    await other.ask()
    assert not copied.done()
    await other.ask()
    await copied
    assert added.lagging_replicas() == {"r3": "replication is in progress"}
