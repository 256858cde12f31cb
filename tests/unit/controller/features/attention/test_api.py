"""Tests AttentionService: raising, ordering, marking, watching and resolving items."""

import asyncio
import time
from datetime import timedelta
from typing import Any

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration

from controller.features.attention.checks.connectivity import NODE_DISCONNECTED
from controller.features.attention.items import format_summary_title
from controller.features.attention.queue import AttentionQueue, QueueItem
from controller.fleet.attention.rules import Severity
from controller.fleet.skew.builds import record_joined_build
from controller.fleet.state_view import timestamp
from controller.pki.signing import Ed25519Signer
from controller.rpc.paging import encode_token, query_digest
from controller.scheduling.steady_clock import utc_now
from controller.sync.peer_view import PeerView
from federation.events.aspects import ATTENTION_MARK, PEER_LINK
from federation.events.identifiers import Key
from federation.sync.lag import SyncDebt
from federation.sync.phases import SyncPhase
from federation.sync.settings import PeerRole
from federation.writes.domains import DomainDeclaration, declare_domain
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import attention_pb2, audit_pb2, authority_pb2, domain_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app, running_app
from tests.support.fakes.memory_controller import ROOT, MemoryController
from tests.unit.controller.features.attention.attention_steps import (
    DISCONNECTED,
    LIVE,
    acknowledge_request,
    create_nodes,
    list_items,
    mark_request,
    wait_for_items,
    write_link_state,
    write_node_record,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import DEADLINE_S

ALICE = (("souverix-principal", "user:alice"),)
OPEN = attention_pb2.ATTENTION_STATE_OPEN
SNOOZED = attention_pb2.ATTENTION_STATE_SNOOZED


async def the_item(root: Controller) -> attention_pb2.AttentionItem:
    (item,) = await wait_for_items(root, lambda found: len(found) == 1)
    return item


def forge_page_token(place: str) -> str:
    """Returns a well-formed page token for a position at which no page ends."""
    return encode_token(query_digest(attention_pb2.ListAttentionItemsRequest()), place)


async def test_disconnected_node_has_an_item_until_it_reconnects(root: Controller) -> None:
    await create_nodes(root, "n1")
    await write_link_state(root, "n1", DISCONNECTED)
    item = await the_item(root)
    assert (item.kind, item.resource) == (attention_pb2.ATTENTION_KIND_NODE_DISCONNECTED, "nodes/n1")
    assert (item.domain, item.severity) == (ROOT, attention_pb2.ATTENTION_SEVERITY_HIGH)
    assert item.state == attention_pb2.ATTENTION_STATE_OPEN
    assert item.title == "n1 is disconnected"
    assert "agent_stopped" in item.cause
    assert item.next_step == "souverixctl get events n1 --kind connectivity"
    parts = item.score_parts
    assert item.score == pytest.approx(parts.kind * parts.severity * parts.age)
    assert (await root.stub.GetAttentionItem(attention_pb2.GetAttentionItemRequest(name=item.name))).item.id == item.id
    await write_link_state(root, "n1", LIVE)
    assert await list_items(root) == []
    error = await expect_rpc_error(root.stub.GetAttentionItem(attention_pb2.GetAttentionItemRequest(name=item.name)))
    assert error.code is grpc.StatusCode.NOT_FOUND


async def test_drift_and_health_items_follow_the_node_records(root: Controller) -> None:
    await create_nodes(root, "n1")
    desired = node_pb2.DesiredState(components=app("2.0.0"))
    await root.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n1", desired_state=desired)))
    actual = node_pb2.ActualState(components=running_app("1.0.0"))
    actual.runtime.health = node_pb2.RUNTIME_HEALTH_FAILED
    actual.runtime.health_reason = "disk is full"
    await write_node_record(root, "n1", "actual_state", actual)
    unhealthy, drift = await list_items(root)
    assert unhealthy.cause == "health FAILED: disk is full"
    assert drift.kind == attention_pb2.ATTENTION_KIND_NODE_DRIFT
    assert "target_version" in drift.cause
    assert unhealthy.score > drift.score > 0
    healed = node_pb2.ActualState(components=running_app("2.0.0"))
    await write_node_record(root, "n1", "actual_state", healed)
    assert await list_items(root) == []


async def test_lists_are_filtered_paginated_and_ordered_by_score(root: Controller) -> None:
    request = domain_pb2.CreateDomainRequest(domain_id="edge-a1")
    request.spec.parent = ROOT
    await root.stub.CreateDomain(request)
    await create_nodes(root, "n1", "n2", "n3")
    await create_nodes(root, "z1", domain="edge-a1")
    for number, node in enumerate(("n1", "n2", "n3"), 1):
        await write_link_state(root, node, DISCONNECTED, ago_s=number * 3600)
    await write_link_state(root, "z1", DISCONNECTED, "edge-a1")
    found = await wait_for_items(root, lambda found: len(found) == 4)
    assert [record.resource for record in found] == ["nodes/n3", "nodes/n2", "nodes/n1", "nodes/z1"]
    first = await root.stub.ListAttentionItems(attention_pb2.ListAttentionItemsRequest(page_size=3))
    assert [item.resource for item in first.items] == ["nodes/n3", "nodes/n2", "nodes/n1"]
    second = attention_pb2.ListAttentionItemsRequest(page_size=3, page_token=first.next_page_token)
    rest = await root.stub.ListAttentionItems(second)
    assert [item.resource for item in rest.items] == ["nodes/z1"]
    assert not rest.next_page_token
    assert [e.resource for e in await list_items(root, domain="edge-a1")] == ["nodes/z1"]
    assert len(await list_items(root, domain=ROOT)) == 3
    assert len(await list_items(root, domain=ROOT, include_subtree=True)) == 4
    assert await list_items(root, kinds=[attention_pb2.ATTENTION_KIND_NODE_DRIFT]) == []
    assert await list_items(root, min_score=found[0].score * 2) == []
    assert await list_items(root, states=[attention_pb2.ATTENTION_STATE_SNOOZED]) == []


async def test_long_list_omits_no_items(root: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    many = [
        QueueItem(NODE_DISCONNECTED, ROOT, f"nodes/n{n}", Severity.HIGH, 0, "", "", id=f"{n:016}") for n in range(1001)
    ]
    monkeypatch.setattr(AttentionQueue, "items", lambda _: iter(many))
    request = attention_pb2.ListAttentionItemsRequest(page_size=1000)
    first = await root.stub.ListAttentionItems(request)
    rest = await list_items(root, page_token=first.next_page_token)
    assert [item.id for item in (*first.items, *rest)] == [item.id for item in many]
    assert first.total_size == len(many)


@pytest.mark.parametrize(
    ("nodes", "title"),
    [
        (range(8000), "8,000 nodes in 400 domains are disconnected"),
        ([1, 1, 2], "2 nodes in 3 domains are disconnected"),
        ([1, 1], "Top (and 1 similar)"),
        ([1], "Top"),
    ],
)
def test_summary_title_counts_each_node_once(nodes: list[int], title: str) -> None:
    members = [
        QueueItem(
            NODE_DISCONNECTED, f"z{index % 400}", f"nodes/n{node}", Severity.HIGH, 0, "", "", id=str(index), title="Top"
        )
        for index, node in enumerate(nodes)
    ]
    assert format_summary_title(members) == title


async def test_nodes_with_the_same_cause_are_grouped_into_one_item(root: Controller) -> None:
    nodes = [f"n{number:02}" for number in range(25)]
    await create_nodes(root, *nodes)
    for number, node in enumerate(nodes):
        await write_link_state(root, node, DISCONNECTED, ago_s=100 + number)
    (group,) = await wait_for_items(root, lambda found: [e.node_count for e in found] == [25])
    assert group.resource == f"domains/{ROOT}"
    assert "25 nodes in global are disconnected" in group.cause
    assert group.title == "25 nodes in global are disconnected"
    assert list(group.examples) == [f"nodes/n{number:02}" for number in range(24, 19, -1)]
    for node in nodes[:10]:
        await write_link_state(root, node, LIVE)
    found = await wait_for_items(root, lambda found: len(found) == 15)
    assert {item.node_count for item in found} == {1}
    assert all(item.cause.startswith("disconnected") for item in found)


async def test_an_item_is_acknowledged_reopened_and_snoozed(root: Controller) -> None:
    await create_nodes(root, "n1")
    await write_link_state(root, "n1", DISCONNECTED)
    item = await the_item(root)
    reply = await root.stub.MarkAttentionItem(acknowledge_request(item), metadata=ALICE)
    assert reply.receipt.controller == "global-control"
    assert reply.item.state == attention_pb2.ATTENTION_STATE_ACKNOWLEDGED
    assert (reply.item.mark.reason, reply.item.mark_principal) == ("on it", "user:alice")
    assert reply.item.HasField("mark_time")
    assert await list_items(root) == []
    (held,) = await list_items(root, states=[attention_pb2.ATTENTION_STATE_ACKNOWLEDGED])
    assert held.etag == reply.item.etag != item.etag
    reopened = await root.stub.MarkAttentionItem(mark_request(item.name, state=OPEN))
    assert reopened.item.state == attention_pb2.ATTENTION_STATE_OPEN
    assert not reopened.item.HasField("mark")
    error = await expect_rpc_error(root.stub.MarkAttentionItem(mark_request(item.name, state=OPEN)))
    assert (error.code, error.info.reason) == (grpc.StatusCode.FAILED_PRECONDITION, "FAILED_PRECONDITION")
    request = mark_request(item.name, state=SNOOZED, reason="parts come today", snooze=Duration(nanos=400_000_000))
    snoozed = await root.stub.MarkAttentionItem(request)
    assert snoozed.item.state == attention_pb2.ATTENTION_STATE_SNOOZED
    assert snoozed.item.mark.HasField("snooze_until")
    (again,) = await wait_for_items(root, lambda found: len(found) == 1)
    assert again.state == attention_pb2.ATTENTION_STATE_OPEN


async def test_mark_does_not_apply_to_the_next_occurrence(root: Controller) -> None:
    await create_nodes(root, "n1")
    await write_link_state(root, "n1", DISCONNECTED)
    item = await the_item(root)
    await root.stub.MarkAttentionItem(acknowledge_request(item))
    await write_link_state(root, "n1", LIVE, ago_s=30)
    await write_link_state(root, "n1", DISCONNECTED, ago_s=10)
    (new,) = await list_items(root)
    assert new.id == item.id
    assert not new.HasField("mark")


async def test_mark_is_withdrawn_when_its_item_is_resolved(root: Controller) -> None:
    """A node's policy may predate the first occurrence, so its time alone cannot distinguish occurrences."""
    await create_nodes(root, "n1")
    desired = node_pb2.DesiredState(components=app("2.0.0"))
    await root.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n1", desired_state=desired)))
    await write_node_record(root, "n1", "actual_state", node_pb2.ActualState(components=running_app("1.0.0")))
    item = await the_item(root)
    await root.stub.MarkAttentionItem(acknowledge_request(item))
    await write_node_record(root, "n1", "actual_state", node_pb2.ActualState(components=running_app("2.0.0")))
    key = Key(ROOT, item.name, ATTENTION_MARK)

    def taken_back() -> bool:
        winner = root.replica.state.winner(key)
        return winner is not None and winner.body().state == attention_pb2.ATTENTION_STATE_OPEN

    await wait_for_items(root, lambda _: taken_back())
    await write_node_record(root, "n1", "actual_state", node_pb2.ActualState(components=running_app("1.0.0")))
    assert (await the_item(root)).id == item.id


async def test_marks_are_checked_like_other_writes(root: Controller) -> None:
    await create_nodes(root, "n1")
    await write_link_state(root, "n1", DISCONNECTED)
    item = await the_item(root)
    stale = acknowledge_request(item, etag="stale")
    error = await expect_rpc_error(root.stub.MarkAttentionItem(stale))
    assert error.code is grpc.StatusCode.ABORTED
    tried = await root.stub.MarkAttentionItem(acknowledge_request(item, validate_only=True))
    assert tried.item.state == attention_pb2.ATTENTION_STATE_ACKNOWLEDGED
    assert not tried.HasField("receipt")
    assert len(await list_items(root)) == 1
    await root.stub.MarkAttentionItem(acknowledge_request(item, request_id="r1"))
    again = await root.stub.MarkAttentionItem(acknowledge_request(item, request_id="r1"))
    assert again.receipt.repeated_request
    audited = [entry.write.body() for entry in root.replica.state.audits]
    made = [r for r in audited if r.outcome == audit_pb2.AUDIT_OUTCOME_ALLOWED]
    assert (made[-1].action, made[-1].resource) == (
        "souverix.v1.AttentionService/MarkAttentionItem",
        f"domains/{ROOT}/{item.name}",
    )


@pytest.mark.parametrize(
    ("request_", "field"),
    [
        (mark_request(), "reason"),
        (mark_request("nodes/n1", reason="r" * 2000), "name"),
        (mark_request(state=0, reason="r"), "state"),
        (mark_request(reason="r", snooze=Duration(seconds=1)), "snooze"),
        (mark_request(state=SNOOZED, reason="r"), "snooze"),
        (mark_request(state=SNOOZED, reason="r", snooze=Duration(seconds=10**8)), "snooze"),
        (mark_request("", state=OPEN), "name"),
        (attention_pb2.GetAttentionItemRequest(name="nodes/n1"), "name"),
        (attention_pb2.ListAttentionItemsRequest(kinds=[99]), "kinds"),
        (attention_pb2.ListAttentionItemsRequest(states=[0]), "states"),
        (attention_pb2.ListAttentionItemsRequest(min_score=-1), "min_score"),
        (attention_pb2.ListAttentionItemsRequest(domain="NO"), "domain"),
        (attention_pb2.ListAttentionItemsRequest(page_token="x"), "page_token"),
        (attention_pb2.ListAttentionItemsRequest(page_token=forge_page_token("9" * 30 + " 1 x")), "page_token"),
        (attention_pb2.ListAttentionItemsRequest(page_token=forge_page_token("1")), "page_token"),
    ],
)
async def test_invalid_input_error_identifies_the_field(root: Controller, request_: Any, field: str) -> None:
    method = type(request_).__name__.removesuffix("Request")
    error = await expect_rpc_error(getattr(root.stub, method)(request_))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, field)


async def test_quarantine_and_maintenance_raise_and_suppress_items(root: Controller) -> None:
    await create_nodes(root, "n1")
    for transition in ("ENROLL", "ACTIVATE"):
        await root.stub.TransitionNode(
            node_pb2.TransitionNodeRequest(name="nodes/n1", transition=f"LIFECYCLE_TRANSITION_{transition}")
        )
    await write_link_state(root, "n1", DISCONNECTED)
    assert len(await list_items(root)) == 1
    request = node_pb2.TransitionNodeRequest(name="nodes/n1", transition="LIFECYCLE_TRANSITION_ENTER_MAINTENANCE")
    request.expire_time.FromMilliseconds(time.time_ns() // 1_000_000 + 3_600_000)
    await root.stub.TransitionNode(request)
    assert await list_items(root) == []
    await root.stub.TransitionNode(
        node_pb2.TransitionNodeRequest(
            name="nodes/n1",
            transition="LIFECYCLE_TRANSITION_QUARANTINE",
            reason="firmware differs",
            exit_condition="firmware 2.1.3",
        )
    )
    kinds = {item.kind: item.cause for item in await list_items(root)}
    assert "firmware differs" in kinds[attention_pb2.ATTENTION_KIND_NODE_QUARANTINED]
    assert "firmware 2.1.3" in kinds[attention_pb2.ATTENTION_KIND_NODE_QUARANTINED]


async def test_unreachable_controller_raises_an_item_at_its_peer(root: Controller) -> None:
    zone = MemoryController("edge-a1-control", "edge-a1", Ed25519Signer.generate())
    declaration = DomainDeclaration(
        "edge-a1", domain_pb2.DomainSpec(parent=ROOT), "global-control",
        authority_pb2.AUTHORITY_LEVEL_LOCAL, zone.name, zone.signer.public_key,
    )  # fmt: skip

    def declare(proposal: Proposal) -> None:
        declare_domain(
            lambda d, s, a, body: proposal.write(d, s, a, body, principal="user:test"),
            declaration,
            (1,),
            proposal.wall_ms,
        )
        record_joined_build(proposal, "edge-a1", root.replica.build, principal="user:test")

    await root.replica.journal().submit(declare)
    await create_nodes(root, "z1", domain="edge-a1")
    now = timestamp(time.time_ns() // 1_000_000)
    down = records_pb2.PeerLink(
        state=records_pb2.PEER_LINK_STATE_DOWN, reason="connection_lost", last_heard_time=now, time=now
    )
    key = Key("edge-a1", "controllers/edge-a1-control", PEER_LINK)
    await root.replica.journal().submit(lambda p: p.write(*key, down, principal="controller:x"))
    (item,) = await list_items(root)
    assert item.kind == attention_pb2.ATTENTION_KIND_CONTROLLER_DISCONNECTED
    assert (item.domain, item.resource, item.node_count) == (ROOT, key.subject, 1)
    up = records_pb2.PeerLink(state=records_pb2.PEER_LINK_STATE_UP, time=now)
    await root.replica.journal().submit(lambda p: p.write(*key, up, principal="controller:x"))
    assert await list_items(root) == []


async def test_lagging_connected_controller_raises_an_item(root: Controller) -> None:
    debt = SyncDebt(60_000, 50_000, {"message": 50_000}, 0.0, None)
    view = PeerView(
        "edge-a1-control", "edge-a1", PeerRole.CHILD, SyncPhase.SYNCING, "", None, debt, 30_000,
        "", None, None,
    )  # fmt: skip
    root.scripted.views.append(view)
    debt_item, clock = await wait_for_items(root, lambda found: len(found) == 2)
    assert {debt_item.kind, clock.kind} == {
        attention_pb2.ATTENTION_KIND_CONTROLLER_SYNC_DEBT,
        attention_pb2.ATTENTION_KIND_CONTROLLER_CLOCK_SKEW,
    }
    root.scripted.views.clear()
    await wait_for_items(root, lambda found: not found)


async def test_watch_sends_current_items_then_changes_and_can_resume(root: Controller) -> None:
    await create_nodes(root, "n1", "n2")
    await write_link_state(root, "n1", DISCONNECTED)
    await the_item(root)
    stream = root.stub.WatchAttentionItems(attention_pb2.WatchAttentionItemsRequest())

    async def next_of(stream: Any) -> Any:
        return await asyncio.wait_for(stream.read(), DEADLINE_S)

    assert (await next_of(stream)).changed.resource == "nodes/n1"
    bookmark = await next_of(stream)
    assert bookmark.bookmark
    await write_link_state(root, "n2", DISCONNECTED)
    changed = await next_of(stream)
    assert changed.changed.resource == "nodes/n2"
    await write_link_state(root, "n2", LIVE)
    removed = await next_of(stream)
    assert removed.deleted == changed.changed.name
    await root.stub.MarkAttentionItem(acknowledge_request((await list_items(root))[0]))
    marked = await next_of(stream)
    assert marked.deleted
    stream.cancel()
    resumed = root.stub.WatchAttentionItems(
        attention_pb2.WatchAttentionItemsRequest(resume_token=bookmark.resume_token)
    )
    assert (await next_of(resumed)).deleted == changed.changed.name
    assert (await next_of(resumed)).bookmark
    resumed.cancel()
    other = root.stub.WatchAttentionItems(
        attention_pb2.WatchAttentionItemsRequest(min_score=1, resume_token=bookmark.resume_token)
    )
    error = await expect_rpc_error(next_of(other))
    assert (error.code, error.info.reason) == (grpc.StatusCode.OUT_OF_RANGE, "RESUME_TOKEN_EXPIRED")


async def test_measured_date_that_exceeds_its_limit_raises_an_item_without_a_new_report(root: Controller) -> None:
    await create_nodes(root, "n1")
    limit = policy_pb2.ValueLimit(value="gateway.certificate_end")
    limit.min_time_left.seconds = 3600
    spec = policy_pb2.PolicySpec(value_limits=[limit])
    await root.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="gateways", spec=spec))
    outside_from = utc_now() + timedelta(seconds=1)
    end = outside_from + timedelta(hours=1)
    component = node_pb2.ComponentState(name="gateway", values={"certificate_end": end.isoformat()})
    await write_node_record(root, "n1", "actual_state", node_pb2.ActualState(components=[component]))
    item = await the_item(root)
    assert utc_now() >= outside_from
    assert item.kind == attention_pb2.ATTENTION_KIND_NODE_DRIFT
    assert "policy global/gateways requires at least 1h in the future" in item.cause
