import asyncio
from pathlib import Path
from typing import Any

import grpc
from google.protobuf.field_mask_pb2 import FieldMask

from federation.events.aspects import LINK_STATE, POLICY
from federation.events.identifiers import Key
from federation.writes.domains import full_autonomy
from souverix.v1 import advice_pb2, authority_pb2, domain_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app, running_app
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, replicate_log, serve_zone, write_report
from tools.lab.waiting import DEADLINE_S

NAME = "domains/global/policies/p1"


async def create(root: Controller, policy_id: str = "p1", **fields: object) -> policy_pb2.Policy:
    request = policy_pb2.CreatePolicyRequest(
        domain="global", policy_id=policy_id, spec=policy_pb2.PolicySpec(version="v1"), **fields
    )
    created: policy_pb2.Policy = (await root.stub.CreatePolicy(request)).policy
    return created


async def test_created_policy_records_its_author(root: Controller) -> None:
    policy = await create(root)

    assert (policy.name, policy.id, policy.domain) == (NAME, "p1", "global")
    assert (policy.update_principal, policy.last_controller) == ("user:anonymous", "global-control")
    assert not policy.conflicted_aspects
    assert policy.HasField("update_time")
    got = await root.stub.GetPolicy(policy_pb2.GetPolicyRequest(name=NAME))
    assert got.policy == policy


async def test_duplicate_id_is_rejected_and_a_deleted_id_can_be_reused(root: Controller) -> None:
    await create(root)
    error = await expect_rpc_error(create(root))
    assert (error.code, error.info.metadata["subject"]) == (grpc.StatusCode.ALREADY_EXISTS, NAME)

    await root.stub.DeletePolicy(policy_pb2.DeletePolicyRequest(name=NAME))
    error = await expect_rpc_error(root.stub.GetPolicy(policy_pb2.GetPolicyRequest(name=NAME)))
    assert error.code is grpc.StatusCode.NOT_FOUND
    assert (await create(root)).spec.version == "v1"


async def test_labels_are_limited_on_every_resource(root: Controller) -> None:
    labelled = policy_pb2.Policy(name=(await create(root)).name, spec={"labels": {"team": "core"}})
    update = policy_pb2.UpdatePolicyRequest(policy=labelled)
    assert (await root.stub.UpdatePolicy(update)).policy.spec.labels == {"team": "core"}
    update.policy.spec.labels.update({str(number): "" for number in range(64)})
    error = await expect_rpc_error(root.stub.UpdatePolicy(update))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "spec.labels")


async def test_stale_etag_is_rejected(root: Controller) -> None:
    old = await create(root)
    update = policy_pb2.UpdatePolicyRequest(
        policy=policy_pb2.Policy(name=NAME, spec=policy_pb2.PolicySpec(version="v2"), etag=old.etag)
    )
    new = (await root.stub.UpdatePolicy(update)).policy

    error = await expect_rpc_error(root.stub.UpdatePolicy(update))

    assert (error.code, error.info.reason) == (grpc.StatusCode.ABORTED, "ETAG_MISMATCH")
    assert error.info.metadata["etag"] == new.etag
    assert new.spec.version == "v2"


async def test_changing_the_display_name_preserves_other_fields(root: Controller) -> None:
    spec = policy_pb2.PolicySpec(components=app("2"), enforced=True, tags=["lab"])
    spec.components["app"].configuration.update({"mode": "on"})
    create_ = policy_pb2.CreatePolicyRequest(domain="global", policy_id="p1", spec=spec)
    await root.stub.CreatePolicy(create_)

    def change(mask: list[str], **fields: Any) -> Any:
        return root.stub.UpdatePolicy(
            policy_pb2.UpdatePolicyRequest(
                policy=policy_pb2.Policy(name=NAME, spec=policy_pb2.PolicySpec(**fields)),
                update_mask=FieldMask(paths=mask),
            )
        )

    spec.display_name = "New"
    assert (await change([], display_name="New")).policy.spec == spec
    spec.enforced = False
    assert (await change(["spec.enforced"], display_name="ignored")).policy.spec == spec
    whole = policy_pb2.PolicySpec(version="v9")
    assert (await change(["spec"], version="v9")).policy.spec == whole


async def test_concurrent_updates_of_different_fields_are_all_preserved(root: Controller) -> None:
    await create(root)
    specs = [
        policy_pb2.PolicySpec(display_name="Title"),
        policy_pb2.PolicySpec(components=app("2")),
        policy_pb2.PolicySpec(tags=["lab"]),
    ]
    await asyncio.gather(
        *(
            root.stub.UpdatePolicy(policy_pb2.UpdatePolicyRequest(policy=policy_pb2.Policy(name=NAME, spec=spec)))
            for spec in specs
        )
    )

    got = (await root.stub.GetPolicy(policy_pb2.GetPolicyRequest(name=NAME))).policy
    assert got.spec == policy_pb2.PolicySpec(version="v1", display_name="Title", components=app("2"), tags=["lab"])


async def test_retried_request_returns_the_original_result(root: Controller) -> None:
    first = policy_pb2.CreatePolicyRequest(
        domain="global", policy_id="p1", spec=policy_pb2.PolicySpec(), request_id="r-1"
    )

    one = await root.stub.CreatePolicy(first)
    two = await root.stub.CreatePolicy(first)

    assert not one.receipt.repeated_request
    assert two.receipt.repeated_request
    assert one.policy == two.policy


async def test_validate_only_returns_the_resulting_policy(root: Controller) -> None:
    before = root.replica.state.next_offset

    policy = await create(root, validate_only=True)

    assert policy.spec.version == "v1"
    assert root.replica.state.next_offset == before


async def test_invalid_field_is_reported(root: Controller) -> None:
    for request, field in (
        (policy_pb2.CreatePolicyRequest(domain="global", policy_id="P"), "policy_id"),
        (policy_pb2.CreatePolicyRequest(policy_id="p"), "domain"),
        (policy_pb2.CreatePolicyRequest(domain="global", policy_id="p"), "spec"),
        (
            policy_pb2.CreatePolicyRequest(
                domain="global", policy_id="p", spec=policy_pb2.PolicySpec(tags=["x" * 200])
            ),
            "spec.tags[0]",
        ),
    ):
        error = await expect_rpc_error(root.stub.CreatePolicy(request))
        assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, field)


async def test_policies_are_listed_by_name_in_pages(root: Controller) -> None:
    for policy_id in ("c", "a", "b"):
        await create(root, policy_id)
    await root.stub.DeletePolicy(policy_pb2.DeletePolicyRequest(name="domains/global/policies/b"))
    request = policy_pb2.ListPoliciesRequest(domain="global", page_size=1)

    first = await root.stub.ListPolicies(request)
    request.page_token = first.next_page_token
    second = await root.stub.ListPolicies(request)

    assert [p.id for p in (*first.policies, *second.policies)] == ["a", "c"]
    assert second.next_page_token == ""


async def test_pagination_is_complete_when_one_domain_id_is_a_prefix_of_another(root: Controller) -> None:
    names = []
    for domain in ("a", "a-b"):
        creation = domain_pb2.CreateDomainRequest(domain_id=domain)
        creation.spec.parent = "global"
        await root.stub.CreateDomain(creation)
        policy = policy_pb2.CreatePolicyRequest(domain=domain, policy_id="p", spec={})
        names.append((await root.stub.CreatePolicy(policy)).policy.name)
    request = policy_pb2.ListPoliciesRequest(page_size=1)
    listed: list[str] = []
    while not listed or request.page_token:
        reply = await root.stub.ListPolicies(request)
        listed += [policy.name for policy in reply.policies]
        request.page_token = reply.next_page_token

    assert sorted(listed) == sorted(names)


async def test_list_reports_ancestor_domains_that_have_policies(root: Controller) -> None:
    spec = domain_pb2.DomainSpec(kind=domain_pb2.DOMAIN_KIND_REGION, parent="global")
    await root.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id="region-a", spec=spec))
    listing = policy_pb2.ListPoliciesRequest(domain="region-a")
    assert not (await root.stub.ListPolicies(listing)).inherited_from
    await create(root)
    assert (await root.stub.ListPolicies(listing)).inherited_from == ["global"]
    everywhere = policy_pb2.ListPoliciesRequest()
    assert not (await root.stub.ListPolicies(everywhere)).inherited_from


async def test_a_repeated_creation_succeeds_after_the_policy_was_deleted(root: Controller) -> None:
    request = policy_pb2.CreatePolicyRequest(domain="global", policy_id="p1", spec={}, request_id="r-1")
    await root.stub.CreatePolicy(request)
    await root.stub.DeletePolicy(policy_pb2.DeletePolicyRequest(name=NAME))

    again = await root.stub.CreatePolicy(request)

    assert again.receipt.repeated_request
    assert not again.HasField("policy")


async def test_watch_sends_state_changes_and_deletions_and_resumes(root: Controller) -> None:
    async def read(stream: Any) -> policy_pb2.WatchPoliciesResponse:
        step: policy_pb2.WatchPoliciesResponse = await asyncio.wait_for(stream.read(), DEADLINE_S)
        return step

    await create(root, "a")
    stream = root.stub.WatchPolicies(policy_pb2.WatchPoliciesRequest(domain="global"))
    existing, bookmark = await read(stream), await read(stream)
    await create(root, "b")
    changed = await read(stream)
    stream.cancel()
    await root.stub.DeletePolicy(policy_pb2.DeletePolicyRequest(name="domains/global/policies/a"))
    again = root.stub.WatchPolicies(policy_pb2.WatchPoliciesRequest(domain="global", resume_token=changed.resume_token))
    steps = [await read(again) for _ in range(3)]
    again.cancel()

    assert existing.changed.id == "a"
    assert bookmark.bookmark
    assert changed.changed.id == "b"
    assert steps[0].deleted == "domains/global/policies/a"
    assert steps[1].changed.id == "b"
    assert steps[2].bookmark


async def test_policy_with_a_version_needs_both_permissions(tmp_path: Path) -> None:
    autonomy = authority_pb2.Autonomy(can_operate_isolated=True, can_modify_policies=True)
    async with serve_zone(tmp_path, autonomy, master="global-control") as (zone, _):
        plain = policy_pb2.CreatePolicyRequest(
            domain="edge-a1", policy_id="p1", spec=policy_pb2.PolicySpec(version="x")
        )
        versioned = policy_pb2.CreatePolicyRequest(
            domain="edge-a1", policy_id="p2", spec=policy_pb2.PolicySpec(components=app("v2"))
        )

        reply = await zone.stub.CreatePolicy(plain)
        error = await expect_rpc_error(zone.stub.CreatePolicy(versioned))

        assert reply.policy.unconfirmed
        assert reply.receipt.unconfirmed
        assert error.code is grpc.StatusCode.FAILED_PRECONDITION
        assert error.info.metadata["permission"] == "can_deploy_versions"


async def test_concurrent_values_are_counted_and_change_the_etag(tmp_path: Path) -> None:
    async with serve_zone(tmp_path, full_autonomy()) as (zone, root):
        created = await zone.stub.CreatePolicy(
            policy_pb2.CreatePolicyRequest(domain="edge-a1", policy_id="p1", spec=policy_pb2.PolicySpec(version="zone"))
        )
        root.submit(
            lambda p: p.write(
                "edge-a1", "policies/p1", POLICY, policy_pb2.PolicySpec(version="above"), principal="user:x"
            )
        )
        await replicate_log(root, zone)

        policy = (await zone.stub.GetPolicy(policy_pb2.GetPolicyRequest(name="domains/edge-a1/policies/p1"))).policy

        assert list(policy.conflicted_aspects) == ["policy"]
        assert policy.etag != created.policy.etag


async def test_policy_warnings_consider_the_nodes_that_it_applies_to(root: Controller) -> None:
    spec = policy_pb2.PolicySpec(components=app("2.0"))
    request = policy_pb2.CreatePolicyRequest(domain="global", policy_id="p1", spec=spec)
    await root.stub.CreatePolicy(request)

    async def advised(expected: advice_pb2.Advice) -> str:
        """Waits until the advice is as expected, and returns its reason."""
        async with asyncio.timeout(DEADLINE_S):
            while True:
                reply = await root.stub.ExplainPolicy(policy_pb2.ExplainPolicyRequest(name=NAME))
                if reply.advice == expected:
                    return str(reply.reasons[0])
                await asyncio.sleep(0.02)

    await advised(advice_pb2.ADVICE_WAIT)
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n1"))
    await root.write(Key("global", "nodes/n1", LINK_STATE), LINK_STATE.message(mode="CONNECTIVITY_MODE_LIVE"))
    for version, health, expected in (
        ("1.9", node_pb2.RUNTIME_HEALTH_OK, advice_pb2.ADVICE_WAIT),
        ("2.0", node_pb2.RUNTIME_HEALTH_OK, advice_pb2.ADVICE_SAFE),
        ("2.0", node_pb2.RUNTIME_HEALTH_DEGRADED, advice_pb2.ADVICE_WAIT),
        ("2.0", node_pb2.RUNTIME_HEALTH_FAILED, advice_pb2.ADVICE_UNSAFE),
    ):
        runtime = node_pb2.RuntimeState(health=health)
        await write_report(root, node_pb2.ActualState(components=running_app(version), runtime=runtime))
        assert "1" in await advised(expected)
