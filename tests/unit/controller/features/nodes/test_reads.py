import hashlib

import grpc
from google.protobuf.field_mask_pb2 import FieldMask
from google.protobuf.json_format import MessageToDict

from federation.events.aspects import ACTUAL_STATE, AGENT_KEY, INVENTORY, LINK_STATE
from federation.events.identifiers import Aspect
from souverix.v1 import connectivity_pb2, domain_pb2, node_pb2, observation_pb2, reconnect_pb2, supply_chain_pb2
from tests.support.builders.components import running_app
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error


async def create_nodes(root: Controller, *creations: node_pb2.CreateNodeRequest) -> None:
    reply = await root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=creations))
    assert all(result.status.code == 0 for result in reply.results)


async def report(root: Controller, node: str, aspect: Aspect, body: object) -> None:
    """Writes a node's record, as the node link would."""
    await root.replica.journal().submit(
        lambda p: p.write("global", f"nodes/{node}", aspect, body, principal=f"node:{node}")
    )


async def ids(root: Controller, **query: object) -> list[str]:
    reply = await root.stub.ListNodes(node_pb2.ListNodesRequest(**query))
    return [node.id for node in reply.nodes]


async def test_pagination_is_ordered_by_id_and_terminates(root: Controller) -> None:
    await create_nodes(root, *(node_pb2.CreateNodeRequest(node_id=f"n{i:02}") for i in reversed(range(25))))
    request = node_pb2.ListNodesRequest(page_size=10)
    pages = []
    while True:
        reply = await root.stub.ListNodes(request)
        pages.append([node.id for node in reply.nodes])
        request.page_token = reply.next_page_token
        if not reply.next_page_token:
            break

    assert [len(page) for page in pages] == [10, 10, 5]
    assert [node_id for page in pages for node_id in page] == [f"n{i:02}" for i in range(25)]
    assert reply.HasField("as_of_time")


async def test_token_from_another_query_is_rejected(root: Controller) -> None:
    await create_nodes(root, *(node_pb2.CreateNodeRequest(node_id=f"n{i}") for i in range(3)))
    reply = await root.stub.ListNodes(node_pb2.ListNodesRequest(page_size=1))

    for request in (
        node_pb2.ListNodesRequest(filter="tags:x", page_token=reply.next_page_token),
        node_pb2.ListNodesRequest(page_token="made-up"),
    ):
        error = await expect_rpc_error(root.stub.ListNodes(request))
        assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "page_token")


async def test_all_filters_must_match(root: Controller) -> None:
    await create_nodes(
        root,
        node_pb2.CreateNodeRequest(node_id="a", spec=node_pb2.NodeSpec(tags=["x", "y"])),
        node_pb2.CreateNodeRequest(node_id="b", spec=node_pb2.NodeSpec(tags=["x"])),
        node_pb2.CreateNodeRequest(
            node_id="c", desired_state=node_pb2.DesiredState(constraints={"min_battery_pct": 30})
        ),
    )
    live = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE)
    await report(root, "b", LINK_STATE, live)

    for condition, fitting in (
        ("tags:x", ["a", "b"]),
        ("tags:x AND tags:y", ["a"]),
        ("mode = LIVE", ["b"]),
        ("mode = UNSPECIFIED", ["a", "c"]),
        ("phase = ACTIVE", []),
    ):
        assert await ids(root, filter=condition) == fitting


async def test_hardware_is_found_by_serial_and_by_batch(root: Controller) -> None:
    for node, serial, batch in (("a", "S-1", "B-1"), ("b", "S-2", "B-1"), ("c", "S-11", "B-2")):
        hardware = supply_chain_pb2.HardwareIdentity(serial=serial, batch_id=batch)
        spec = node_pb2.NodeSpec(hardware=hardware)
        await create_nodes(root, node_pb2.CreateNodeRequest(node_id=node, spec=spec))
    await create_nodes(root, node_pb2.CreateNodeRequest(node_id="virtual"))

    assert await ids(root, filter="hardware.serial = S-1") == ["a"]
    assert await ids(root, filter="hardware.serial:*") == ["a", "b", "c"]
    assert await ids(root, filter="hardware.serial != S-1") == ["b", "c", "virtual"]
    assert await ids(root, filter="hardware.batch_id = B-1") == ["a", "b"]
    for query in ({"filter": "hardware.serial > S"}, {"order_by": "hardware.serial"}):
        error = await expect_rpc_error(ids(root, **query))
        assert error.code is grpc.StatusCode.INVALID_ARGUMENT


async def test_subtree_is_included_on_request(root: Controller) -> None:
    creation = domain_pb2.CreateDomainRequest(domain_id="region-a")
    creation.spec.parent = "global"
    await root.stub.CreateDomain(creation)
    await create_nodes(
        root, node_pb2.CreateNodeRequest(node_id="below", domain="region-a"), node_pb2.CreateNodeRequest(node_id="top")
    )

    assert await ids(root) == ["below", "top"]
    assert await ids(root, domain="global") == ["top"]
    assert await ids(root, domain="global", include_subtree=True) == ["below", "top"]
    assert await ids(root, domain="region-a") == ["below"]


async def test_negative_page_size_and_unknown_domain_are_rejected(root: Controller) -> None:
    error = await expect_rpc_error(root.stub.ListNodes(node_pb2.ListNodesRequest(page_size=-1)))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "page_size")
    error = await expect_rpc_error(root.stub.ListNodes(node_pb2.ListNodesRequest(domain="nowhere")))
    assert error.code is grpc.StatusCode.NOT_FOUND


async def test_reports_are_in_the_twin_and_listed_newest_first(root: Controller) -> None:
    await create_nodes(root, node_pb2.CreateNodeRequest(node_id="n1"))
    await report(root, "n1", INVENTORY, observation_pb2.Inventory(hostname="h1"))
    await report(root, "n1", ACTUAL_STATE, node_pb2.ActualState(components=running_app("v1")))

    node = (await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node
    seen = node_pb2.ListEventsRequest(node="n1", aspects=["inventory", "actual_state"])
    report_event, inventory = (event.record for event in (await root.stub.ListEvents(seen)).events)

    assert node.inventory.hostname == "h1"
    assert node.actual_state.reported_version == "v1"
    assert (report_event.aspect, inventory.aspect) == ("actual_state", "inventory")
    assert MessageToDict(report_event.document)["components"][0]["version"] == "v1"
    assert inventory.document["hostname"] == "h1"
    assert node.observations.last_snapshot_ref.endswith(f".inventory.{inventory.sequence}")


async def test_blob_is_read_chunk_by_chunk_and_from_an_offset(root: Controller) -> None:
    chunks = [b"a" * 1000, b"b" * 500]
    digests = ["sha256:" + hashlib.sha256(chunk).hexdigest() for chunk in chunks]
    whole = "sha256:" + hashlib.sha256(b"".join(chunks)).hexdigest()
    for digest, chunk in zip(digests, chunks, strict=True):
        await root.host.blobs.put(digest, chunk, "global")
    await create_nodes(root, node_pb2.CreateNodeRequest(node_id="n1"))
    inventory = observation_pb2.Inventory()
    reference = inventory.blobs.add(name="packages", digest=whole, size_bytes=1500)
    for digest, chunk in zip(digests, chunks, strict=True):
        reference.chunks.add(digest=digest, size_bytes=len(chunk))
    await report(root, "n1", INVENTORY, inventory)

    async def download(offset: int) -> list[tuple[int, bytes, int]]:
        request = node_pb2.DownloadBlobRequest(digest=whole, offset=offset)
        stream = root.stub.DownloadBlob(request)
        return [(piece.offset, piece.data, piece.size_bytes) async for piece in stream]

    assert await download(0) == [(0, chunks[0], 1500), (1000, chunks[1], 1500)]
    assert b"".join(data for _, data, _ in await download(1200)) == b"b" * 300
    single = root.stub.DownloadBlob(node_pb2.DownloadBlobRequest(digest=digests[1]))
    assert [piece.data async for piece in single] == [chunks[1]]


async def test_missing_blob_returns_not_found(root: Controller) -> None:
    for digest, wanted in (
        ("sha256:" + "0" * 64, grpc.StatusCode.NOT_FOUND),
        ("sha256:zz", grpc.StatusCode.INVALID_ARGUMENT),
    ):
        stream = root.stub.DownloadBlob(node_pb2.DownloadBlobRequest(digest=digest))
        error = await expect_rpc_error(stream.read())
        assert error.code is wanted


async def test_read_mask_of_a_list_applies_to_each_node(root: Controller) -> None:
    await create_nodes(root, node_pb2.CreateNodeRequest(node_id="a"), node_pb2.CreateNodeRequest(node_id="b"))

    reply = await root.stub.ListNodes(node_pb2.ListNodesRequest(read_mask=FieldMask(paths=["id"])))

    assert list(reply.nodes) == [node_pb2.Node(id="a"), node_pb2.Node(id="b")]


async def test_lists_omit_key_certificates(root: Controller) -> None:
    await create_nodes(root, node_pb2.CreateNodeRequest(node_id="n1"))
    key = reconnect_pb2.AgentKey()
    key.encryption_key.public_key, key.encryption_key.certificates[:] = b"k", [b"leaf"]
    await report(root, "n1", AGENT_KEY, key)

    whole = (await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node
    request = node_pb2.ListNodesRequest(view=node_pb2.NODE_VIEW_FULL)
    [listed] = (await root.stub.ListNodes(request)).nodes
    assert whole.agent_key == key
    key.encryption_key.ClearField("certificates")
    assert listed.agent_key == key
