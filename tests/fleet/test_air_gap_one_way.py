"""A site that lets no media out still receives successive releases and their payloads."""

from typing import Any

import pytest

from controller.replica.replica import Replica
from federation.storage.retention import SupersededEventFinder, can_prune_stream, prune_commits
from souverix.internal.v1.event_pb2 import Commit
from tests.fleet.fleet import RECONNECT_TIME_S, Controller
from tests.fleet.sites import Sites

DAY_S = 86_400


def deliver(sites: Sites, island: Controller) -> str:
    """Carries a bundle from the root to the site, and returns the listing of its contents."""
    files = sites.fleet.root.export_bundle(island)
    island.ctl("bundle import", *files)
    return sites.fleet.ctl("bundle", "inspect", *files).out


def test_successive_releases_reach_a_node_that_the_parent_never_heard_of(sites: Sites) -> None:
    island = sites.fleet.add_air_gapped_controller("island")
    deliver(sites, island)
    sites.add_node("n1")
    hidden, digests = sites.add_node("i1", island), {}

    for version in ("2.0", "3.0", "4.0", "5.0"):
        digests[version] = sites.publish(version)
        sites.push(version, {"soakTime": "10s"})
        sites.wait(60)
        if version == "3.0":
            sites.fleet.root.export_bundle(island)  # This bundle is lost.
            continue
        contents = deliver(sites, island)
        sites.wait(60)
        assert hidden.version == version
        assert [name for name, digest in digests.items() if digest in contents] == [version]

    assert hidden.versions == ["2.0", "4.0", "5.0"]
    assert sites.fleet.root.node_ids() == ["n1"]
    assert "Nothing received yet" in sites.ctl("describe domain island").out


def test_a_site_that_fell_silent_gets_the_releases_for_all_tags(sites: Sites) -> None:
    root, island = sites.fleet.root, sites.fleet.add_air_gapped_controller("island")
    root.ctl("set authority island --sync manual --sync-frequency 1d")
    deliver(sites, island)
    sites.add_node("i1", island)
    island.send_bundle(root)
    digest = sites.publish("2.0")
    root.ctl("create policy island/sip --version sip=2.0 --node-tag gateway --yes")
    assert digest not in deliver(sites, island)

    sites.fleet.clock.block(seconds=2 * DAY_S)
    sites.wait(RECONNECT_TIME_S)
    gateway = sites.add_node("i2", island)
    island.ctl("set node i2 --tag gateway")

    assert digest in deliver(sites, island)
    sites.wait_until(lambda: gateway.version == "2.0")


def test_releases_arrive_after_the_parent_has_pruned_its_log(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    island, read_commits = sites.fleet.add_air_gapped_controller("island"), Replica.read_commits
    sites.add_node("n1")
    deliver(sites, island)
    daemon, pruned_streams = sites.add_node("i1", island), set[object]()

    async def read_pruned(replica: Replica, *arguments: Any, **options: Any) -> list[Commit]:
        """Stands in for the pruning worker, which is a process."""
        commits, domain = await read_commits(replica, *arguments, **options), replica.config.controller.domain
        finder = SupersededEventFinder(lambda stream: can_prune_stream(replica.state, domain, stream), lambda *_: True)
        for commit in reversed(commits):
            finder.scan(commit)
        pruned_streams.update(finder.events)
        return prune_commits(commits, finder.events)

    monkeypatch.setattr(Replica, "read_commits", read_pruned)
    for version in ("2.0", "3.0"):
        sites.publish(version)
        sites.push(version, {"soakTime": "10s"})
        sites.wait(60)
        deliver(sites, island)
        sites.wait(60)
        assert daemon.version == version
    assert pruned_streams
