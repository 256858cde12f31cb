"""Tests feed distribution to children, over sync links and in bundles, and between replicas."""

from dataclasses import replace
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from controller.config.sections import SyncSection
from controller.features.advisories.feeds import distribution
from controller.features.advisories.feeds.live import LiveFeeds
from souverix.formats.bundle.writer import MIN_VOLUME_BYTES
from souverix.internal.v1 import feeds_pb2, feeds_pb2_grpc
from souverix.payloads import limited_link
from souverix.payloads.limited_link import read_usage
from souverix.payloads.link_limits import LinkLimits
from souverix.v1 import controller_pb2
from souverix.v1.artifact_pb2 import FindAffectedNodesRequest
from souverix.v1.domain_pb2 import DomainSpec
from tests.support.builders.feeds import import_feed
from tests.unit.controller.features.advisories.feeds.sample_advisories import feed_summary, fir_advisory, pypi_archive
from tests.unit.controller.features.peers.bundle_results import result_of
from tests.unit.controller.features.supply.sboms import sbom_steps
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import run_controller_tree
from tests.unit.controller.sync.blob_steps import write_domain_description
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

GO = fir_advisory("G", 2, "Go")


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(distribution, "INTERVAL_S", 0.05)


def feeds_at(controller: Controller) -> Any:
    return feed_summary(controller.host.get(LiveFeeds).list_feeds())


async def has(place: Controller, **feeds: Any) -> None:
    await until(lambda: feeds_at(place) == feeds, f"{feeds} at {place.name}")


async def run(zone: Controller, kind: str) -> None:
    """Adds a node that runs a package of a type, and waits until its SBOM is read."""
    sbom = await sbom_steps.upload_sbom(zone, sbom_steps.complete_sbom(f"pkg:{kind}/fir@1"))
    await sbom_steps.declare_release(zone, zone.config.controller.domain, kind, sbom=sbom)
    await sbom_steps.add_node(zone, kind)
    await sbom_steps.report_components(zone, kind, sbom_steps.web_state(kind))
    await is_read(zone, kind)


async def is_read(controller: Controller, kind: str) -> None:
    async def found() -> Any:
        request = FindAffectedNodesRequest(purl=f"pkg:{kind}/fir")
        return (await controller.stub.FindAffectedNodes(request)).nodes

    await until(found, "the SBOM")


async def export(source: Controller, to: Controller, **fields: Any) -> list[bytes]:
    volumes: list[bytes] = []
    request = controller_pb2.ExportBundleRequest(audience=to.name, **fields)
    async for reply in source.stub.ExportBundle(request):
        if reply.HasField("volume"):
            volumes.append(b"")
        elif reply.data:
            volumes[-1] += reply.data
    return volumes


async def take(place: Controller, volume: bytes, **fields: Any) -> Any:
    pieces = (volume[at : at + 2**20] for at in range(0, len(volume), 2**20))
    requests = (controller_pb2.ImportBundleRequest(data=piece, **fields) for piece in pieces)
    return await result_of(place.stub.ImportBundle(requests))


async def carry(source: Controller, to: Controller, **fields: Any) -> int:
    """Transfers a bundle, and returns the total size of its payloads."""
    (volume,) = await export(source, to, **fields)
    return sum(payload.size_bytes for payload in (await take(to, volume)).payloads)


async def test_link_sends_needed_feeds_and_then_deltas(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, region = tree.add("global"), tree.add("region", "global")
        zone = tree.add("zone", "region")
        zone.config = replace(zone.config, uplink=LinkLimits(max_kib_per_s=100_000))
        await tree.start()
        # The region cannot see what the zone needs.
        await write_domain_description(zone, DomainSpec(restricted_data=["DATA_KIND_BLOBS"]))
        await run(zone, "pypi")
        assert not zone.host.get(LiveFeeds).store.path.exists()
        await import_feed(root.stub, pypi_archive(1, 3, GO, size_bytes=50_000))
        await has(zone, PyPI=(3, 1))
        await import_feed(zone.stub, fir_advisory("OWN", 9))
        await import_feed(root.stub, pypi_archive(2, 4, size_bytes=50_000))
        await has(zone, PyPI=(5, 2))
        assert 0 < read_usage(zone.config.controller.data_dir).carried_bytes < 70_000

        await region.stop()
        await run(zone, "golang")
        await region.start()
        await has(zone, PyPI=(5, 2), Go=(1, 2))
        assert feeds_at(root) == feeds_at(region) == {"PyPI": (4, 2), "Go": (1, 2)}

        for name in (root.name, "stranger"):
            stub = feeds_pb2_grpc.FeedSyncServiceStub(region.channel_as(None))
            with pytest.raises(grpc.aio.AioRpcError, match="not a child or replica"):
                await stub.FindFeedPacks(feeds_pb2.FindFeedPacksRequest(controller=name))


async def test_pack_respects_the_daily_quota_and_resumes_after_a_feed_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    day = SimpleNamespace(now=lambda zone: datetime(2030, 1, 1, tzinfo=zone))
    monkeypatch.setattr(limited_link, "datetime", day)
    async with run_controller_tree(tmp_path) as tree:
        limits = LinkLimits(max_kib_per_s=200, max_mib_per_day=0.1)
        root, zone = tree.add("global"), tree.add("zone", "global")
        zone.config = replace(zone.config, uplink=limits)
        await tree.start()
        await run(zone, "pypi")
        await import_feed(root.stub, pypi_archive(1, 3, size_bytes=170_000))
        await until(lambda: "has been reached" in str(zone.host.get(LiveFeeds).postponed), "the limit")
        assert not feeds_at(zone)
        await import_feed(root.stub, fir_advisory("NEW", 2))
        day.now = lambda zone: datetime(2030, 1, 2, tzinfo=zone)
        await has(zone, PyPI=(4, 1))


async def test_bundles_carry_feeds_and_recover_from_missed_packs(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, region = tree.add("global"), tree.add("region", "global")
        zone = tree.add("zone", "region", sync=SyncSection(mode="manual"))
        await tree.start()
        await until(lambda: zone.links.parent is None, "the end of the first session")
        await import_feed(root.stub, pypi_archive(1, 3, GO, size_bytes=MIN_VOLUME_BYTES))
        await run(zone, "pypi")
        await import_feed(region.stub, GO)
        await carry(zone, region)
        await has(region, PyPI=(3, 1), Go=(1, 2))
        assert not await carry(region, zone, without_payloads=["all"])
        first, second = await export(region, zone, volume_bytes=MIN_VOLUME_BYTES)
        assert (await take(zone, second)).outcome == controller_pb2.IMPORT_OUTCOME_GAP
        await take(zone, first)
        await take(zone, second, check_only=True)
        assert not feeds_at(zone)
        imported = await take(zone, second)
        assert imported.payloads[0].digest in imported.feed_packs
        assert feeds_at(zone) == {"PyPI": (3, 1)}
        assert (await take(zone, second)).outcome == controller_pb2.IMPORT_OUTCOME_ALREADY_APPLIED
        assert not zone.host.payloads.store.list_retained()

        await import_feed(zone.stub, fir_advisory("OWN", 9))
        assert not await carry(zone, region)
        await region.stop()
        await region.start()
        assert not await carry(region, zone)
        await import_feed(region.stub, pypi_archive(2, 4))
        (late,) = await export(region, zone)
        await import_feed(region.stub, pypi_archive(3, 5))
        assert await carry(region, zone) < 1000
        await take(zone, late)
        assert (feeds_at(zone), feeds_at(region)["PyPI"]) == ({"PyPI": (6, 3)}, (5, 3))


async def test_child_gets_the_feeds_for_its_nodes_without_requesting_them(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, zone = tree.add("global"), tree.add("zone", "global")
        sibling = tree.add("sibling", "global")
        await tree.start()
        await run(zone, "pypi")
        await is_read(root, "pypi")
        await run(sibling, "golang")
        await is_read(root, "golang")
        await zone.stop()
        await import_feed(root.stub, pypi_archive(1, 3, GO))
        (volume,) = await export(root, zone)
        await root.stop()
        await zone.start()
        await take(zone, volume)
        assert feeds_at(zone) == {"PyPI": (3, 1)}
