"""Tests write forwarding upstream, downstream and over two hops, including rejections and lost links."""

import asyncio
from pathlib import Path

import grpc
import pytest
from google.rpc import status_pb2
from grpc_status import rpc_status

from controller.sync import forwarded_writes as forwards_module
from souverix.internal.v1 import sync_pb2
from souverix.trust.tokens import MAX_GROUPS
from souverix.v1 import audit_pb2, policy_pb2
from tests.support.fakes.memory_channel import MemoryLink
from tests.unit.controller.harness import PRINCIPAL
from tests.unit.controller.linked_federation import ControllerTree, ScriptedChild, run_controller_tree
from tools.lab.waiting import DEADLINE_S, until

pytestmark = pytest.mark.federation

CREATE = "/souverix.v1.PolicyService/CreatePolicy"


def creation(domain: str, policy: str, request_id: str = "") -> bytes:
    return policy_pb2.CreatePolicyRequest(
        domain=domain, policy_id=policy, spec=policy_pb2.PolicySpec(version="v1"), request_id=request_id
    ).SerializeToString()


@pytest.fixture
async def three_levels(tree: ControllerTree) -> ControllerTree:
    """A root, a region and two zones. "zone" is its own master-of-record, and the region is that of "governed"."""
    tree.add("global")
    tree.add("region", "global")
    tree.add("zone", "region")
    tree.add("governed", "region", master="region-control")
    await tree.start()
    for domain in ("region", "zone", "governed"):
        await until(tree[domain].session_up, f"the link of {domain}")
    await until(lambda: "zone" in tree["global"].replica.state.authority.records, "zone known at the top")
    return tree


async def test_master_of_record_executes_writes_forwarded_over_one_or_two_hops(three_levels: ControllerTree) -> None:
    down = await three_levels["region"].create_policy("zone", "from-the-region")
    assert down.receipt.controller == "zone-control"
    far = await three_levels["global"].create_policy("zone", "from-the-top")
    assert far.receipt.controller == "zone-control"
    assert three_levels["zone"].has_policy("zone", "from-the-top")
    up = await three_levels["governed"].create_policy("governed", "from-below")
    assert up.receipt.controller == "region-control"


async def test_a_request_is_executed_once_however_often_it_is_forwarded(three_levels: ControllerTree) -> None:
    first = await three_levels["global"].create_policy("zone", "once", request_id="request-1")
    again = await three_levels["global"].create_policy("zone", "once", request_id="request-1")
    nearer = await three_levels["region"].create_policy("zone", "once", request_id="request-1")
    assert not first.receipt.repeated_request
    assert again.receipt.repeated_request
    assert nearer.receipt.repeated_request
    assert first.policy.etag == again.policy.etag == nearer.policy.etag


async def test_rejection_from_the_master_arrives_unchanged(three_levels: ControllerTree) -> None:
    await three_levels["zone"].create_policy("zone", "taken")
    with pytest.raises(grpc.aio.AioRpcError) as near:
        await three_levels["zone"].create_policy("zone", "taken")
    with pytest.raises(grpc.aio.AioRpcError) as far:
        await three_levels["global"].create_policy("zone", "taken")
    statuses: list[status_pb2.Status] = []
    for rejection in (near, far):
        status = rpc_status.from_call(rejection.value)
        assert status is not None
        statuses.append(status)
    assert statuses[0] == statuses[1]
    assert far.value.code() is grpc.StatusCode.ALREADY_EXISTS


async def test_child_can_forward_only_for_its_own_subtree(childless: ControllerTree) -> None:
    for via in ([], ["x"], ["global-control", "zone-control"], ["zone-control", "x"]):
        child = ScriptedChild(childless["global"], "zone-control", "zone")
        await child.begin()
        forward = sync_pb2.Forward(
            id=1,
            to_controller="global-control",
            method=CREATE,
            request=creation("global", "usurped"),
            principal="user:mallory",
            via=via,
            timeout_ms=5000,
        )
        await child.send(forward=forward)
        reply = await child.receive("forward_reply")
        assert reply.status_code == grpc.StatusCode.PERMISSION_DENIED.value[0], via
        status = status_pb2.Status.FromString(reply.status_details)
        assert "may forward writes" in status.message
        child.call.cancel()
    assert not childless["global"].has_policy("global", "usurped")


@pytest.mark.parametrize(
    ("principal", "groups"),
    [
        ("", []),
        ("alice", []),
        ("user:two words", []),
        ("user:" + "a" * 129, []),
        ("oidc:alice@corp", ["noc"]),
        ("oidc:alice@corp", ["group:n\noc@corp"]),
        ("oidc:alice@corp", ["group:noc@corp"] * (MAX_GROUPS + 1)),
    ],
)
async def test_invalid_names_are_not_forwarded(childless: ControllerTree, principal: str, groups: list[str]) -> None:
    child = ScriptedChild(childless["global"], "zone-control", "zone")
    await child.begin()
    await child.send(
        forward=sync_pb2.Forward(
            id=1,
            to_controller="global-control",
            method=CREATE,
            request=creation("zone", "nameless"),
            principal=principal,
            groups=groups,
            via=["zone-control"],
            timeout_ms=5000,
        )
    )
    reply = await child.receive("forward_reply")
    assert reply.status_code == grpc.StatusCode.INVALID_ARGUMENT.value[0]
    child.call.cancel()


@pytest.mark.parametrize(
    ("issued_by", "good"), [("", True), ("zone", True), ("global", False), ("sibling", False), ("no such", False)]
)
async def test_child_cannot_forward_for_users_of_other_domains(
    childless: ControllerTree, issued_by: str, good: bool
) -> None:
    """A compromised zone cannot act as the region's admin, even for a write within the zone."""
    root = childless["global"]
    child = ScriptedChild(root, "zone-control", "zone")
    await child.begin()
    await child.send(
        forward=sync_pb2.Forward(
            id=1,
            to_controller="global-control",
            method=CREATE,
            request=creation("zone", "by-whom"),
            principal="user:admin",
            issued_by=issued_by,
            via=["zone-control"],
            timeout_ms=1000,
        )
    )
    status = status_pb2.Status.FromString((await child.receive("forward_reply")).status_details)
    assert ("only for users of zone and its descendants" in status.message) is not good
    rejection = [
        record for item in root.replica.state.audits if (record := item.write.body()).reason == "FORWARD_UNAUTHORIZED"
    ]
    assert bool(rejection) is not good
    for record in rejection:
        assert record.principal == record.source == "controller:zone-control"
        assert record.action == CREATE.lstrip("/")
        assert record.outcome == audit_pb2.AUDIT_OUTCOME_DENIED
    child.call.cancel()


async def test_a_child_may_not_write_beyond_its_subtree_in_its_own_name(childless: ControllerTree) -> None:
    child = ScriptedChild(childless["global"], "zone-control", "zone")
    await child.begin()
    forward = sync_pb2.Forward(
        id=7,
        to_controller="global-control",
        method=CREATE,
        request=creation("global", "usurped"),
        principal="user:mallory",
        via=["zone-control"],
        timeout_ms=5000,
    )
    await child.send(forward=forward)
    reply = await child.receive("forward_reply")
    assert reply.id == 7
    assert reply.status_code == grpc.StatusCode.PERMISSION_DENIED.value[0]
    child.call.cancel()


async def test_forwarding_loop_is_stopped(childless: ControllerTree) -> None:
    child = ScriptedChild(childless["global"], "zone-control", "zone")
    await child.begin()
    await child.send(
        forward=sync_pb2.Forward(
            id=1,
            to_controller="zone-control",
            method=CREATE,
            request=creation("zone", "round"),
            principal="user:tester",
            via=["zone-control"] * forwards_module.MAX_HOPS,
            timeout_ms=5000,
        )
    )
    reply = await child.receive("forward_reply")
    assert reply.status_code == grpc.StatusCode.FAILED_PRECONDITION.value[0]
    child.call.cancel()


async def test_unknown_method_and_malformed_request_are_rejected(childless: ControllerTree) -> None:
    child = ScriptedChild(childless["global"], "zone-control", "zone")
    await child.begin()
    expected = {
        "/no.such.Service/Method": (b"", grpc.StatusCode.UNIMPLEMENTED),
        CREATE: (b"\xff\xff", grpc.StatusCode.INVALID_ARGUMENT),
    }
    for number, (method, (request, code)) in enumerate(expected.items(), 1):
        await child.send(
            forward=sync_pb2.Forward(
                id=number,
                to_controller="global-control",
                method=method,
                request=request,
                principal="user:tester",
                via=["zone-control"],
            )
        )
        reply = await child.receive("forward_reply")
        assert (reply.id, reply.status_code) == (number, code.value[0])
    child.call.cancel()


async def test_partition_at_a_later_hop_is_treated_like_one_at_the_next_hop(three_levels: ControllerTree) -> None:
    await three_levels["zone"].stop()
    await until(lambda: "zone-control" not in three_levels["region"].links.children, "the end of the link")
    assert three_levels["region"].session_up()
    far = await three_levels["global"].create_policy("zone", "from-the-top", request_id="r-1")
    assert (far.receipt.controller, far.receipt.unconfirmed) == ("global-control", True)
    again = await three_levels["global"].create_policy("zone", "from-the-top", request_id="r-1")
    assert again.receipt.repeated_request

    await three_levels["zone"].start()
    await until(lambda: three_levels["zone"].has_policy("zone", "from-the-top"), "the write at its master")
    after = await three_levels["global"].create_policy("zone", "after-the-cut")
    assert after.receipt.controller == "zone-control"


async def test_oversized_request_is_rejected_without_closing_the_link(pair: ControllerTree) -> None:
    session = await until(lambda: pair["global"].links.children.get("zone-control"), "the child's session")
    request = policy_pb2.CreatePolicyRequest(
        domain="zone",
        policy_id="large",
        spec=policy_pb2.PolicySpec(version="v" * (forwards_module.MAX_FORWARD_BYTES + 1)),
    )
    with pytest.raises(grpc.aio.AioRpcError) as exc_info:
        await pair["global"].stub.CreatePolicy(request, timeout=DEADLINE_S, metadata=PRINCIPAL)
    assert exc_info.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert pair["global"].links.children["zone-control"] is session
    assert (await pair["global"].create_policy("zone", "small")).receipt.controller == "zone-control"


async def test_acknowledgements_reach_a_waiting_caller_over_two_hops_and_after_a_partition(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path / "levels") as tree:
        tree.add("global")
        link = MemoryLink(tree["global"].address)
        tree.add("region", "global", dial=link.address)
        tree.add("zone", "region")
        await tree.start()
        zone = tree["zone"]
        written = await zone.create_policy("zone", "first", durable_at="global")
        assert list(written.receipt.durable_at) == ["zone", "region", "global"]

        link.cut()
        await until(lambda: not tree["region"].session_up(), "the cut")
        near = await zone.create_policy("zone", "second", durable_at="region")
        assert list(near.receipt.durable_at) == ["zone", "region"]
        waiting = asyncio.create_task(zone.create_policy("zone", "third", durable_at="global"))
        await until(lambda: tree["region"].has_policy("zone", "third"), "the write one level up")
        assert not waiting.done()
        link.heal()
        woken = await waiting
        assert list(woken.receipt.durable_at) == ["zone", "region", "global"]
        await tree.stop()


async def test_restarted_child_immediately_learns_upstream_durability(tree: ControllerTree) -> None:
    tree.add("global")
    tree.add("region", "global")
    tree.add("zone", "region")
    await tree.start()
    zone = tree["zone"]
    await zone.create_policy("zone", "early", durable_at="global")
    await zone.stop()
    await zone.start()
    streams = [s for s in zone.replica.state.streams if s.origin.controller == "zone-control"]
    await until(
        lambda: all(
            zone.replica.durability.durable_sequence("global", s) == zone.replica.state.received(s) for s in streams
        ),
        "what the top holds, known again",
    )
    assert streams
