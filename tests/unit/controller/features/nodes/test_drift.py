"""Tests drift in reads, lists, watches and summaries, and drift waivers."""

import time
from typing import Any

import grpc
import pytest
from google.protobuf.field_mask_pb2 import FieldMask
from google.protobuf.timestamp_pb2 import Timestamp

from federation.events.aspects import ACTUAL_STATE
from souverix.v1 import domain_pb2, drift_pb2, node_pb2, policy_pb2, reads_pb2
from tests.support.builders.components import app, running_app
from tests.support.clock import Clock
from tests.unit.controller.features.nodes.watch_steps import catch_up
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error

IN_SPEC = drift_pb2.DRIFT_STATE_IN_SPEC
UNKNOWN = drift_pb2.DRIFT_STATE_UNKNOWN
DRIFTING = drift_pb2.DRIFT_STATE_DRIFTING
SUMMARY = domain_pb2.DOMAIN_VIEW_SUMMARY


def soon(seconds: int = 3600) -> Timestamp:
    return Timestamp(seconds=int(time.time()) + seconds)


async def create_node(root: Controller, node_id: str, domain: str = "", version: str = "") -> None:
    request = node_pb2.CreateNodeRequest(node_id=node_id, domain=domain)
    if version:
        request.desired_state.components["app"].target_version = version
    await root.stub.CreateNode(request)


async def report(root: Controller, node_id: str, domain: str = "global", **actual: Any) -> None:
    """Writes a node's report, as the node link would."""
    config = actual.pop("config", None)
    body = node_pb2.ActualState(**actual)
    if config is not None:
        body.components[0].configuration.update(config)
    await root.replica.journal().submit(
        lambda p: p.write(domain, f"nodes/{node_id}", ACTUAL_STATE, body, principal=f"node:{node_id}")
    )


async def node(root: Controller, node_id: str, **query: Any) -> node_pb2.Node:
    reply = await root.stub.GetNode(node_pb2.GetNodeRequest(name=f"nodes/{node_id}", **query))
    found: node_pb2.Node = reply.node
    return found


async def ids(root: Controller, **query: Any) -> list[str]:
    reply = await root.stub.ListNodes(node_pb2.ListNodesRequest(**query))
    return [node.id for node in reply.nodes]


@pytest.fixture
async def root_with_drift(root: Controller) -> Controller:
    """A controller with a node in spec, one that drifts in its version, and one that never reported."""
    for node_id in ("exact", "old", "silent"):
        await create_node(root, node_id, version="1.4.7")
    await report(root, "exact", components=running_app("1.4.7"))
    await report(root, "old", components=running_app("1.3.0"))
    return root


async def test_get_returns_full_drift_details(root_with_drift: Controller) -> None:
    old = (await node(root_with_drift, "old")).drift
    assert (old.state, old.score, old.version_drifts[0].actual) == (DRIFTING, 2.0, "1.3.0")
    assert old.HasField("last_evaluated_time")
    assert old.HasField("last_sync_time")
    assert old.HasField("stale_by")
    assert (await node(root_with_drift, "exact")).drift.state == IN_SPEC
    assert (await node(root_with_drift, "silent")).drift.state == UNKNOWN
    masked = await node(root_with_drift, "old", read_mask=FieldMask(paths=["id"]))
    assert not masked.HasField("drift")
    part = await node(root_with_drift, "old", read_mask=FieldMask(paths=["drift.score"]))
    assert part.drift.score == 2.0


async def test_lists_show_counts_and_filter_by_drift(root_with_drift: Controller) -> None:
    reply = await root_with_drift.stub.ListNodes(node_pb2.ListNodesRequest(view=node_pb2.NODE_VIEW_FULL))
    shown = {node.id: node.drift for node in reply.nodes}
    assert {name: component.state for name, component in shown.items()} == {
        "exact": IN_SPEC,
        "old": DRIFTING,
        "silent": UNKNOWN,
    }
    assert shown["old"].drifting_object_count == 1
    assert not shown["old"].version_drifts
    assert await ids(root_with_drift, filter="score >= 2") == ["old"]
    assert await ids(root_with_drift, filter="score >= 2.1") == []
    assert await ids(root_with_drift, filter="drift.state != DRIFTING") == ["exact", "silent"]
    assert await ids(root_with_drift, filter="score >= 1", read_mask=FieldMask(paths=["id"])) == ["old"]


async def test_domains_are_shown_as_a_heat_map(root_with_drift: Controller) -> None:
    creation = domain_pb2.CreateDomainRequest(domain_id="region-a")
    creation.spec.parent = "global"
    await root_with_drift.stub.CreateDomain(creation)
    await create_node(root_with_drift, "far", domain="region-a", version="3.0.0")
    await report(root_with_drift, "far", domain="region-a", components=running_app("1.0.0"))

    reply = await root_with_drift.stub.ListDomains(domain_pb2.ListDomainsRequest(view=SUMMARY))

    root, region = (domain.summary.drift for domain in reply.domains)
    # One node never reported, and the node that was in spec is not connected.
    assert (root.node_count, root.drifting_node_count, root.unknown_node_count) == (4, 2, 2)
    assert (region.node_count, region.drifting_node_count) == (1, 1)
    assert root.severity == drift_pb2.DRIFT_SEVERITY_HIGH
    assert (root.score, root.highest_score) == (7.0, 5.0)


async def test_a_domain_sums_up_its_nodes_as_one_release(root_with_drift: Controller) -> None:
    request = domain_pb2.GetDomainRequest(name="domains/global", view=SUMMARY)
    domain = (await root_with_drift.stub.GetDomain(request)).domain
    assert domain.summary.drift.drifting_object_count == 1
    assert not domain.cluster_state.HasField("desired")
    assert domain.cluster_state.actual.version in ("1.4.7", "1.3.0")


async def test_waiver_can_be_created_and_revoked(root_with_drift: Controller) -> None:
    etag = (await node(root_with_drift, "old")).etag
    waived = await root_with_drift.stub.WaiveDrift(
        node_pb2.WaiveDriftRequest(
            name="nodes/old",
            field="components.app.target_version",
            reason="the new one fails on this board",
            expire_time=soon(),
            etag=etag,
            request_id="w1",
        )
    )
    assert waived.receipt.controller == "global-control"
    assert (waived.node.drift.state, waived.node.drift.waived_objects) == (IN_SPEC, 1)
    assert waived.node.drift.waived[0].version.actual == "1.3.0"
    (held,) = (await node(root_with_drift, "old")).drift_waivers
    assert (held.principal, held.accepted_value.string_value) == ("user:anonymous", "1.3.0")
    assert await ids(root_with_drift, filter="drift.state = DRIFTING") == []

    await report(root_with_drift, "old", components=running_app("1.2.0"))
    assert (await node(root_with_drift, "old")).drift.state == DRIFTING
    await report(root_with_drift, "old", components=running_app("1.3.0"))

    revoked = await root_with_drift.stub.RevokeDriftWaiver(
        node_pb2.RevokeDriftWaiverRequest(
            name="nodes/old", field="components.app.target_version", etag=waived.node.etag
        )
    )
    assert revoked.node.drift.state == DRIFTING
    assert not (await node(root_with_drift, "old")).drift_waivers


async def test_resumed_watch_reports_a_waiver_that_expired_meanwhile(root_with_drift: Controller, clock: Clock) -> None:
    async def watch(token: str) -> tuple[dict[str, int], str]:
        stream, states = root_with_drift.stub.WatchNodes(node_pb2.WatchNodesRequest(resume_token=token)), {}
        while not (reply := await stream.read()).bookmark:
            states[reply.changed.id] = reply.changed.drift.state
        stream.cancel()
        return states, reply.resume_token

    field, expire_time = "components.app.target_version", Timestamp(seconds=int(time.time()) + 5)
    await root_with_drift.stub.WaiveDrift(
        node_pb2.WaiveDriftRequest(name="nodes/old", field=field, reason="r", expire_time=expire_time)
    )
    states, token = await watch("")
    assert states["old"] == IN_SPEC

    await clock.advance(seconds=10)

    states, _ = await watch(token)
    assert states == {"old": DRIFTING}


async def test_resumed_watch_reports_a_node_that_an_expired_waiver_left_out_of_date(root: Controller) -> None:
    await create_node(root, "waiting")
    await report(root, "waiting", components=running_app("1.0"))
    spec = policy_pb2.PolicySpec(components=app("2.0"), strategy={"max_unavailable": 1})
    await root.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain="global", policy_id="app", spec=spec))
    for field in ("components.app", "policy_version"):
        await root.stub.WaiveDrift(
            node_pb2.WaiveDriftRequest(
                name="nodes/waiting", field=field, any_value=True, reason="r", expire_time=soon(20)
            )
        )
    await root.clock.advance(seconds=10)
    (before,), token = await catch_up(root)
    assert before.drift.waived_objects

    await root.clock.advance(seconds=20)

    (after,), _ = await catch_up(root, token)
    assert (after.drift.state, after.drift.waived_objects) == (drift_pb2.DRIFT_STATE_OUT_OF_DATE, 0)


async def test_waiver_supports_retries_and_validate_only(root_with_drift: Controller) -> None:
    request = node_pb2.WaiveDriftRequest(
        name="nodes/old",
        field="components.app.target_version",
        reason="r",
        expire_time=soon(),
        request_id="w1",
        validate_only=True,
    )
    checked = await root_with_drift.stub.WaiveDrift(request)
    assert checked.node.drift.state == IN_SPEC
    assert not checked.HasField("receipt")
    assert (await node(root_with_drift, "old")).drift.state == DRIFTING
    request.validate_only = False
    await root_with_drift.stub.WaiveDrift(request)
    assert (await root_with_drift.stub.WaiveDrift(request)).receipt.repeated_request


@pytest.mark.parametrize(
    ("fields", "code", "field"),
    [
        ({"field": "colour"}, grpc.StatusCode.INVALID_ARGUMENT, "field"),
        ({"field": "x" * 2000}, grpc.StatusCode.INVALID_ARGUMENT, "field"),
        ({"reason": ""}, grpc.StatusCode.INVALID_ARGUMENT, "reason"),
        ({"expire_time": None}, grpc.StatusCode.INVALID_ARGUMENT, "expire_time"),
        ({"expire_time": Timestamp(seconds=1)}, grpc.StatusCode.INVALID_ARGUMENT, "expire_time"),
        ({"expire_time": Timestamp(seconds=2**62)}, grpc.StatusCode.INVALID_ARGUMENT, "expire_time"),
        (
            {"field": "components.app.configuration.a"},
            grpc.StatusCode.FAILED_PRECONDITION,
            "components.app.configuration.a",
        ),
        ({"name": "nodes/none"}, grpc.StatusCode.NOT_FOUND, ""),
        ({"etag": "stale"}, grpc.StatusCode.ABORTED, ""),
    ],
)
async def test_invalid_waiver_is_rejected(
    root_with_drift: Controller, fields: dict[str, Any], code: grpc.StatusCode, field: str
) -> None:
    given: dict[str, Any] = {
        "name": "nodes/old",
        "field": "components.app.target_version",
        "reason": "r",
        "expire_time": soon(),
    } | fields
    error = await expect_rpc_error(root_with_drift.stub.WaiveDrift(node_pb2.WaiveDriftRequest(**given)))
    assert (error.code, error.info.metadata.get("field", "")) == (code, field)
    assert not (await node(root_with_drift, "old")).drift_waivers


async def test_missing_waiver_cannot_be_revoked(root_with_drift: Controller) -> None:
    request = node_pb2.RevokeDriftWaiverRequest(name="nodes/old", field="components.app.target_version")
    error = await expect_rpc_error(root_with_drift.stub.RevokeDriftWaiver(request))
    assert error.code == grpc.StatusCode.NOT_FOUND
    assert "waived fields: none" in error.message


async def test_a_waiver_moves_with_its_node(root_with_drift: Controller) -> None:
    creation = domain_pb2.CreateDomainRequest(domain_id="region-a")
    creation.spec.parent = "global"
    await root_with_drift.stub.CreateDomain(creation)
    await root_with_drift.stub.WaiveDrift(
        node_pb2.WaiveDriftRequest(
            name="nodes/old", field="components.app.target_version", reason="r", expire_time=soon()
        )
    )
    await root_with_drift.stub.MoveNode(node_pb2.MoveNodeRequest(name="nodes/old", domain="region-a"))
    moved = await node(root_with_drift, "old")
    assert (moved.domain, moved.drift.state) == ("region-a", IN_SPEC)


async def test_watch_reports_drift_caused_by_a_policy(root_with_drift: Controller) -> None:
    watch = root_with_drift.stub.WatchNodes(node_pb2.WatchNodesRequest(filter="drift.state = DRIFTING"), timeout=20)
    steps = aiter(watch)
    first = await anext(steps)
    assert (first.changed.id, first.changed.drift.score) == ("old", 2.0)
    assert (await anext(steps)).bookmark

    spec = policy_pb2.PolicySpec(components=app("9.0.0"), enforced=True)
    await root_with_drift.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain="global", policy_id="p", spec=spec))

    changed = [await anext(steps), await anext(steps)]
    assert {step.changed.id: step.changed.drift.score for step in changed} == {"exact": 5.0, "old": 5.0}
    watch.cancel()


async def test_watch_reports_resolved_drift(root_with_drift: Controller) -> None:
    watch = root_with_drift.stub.WatchNodes(node_pb2.WatchNodesRequest(filter="score >= 1"), timeout=20)
    steps = aiter(watch)
    assert (await anext(steps)).changed.id == "old"
    assert (await anext(steps)).bookmark
    await report(root_with_drift, "old", components=running_app("1.4.7"))
    removed = await anext(steps)
    assert removed.deleted == "nodes/old"
    assert removed.cause == reads_pb2.REMOVAL_CAUSE_NO_LONGER_MATCHES
    watch.cancel()


async def test_policy_rules_are_validated_before_the_write(root: Controller) -> None:
    wrong = policy_pb2.PolicySpec()
    wrong.drift_rules.severities["stir"] = drift_pb2.DRIFT_SEVERITY_UNSPECIFIED
    endless = policy_pb2.PolicySpec()
    endless.drift_rules.defaults.update({"a": float("inf")})
    for spec in (wrong, endless):
        request = policy_pb2.CreatePolicyRequest(domain="global", policy_id="p", spec=spec)
        error = await expect_rpc_error(root.stub.CreatePolicy(request))
        assert error.code == grpc.StatusCode.INVALID_ARGUMENT


async def test_a_resumed_watch_shows_what_a_policy_changed_meanwhile(root_with_drift: Controller) -> None:
    first = root_with_drift.stub.WatchNodes(node_pb2.WatchNodesRequest(filter="drift.state = DRIFTING"), timeout=20)
    token = ""
    async for step in first:
        if step.bookmark:
            token = step.resume_token
            break
    first.cancel()
    spec = policy_pb2.PolicySpec(components=app("9.0.0"), enforced=True)
    await root_with_drift.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain="global", policy_id="p", spec=spec))
    request = node_pb2.WatchNodesRequest(filter="drift.state = DRIFTING", resume_token=token)
    second = root_with_drift.stub.WatchNodes(request, timeout=20)
    shown = set()
    async for step in second:
        if step.bookmark:
            break
        if step.HasField("changed"):
            shown.add((step.changed.id, step.changed.drift.score))
    assert shown == {("exact", 5.0), ("old", 5.0)}
    second.cancel()
