"""Tests node event history and point-in-time views."""

import contextlib
import time
from typing import Any

import grpc
import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.timestamp_pb2 import Timestamp

from controller.features.nodes.reads import build_full_node
from controller.fleet.twin.freshness import Freshness
from controller.rpc import history as node_past
from federation.errors import NotFound
from federation.events import codec
from federation.events.aspects import INVENTORY, LOCAL_EVENT
from federation.events.codec import ASPECTS
from souverix.v1 import domain_pb2, history_pb2, node_pb2, observation_pb2, policy_pb2
from tests.support.builders.components import running_app
from tests.support.examples import seeds
from tests.unit.controller.harness import Controller
from tests.unit.controller.readmodel.fleets import RandomFleet
from tests.unit.controller.single_controllers import expect_rpc_error, write_report

NODE = "nodes/n1"
INFO = observation_pb2.EVENT_SEVERITY_INFO
ERROR = observation_pb2.EVENT_SEVERITY_ERROR


async def events(root: Controller, **query: Any) -> list[history_pb2.NodeEvent]:
    """Returns the events from all pages."""
    request = node_pb2.ListEventsRequest(node="n1", kinds=["EVENT_KIND_RECORD"], **query)
    found: list[history_pb2.NodeEvent] = []
    while True:
        reply = await root.stub.ListEvents(request)
        found.extend(event.record for event in reply.events)
        if not reply.next_page_token:
            return found
        request.page_token = reply.next_page_token


async def test_events_are_listed_newest_first_with_their_author(upgraded: Controller) -> None:
    reports = await events(upgraded, aspects=["actual_state"])

    assert [MessageToDict(e.document)["components"][0]["version"] for e in reports] == ["1.4.7", "1.4.6", "1.4.5"]
    assert [e.status for e in reports] == [
        history_pb2.EVENT_STATUS_CURRENT,
        history_pb2.EVENT_STATUS_SUPERSEDED,
        history_pb2.EVENT_STATUS_SUPERSEDED,
    ]
    newest = reports[0]
    assert (newest.controller, newest.domain) == ("global-control", "global")
    assert newest.principal == "node:n1"
    assert newest.HasField("write_time")
    assert newest.HasField("receive_time")


async def test_event_from_a_newer_release_is_listed_as_unknown(
    upgraded: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(codec.BODY_TAGS, "unknown_state", b"\xfa\x3f")  # field 1023
    await write_report(upgraded, node_pb2.ActualState(), ASPECTS["unknown_state"])
    newest = (await events(upgraded))[0]
    assert (newest.aspect, newest.resource) == ("unknown_state", NODE)
    assert newest.principal == "node:n1"
    assert not newest.HasField("document")


async def test_after_a_move_only_the_events_of_the_new_domain_are_current(upgraded: Controller) -> None:
    creation = domain_pb2.CreateDomainRequest(domain_id="edge-a1")
    creation.spec.parent = "global"
    await upgraded.stub.CreateDomain(creation)
    await upgraded.stub.MoveNode(node_pb2.MoveNodeRequest(name=NODE, domain="edge-a1"))

    placements = await events(upgraded, aspects=["placement", "lifecycle"])

    current = [e for e in placements if e.status == history_pb2.EVENT_STATUS_CURRENT]
    assert {(e.aspect, e.domain) for e in current} == {("placement", "edge-a1"), ("lifecycle", "edge-a1")}
    assert len(current) == 2
    assert len(placements) > len(current)


@pytest.mark.parametrize("page_size", [1, 2, 3, 100])
async def test_event_pages_combine_into_the_full_list(upgraded: Controller, page_size: int) -> None:
    await upgraded.stub.UpdateNode(
        node_pb2.UpdateNodeRequest(node=node_pb2.Node(name=NODE, spec=node_pb2.NodeSpec(zone="north")))
    )
    found = await events(upgraded, page_size=page_size)

    assert [e.aspect for e in found[:1]] == ["node_spec"]
    assert sorted(e.aspect for e in found) == [
        "actual_state", "actual_state", "actual_state", "existence", "lifecycle", "node_spec",
        "node_spec", "placement",
    ]  # fmt: skip
    offsets = [e.log_offset for e in found]
    assert offsets == sorted(offsets, reverse=True)
    assert len({(e.aspect, e.sequence) for e in found}) == len(found)


async def test_a_deleted_node_keeps_its_events(upgraded: Controller) -> None:
    before = len(await events(upgraded))
    await upgraded.stub.DeleteNode(node_pb2.DeleteNodeRequest(name=NODE))
    assert len(await events(upgraded)) == before + 1


async def test_time_filter_selects_events_by_receive_time(upgraded: Controller) -> None:
    reports = await events(upgraded, aspects=["actual_state"])
    middle = reports[1].receive_time
    within = await events(upgraded, aspects=["actual_state"], start_time=middle, end_time=reports[0].receive_time)
    received = [e.receive_time.ToNanoseconds() for e in reports]
    wanted = [t for t in received if received[1] <= t < received[0]]
    assert [e.receive_time.ToNanoseconds() for e in within] == wanted
    error = await expect_rpc_error(upgraded.stub.ListEvents(node_pb2.ListEventsRequest(node="n1", aspects=["colour"])))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "aspects")


async def test_local_node_events_appear_only_in_history(upgraded: Controller) -> None:
    """They are listed, by severity if wanted, and touch neither the twin nor a read model."""
    await upgraded.replica.nodes.catch_up()
    before = (await upgraded.stub.GetNode(node_pb2.GetNodeRequest(name=NODE))).node
    for severity in (INFO, ERROR, INFO):
        event = observation_pb2.LocalEvent(program="backup", type="ran", severity=severity)
        await write_report(upgraded, event, LOCAL_EVENT)

    assert upgraded.replica.nodes.freshness().pending == 0
    now = (await upgraded.stub.GetNode(node_pb2.GetNodeRequest(name=NODE))).node
    assert (now.etag, now.update_time) == (before.etag, before.update_time)
    local_events = await events(upgraded, aspects=["local_event"])
    assert [e.document["severity"] for e in local_events] == [
        "EVENT_SEVERITY_INFO", "EVENT_SEVERITY_ERROR", "EVENT_SEVERITY_INFO",
    ]  # fmt: skip
    assert {e.status for e in local_events} == {history_pb2.EVENT_STATUS_UNSPECIFIED}
    severe = await events(upgraded, min_severity=ERROR)
    assert [e.aspect for e in severe].count("local_event") == 1
    assert len(severe) == len(await events(upgraded)) - 2


async def test_slow_read_ends_the_page_early_and_the_next_page_continues(
    upgraded: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = await events(upgraded)
    monkeypatch.setattr("controller.features.nodes.events.PAGE_TIMEOUT_S", -1)
    reply = await upgraded.stub.ListEvents(node_pb2.ListEventsRequest(node="n1", kinds=["EVENT_KIND_RECORD"]))
    assert reply.next_page_token
    assert len(reply.events) < len(whole)
    assert await events(upgraded) == whole


async def test_forged_page_token_is_rejected(upgraded: Controller) -> None:
    request = node_pb2.ListEventsRequest(node="n1", page_token="made-up")
    error = await expect_rpc_error(upgraded.stub.ListEvents(request))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "page_token")


async def test_historical_node_can_be_read(root: Controller) -> None:
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n1"))
    policy = policy_pb2.CreatePolicyRequest(domain="global", policy_id="base")
    policy.spec.components["app"].target_version = "1.0.0"
    await root.stub.CreatePolicy(policy)
    await write_report(root, node_pb2.ActualState(components=running_app("1.0.0")))
    await root.clock.advance(seconds=0.01)
    then = Timestamp()
    then.FromNanoseconds(time.time_ns())
    await root.clock.advance(seconds=0.01)
    change = policy_pb2.UpdatePolicyRequest(policy=policy_pb2.Policy(name="domains/global/policies/base"))
    change.policy.spec.components["app"].target_version = "2.0.0"
    await root.stub.UpdatePolicy(change)
    for number in range(5):
        await write_report(root, node_pb2.ActualState(components=running_app(f"1.1.{number}")))

    request = node_pb2.GetNodeRequest(name=NODE, as_of_time=then)
    node = (await root.stub.GetNode(request)).node
    now = (await root.stub.GetNode(node_pb2.GetNodeRequest(name=NODE))).node

    assert node.actual_state.reported_version == "1.0.0"
    assert node.effective_desired_state.desired_state.target_version == "1.0.0"
    assert not node.drift.drifting_object_count
    assert node.as_of_time.ToMilliseconds() == then.ToMilliseconds()
    assert node.authority.master_of_record == "global-control"
    assert now.actual_state.reported_version == "1.1.4"
    assert now.effective_desired_state.desired_state.target_version == "2.0.0"


async def test_unavailable_times_are_rejected(upgraded: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    before = node_pb2.GetNodeRequest(name=NODE, as_of_time=Timestamp(seconds=1))
    error = await expect_rpc_error(upgraded.stub.GetNode(before))
    assert error.code is grpc.StatusCode.NOT_FOUND
    ahead = node_pb2.GetNodeRequest(name=NODE, as_of_time=Timestamp(seconds=int(time.time()) + 3600))
    error = await expect_rpc_error(upgraded.stub.GetNode(ahead))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "as_of_time")
    monkeypatch.setattr(node_past, "MAX_COMMITS_READ", 1)
    error = await expect_rpc_error(upgraded.stub.GetNode(before))
    assert (error.code, error.info.reason) == (grpc.StatusCode.OUT_OF_RANGE, "HISTORY_UNAVAILABLE")


@seeds(1, thorough=3)
async def test_historical_view_matches_the_state_replayed_to_that_commit(root: Controller, seed: int) -> None:
    """For a random history, reading records as of a commit equals replaying the log up to that commit."""
    fleet = RandomFleet(seed, nodes=5)
    replica = root.replica
    replica.state = fleet.controller.replayed()
    commits = fleet.controller.commits

    async def read(first: int, max_bytes: int) -> list[Any]:
        return commits[first : first + 1]

    replica.read_commits = read
    remembered = []
    for _ in range(150):
        fleet.step()
        if fleet.rng.random() < 0.2:
            now_ms = fleet.controller.now_ms
            remembered.append((now_ms, _all_nodes(fleet.state, now_ms)))
    replica.state = fleet.controller.replayed()

    for now_ms, nodes in remembered:
        for subject, wanted in nodes.items():
            records = await node_past.read_past_nodes(replica, [subject], now_ms)
            freshness = Freshness(replica.state, "global", now_ms)
            found = build_full_node(records, subject, freshness)
            assert found == wanted, (now_ms, subject)


@pytest.mark.parametrize("seed", range(2))
async def test_historical_list_matches_the_list_at_that_time(root: Controller, seed: int) -> None:
    """For a random history, listing all nodes as of a time equals replaying the log up to that time."""
    fleet = RandomFleet(seed, nodes=5)
    replica = root.replica
    commits = fleet.controller.commits

    async def read(first: int, max_bytes: int) -> list[Any]:
        return commits[first : first + (1 if max_bytes == 1 else 7)]

    replica.read_commits = read
    remembered = []
    for _ in range(100):
        fleet.step()
        if fleet.rng.random() < 0.1:
            now_ms = fleet.controller.now_ms
            remembered.append((now_ms, _all_nodes(fleet.state, now_ms)))
    replica.state = fleet.controller.replayed()

    subjects = [s for s in replica.state.domains_of_subject if s.startswith("nodes/")]
    for now_ms, wanted in remembered:
        records = await node_past.read_past_nodes(replica, subjects, now_ms, prefetch=True)
        freshness = Freshness(replica.state, "global", now_ms, historical_state=records)
        for subject in subjects:
            with contextlib.suppress(NotFound):
                assert build_full_node(records, subject, freshness) == wanted.pop(subject)
        assert not wanted


async def test_historical_list_is_filtered_ordered_and_paginated_by_historical_values(root: Controller) -> None:
    for node in ("n1", "n2", "n3"):
        await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id=node))
    spec = node_pb2.NodeSpec(tags=["lab"])
    await root.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n2", spec=spec)))
    await root.clock.advance(seconds=0.01)
    then = Timestamp()
    then.FromNanoseconds(time.time_ns())
    await root.clock.advance(seconds=0.01)
    await root.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n1", spec=spec)))
    await root.stub.DeleteNode(node_pb2.DeleteNodeRequest(name="nodes/n3"))
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n4"))

    async def listed(**fields: Any) -> node_pb2.ListNodesResponse:
        request = node_pb2.ListNodesRequest(as_of_time=then, view=node_pb2.NODE_VIEW_FULL, **fields)
        reply: node_pb2.ListNodesResponse = await root.stub.ListNodes(request)
        return reply

    first = await listed(order_by="id desc", page_size=2)
    assert [n.id for n in first.nodes] == ["n3", "n2"]
    assert first.total_size == 3
    assert first.as_of_time.ToMilliseconds() == then.ToMilliseconds()
    assert first.nodes[0].authority.master_of_record == "global-control"
    second = await listed(order_by="id desc", page_size=2, page_token=first.next_page_token)
    assert [n.id for n in second.nodes] == ["n1"]
    tagged = await listed(filter="tags:lab", read_mask={"paths": ["id"]})
    assert [(n.id, n.domain) for n in tagged.nodes] == [("n2", "")]


async def test_historical_list_that_is_too_large_or_too_old_is_rejected(
    upgraded: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    request = node_pb2.ListNodesRequest(as_of_time=Timestamp(seconds=1))
    assert not (await upgraded.stub.ListNodes(request)).nodes
    monkeypatch.setattr(node_past, "MAX_PREFETCH_BYTES", 1)
    error = await expect_rpc_error(upgraded.stub.ListNodes(request))
    assert (error.code, error.info.reason) == (grpc.StatusCode.OUT_OF_RANGE, "HISTORY_UNAVAILABLE")
    monkeypatch.setattr(node_past, "MAX_HISTORICAL_NODES", 0)
    error = await expect_rpc_error(upgraded.stub.ListNodes(request))
    assert (error.code, error.info.reason) == (grpc.StatusCode.OUT_OF_RANGE, "HISTORY_QUERY_TOO_LARGE")
    request.as_of_time.FromSeconds(int(time.time()) + 3600)
    error = await expect_rpc_error(upgraded.stub.ListNodes(request))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "as_of_time")


def _all_nodes(state: Any, now_ms: int) -> dict[str, node_pb2.Node]:
    found = {}
    for subject in list(state.domains_of_subject):
        if subject.startswith("nodes/"):
            with contextlib.suppress(NotFound):
                found[subject] = build_full_node(state, subject, Freshness(state, "global", now_ms))
    return found


async def test_update_history_starts_at_factory_delivery(root: Controller) -> None:
    spec = node_pb2.NodeSpec()
    spec.hardware.firmware_baseline, spec.hardware.qc_signature = "1.0", "ed25519:ab"
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n1", spec=spec))

    async def tell(program: str, event_type: str, **values: str) -> None:
        event = observation_pb2.LocalEvent(program=program, type=event_type, values=values)
        await write_report(root, event, LOCAL_EVENT)

    gateway = {"component": "gateway", "previous_version": "1.9"}
    await tell("souverix-node", "component_updated", version="2.0", state="SUCCEEDED", **gateway)
    await tell("souverix-node", "component_updated", version="2.1", state="ROLLED_BACK", **gateway)
    await tell("souverix-node", "component_updated", version="1.9", state="SUCCEEDED", **gateway)
    await tell("cron", "firmware_updated", version="6.6")
    await tell("souverix-node", "firmware_updated", version="1.1", previous_version="1.0")
    await write_report(root, observation_pb2.Inventory(firmware_version="1.2"), INVENTORY)
    reply = await root.stub.GetNode(node_pb2.GetNodeRequest(name=NODE))
    history = reply.node.supply_chain.update_history
    assert [(entry.component, entry.previous_version, entry.version) for entry in history] == [
        ("", "", "1.0"),
        ("gateway", "1.9", "2.0"),
        ("", "1.0", "1.1"),
        ("", "1.1", "1.2"),
    ]
    assert (history[0].signature, history[0].time) == ("", reply.node.create_time)
    assert "not verified: qc_signature" in reply.node.supply_chain.hardware_caveat
