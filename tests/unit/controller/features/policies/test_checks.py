"""Tests that users of a disconnected zone can neither bypass the root's enforced policies nor read its other
policies.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from google.protobuf.json_format import MessageToDict

from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.errors.exceptions import AccessDenied
from controller.features.nodes.batches import NodeBatches
from controller.features.nodes.writes import NodeWrites
from controller.features.policies.api import PolicyMethods
from controller.features.supply.artifacts import ArtifactMethods, SupplyPolicyMethods
from controller.fleet.desired.effective import effective_state, select_node_policies
from controller.fleet.supply.policy_evaluator import spec_digest
from controller.fleet.supply.trust import effective_policy, trust_digest
from controller.rpc.admission import policy_checks
from controller.rpc.resources import ResourceMethods
from federation.errors import WrongState
from federation.events.aspects import (
    ARTIFACT,
    ARTIFACT_VERDICT,
    EXISTENCE,
    NODE_SPEC,
    POLICY,
    ROLE_BINDING,
    SUPPLY_POLICY,
)
from federation.events.identifiers import Aspect, Key
from souverix.v1 import artifact_pb2, domain_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.rollouts.rbac_steps import write_unchecked
from tests.unit.controller.rpc.partitioned_zone import (
    ADMIN,
    EXISTS,
    FLEET_ADMIN,
    GONE,
    OPERATOR,
    READER,
    ROOT_OPERATOR,
    ZONE,
    PartitionedZone,
    role_binding_spec,
    run_partitioned_zone,
)

pytestmark = pytest.mark.federation

NODE = "nodes/n1"
PINNED: dict[str, Any] = {"tags": ["pci"]}
MINE = {"target_version": "mine"}
LEAVING = "exempting a node from the enforced policy domains/.*/policies/pin"
READING = "requires the viewer role in domain global"

Way = Callable[[PartitionedZone, Caller], Awaitable[object]]


@pytest.fixture
async def zone(tmp_path: Path) -> AsyncIterator[PartitionedZone]:
    """The root enforces "pin" on n1, and has the policy "core" for other nodes."""
    async with run_partitioned_zone(tmp_path) as zone:
        pin = policy_pb2.PolicySpec(enforced=True, tags=["pci"], components=app("pinned", {"mode": "strict"}))
        await zone.declare(Key(ROOT, "policies/pin", POLICY), pin)
        core = policy_pb2.PolicySpec(tags=["core"], components=app(configuration={"token": "of-the-root"}))
        await zone.declare(Key(ROOT, "policies/core", POLICY), core)
        await create(zone, FLEET_ADMIN, "n1", spec=PINNED)
        yield zone


async def create(zone: PartitionedZone, caller: Caller, node: str, **fields: Any) -> Any:
    request = node_pb2.CreateNodeRequest(node_id=node, **fields)
    return await NodeWrites(zone.zone.replica).create_node(request, caller)


def update_of(path: str, node: str = NODE, **fields: Any) -> node_pb2.UpdateNodeRequest:
    return node_pb2.UpdateNodeRequest(node={"name": node, **fields}, update_mask={"paths": [path]})


async def update(zone: PartitionedZone, caller: Caller, path: str, node: str = NODE, **fields: Any) -> Any:
    return await NodeWrites(zone.zone.replica).update_node(update_of(path, node, **fields), caller)


async def delete(zone: PartitionedZone, caller: Caller, node: str = NODE) -> Any:
    request = node_pb2.DeleteNodeRequest(name=node)
    return await NodeWrites(zone.zone.replica).delete_node(request, caller)


async def move(zone: PartitionedZone, caller: Caller, domain: str) -> Any:
    request = node_pb2.MoveNodeRequest(name=NODE, domain=domain)
    return await NodeWrites(zone.zone.replica).move_node(request, caller)


async def subdomain(zone: PartitionedZone, domain: str, parent: str = ZONE) -> None:
    request = domain_pb2.CreateDomainRequest(domain_id=domain, spec={"parent": parent})
    await zone.zone.api.create_domain(request, ADMIN)


async def require_approval(zone: PartitionedZone) -> None:
    changed = {"name": f"domains/{ZONE}", "spec": {"requires_approval": True}}
    await zone.zone.api.update_domain(domain_pb2.UpdateDomainRequest(domain=changed), ADMIN)
    await zone.root.receive_from(zone.zone)


async def policy(zone: PartitionedZone, caller: Caller, policy_id: str, **spec: Any) -> Any:
    request = policy_pb2.CreatePolicyRequest(domain=ZONE, policy_id=policy_id, spec=spec)
    return await PolicyMethods(zone.zone.replica, AsyncMock(return_value=None), AsyncMock()).create(request, caller)


WAYS_OUT: dict[str, Way] = {"tags": lambda z, c: update(z, c, "spec.tags", spec={}), "deletion": delete}


@pytest.mark.parametrize("way", WAYS_OUT)
async def test_leaving_an_enforced_policy_needs_a_role_in_its_domain(zone: PartitionedZone, way: str) -> None:
    with pytest.raises(AccessDenied, match=LEAVING):
        await WAYS_OUT[way](zone, ADMIN)
    await WAYS_OUT[way](zone, ROOT_OPERATOR)


async def test_batch_rejects_only_the_item_that_leaves_an_enforced_policy(zone: PartitionedZone) -> None:
    await create(zone, OPERATOR, "n2")
    items = [update_of("spec.tags", node, spec={"tags": ["mine"]}) for node in (NODE, "nodes/n2")]
    batch = node_pb2.BatchUpdateNodesRequest(items=items)
    reply = await NodeBatches(zone.zone.host).batch_update_nodes(batch, READER)
    assert [result.status.reason for result in reply.results] == ["ACCESS_DENIED", ""]
    tags = [zone.value(Key(ZONE, node, NODE_SPEC)).tags for node in (NODE, "nodes/n2")]
    assert tags == [["pci"], ["mine"]]


@pytest.mark.parametrize(
    ("aspect", "loser", "winner"),
    [(NODE_SPEC, node_pb2.NodeSpec(), node_pb2.NodeSpec(**PINNED)), (EXISTENCE, GONE, EXISTS)],
    ids=["tags", "deletion"],
)
async def test_restoring_a_value_cannot_bypass_enforcement(
    zone: PartitionedZone, aspect: Aspect, loser: Any, winner: Any
) -> None:
    request = await zone.lose(Key(ZONE, NODE, aspect), loser, winner)
    with pytest.raises(AccessDenied, match=LEAVING):
        await zone.zone.api.restore_conflict_value(request, OPERATOR)


async def test_a_local_approval_requirement_does_not_suspend_enforcement(zone: PartitionedZone) -> None:
    await create(zone, ADMIN, "n2", spec={"tags": ["new"]})
    await require_approval(zone)
    enforced = policy_pb2.PolicySpec(enforced=True, tags=["new"], components=app("pinned"))
    await zone.declare(Key(ROOT, "policies/pin-new", POLICY), enforced)
    with pytest.raises(AccessDenied, match=LEAVING):
        await update(zone, ADMIN, "spec.tags", "nodes/n2", spec={})


async def test_a_node_cannot_leave_the_stable_revision_of_an_enforced_policy(zone: PartitionedZone) -> None:
    widened = policy_pb2.PolicySpec(enforced=True, components=app("pinned"), strategy={})
    await zone.declare(Key(ROOT, "policies/pin", POLICY), widened)
    with pytest.raises(AccessDenied, match=LEAVING):
        await update(zone, ADMIN, "spec.tags", spec={})


async def test_the_stable_version_of_an_enforced_policy_is_protected_during_a_rollout(zone: PartitionedZone) -> None:
    staged = policy_pb2.PolicySpec(enforced=True, tags=["pci"], components=app("next"), strategy={})
    await zone.declare(Key(ROOT, "policies/pin", POLICY), staged)
    with pytest.raises(AccessDenied, match=LEAVING):
        await offer(zone, ADMIN, "first", content("6"))


async def test_local_declaration_cannot_override_an_enforced_policy(zone: PartitionedZone) -> None:
    await policy(zone, ADMIN, "local", components=app("mine"), enforced=True, priority=9)
    await update(zone, ADMIN, "desired_state", desired_state={"components": app("mine")})
    await update(zone, ADMIN, "spec.component_type", spec={"component_type": "other"})
    assert effective_state(zone.zone.state, ZONE, NODE).desired.components == app("pinned", {"mode": "strict"})


async def test_merged_enforced_policy_enforces_only_its_own_keys(zone: PartitionedZone) -> None:
    for name, priority, document in (
        ("pin", 0, {"tls": {"on": True}, "debug": None}),
        ("other-keys", 1, {"site": 1}),
        ("same-key", 2, {"tls": {"on": False}}),
    ):
        spec = policy_pb2.PolicySpec(
            enforced=True,
            tags=["pci" if name == "pin" else name],
            priority=priority,
            components=app(configuration=document),
            configuration_mode=node_pb2.CONFIGURATION_MODE_MERGE,
        )
        await zone.declare(Key(ROOT, f"policies/{name}", POLICY), spec)
    for mode, tls in (("CONFIGURATION_MODE_MERGE", None), ("CONFIGURATION_MODE_REPLACE", "off")):
        state = {"components": app(configuration={"tls": tls, "debug": 1, "own": 1}), "configuration_mode": mode}
        await update(zone, ADMIN, "desired_state", desired_state=state)
        desired = effective_state(zone.zone.state, ZONE, NODE).desired
        assert MessageToDict(desired.components["app"].configuration) == {"tls": {"on": True}, "own": 1}
    await update(zone, READER, "spec.tags", spec={"tags": ["pci", "other-keys"]})
    with pytest.raises(AccessDenied, match=LEAVING):
        await update(zone, READER, "spec.tags", spec={"tags": ["pci", "other-keys", "same-key"]})


async def test_higher_priority_enforced_policy_cannot_bypass_enforcement(zone: PartitionedZone) -> None:
    lab = policy_pb2.PolicySpec(enforced=True, tags=["lab"], priority=1, components=app("lab"))
    await zone.declare(Key(ROOT, "policies/lab", POLICY), lab)
    with pytest.raises(AccessDenied, match=LEAVING):
        await update(zone, READER, "spec.tags", spec={"tags": ["pci", "lab"]})


async def test_a_move_out_of_the_domain_of_an_enforced_policy_needs_a_role_there(zone: PartitionedZone) -> None:
    for domain, parent in (("hall", ZONE), ("rack", "hall"), ("yard", ZONE)):
        await subdomain(zone, domain, parent)
    await move(zone, OPERATOR, "rack")
    mover = Caller("user:mover", "")
    for key, body in (
        (Key("rack", "bindings/b", ROLE_BINDING), role_binding_spec(Role.OPERATOR, mover.principal)),
        (Key("yard", "bindings/b", ROLE_BINDING), role_binding_spec(Role.OPERATOR, mover.principal)),
        (Key("hall", "policies/pin", POLICY), policy_pb2.PolicySpec(enforced=True, constraints={})),
    ):
        await zone.zone.write(Key(*key[:2], EXISTENCE), EXISTS)
        await write_unchecked(zone.zone, key, body)
    with pytest.raises(AccessDenied, match="enforced policy domains/hall/policies/pin"):
        await move(zone, mover, "yard")
    await move(zone, OPERATOR, "yard")


async def test_subdomain_admission_policy_cannot_be_used_to_avoid_the_enforced_version(zone: PartitionedZone) -> None:
    await subdomain(zone, "hall")
    closed = artifact_pb2.SupplyPolicySpec(enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE)
    await zone.zone.write(Key("hall", "domains/hall", SUPPLY_POLICY), closed)
    with pytest.raises(AccessDenied, match=LEAVING):
        await move(zone, ADMIN, "hall")


WAYS_IN: dict[str, Way] = {
    "tags": lambda z, c: update(z, c, "spec.tags", spec={"tags": ["pci", "core"]}),
    "creation": lambda z, c: create(z, c, "n2", spec={"tags": ["core"]}),
}


@pytest.mark.parametrize("way", WAYS_IN)
async def test_hidden_policy_cannot_be_read_through_a_node(zone: PartitionedZone, way: str) -> None:
    with pytest.raises(AccessDenied, match=READING):
        await WAYS_IN[way](zone, ADMIN)
    await WAYS_IN[way](zone, READER)


async def test_hidden_stable_revision_cannot_be_read_through_its_selector(zone: PartitionedZone) -> None:
    await zone.declare(Key(ROOT, "policies/core", POLICY), policy_pb2.PolicySpec(tags=["new"], strategy={}))
    with pytest.raises(AccessDenied, match=READING):
        await create(zone, ADMIN, "n2", spec={"tags": ["core"]})


async def test_zone_writes_that_do_not_affect_enforced_policies_are_allowed(zone: PartitionedZone) -> None:
    everywhere = policy_pb2.PolicySpec(enforced=True, constraints={"min_battery_pct": 10})
    await zone.declare(Key(ROOT, "policies/all", POLICY), everywhere)
    await update(zone, OPERATOR, "spec.tags", spec={"tags": ["pci", "mine"]})
    await update(zone, OPERATOR, "desired_state", desired_state={"components": {"agent": MINE}})
    await policy(zone, ADMIN, "local", components={"agent": MINE})
    await create(zone, OPERATOR, "second-gateway", spec=PINNED)
    await create(zone, OPERATOR, "plain")
    await delete(zone, OPERATOR, "nodes/plain")


class Artifacts(ResourceMethods[artifact_pb2.Artifact]):
    """Writes artifacts, and does not verify them."""

    kind = ArtifactMethods.kind
    check = staticmethod(ArtifactMethods.check)


def content(digit: str, component: str = "app") -> artifact_pb2.ArtifactSpec:
    return artifact_pb2.ArtifactSpec(
        kind="ARTIFACT_KIND_PACKAGE", component=component, version="pinned", digest=f"sha256:{digit * 64}"
    )


async def offer(zone: PartitionedZone, caller: Caller, name: str, spec: Any) -> None:
    request = artifact_pb2.CreateArtifactRequest(domain=ZONE, artifact_id=name, spec=spec)
    await Artifacts(zone.zone.replica).create(request, caller)


async def gate(zone: PartitionedZone, caller: Caller, **spec: Any) -> None:
    request = artifact_pb2.UpdateSupplyPolicyRequest(policy={"name": f"domains/{ZONE}/supply-policy", "spec": spec})
    await SupplyPolicyMethods(zone.zone.replica).update(request, caller)


async def test_zone_cannot_choose_the_content_of_an_enforced_version(zone: PartitionedZone) -> None:
    with pytest.raises(AccessDenied, match=LEAVING):
        await offer(zone, ADMIN, "first", content("6"))
    await zone.declare(Key(ROOT, "artifacts/pinned", ARTIFACT), content("1"))
    with pytest.raises(AccessDenied, match=LEAVING):
        await offer(zone, ADMIN, "second", content("6"))
    await offer(zone, OPERATOR, "copy", content("1"))
    await offer(zone, OPERATOR, "of-another-product", content("6", "camera"))
    with pytest.raises(WrongState, match="releases are immutable"):
        await offer(zone, ROOT_OPERATOR, "second", content("6"))


async def test_zone_cannot_block_an_enforced_version(zone: PartitionedZone) -> None:
    closed = artifact_pb2.ENFORCEMENT_MODE_ENFORCE
    with pytest.raises(AccessDenied, match=LEAVING):
        await gate(zone, ADMIN, enforcement=closed)
    await offer(zone, ROOT_OPERATOR, "pinned", content("1"))
    verdict = artifact_pb2.ArtifactVerdict(
        state=artifact_pb2.VERIFICATION_STATE_VERIFIED,
        fulfilled=[artifact_pb2.REQUIREMENT_SIGNATURE],
        spec_digest=spec_digest(content("1")),
        trust_digest=trust_digest(effective_policy(zone.zone.state, ZONE)),
    )
    await zone.zone.write(Key(ZONE, "artifacts/pinned", ARTIFACT_VERDICT), verdict)
    await gate(zone, ADMIN, enforcement=closed)
    deletion = artifact_pb2.DeleteArtifactRequest(name=f"domains/{ZONE}/artifacts/pinned")
    with pytest.raises(AccessDenied, match=LEAVING):
        await Artifacts(zone.zone.replica).delete(deletion, ADMIN)
    with pytest.raises(AccessDenied, match=LEAVING):
        await gate(zone, ADMIN, min_slsa_build_level=3)
    await gate(zone, FLEET_ADMIN, min_slsa_build_level=3)


async def test_write_reads_one_node_per_group_of_equivalent_nodes(
    zone: PartitionedZone, monkeypatch: pytest.MonkeyPatch
) -> None:
    items = [{"node_id": f"m{n}", "spec": {"tags": ["pci", f"rack-{n}"]}} for n in range(50)]
    batch = node_pb2.BatchCreateNodesRequest(items=items)
    await NodeBatches(zone.zone.host).batch_create_nodes(batch, FLEET_ADMIN)
    await zone.zone.replica.nodes.catch_up()
    read: set[str] = set()

    def noting(state_view: Any, domain: str, subject: str, along: Any) -> Any:
        read.add(subject)
        return select_node_policies(state_view, domain, subject, along)

    monkeypatch.setattr(policy_checks, "select_node_policies", noting)
    with pytest.raises(AccessDenied, match=READING):
        await create(zone, OPERATOR, "n2", spec={"tags": ["core"]})
    with pytest.raises(AccessDenied, match=LEAVING):
        await offer(zone, ADMIN, "mine", content("6"))
    await offer(zone, ADMIN, "other", content("6", "camera"))
    assert len(read) < 5


async def test_check_sees_node_changes_before_the_read_model_does(
    zone: PartitionedZone, monkeypatch: pytest.MonkeyPatch
) -> None:
    await update(zone, FLEET_ADMIN, "spec.tags", spec={})
    await zone.zone.replica.nodes.catch_up()
    monkeypatch.setattr(zone.zone.replica.nodes, "refresh_slice", lambda most: False)
    await update(zone, FLEET_ADMIN, "spec.tags", spec=PINNED)
    with pytest.raises(AccessDenied, match=LEAVING):
        await offer(zone, ADMIN, "mine", content("6"))
