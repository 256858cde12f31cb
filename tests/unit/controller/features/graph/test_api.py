"""Tests writes of declared edges, which belong to the nearest domain that contains both endpoints."""

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest

from souverix.v1 import authority_pb2, graph_pb2
from tests.unit.controller.features.graph.graph_steps import (
    MEDIA,
    MEMBER,
    SIGNALING,
    create_relationship,
    create_sample_fleet,
    relationship_spec,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, serve_zone
from tools.lab.waiting import DEADLINE_S


@pytest.mark.parametrize(
    ("spec", "holder"),
    [
        (relationship_spec("n1", "n2"), "zone-1"),
        (relationship_spec("n1", "n3"), "region-a"),
        (graph_pb2.RelationshipSpec(from_node="n1", to_domain="region-a", type=MEDIA), "region-a"),
        (graph_pb2.RelationshipSpec(from_domain="global", to_domain="zone-1", type=MEDIA), "global"),
    ],
)
async def test_edge_belongs_to_the_nearest_domain_containing_both_endpoints(
    root: Controller, spec: graph_pb2.RelationshipSpec, holder: str
) -> None:
    await create_sample_fleet(root)
    created = await create_relationship(root, spec)
    assert created.domain == holder
    assert created.name == f"domains/{holder}/relationships/{created.id}"
    assert created.spec == spec
    assert created.HasField("create_time")
    assert created.health.state == graph_pb2.EDGE_HEALTH_STATE_UNKNOWN or spec.from_domain
    got = await root.stub.GetRelationship(graph_pb2.GetRelationshipRequest(name=created.name))
    assert got.relationship == created


async def test_explicit_domain_must_contain_both_endpoints(root: Controller) -> None:
    await create_sample_fleet(root)
    assert (await create_relationship(root, relationship_spec("n1", "n2"), domain="global")).domain == "global"
    error = await expect_rpc_error(create_relationship(root, relationship_spec("n1", "n3"), domain="zone-1"))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "domain")
    assert "zone-2" in error.message


async def test_duplicate_edge_requires_a_different_id(root: Controller) -> None:
    await create_sample_fleet(root)
    first = await create_relationship(root, relationship_spec("n1", "n2"))
    error = await expect_rpc_error(create_relationship(root, relationship_spec("n1", "n2")))
    assert (error.code, error.info.metadata["subject"]) == (grpc.StatusCode.ALREADY_EXISTS, first.name)
    other = await create_relationship(root, relationship_spec("n1", "n2"), relationship_id="backup")
    assert other.name == "domains/zone-1/relationships/backup"
    assert (await create_relationship(root, relationship_spec("n1", "n2", MEDIA))).name != first.name


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        (graph_pb2.RelationshipSpec(to_node="n2", type=SIGNALING), "spec.from_node"),
        (graph_pb2.RelationshipSpec(from_node="n1", type=SIGNALING), "spec.to_node"),
        (graph_pb2.RelationshipSpec(from_node="n1", to_node="n2", to_domain="zone-1", type=MEDIA), "spec.to_node"),
        (relationship_spec("n1", "n2", 0), "spec.type"),
        (relationship_spec("n1", "n2", 99), "spec.type"),
        (relationship_spec("n1", "n2", graph_pb2.EDGE_TYPE_CONTAINS), "spec.type"),
        (relationship_spec("n1", "n1"), "spec"),
        (relationship_spec("n1", "N 2"), "spec.to_node"),
        (relationship_spec("n1", "n2", MEMBER), "spec.to_domain"),
        (graph_pb2.RelationshipSpec(from_node="n1", to_domain="zone-2", type=MEMBER), "spec.to_domain"),
        (relationship_spec("n1", "n2", description="x" * 5_000), "spec.description"),
        (relationship_spec("n1", "n2", tags=[""]), "spec.tags[0]"),
    ],
)
async def test_invalid_edge_error_identifies_the_field(
    root: Controller, spec: graph_pb2.RelationshipSpec, field: str
) -> None:
    await create_sample_fleet(root)
    error = await expect_rpc_error(create_relationship(root, spec))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, field)


async def test_missing_endpoint_returns_not_found(root: Controller) -> None:
    await create_sample_fleet(root)
    error = await expect_rpc_error(create_relationship(root, relationship_spec("n1", "n9")))
    assert (error.code, error.info.metadata["subject"]) == (grpc.StatusCode.NOT_FOUND, "nodes/n9")
    assert "specify the domain" in error.message


async def test_membership_edge_must_point_to_a_cluster(root: Controller) -> None:
    await create_sample_fleet(root)
    spec = graph_pb2.RelationshipSpec(from_node="n1", to_domain="cluster-x", type=MEMBER)
    created = await create_relationship(root, spec)
    assert created.domain == "region-a"
    assert not created.HasField("health")


async def test_update_preserves_endpoints_and_honors_etag_and_mask(root: Controller) -> None:
    await create_sample_fleet(root)
    old = await create_relationship(root, relationship_spec("n1", "n2", description="old", tags=["core"]))
    request = graph_pb2.UpdateRelationshipRequest(
        relationship=graph_pb2.Relationship(
            name=old.name, spec=graph_pb2.RelationshipSpec(description="new"), etag=old.etag
        )
    )
    new = (await root.stub.UpdateRelationship(request)).relationship
    assert (new.spec.description, list(new.spec.tags)) == ("new", ["core"])
    assert new.etag != old.etag
    error = await expect_rpc_error(root.stub.UpdateRelationship(request))
    assert (error.code, error.info.metadata["etag"]) == (grpc.StatusCode.ABORTED, new.etag)
    moved = graph_pb2.UpdateRelationshipRequest(
        relationship=graph_pb2.Relationship(name=old.name, spec=graph_pb2.RelationshipSpec(to_node="n3"), etag=new.etag)
    )
    error = await expect_rpc_error(root.stub.UpdateRelationship(moved))
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT
    assert "endpoints are immutable" in error.message


async def test_id_of_a_deleted_edge_can_be_reused(root: Controller) -> None:
    await create_sample_fleet(root)
    made = await create_relationship(root, relationship_spec("n1", "n2"))
    stale = graph_pb2.DeleteRelationshipRequest(name=made.name, etag="other")
    error = await expect_rpc_error(root.stub.DeleteRelationship(stale))
    assert error.code is grpc.StatusCode.ABORTED
    reply = await root.stub.DeleteRelationship(graph_pb2.DeleteRelationshipRequest(name=made.name))
    assert reply.receipt.domain == "zone-1"
    error = await expect_rpc_error(root.stub.GetRelationship(graph_pb2.GetRelationshipRequest(name=made.name)))
    assert error.code is grpc.StatusCode.NOT_FOUND
    assert (await create_relationship(root, relationship_spec("n1", "n2"))).name == made.name


async def test_retry_is_idempotent_and_validate_only_writes_nothing(root: Controller) -> None:
    await create_sample_fleet(root)
    before = root.replica.state.next_offset
    shown = await create_relationship(root, relationship_spec("n1", "n2"), validate_only=True)
    assert shown.domain == "zone-1"
    assert root.replica.state.next_offset == before
    request = graph_pb2.CreateRelationshipRequest(spec=relationship_spec("n1", "n2"), request_id="q-1")
    first = await root.stub.CreateRelationship(request)
    again = await root.stub.CreateRelationship(request)
    assert again.receipt.repeated_request
    assert first.relationship == again.relationship


async def test_every_write_is_audited(root: Controller) -> None:
    await create_sample_fleet(root)
    made = await create_relationship(root, relationship_spec("n1", "n2"))
    await root.stub.DeleteRelationship(graph_pb2.DeleteRelationshipRequest(name=made.name))
    actions = [
        item.write.body().action for item in root.replica.state.audits if item.write.body().resource == made.name
    ]
    assert actions == ["souverix.v1.GraphService/CreateRelationship", "souverix.v1.GraphService/DeleteRelationship"]


async def names(controller: Controller, **fields: Any) -> list[str]:
    request = graph_pb2.ListRelationshipsRequest(**fields)
    found = (await controller.stub.ListRelationships(request)).relationships
    return [relationship.id for relationship in found]


async def test_lists_are_filtered_by_domain_vertex_type_and_tag_and_paged(root: Controller) -> None:
    await create_sample_fleet(root)
    await create_relationship(root, relationship_spec("n1", "n2", tags=["a", "b"]), relationship_id="one")
    await create_relationship(root, relationship_spec("n2", "n1", MEDIA), relationship_id="two")
    await create_relationship(root, relationship_spec("n3", "n1", MEDIA, tags=["b"]), relationship_id="three")
    assert await names(root) == ["three", "one", "two"]
    assert await names(root, domain="zone-1") == ["one", "two"]
    assert await names(root, domain="region-a") == ["three"]
    assert await names(root, domain="region-a", include_subtree=True) == ["three", "one", "two"]
    assert await names(root, vertex="nodes/n3") == ["three"]
    assert await names(root, vertex="nodes/n2", domain="zone-1", types=[MEDIA]) == ["two"]
    assert await names(root, tags=["b"]) == ["three", "one"]
    assert await names(root, tags=["a", "b"]) == ["one"]
    paged, token = [], ""
    while True:
        request = graph_pb2.ListRelationshipsRequest(page_size=2, page_token=token)
        reply = await root.stub.ListRelationships(request)
        paged += [relationship.id for relationship in reply.relationships]
        token = reply.next_page_token
        if not token:
            break
    assert paged == ["three", "one", "two"]
    error = await expect_rpc_error(
        root.stub.ListRelationships(graph_pb2.ListRelationshipsRequest(vertex="controllers/x"))
    )
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "vertex")
    await root.stub.DeleteRelationship(graph_pb2.DeleteRelationshipRequest(name="domains/zone-1/relationships/two"))
    assert await names(root, vertex="nodes/n2") == ["one"]


async def test_watch_sends_current_edges_then_changes_and_deletions(root: Controller) -> None:
    await create_sample_fleet(root)
    await create_relationship(root, relationship_spec("n1", "n2"), relationship_id="one")
    async with asyncio.timeout(DEADLINE_S):
        stream = root.stub.WatchRelationships(graph_pb2.WatchRelationshipsRequest(domain="zone-1", types=[SIGNALING]))
        replies = aiter(stream)
        assert (await anext(replies)).changed.id == "one"
        assert (await anext(replies)).bookmark
        await create_relationship(root, relationship_spec("n2", "n1", MEDIA), relationship_id="two")
        await create_relationship(root, relationship_spec("n2", "n1"), relationship_id="three")
        assert (await anext(replies)).changed.id == "three"
        await root.stub.DeleteRelationship(graph_pb2.DeleteRelationshipRequest(name="domains/zone-1/relationships/one"))
        gone = await anext(replies)
        assert gone.deleted == "domains/zone-1/relationships/one"
        stream.cancel()
        resumed = aiter(
            root.stub.WatchRelationships(
                graph_pb2.WatchRelationshipsRequest(domain="zone-1", types=[SIGNALING], resume_token=gone.resume_token)
            )
        )
        assert (await anext(resumed)).deleted == gone.deleted
        assert (await anext(resumed)).bookmark


async def test_write_is_forwarded_to_the_master_of_record(tmp_path: Path) -> None:
    autonomy = authority_pb2.Autonomy()
    async with serve_zone(tmp_path, autonomy, master="global-control") as (zone, _):
        zone.scripted.up.add("global-control")
        answer = graph_pb2.CreateRelationshipResponse(
            relationship=graph_pb2.Relationship(name="domains/edge-a1/relationships/x")
        )
        zone.scripted.answer = answer.SerializeToString()
        spec = graph_pb2.RelationshipSpec(from_node="a", to_node="b", type=SIGNALING)
        request = graph_pb2.CreateRelationshipRequest(
            domain="edge-a1", relationship_id="x", spec=spec, request_id="q-1"
        )
        reply = await zone.stub.CreateRelationship(request)
        assert reply == answer
        ((controller, method, sent),) = zone.scripted.asked
        assert controller == "global-control"
        assert method == "/souverix.v1.GraphService/CreateRelationship"
        assert graph_pb2.CreateRelationshipRequest.FromString(sent) == request


async def test_write_is_rejected_without_a_link_or_autonomy(tmp_path: Path) -> None:
    autonomy = authority_pb2.Autonomy()
    async with serve_zone(tmp_path, autonomy, master="global-control") as (zone, _):
        spec = graph_pb2.RelationshipSpec(from_node="a", to_node="b", type=SIGNALING)
        error = await expect_rpc_error(create_relationship(zone, spec, domain="edge-a1"))
        assert error.info.reason == "NOT_MASTER_OF_RECORD"
