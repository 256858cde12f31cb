"""Lists and counts of nodes give the reasons to wait that GetNode gives."""

from collections import Counter
from functools import partial
from typing import Any
from unittest.mock import patch

import grpc
import pytest

from controller.fleet.commands.messages import get_delivery_state
from controller.fleet.gate.rules import Gate
from controller.scheduling.steady_clock import utc_now
from souverix.v1 import command_pb2, drift_pb2, job_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app
from tests.unit.controller.features.lifecycle.node_steps import submit
from tests.unit.controller.features.rollouts.rollout_steps import (
    CANARY,
    add_nodes,
    report_update_success,
    set_constraints,
    set_node_override,
    start_job,
    start_rollout,
    step_state,
    write_link_state,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error

FREEZE = {"start_time": {"seconds": 1}, "end_time": {"seconds": 4_000_000_000}, "reason": "audit"}


async def list_ids(root: Controller, **query: Any) -> list[str]:
    request, ids = node_pb2.ListNodesRequest(**query), list[str]()
    while True:
        reply = await root.stub.ListNodes(request)
        ids += (node.id for node in reply.nodes)
        if not reply.next_page_token:
            return ids
        request.page_token = reply.next_page_token


async def count(root: Controller, group_by: str = "waiting", **query: Any) -> dict[str, int]:
    reply = await root.stub.CountNodes(node_pb2.CountNodesRequest(group_by=group_by, **query))
    for group in reply.groups:
        assert len(await list_ids(root, filter=group.filter)) == group.counts.node_count
    return {group.value: group.counts.node_count for group in reply.groups}


async def edit(root: Controller, *nodes: str) -> None:
    for node in nodes:
        await set_node_override(root, node, node_pb2.DesiredState(components=app("2.0")))


async def freeze_an_edit(root: Controller) -> None:
    await set_constraints(root, freezes=[FREEZE])
    await edit(root, "n1", "offline")


async def freeze_a_restart(root: Controller) -> None:
    await set_constraints(root, freezes=[FREEZE])
    request = command_pb2.IssueCommandRequest(
        action={"restart": {}}, targets={"nodes": ["n1"]}, semantics="DELIVERY_SEMANTICS_AT_LEAST_ONCE"
    )
    await root.stub.IssueCommand(request)


async def start_a_canary(root: Controller) -> None:
    await start_rollout(root, waves=[CANARY])


async def start_a_canary_job(root: Controller) -> None:
    await start_job(root, waves=[CANARY])


async def propose_a_revision(root: Controller) -> None:
    await start_rollout(root, needs_approval=True)


@pytest.mark.parametrize(
    ("cause", "reason"),
    [
        (freeze_an_edit, "FREEZE"),
        (freeze_a_restart, "FREEZE"),
        (start_a_canary, "WAVE"),
        (start_a_canary_job, "WAVE"),
        (propose_a_revision, "APPROVAL"),
    ],
)
async def test_lists_filters_and_counts_agree_with_get_node(root: Controller, cause: Any, reason: str) -> None:
    await add_nodes(root, "canary", "n1", "n2")
    await add_nodes(root, "offline", is_live=False)
    await cause(root)
    await root.clock.idle()

    listed = await root.stub.ListNodes(node_pb2.ListNodesRequest(read_mask={"paths": ["*", "waits"]}))

    reasons = {}
    for node in listed.nodes:
        waits = (await root.stub.GetNode(node_pb2.GetNodeRequest(name=node.name))).node.waits
        assert node.waits == waits
        reasons[node.id] = {drift_pb2.WaitReason.Name(wait.reason).removeprefix("WAIT_REASON_") for wait in waits}
    assert reason in reasons["n1"]
    assert await list_ids(root, filter=f"waiting:{reason}") == [node for node in reasons if reason in reasons[node]]
    assert await list_ids(root, filter="NOT waiting:*") == [node for node in reasons if not reasons[node]]
    assert await count(root) == Counter(name for names in reasons.values() for name in names or [""])


async def test_reasons_combine_with_other_fields(root: Controller) -> None:
    await add_nodes(root, "n1", "n2")
    await add_nodes(root, "offline", is_live=False)
    await freeze_an_edit(root)

    assert await list_ids(root, filter="waiting = freeze AND waiting != OFFLINE") == ["n1"]
    assert await list_ids(root, filter="waiting:OFFLINE OR id = n2", order_by="id desc") == ["offline", "n2"]
    assert await list_ids(root, filter="NOT (mode = LIVE AND waiting:*)", page_size=1) == ["n2", "offline"]
    assert await count(root, "mode", filter="waiting:FREEZE") == {"LIVE": 1, "AUTONOMOUS": 1}


async def test_the_gate_is_asked_only_about_the_nodes_that_a_response_needs(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.features.nodes.reads.SLICE_SIZE", 2)
    waiting = [f"w{number}" for number in range(8)]
    await add_nodes(root, "in-spec", *waiting)
    await set_constraints(root, freezes=[FREEZE])
    await edit(root, *waiting)
    await root.clock.idle()

    async def list_examined(**query: Any) -> set[str]:
        with patch.object(Gate, "find_waits", autospec=True, side_effect=Gate.find_waits) as find_waits:
            await root.stub.ListNodes(node_pb2.ListNodesRequest(**query))
        return {call.args[1].subject.removeprefix("nodes/") for call in find_waits.call_args_list}

    assert await list_examined(filter="waiting:FREEZE", page_size=1) == {"w0", "w1"}
    assert await list_examined(filter="waiting:FREEZE AND id = w7") == {"w7"}
    assert not await list_examined()
    assert not await list_examined(view=node_pb2.NODE_VIEW_FULL)
    assert await list_ids(root, filter="waiting:FREEZE", page_size=3) == waiting

    monkeypatch.setattr("controller.features.nodes.reads.MAX_EXAMINED_PER_PAGE", 4)
    assert len(await list_examined(filter="waiting:WINDOW")) == 4
    assert await list_ids(root, filter="waiting:WINDOW OR id = w7") == ["w7"]


async def test_a_count_of_too_many_candidates_is_rejected(root: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.features.nodes.counts.MAX_EXAMINED_PER_COUNT", 1)
    await add_nodes(root, "n1", "in-spec")
    await add_nodes(root, "offline", is_live=False)
    await freeze_an_edit(root)

    error = await expect_rpc_error(root.stub.CountNodes(node_pb2.CountNodesRequest(group_by="waiting")))

    assert "2 of the selected nodes have pending changes" in error.message
    assert await count(root, filter="mode = LIVE") == {"FREEZE": 1, "": 1}


async def test_the_field_is_rejected_where_it_cannot_work(root: Controller) -> None:
    stub, text, now = root.stub, "NOT waiting:FREEZE", utc_now()
    job = job_pb2.JobSpec(action={"restart": {}}, node_filter=text, strategy={})
    policy = policy_pb2.PolicySpec(components=app("2.0"), strategy={"condition": text})
    calls = (
        lambda: stub.ListNodes(node_pb2.ListNodesRequest(filter=text, as_of_time=now)),
        lambda: stub.ListNodes(node_pb2.ListNodesRequest(filter=text, for_change=True)),
        lambda: stub.CountNodes(node_pb2.CountNodesRequest(group_by="waiting", as_of_time=now)),
        lambda: stub.WatchNodes(node_pb2.WatchNodesRequest(filter=text)).read(),
        lambda: stub.ListEvents(node_pb2.ListEventsRequest(filter=text)),
        lambda: stub.CreateJob(job_pb2.CreateJobRequest(domain="global", job_id="j1", spec=job)),
        lambda: stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain="global", policy_id="p1", spec=policy)),
    )
    for call in calls:
        error = await expect_rpc_error(call())
        assert error.code == grpc.StatusCode.INVALID_ARGUMENT
        assert "only to list or count nodes as they are now" in error.message

    for query, expected in (({"order_by": "waiting"}, "not a sortable"), ({"filter": "waiting:x"}, "FREEZE, WINDOW")):
        assert expected in (await expect_rpc_error(stub.ListNodes(node_pb2.ListNodesRequest(**query)))).message


async def test_get_node_does_not_read_the_commands_of_other_nodes(root: Controller) -> None:
    await add_nodes(root, "n1", "n2", is_live=False)
    for node in ("n1", "n2", "n2", "n2"):
        request = command_pb2.IssueCommandRequest(
            action={"restart": {}}, targets={"nodes": [node]}, semantics="DELIVERY_SEMANTICS_AT_LEAST_ONCE"
        )
        await root.stub.IssueCommand(request)

    with patch("controller.fleet.commands.unfinished.get_delivery_state", side_effect=get_delivery_state) as read:
        node = (await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node

    assert (len(node.waits), read.call_count) == (1, 1)
    assert len((await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n2"))).node.waits) == 3


async def test_a_node_that_waits_for_an_earlier_wave_of_its_domain_does_not_blame_the_budget(root: Controller) -> None:
    await add_nodes(root, "canary")
    await add_nodes(root, "late-canary", "n1", is_live=False)
    await start_rollout(root, waves=[{"node_filter": "id = canary OR id = late-canary"}], max_unavailable=3)
    await report_update_success(root, "canary")
    await root.clock.advance(seconds=10)
    await submit(root, *(partial(write_link_state, node=node) for node in ("late-canary", "n1")))
    await root.clock.advance(seconds=5)
    assert step_state(root, "late-canary"), "set-up: the late canary has not started"
    assert not step_state(root, "n1"), "set-up: n1 does not wait"

    assert "n1" not in await list_ids(root, filter="waiting:SLOT")
