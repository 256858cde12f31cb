"""Tests that restoring a conflict value is subject to the same admission rules as a direct write."""

import copy
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.errors.exceptions import AccessDenied
from controller.features.nodes.writes import NodeWrites
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.rpc.admission.table import RULES, aspects_to_check
from federation.errors import AuthorityError, InvalidWrite, NotVerified, WrongState
from federation.events.aspects import (
    AUTHORITY,
    DESIRED_STATE,
    EXISTENCE,
    LIFECYCLE,
    PLACEMENT,
    POLICY,
    RELATIONSHIP,
    ROLE_BINDING,
    SUPPLY_POLICY,
)
from federation.events.codec import ASPECTS
from federation.events.identifiers import Aspect, Key
from souverix.internal.v1 import records_pb2
from souverix.v1 import (
    artifact_pb2,
    attestation_pb2,
    domain_pb2,
    endorsement_pb2,
    graph_pb2,
    job_pb2,
    lifecycle_pb2,
    node_pb2,
    policy_pb2,
)
from tests.support.builders.components import app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.rpc.partitioned_zone import (
    ADMIN,
    EXISTS,
    FLEET_ADMIN,
    GONE,
    OPERATOR,
    READER,
    ZONE,
    PartitionedZone,
    role_binding_spec,
    run_partitioned_zone,
)

pytestmark = pytest.mark.federation

NODE = "nodes/n1"
DOMAIN = f"domains/{ZONE}"


@pytest.fixture
async def zone(tmp_path: Path) -> AsyncIterator[PartitionedZone]:
    async with run_partitioned_zone(tmp_path) as zone:
        creation = node_pb2.CreateNodeRequest(node_id="n1")
        await NodeWrites(zone.zone.replica).create_node(creation, OPERATOR)
        yield zone


async def restore(zone: PartitionedZone, request: Any, caller: Caller) -> Any:
    return await zone.zone.api.restore_conflict_value(request, caller)


def stage(entered: LifecycleStage, **fields: Any) -> lifecycle_pb2.LifecycleState:
    return lifecycle_pb2.LifecycleState(phase=entered.phase, state=entered.state, **fields)


def test_every_record_type_that_can_conflict_has_a_rule() -> None:
    contested = {aspect for aspect, rule in ASPECTS.items() if rule.contested}
    assert contested - set(RULES) == {"authority", "existence"}
    assert aspects_to_check(Key(ZONE, NODE, EXISTENCE)) == ["node_spec", "desired_state"]


OF_ADMINS: dict[str, tuple[str, Any, Any]] = {
    "role_binding": (
        "bindings/b",
        role_binding_spec(Role.DOMAIN_ADMIN, OPERATOR.principal),
        role_binding_spec(Role.VIEWER, OPERATOR.principal),
    ),
    "policy": ("policies/p", policy_pb2.PolicySpec(version="1"), policy_pb2.PolicySpec()),
    "domain_spec": (DOMAIN, domain_pb2.DomainSpec(parent=ROOT, display_name="a"), domain_pb2.DomainSpec(parent=ROOT)),
    "supply_policy": (
        DOMAIN,
        artifact_pb2.SupplyPolicySpec(),
        artifact_pb2.SupplyPolicySpec(enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE),
    ),
    "attestation_policy": (
        DOMAIN,
        attestation_pb2.AttestationPolicySpec(),
        attestation_pb2.AttestationPolicySpec(pinned_registers=["files"]),
    ),
    "attestation_baseline": (
        NODE,
        attestation_pb2.AttestationBaseline(public_key=b"one"),
        attestation_pb2.AttestationBaseline(public_key=b"other"),
    ),
    "endorsement_key": (
        f"endorsement-keys/{'e' * 20}",
        endorsement_pb2.EndorsementKeySpec(fingerprint="e" * 64, node="n1"),
        endorsement_pb2.EndorsementKeySpec(fingerprint="e" * 64, node="n2"),
    ),
    "tpm_manufacturer": (
        "tpm-manufacturers/acme",
        endorsement_pb2.TpmManufacturerSpec(certificates="one"),
        endorsement_pb2.TpmManufacturerSpec(certificates="other"),
    ),
    "job": ("jobs/j", job_pb2.JobSpec(action={"restart": {}}), job_pb2.JobSpec(action={"ping": {}})),
    "artifact": (
        "artifacts/a",
        artifact_pb2.ArtifactSpec(version="1", measurements={}),
        artifact_pb2.ArtifactSpec(version="1"),
    ),
    "lifecycle": (NODE, stage(LifecycleStage.ACTIVE), stage(LifecycleStage.QUARANTINED, requires_attestation=True)),
}


@pytest.mark.parametrize("aspect", [ASPECTS[name] for name in OF_ADMINS])
async def test_operator_cannot_restore_admin_only_records(zone: PartitionedZone, aspect: Aspect) -> None:
    subject, loser, winner = OF_ADMINS[aspect]
    key = Key(ZONE, subject, aspect)
    request = await zone.lose(key, loser, winner)
    with pytest.raises(AccessDenied, match="domain-admin"):
        await restore(zone, request, OPERATOR)
    assert zone.value(key) == winner
    await restore(zone, request, ADMIN)
    assert len(zone.zone.state.siblings(key)) == 1


async def test_the_master_of_record_checks_a_restoration_that_is_forwarded(zone: PartitionedZone) -> None:
    subject, loser, winner = OF_ADMINS["role_binding"]
    request = await zone.lose(Key(ZONE, subject, ROLE_BINDING), loser, winner)
    await zone.root.receive_from(zone.zone)
    zone.root.scripted.up.add(zone.zone.name)
    with pytest.raises(Exception, match="requires the domain-admin role"):
        await zone.root.api.restore_conflict_value(request, OPERATOR)


async def test_restoring_a_deleted_binding_requires_permission_to_grant_it(zone: PartitionedZone) -> None:
    key = Key(ZONE, "bindings/b", ROLE_BINDING)
    await zone.declare(key, role_binding_spec(Role.DOMAIN_ADMIN, OPERATOR.principal))
    request = await zone.lose(Key(*key[:2], EXISTENCE), EXISTS, GONE)
    with pytest.raises(AccessDenied, match="domain-admin"):
        await restore(zone, request, OPERATOR)
    await restore(zone, request, ADMIN)
    assert zone.value(Key(*key[:2], EXISTENCE)).exists


async def test_fleet_admin_binding_cannot_be_restored_outside_the_root(zone: PartitionedZone) -> None:
    key = Key(ZONE, "bindings/b", ROLE_BINDING)
    higher = role_binding_spec(Role.FLEET_ADMIN, ADMIN.principal)
    request = await zone.lose(key, higher, role_binding_spec(Role.VIEWER, ADMIN.principal))
    with pytest.raises(InvalidWrite, match="can only be granted in the root domain"):
        await restore(zone, request, ADMIN)


async def test_operator_cannot_undo_a_decommissioning(zone: PartitionedZone) -> None:
    key = Key(ZONE, NODE, LIFECYCLE)
    request = await zone.lose(key, stage(LifecycleStage.ACTIVE), stage(LifecycleStage.DECOMMISSIONING_EMERGENCY))
    with pytest.raises(AccessDenied, match="reverting a decommissioning"):
        await restore(zone, request, OPERATOR)
    request.controller = zone.zone.name
    await restore(zone, request, OPERATOR)


async def test_restoring_a_domain_deletion_requires_a_parent_admin_and_no_nodes(zone: PartitionedZone) -> None:
    request = await zone.lose(Key(ZONE, DOMAIN, EXISTENCE), GONE, EXISTS)
    with pytest.raises(AccessDenied, match="in domain global"):
        await restore(zone, request, ADMIN)
    with pytest.raises(WrongState, match="still has nodes"):
        await restore(zone, request, FLEET_ADMIN)


async def test_a_restored_edge_must_lie_in_its_domain(zone: PartitionedZone) -> None:
    key = Key(ZONE, "relationships/e", RELATIONSHIP)
    outside = graph_pb2.RelationshipSpec(from_node="n1", to_domain=ROOT)
    request = await zone.lose(key, outside, graph_pb2.RelationshipSpec(from_node="n1", to_domain=ZONE))
    with pytest.raises(InvalidWrite, match="does not contain both endpoints"):
        await restore(zone, request, READER)


@pytest.mark.parametrize(
    ("subject", "aspect", "loser", "winner"),
    [
        (NODE, DESIRED_STATE, node_pb2.DesiredState(components=app("6")), node_pb2.DesiredState()),
        ("policies/p", POLICY, policy_pb2.PolicySpec(components=app("6")), policy_pb2.PolicySpec()),
    ],
    ids=["node", "policy"],
)
async def test_restored_version_must_pass_the_supply_gate(
    zone: PartitionedZone, subject: str, aspect: Aspect, loser: Any, winner: Any
) -> None:
    request = await zone.lose(Key(ZONE, subject, aspect), loser, winner)
    closed = artifact_pb2.SupplyPolicySpec(enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE)
    await zone.zone.write(Key(ZONE, DOMAIN, SUPPLY_POLICY), closed)
    with pytest.raises(NotVerified):
        await restore(zone, request, ADMIN)


async def test_restoring_a_placement_requires_the_role_in_the_destination(zone: PartitionedZone) -> None:
    here, above = (records_pb2.Placement(domain=domain, epoch=1) for domain in (ZONE, ROOT))
    request = await zone.lose(Key(ZONE, NODE, PLACEMENT), above, here)
    with pytest.raises(AccessDenied, match="the operator role"):
        await restore(zone, request, ADMIN)


@pytest.mark.parametrize("target", [ROOT, "zone-b"])
async def test_conflict_in_a_former_domain_cannot_be_used_to_change_a_node(zone: PartitionedZone, target: str) -> None:
    key = Key(ZONE, NODE, DESIRED_STATE)
    request = await zone.lose(key, node_pb2.DesiredState(components=app("6")), node_pb2.DesiredState())
    await zone.root.receive_from(zone.zone)
    await zone.root.write(Key(ZONE, NODE, PLACEMENT), records_pb2.Placement(domain=target, epoch=2))
    await zone.zone.receive_from(zone.root)
    with pytest.raises(AccessDenied, match="has moved out of"):
        await restore(zone, request, ADMIN)


async def test_restoring_a_binding_offline_requires_policy_autonomy(zone: PartitionedZone) -> None:
    record = copy.copy(zone.root.state.authority.records[ZONE])
    record.autonomy.can_modify_policies = False
    await zone.declare(Key(ZONE, f"domains/{ZONE}", AUTHORITY), record)
    subject, loser, winner = OF_ADMINS["role_binding"]
    request = await zone.lose(Key(ZONE, subject, ROLE_BINDING), loser, winner)
    taken = domain_pb2.TransferAuthorityRequest(domain=ZONE, to_controller=zone.root.name, force=True, reason="drill")
    await zone.root.api.transfer_authority(taken, FLEET_ADMIN)
    await zone.zone.receive_from(zone.root)
    with pytest.raises(AuthorityError, match="can_modify_policies"):
        await restore(zone, request, ADMIN)
