import asyncio
from datetime import timedelta
from pathlib import Path

import grpc
import pytest
from google.protobuf.field_mask_pb2 import FieldMask

from federation.writes.domains import full_autonomy
from souverix.v1 import authority_pb2, data_policy_pb2, domain_pb2, node_pb2
from tests.support.clock import Clock
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, serve_zone
from tools.lab.waiting import DEADLINE_S

SUMMARY = domain_pb2.DOMAIN_VIEW_SUMMARY


async def create(root: Controller, domain: str, parent: str = "global", **fields: object) -> domain_pb2.Domain:
    spec = domain_pb2.DomainSpec(parent=parent, **fields)
    request = domain_pb2.CreateDomainRequest(domain_id=domain, spec=spec)
    created: domain_pb2.Domain = (await root.stub.CreateDomain(request)).domain
    return created


async def test_created_domain_inherits_the_master_of_record_of_its_parent(root: Controller) -> None:
    request = domain_pb2.CreateDomainRequest(
        domain_id="region-a", spec=domain_pb2.DomainSpec(parent="global", kind=domain_pb2.DOMAIN_KIND_REGION)
    )

    reply = await root.stub.CreateDomain(request)

    assert list(reply.domain.path) == ["global", "region-a"]
    assert reply.domain.authority.record.master_of_record == "global-control"
    assert reply.domain.authority.record.level == authority_pb2.AUTHORITY_LEVEL_REGIONAL
    assert list(reply.domain.authority.term_path) == [1, 1]
    assert reply.domain.HasField("create_time")
    assert reply.receipt.domain == "region-a"


async def test_domain_id_is_never_reused(root: Controller) -> None:
    await create(root, "region-a")
    await root.stub.DeleteDomain(domain_pb2.DeleteDomainRequest(name="domains/region-a"))

    spec = domain_pb2.DomainSpec(parent="global")
    error = await expect_rpc_error(
        root.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id="region-a", spec=spec))
    )

    assert error.code is grpc.StatusCode.ALREADY_EXISTS


async def test_domain_requires_an_existing_parent(root: Controller) -> None:
    for parent, wanted in (("", grpc.StatusCode.INVALID_ARGUMENT), ("nowhere", grpc.StatusCode.FAILED_PRECONDITION)):
        spec = domain_pb2.DomainSpec(parent=parent)
        error = await expect_rpc_error(
            root.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id="d1", spec=spec))
        )
        assert error.code is wanted


async def test_validate_only_returns_the_domain_without_writing_it(root: Controller) -> None:
    reply = await root.stub.CreateDomain(
        domain_pb2.CreateDomainRequest(
            domain_id="d1", spec=domain_pb2.DomainSpec(parent="global", tags=["x"]), validate_only=True
        )
    )

    assert reply.domain.spec.tags == ["x"]
    assert reply.domain.parent == "global"
    error = await expect_rpc_error(root.stub.GetDomain(domain_pb2.GetDomainRequest(name="domains/d1")))
    assert error.code is grpc.StatusCode.NOT_FOUND


async def test_parent_of_a_domain_cannot_be_changed(root: Controller) -> None:
    await create(root, "a")
    await create(root, "b")

    error = await expect_rpc_error(
        root.stub.UpdateDomain(
            domain_pb2.UpdateDomainRequest(
                domain=domain_pb2.Domain(name="domains/b", spec=domain_pb2.DomainSpec(parent="a"))
            )
        )
    )

    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "spec.parent")


async def test_update_replaces_all_but_the_parent_and_the_conflict_strategy(root: Controller) -> None:
    created = await create(root, "a", display_name="A", tags=["x"])

    reply = await root.stub.UpdateDomain(
        domain_pb2.UpdateDomainRequest(
            domain=domain_pb2.Domain(name="domains/a", spec=domain_pb2.DomainSpec(display_name="B"), etag=created.etag),
            update_mask=FieldMask(paths=["spec"]),
        )
    )

    assert reply.domain.spec == domain_pb2.DomainSpec(
        parent="global", display_name="B", conflict_strategy="CONFLICT_STRATEGY_LAST_WRITE_WINS"
    )
    assert reply.domain.etag != created.etag


async def test_node_rules_are_inherited_unless_overridden(root: Controller) -> None:
    correct = domain_pb2.DRIFT_CORRECTION_CORRECT
    failed = domain_pb2.QuarantineRules(failed_after=timedelta(hours=1))
    region = await create(root, "region")
    assert region.effective_drift_correction == domain_pb2.DRIFT_CORRECTION_REPORT
    assert not region.HasField("effective_quarantine")
    await create(root, "zone", "region")
    await create(root, "apart", "region")

    never = domain_pb2.QuarantineRules(drift_score=0)
    own = domain_pb2.Domain(name="domains/apart", spec=domain_pb2.DomainSpec(quarantine=never))
    mask = FieldMask(paths=["spec.quarantine.drift_score"])
    await root.stub.UpdateDomain(domain_pb2.UpdateDomainRequest(domain=own, update_mask=mask))
    spec = domain_pb2.DomainSpec(drift_correction=correct, quarantine=failed)
    changed = domain_pb2.Domain(name="domains/region", spec=spec)
    await root.stub.UpdateDomain(domain_pb2.UpdateDomainRequest(domain=changed))

    listed = await root.stub.ListDomains(domain_pb2.ListDomainsRequest(domain="region"))
    shown = {d.id: (d.effective_drift_correction, d.effective_quarantine) for d in listed.domains}
    assert shown == {"region": (correct, failed), "zone": (correct, failed), "apart": (correct, never)}


@pytest.mark.parametrize(
    ("field", "spec"),
    [
        ("spec.quarantine.failed_after", domain_pb2.DomainSpec(quarantine={"failed_after": timedelta(days=31)})),
        (
            "spec.quarantine.drift_after",
            domain_pb2.DomainSpec(quarantine={"drift_score": 5, "drift_after": timedelta()}),
        ),
        ("spec.constraints.maintenance_window", domain_pb2.DomainSpec(constraints={"maintenance_window": "at night"})),
        ("spec.freezes[0].reason", domain_pb2.DomainSpec(freezes=[{"end_time": {"seconds": 1}}])),
        ("spec.freezes[0].end_time", domain_pb2.DomainSpec(freezes=[{"reason": "holidays"}])),
        ("spec.child_limits[0].domain", domain_pb2.DomainSpec(child_limits=[{"domain": "A 1"}])),
        (
            "spec.child_limits[1].domain",
            domain_pb2.DomainSpec(child_limits=[{"events_per_day": 1}, {"events_per_day": 2}]),
        ),
    ],
)
async def test_domain_rules_are_validated(root: Controller, field: str, spec: domain_pb2.DomainSpec) -> None:
    changed = domain_pb2.Domain(name="domains/global", spec=spec)
    request = domain_pb2.UpdateDomainRequest(domain=changed)
    error = await expect_rpc_error(root.stub.UpdateDomain(request))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, field)


async def test_only_a_child_can_be_limited(root: Controller) -> None:
    await create(root, "a")
    await create(root, "a1", parent="a")

    def limit(child: str) -> domain_pb2.UpdateDomainRequest:
        spec = domain_pb2.DomainSpec(child_limits=[{"domain": child, "events_per_day": 1}])
        return domain_pb2.UpdateDomainRequest(domain={"name": "domains/global", "spec": spec})

    for child in ("a", ""):
        await root.stub.UpdateDomain(limit(child))
    for other in ("typo", "a1"):
        error = await expect_rpc_error(root.stub.UpdateDomain(limit(other)))
        assert error.info.metadata["field"] == "spec.child_limits[0].domain"


async def test_domain_without_its_own_controller_cannot_restrict_data(root: Controller) -> None:
    await create(root, "a")
    spec = domain_pb2.DomainSpec(restricted_data=[data_policy_pb2.DATA_KIND_BLOBS])
    for domain, expected in [("a", grpc.StatusCode.INVALID_ARGUMENT), ("global", None)]:
        changed = domain_pb2.Domain(name=f"domains/{domain}", spec=spec)
        call = root.stub.UpdateDomain(domain_pb2.UpdateDomainRequest(domain=changed))
        if expected is None:
            assert (await call).domain.spec.restricted_data == spec.restricted_data
        else:
            error = await expect_rpc_error(call)
            assert (error.code, error.info.metadata["field"]) == (expected, "spec.restricted_data")


async def test_nonempty_domain_cannot_be_deleted(root: Controller) -> None:
    await create(root, "a")
    await create(root, "b", "a")
    delete_a = domain_pb2.DeleteDomainRequest(name="domains/a")

    error = await expect_rpc_error(root.stub.DeleteDomain(delete_a))
    assert (error.code, error.info.metadata["child"]) == (grpc.StatusCode.FAILED_PRECONDITION, "b")

    await root.stub.DeleteDomain(domain_pb2.DeleteDomainRequest(name="domains/b"))
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n1", domain="a"))
    error = await expect_rpc_error(root.stub.DeleteDomain(delete_a))
    assert error.code is grpc.StatusCode.FAILED_PRECONDITION
    assert "nodes" in error.message

    await root.stub.DeleteNode(node_pb2.DeleteNodeRequest(name="nodes/n1"))
    await root.stub.DeleteDomain(delete_a)
    listed = await root.stub.ListDomains(domain_pb2.ListDomainsRequest(include_subtree=True))
    assert [d.id for d in listed.domains] == ["global"]


async def test_root_cannot_be_deleted(root: Controller) -> None:
    error = await expect_rpc_error(root.stub.DeleteDomain(domain_pb2.DeleteDomainRequest(name="domains/global")))

    assert error.code is grpc.StatusCode.FAILED_PRECONDITION


async def test_list_is_paginated_with_parents_before_children(root: Controller) -> None:
    await create(root, "region-b")
    await create(root, "region-a")
    await create(root, "edge-z", "region-a")
    request = domain_pb2.ListDomainsRequest(include_subtree=True, page_size=2)

    first = await root.stub.ListDomains(request)
    request.page_token = first.next_page_token
    second = await root.stub.ListDomains(request)

    assert [d.id for d in first.domains] == ["global", "region-a"]
    assert [d.id for d in second.domains] == ["edge-z", "region-b"]
    assert second.next_page_token == ""


async def test_counts_include_the_subtree(root: Controller) -> None:
    await create(root, "region-a")
    await create(root, "edge-z", "region-a")
    await root.stub.BatchCreateNodes(
        node_pb2.BatchCreateNodesRequest(
            items=[
                node_pb2.CreateNodeRequest(node_id="n1", domain="region-a"),
                node_pb2.CreateNodeRequest(node_id="n2", domain="edge-z"),
                node_pb2.CreateNodeRequest(node_id="n3", domain="edge-z"),
            ]
        )
    )

    request = domain_pb2.GetDomainRequest(name="domains/region-a", view=SUMMARY)
    summary = (await root.stub.GetDomain(request)).domain.summary

    assert (summary.node_count, summary.subtree_node_count) == (1, 3)
    assert [(p.phase, p.node_count) for p in summary.phases] == [(1, 3)]


async def test_autonomy_never_creates_domains(tmp_path: Path) -> None:
    autonomy = authority_pb2.Autonomy(can_operate_isolated=True, can_modify_policies=True, can_deploy_versions=True)
    async with serve_zone(tmp_path, autonomy, master="global-control") as (zone, _):
        spec = domain_pb2.DomainSpec(parent="edge-a1")

        error = await expect_rpc_error(
            zone.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id="c1", spec=spec))
        )

        assert (error.code, error.info.reason) == (grpc.StatusCode.FAILED_PRECONDITION, "NOT_MASTER_OF_RECORD")


async def test_remote_domain_is_only_as_fresh_as_the_last_update_from_its_controller(
    tmp_path: Path, clock: Clock
) -> None:
    async with serve_zone(tmp_path, full_autonomy()) as (zone, _):
        await clock.advance(seconds=1)
        own = (await zone.stub.GetDomain(domain_pb2.GetDomainRequest(name="domains/edge-a1"))).domain
        above = (await zone.stub.GetDomain(domain_pb2.GetDomainRequest(name="domains/global"))).domain

        assert above.HasField("as_of_time")
        assert above.as_of_time.ToNanoseconds() < own.as_of_time.ToNanoseconds()


async def test_resumed_watch_reports_deleted_domains(root: Controller) -> None:
    async with asyncio.timeout(DEADLINE_S):
        await create(root, "region-a")
        request = domain_pb2.WatchDomainsRequest()
        stream = root.stub.WatchDomains(request)
        first = [await stream.read() for _ in range(3)]
        await create(root, "region-b")
        created, bookmark = await stream.read(), await stream.read()
        stream.cancel()
        await root.stub.DeleteDomain(domain_pb2.DeleteDomainRequest(name="domains/region-b"))
        request.resume_token = bookmark.resume_token
        resumed = root.stub.WatchDomains(request)
        deleted = await resumed.read()
        resumed.cancel()

    assert [(step.changed.id, step.bookmark) for step in first] == [
        ("global", False), ("region-a", False), ("", True),
    ]  # fmt: skip
    assert (created.changed.id, bookmark.bookmark) == ("region-b", True)
    assert deleted.deleted == "domains/region-b"


async def test_deleted_domain_leaves_the_subtree_even_before_nodes_are_first_listed(root: Controller) -> None:
    tree = root.replica.nodes.tree
    creation = domain_pb2.CreateDomainRequest(domain_id="edge-a1")
    creation.spec.parent = "global"
    await root.stub.CreateDomain(creation)
    assert list(tree.subtree("global")) == ["global", "edge-a1"]

    await root.stub.DeleteDomain(domain_pb2.DeleteDomainRequest(name="domains/edge-a1"))

    assert list(tree.subtree("global")) == ["global"]
