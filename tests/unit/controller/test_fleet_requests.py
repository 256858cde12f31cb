"""Tests that requests about a fleet of evicted nodes are correct, and do not visit each node."""

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import grpc
import pytest

from controller.errors.exceptions import ServiceError
from controller.features.nodes.watched_reachability import WatchedReachability
from controller.readmodel.blob_groups import iter_blob_groups
from controller.rpc import history, watches
from controller.scheduling import sliced_scan
from controller.sync.bundle import required_content
from federation.events import aspects
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.writes.proposal import Proposal
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, enrollment_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.fleet_visits import Visits, write_node
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import run_controller_tree

pytestmark = pytest.mark.federation

NODE_COUNT = 30
MAX_VISITED = 8
SLICE_SIZE = 4

#: In the order of their resource names, which differs from the order of their IDs.
DOMAINS = ("zone-b", "zone")


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    async with run_controller_tree(tmp_path) as tree:
        root, zones = tree.add(ROOT), [tree.add(domain, ROOT) for domain in DOMAINS]
        await tree.start()
        for number in range(NODE_COUNT):
            write = partial(write_node, domain=DOMAINS[number % 2], number=number)
            await zones[number % 2].submit(write)
        await root.clock.advance(seconds=10)
        for zone in zones:
            await zone.stop()
        await evict_nodes(root)
        yield root


async def evict_nodes(root: Controller) -> None:
    await root.stop()
    await root.start()
    await root.clock.advance(seconds=10)


async def test_listing_enrollments_reads_only_the_listed_ones(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    visits = Visits(monkeypatch, root)
    request = enrollment_pb2.ListEnrollmentsRequest(stages=["ENROLLMENT_STAGE_PENDING"])
    assert [enrollment.node for enrollment in (await root.stub.ListEnrollments(request)).enrollments] == ["n0"]
    assert await visits.count() <= MAX_VISITED

    request, names = enrollment_pb2.ListEnrollmentsRequest(page_size=4), list[str]()
    while request.page_token or not names:
        reply = await root.stub.ListEnrollments(request)
        names += (enrollment.name for enrollment in reply.enrollments)
        request.page_token = reply.next_page_token
    assert names == sorted(f"domains/{DOMAINS[n % 2]}/enrollments/n{n}" for n in range(NODE_COUNT))
    assert root.state.table.get_if_hot("zone", "enrollments/n9") is None


async def test_deleting_an_artifact_reads_only_nodes_that_may_use_it(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def delete(version: str) -> None:
        subject, digest = f"artifacts/v{version[0]}", sha256_digest(version.encode())
        spec = artifact_pb2.ArtifactSpec(component="app", version=version, digest=digest)
        await root.write(Key(ROOT, subject, aspects.ARTIFACT), spec)
        await root.write(Key(ROOT, subject, aspects.EXISTENCE), aspects.EXISTENCE.message(exists=True))
        await root.stub.DeleteArtifact(artifact_pb2.DeleteArtifactRequest(name=f"domains/{ROOT}/{subject}"))

    visits = Visits(monkeypatch, root)
    await delete("0.9.0")
    assert await visits.count() <= MAX_VISITED
    with pytest.raises(grpc.RpcError, match=r"runs version 1\.0\.0"):
        await delete("1.0.0")


async def test_listing_nodes_does_not_enumerate_stale_rows(root: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes, visits = root.replica.nodes, Visits(monkeypatch, root)
    monkeypatch.setattr(nodes, "refresh_slice", lambda limit: False)
    nodes.columns.mark_stale(nodes.columns.column("present"))
    nodes.columns.column("health").fill(node_pb2.RUNTIME_HEALTH_FAILED)

    reply = await root.stub.ListNodes(node_pb2.ListNodesRequest(page_size=1, view="NODE_VIEW_BASIC"))

    assert reply.nodes[0].actual_state.runtime.health != node_pb2.RUNTIME_HEALTH_FAILED
    assert visits.take_count() <= MAX_VISITED


async def test_blob_of_a_deleted_node_stays_downloadable_after_eviction(root: Controller) -> None:
    inventory, digest = aspects.INVENTORY.message(), sha256_digest(b"ab")
    blob = inventory.blobs.add(name="packages", digest=digest, size_bytes=2)
    for chunk in (b"a", b"b"):
        blob.chunks.add(digest=sha256_digest(chunk), size_bytes=1)
        await root.host.blobs.put(sha256_digest(chunk), chunk, ROOT)
    await root.submit(partial(write_node, domain=ROOT, number=99))
    await root.write(Key(ROOT, "nodes/n99", aspects.INVENTORY), inventory)
    await root.write(Key(ROOT, "nodes/n99", aspects.EXISTENCE), aspects.EXISTENCE.message())
    await root.clock.advance(seconds=10)
    await evict_nodes(root)

    replies = root.stub.DownloadBlob(node_pb2.DownloadBlobRequest(digest=digest))

    assert [reply.data async for reply in replies] == [b"a", b"b"]


async def test_deleted_nodes_with_the_same_blobs_are_read_once(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With this many nodes, a plain sum of their flags would overflow the store's totals.
    digests = {f"nodes/d{number:03}": sha256_digest(bytes(number % 3)) for number in range(300)}

    def write_deleted_nodes(proposal: Proposal) -> None:
        for subject, digest in digests.items():
            inventory = aspects.INVENTORY.message(blobs=[{"name": "packages", "digest": digest}])
            proposal.write(ROOT, subject, aspects.INVENTORY, inventory, principal="user:a")
            proposal.write(ROOT, subject, aspects.EXISTENCE, aspects.EXISTENCE.message(), principal="user:a")

    await root.submit(write_deleted_nodes)
    await root.clock.advance(seconds=10)
    await evict_nodes(root)
    visits = Visits(monkeypatch, root)

    groups = iter_blob_groups(root.state, root.replica.nodes, ROOT, include_deleted=True)
    first_group = next(groups)
    # This node would have represented the second group.
    await root.write(Key(ROOT, "nodes/d001", aspects.INVENTORY), aspects.INVENTORY.message())
    del digests["nodes/d001"]

    assert digests == {
        subject: blob.digest
        for group in (first_group, *groups)
        for subject in group.subjects
        for blob in group.inventories[0].body().blobs
    }
    assert visits.take_count() <= MAX_VISITED


async def test_bundle_export_reads_nodes_in_slices(root: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(required_content, "NODES_PER_SLICE", SLICE_SIZE)
    spec = artifact_pb2.ArtifactSpec(component="app", version="2.0.0", digest=sha256_digest(b"2"))
    await root.write(Key(ROOT, "artifacts/v2", aspects.ARTIFACT), spec)
    await root.clock.advance(seconds=10)

    search = required_content.find_required_content(root.state, ROOT)

    assert 0 < await Visits(monkeypatch, root).count_largest_slice(search) <= MAX_VISITED


@pytest.mark.parametrize("start", ["current", "stale", "resumed"])
async def test_node_watch_starts_in_slices(root: Controller, monkeypatch: pytest.MonkeyPatch, start: str) -> None:
    monkeypatch.setattr(sliced_scan, "NAMES_PER_SLICE", SLICE_SIZE)
    monkeypatch.setattr(watches, "ITEMS_PER_SLICE", SLICE_SIZE)
    request, nodes = node_pb2.WatchNodesRequest(), root.replica.nodes

    async def read_all_nodes() -> None:
        stream, node_ids = root.stub.WatchNodes(request), list[str]()
        while not (reply := await stream.read()).bookmark:
            node_ids.append(reply.changed.id)
        stream.cancel()
        request.resume_token = reply.resume_token
        assert node_ids == sorted(f"n{number}" for number in range(NODE_COUNT))

    if start == "stale":
        monkeypatch.setattr(nodes, "refresh_slice", lambda limit: False)
        nodes.columns.mark_stale(nodes.columns.column("present"))
    elif start == "resumed":
        await read_all_nodes()
        await root.write(Key(ROOT, f"domains/{ROOT}", aspects.SUPPLY_POLICY), aspects.SUPPLY_POLICY.message())
        await root.clock.advance(seconds=10)

    assert 0 < await Visits(monkeypatch, root).count_largest_slice(read_all_nodes()) <= MAX_VISITED


@pytest.mark.parametrize("change", ["authority", "reachability"])
async def test_node_watch_resends_domains_in_slices(
    root: Controller, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    monkeypatch.setattr(watches, "ITEMS_PER_SLICE", SLICE_SIZE)
    stream = root.stub.WatchNodes(node_pb2.WatchNodesRequest())
    while not (await stream.read()).bookmark:
        pass

    async def read_all_nodes() -> None:
        if change == "authority":
            # This notifies only watches, so that the read model's visits are not counted.
            key = Key(ROOT, f"domains/{ROOT}", aspects.AUTHORITY)
            root.replica.changes.publish_recomputed(AppliedCommit(root.state.next_offset - 1, [key]))
        else:
            monkeypatch.setattr(WatchedReachability, "take_changed", lambda _: list(DOMAINS))
        node_ids = {(await stream.read()).changed.id for _ in range(NODE_COUNT)}
        stream.cancel()
        assert node_ids == {f"n{number}" for number in range(NODE_COUNT)}

    assert 0 < await Visits(monkeypatch, root).count_largest_slice(read_all_nodes()) <= MAX_VISITED


async def test_enrollments_are_sorted_in_slices(root: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sliced_scan, "NAMES_PER_SLICE", SLICE_SIZE)

    async def list_first_page() -> None:
        reply = await root.stub.ListEnrollments(enrollment_pb2.ListEnrollmentsRequest(page_size=2))
        assert [enrollment.node for enrollment in reply.enrollments] == ["n0", "n10"]

    assert 0 < await Visits(monkeypatch, root).count_largest_slice(list_first_page()) <= MAX_VISITED


async def test_point_in_time_query_stops_listing_nodes_at_its_limit(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "MAX_HISTORICAL_NODES", 2)
    visits = Visits(monkeypatch, root)

    with pytest.raises(ServiceError, match="2 nodes"):
        await history.read_past_columns(root.replica, DOMAINS, 0)

    assert visits.take_count() <= MAX_VISITED
