import asyncio

import grpc

from controller.scheduling.steady_clock import utc_now
from federation.events.aspects import ACTUAL_STATE, LINK_STATE
from federation.events.identifiers import Key
from souverix.v1 import connectivity_pb2, drift_pb2, node_pb2, policy_pb2, reads_pb2
from tests.support.builders.components import app, running_app
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import DEADLINE_S


async def register(root: Controller, *ids: str, tags: list[str] | None = None) -> None:
    items = [
        node_pb2.CreateNodeRequest(
            node_id=node_id,
            spec=node_pb2.NodeSpec(tags=tags or []),
            desired_state=node_pb2.DesiredState(components=app("1.4.10")),
        )
        for node_id in ids
    ]
    reply = await root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=items))
    assert all(result.status.code == 0 for result in reply.results)


async def report(root: Controller, node: str, version: str) -> None:
    body = node_pb2.ActualState(components=running_app(version))
    await root.replica.journal().submit(
        lambda p: p.write("global", f"nodes/{node}", ACTUAL_STATE, body, principal=f"node:{node}")
    )


async def list_nodes(root: Controller, **query: object) -> node_pb2.ListNodesResponse:
    reply: node_pb2.ListNodesResponse = await root.stub.ListNodes(node_pb2.ListNodesRequest(**query))
    return reply


def ids(reply: node_pb2.ListNodesResponse) -> list[str]:
    return [node.id for node in reply.nodes]


async def test_filter_combines_with_other_fields_and_matches_are_counted(root: Controller) -> None:
    await register(root, "a", "b", "c", tags=["lab"])
    await register(root, "d")
    for node, version in (("a", "1.4.9"), ("b", "1.4.10"), ("d", "1.4.9")):
        await report(root, node, version)

    behind = await list_nodes(root, filter="version:* AND version < 1.4.10")
    assert (ids(behind), behind.total_size) == (["a", "d"], 2)
    assert ids(await list_nodes(root, filter="version < 1.4.10 AND tags:lab")) == ["a"]
    first = await list_nodes(root, filter="tags:lab", page_size=1)
    assert (ids(first), first.total_size) == (["a"], 3)
    assert first.read_model.pending_node_count == 0
    assert first.read_model.next_offset == root.replica.state.next_offset


async def test_order_is_consistent_across_pages_and_bound_to_the_token(root: Controller) -> None:
    await register(root, "a", "b", "c", "d")
    for node, version in (("a", "1.4.10"), ("b", "2.0.0"), ("c", "1.4.9")):
        await report(root, node, version)
    request = node_pb2.ListNodesRequest(order_by="version desc", page_size=2)

    first = await root.stub.ListNodes(request)
    request.page_token = first.next_page_token
    second = await root.stub.ListNodes(request)

    assert [*ids(first), *ids(second)] == ["b", "a", "c", "d"]
    assert not second.next_page_token
    request.order_by = "version"
    error = await expect_rpc_error(root.stub.ListNodes(request))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "page_token")


async def test_nodes_with_large_configurations_are_listed_on_shorter_pages(root: Controller) -> None:
    desired = node_pb2.DesiredState()
    desired.components["app"].configuration.update({"text": "x" * 60_000})
    names = [f"n{number:02}" for number in range(50)]
    await asyncio.gather(
        *(root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id=name, desired_state=desired)) for name in names)
    )
    request = node_pb2.ListNodesRequest(order_by="id desc", view=node_pb2.NODE_VIEW_FULL)
    found: list[str] = []
    while True:
        page = await root.stub.ListNodes(request)
        assert 0 < len(page.nodes) < len(names)
        assert page.total_size == len(names)
        found.extend(ids(page))
        if not page.next_page_token:
            break
        request.page_token = page.next_page_token

    assert found == names[::-1]


async def test_listed_drift_matches_get_without_the_details(root: Controller) -> None:
    await register(root, "a", "b")
    await report(root, "a", "1.3.0")

    for node in (await list_nodes(root, view=node_pb2.NODE_VIEW_FULL)).nodes:
        alone = (await root.stub.GetNode(node_pb2.GetNodeRequest(name=node.name))).node.drift
        for field in ("version_drifts", "config_drift", "policy_drift", "delays"):
            alone.ClearField(field)
        for drift in (node.drift, alone):
            drift.ClearField("last_evaluated_time")
            drift.ClearField("stale_by")
        alone.unknown_fields[:] = [field.partition(".")[0] for field in alone.unknown_fields]
        assert node.drift == alone


async def test_invalid_filter_or_order_error_identifies_the_field(root: Controller) -> None:
    for query in ({"filter": "colour = red"}, {"order_by": "colour"}):
        request = node_pb2.ListNodesRequest(**query)
        error = await expect_rpc_error(root.stub.ListNodes(request))
        assert error.code is grpc.StatusCode.INVALID_ARGUMENT
        assert error.info.metadata["field"] in query
        assert "colour" in error.message
    watch = root.stub.WatchNodes(node_pb2.WatchNodesRequest(filter="("))
    error = await expect_rpc_error(watch.read())
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT


async def test_filtered_watch_reports_nodes_that_start_or_stop_matching(root: Controller) -> None:
    await register(root, "a", "b")
    await report(root, "a", "1.3.0")
    watch = root.stub.WatchNodes(node_pb2.WatchNodesRequest(filter="version < 1.4"))
    async with asyncio.timeout(DEADLINE_S):
        first = await watch.read()
        bookmark = await watch.read()
        await report(root, "b", "1.3.5")
        came = await watch.read()
        await report(root, "a", "1.4.10")
        went = await watch.read()

    assert first.changed.id == "a"
    assert bookmark.bookmark
    assert came.changed.id == "b"
    assert came.changed.drift.state == drift_pb2.DRIFT_STATE_DRIFTING
    assert went.deleted == "nodes/a"
    assert went.cause == reads_pb2.REMOVAL_CAUSE_NO_LONGER_MATCHES
    watch.cancel()


async def test_deleted_nodes_are_excluded_and_modes_can_be_filtered(root: Controller) -> None:
    await register(root, "a", "b")
    link = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS)
    for node in ("a", "b"):
        await root.replica.journal().submit(
            lambda p, node=node: p.write("global", f"nodes/{node}", LINK_STATE, link, principal="controller:x")
        )
    assert ids(await list_nodes(root, filter="mode = AUTONOMOUS")) == ["a", "b"]

    await root.stub.DeleteNode(node_pb2.DeleteNodeRequest(name="nodes/a"))

    assert ids(await list_nodes(root, filter="mode = AUTONOMOUS")) == ["b"]
    assert (await list_nodes(root)).total_size == 1


async def test_lists_and_watches_show_the_version_required_by_a_policy(root: Controller) -> None:
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="a"))
    policy = policy_pb2.CreatePolicyRequest(domain="global", policy_id="base")
    policy.spec.components["app"].target_version = "2.0.0"
    await root.stub.CreatePolicy(policy)
    [node] = (await list_nodes(root)).nodes
    assert node.effective_desired_state.desired_state.target_version == "2.0.0"
    assert not node.HasField("desired_state")
    async with asyncio.timeout(DEADLINE_S):
        async for step in root.stub.WatchNodes(node_pb2.WatchNodesRequest()):
            node = step.changed
            break
    assert node.effective_desired_state.desired_state.target_version == "2.0.0"


async def test_nodes_are_counted_now_and_at_a_past_time(root: Controller) -> None:
    await register(root, "a", "b", "c", tags=["lab"])
    await register(root, "d")
    for node, version in (("a", "1.4.9"), ("b", "1.4.10"), ("c", "1.4.10"), ("d", "1.4.9")):
        await report(root, node, version)
    request = node_pb2.CountNodesRequest(group_by="version", filter="tags:lab", max_groups=1)

    reply = await root.stub.CountNodes(request)
    [group] = reply.groups
    assert (group.value, group.counts.node_count) == ("1.4.10", 2)
    assert ids(await list_nodes(root, filter=group.filter)) == ["b", "c"]
    assert (reply.other.node_count, reply.other.drifting_node_count) == (1, 1)
    assert (reply.total.node_count, reply.total.not_live_node_count) == (3, 3)

    request.as_of_time.FromDatetime(utc_now())
    await root.clock.advance(seconds=0.002)  # Times in the log are whole milliseconds.
    await report(root, "a", "1.4.10")
    assert (await root.stub.CountNodes(request)).groups == reply.groups
    request.ClearField("as_of_time")
    assert (await root.stub.CountNodes(request)).groups[0].counts.node_count == 3

    request.group_by = "colour"
    error = await expect_rpc_error(root.stub.CountNodes(request))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "group_by")


async def test_each_component_can_be_listed_filtered_and_sorted(root: Controller) -> None:
    for node, version, viewed in (("a", "2.10", ""), ("b", "2.9", "sip")):
        desired = {"components": {"sip": {"target_version": "2.10"}}}
        request = node_pb2.CreateNodeRequest(node_id=node, spec={"component_type": viewed}, desired_state=desired)
        await root.stub.CreateNode(request)
        components = [{"name": "db", "version": "7", "config_hash": node}, {"name": "sip", "version": version}]
        await root.write(Key("global", f"nodes/{node}", ACTUAL_STATE), node_pb2.ActualState(components=components))

    for condition, expected in {
        "version.sip < 2.10": ["b"],
        "version.db = 7 AND target_version.sip = 2.10 AND declared_version.sip = 2.10": ["b", "a"],
        "config_hash.db = a AND components:sip": ["a"],
        "target_version.db:* OR version.web < 9": [],
        "version:* OR target_version:*": ["b"],
    }.items():
        reply = await root.stub.ListNodes(node_pb2.ListNodesRequest(filter=condition, order_by="version.sip"))
        assert [node.id for node in reply.nodes] == expected, condition
    actual = reply.nodes[0].actual_state
    assert (actual.reported_version, [component.version for component in actual.components]) == ("2.9", ["7", "2.9"])
