"""Imported advisory feeds survive a failover."""

import pytest

from controller.features.advisories.feeds import distribution
from controller.features.advisories.feeds.live import LiveFeeds
from tests.process.controller.replicas.replicated import Replicas
from tests.support.builders.feeds import import_feed
from tests.unit.controller.features.advisories.feeds.sample_advisories import feed_summary, fir_advisory, pypi_archive
from tools.lab.waiting import until

GO = fir_advisory("G", 2, "Go")


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(distribution, "INTERVAL_S", 0.05)


async def test_an_import_outlives_its_replica(replicas: Replicas) -> None:
    second = await replicas.start("r2")
    await replicas.wait_until_copied("r1")
    assert not (await import_feed(replicas.stubs["r1"], pypi_archive(1, 3, GO))).pending_replicas
    await replicas.lose("r1")
    expected = {"PyPI": (3, 1), "Go": (1, 2)}
    assert feed_summary(second.get(LiveFeeds).list_feeds()) == expected
    third = (await replicas.start("r3")).get(LiveFeeds)
    await until(lambda: feed_summary(third.list_feeds()) == expected, "the copy at a new replica")
