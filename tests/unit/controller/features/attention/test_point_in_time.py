"""Tests point-in-time views of the attention queue."""

import time

import grpc
import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from controller.rpc import history as node_past
from federation.events.aspects import ACTUAL_STATE
from souverix.v1 import attention_pb2, node_pb2, policy_pb2
from tests.support.builders.components import running_app
from tests.support.clock import Clock
from tests.unit.controller.features.attention.attention_steps import (
    DISCONNECTED,
    LIVE,
    acknowledge_request,
    create_nodes,
    list_items,
    wait_for_items,
    write_link_state,
    write_node_record,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error

ANY_STATE = [attention_pb2.ATTENTION_STATE_OPEN, attention_pb2.ATTENTION_STATE_ACKNOWLEDGED]


async def moment() -> Timestamp:
    """A time between two commits."""
    await Clock.running().advance(seconds=0.01)
    then = Timestamp()
    then.FromNanoseconds(time.time_ns())
    await Clock.running().advance(seconds=0.01)
    return then


def without_time_fields(item: attention_pb2.AttentionItem) -> attention_pb2.AttentionItem:
    """Returns an item without the fields that depend on the response time."""
    for field in ("score", "score_parts", "as_of_time"):
        item.ClearField(field)
    return item


async def test_historical_items_match_the_list_at_that_time(root: Controller) -> None:
    await create_nodes(root, "gone", "drifts", "later")
    await write_link_state(root, "gone", DISCONNECTED)
    policy = policy_pb2.CreatePolicyRequest(domain="global", policy_id="base")
    policy.spec.components["app"].target_version = "2.0"
    await root.stub.CreatePolicy(policy)
    await write_node_record(root, "drifts", ACTUAL_STATE, node_pb2.ActualState(components=running_app("1.0")))
    [lost, _] = await wait_for_items(root, lambda found: len(found) == 2)
    await root.stub.MarkAttentionItem(acknowledge_request(lost))
    then, before = await moment(), await list_items(root, states=ANY_STATE)

    await write_link_state(root, "gone", LIVE, ago_s=0)
    await write_link_state(root, "later", DISCONNECTED)
    await write_node_record(root, "drifts", ACTUAL_STATE, node_pb2.ActualState(components=running_app("2.0")))
    await wait_for_items(root, lambda found: [item.resource for item in found] == ["nodes/later"])
    await root.stub.DeleteNode(node_pb2.DeleteNodeRequest(name="nodes/drifts"))

    past = await list_items(root, states=ANY_STATE, as_of_time=then)
    assert list(map(without_time_fields, past)) == list(map(without_time_fields, before))
    assert {item.state for item in past} == set(ANY_STATE)


async def test_kinds_that_cannot_be_derived_from_the_log_are_reported(root: Controller) -> None:
    request = attention_pb2.ListAttentionItemsRequest(as_of_time=await moment())
    reply = await root.stub.ListAttentionItems(request)
    assert reply.complete
    assert attention_pb2.ATTENTION_KIND_DISK_FULL in reply.unknown_kinds
    assert attention_pb2.ATTENTION_KIND_NODE_DRIFT not in reply.unknown_kinds


async def test_unavailable_times_and_domains_are_rejected(root: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    await create_nodes(root, "n1")
    request = attention_pb2.ListAttentionItemsRequest(as_of_time=Timestamp(seconds=1))
    error = await expect_rpc_error(root.stub.ListAttentionItems(request))
    assert (error.code, error.info.reason) == (grpc.StatusCode.OUT_OF_RANGE, "HISTORY_UNAVAILABLE")
    assert "starts after the requested time" in error.message
    request.as_of_time.CopyFrom(await moment())
    for limit in ("MAX_HISTORICAL_NODES", "MAX_HISTORICAL_SUBJECTS"):
        with monkeypatch.context() as patched:
            patched.setattr(node_past, limit, 0)
            error = await expect_rpc_error(root.stub.ListAttentionItems(request))
        assert (error.code, error.info.reason) == (grpc.StatusCode.OUT_OF_RANGE, "HISTORY_QUERY_TOO_LARGE")
