"""A zone's master-of-record moves to its region and back, as planned or by force during a partition."""

from datetime import UTC, datetime
from typing import Any

import pytest
from google.rpc import error_details_pb2
from grpc import StatusCode
from grpc_status import rpc_status

from souverix.v1 import domain_pb2
from souverix.v1.authority_pb2 import AUTHORITY_CLAIM_STATUS_ACTIVE as ACTIVE
from souverix.v1.authority_pb2 import AUTHORITY_CLAIM_STATUS_FORMER as FORMER
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replication import (
    audit_entries,
    create_policy,
    open_conflicts,
    policy_versions,
    raises_rpc_error,
    update_policy,
)


def transfer(at: Controller, *, to: Controller, force: bool = False) -> None:
    request = domain_pb2.TransferAuthorityRequest(domain="zone", to_controller=to.id, force=force, reason="repairs")
    at.api.TransferAuthority(request)


def authority(at: Controller, as_of: datetime | None = None) -> Any:
    request = domain_pb2.GetDomainRequest(
        name="domains/zone", as_of_time=as_of, view=None if as_of else domain_pb2.DOMAIN_VIEW_SUMMARY
    )
    return at.api.GetDomain(request).domain.authority


def master_and_terms(at: Controller, as_of: datetime | None = None) -> tuple[str, list[int]]:
    known = authority(at, as_of)
    assert not known.record.next_master
    return known.record.master_of_record, list(known.term_path)


def claims(at: Controller) -> list[tuple[str, int]]:
    return [(claim.controller, claim.status) for claim in authority(at).claims]


@pytest.mark.smoke("Federation")
def test_authority_moves_to_the_region_and_back(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    fleet.use_local_admin(zone)
    assert create_policy(zone, "zone/sip").receipt.controller == zone.id

    transfer(region, to=region)
    fleet.advance(seconds=5)
    between_transfers = datetime.now(UTC)
    for controller in (fleet.root, region, zone):
        assert master_and_terms(controller) == (region.id, [1, 1, 2])
    forwarded = update_policy(zone, "zone/sip", "v2").receipt
    assert (forwarded.controller, forwarded.unconfirmed) == (region.id, False)

    fleet.advance(seconds=1)
    transfer(region, to=zone)
    fleet.advance(seconds=5)
    assert update_policy(fleet.root, "zone/sip", "v3").receipt.controller == zone.id
    for controller in (fleet.root, region, zone):
        assert master_and_terms(controller) == (zone.id, [1, 1, 3])
        assert master_and_terms(controller, between_transfers) == (region.id, [1, 1, 2])
        assert policy_versions(controller, "zone") == {"sip": "v3"}
    assert not audit_entries(fleet.root, "superseded.write", "zone")


def test_only_the_parent_transfers_authority(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.use_local_admin(zone)

    with raises_rpc_error(StatusCode.PERMISSION_DENIED, "ACCESS_DENIED"):
        transfer(zone, to=fleet.root)

    assert authority(fleet.root) == authority(zone)


def test_late_writes_by_a_former_master_of_record_are_retained_but_lose_conflicts(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    create_policy(zone, "zone/contended", durable_at="global")
    original = authority(zone)

    fleet.partition(zone)
    fleet.advance(seconds=1)
    transfer(region, to=region, force=True)
    assert claims(region) == [(region.id, ACTIVE), (zone.id, FORMER)]
    assert claims(zone) == [(zone.id, ACTIVE)]
    update_policy(region, "zone/contended", "new-master")
    fleet.advance(seconds=1)
    assert update_policy(zone, "zone/contended", "old-master").receipt.controller == zone.id
    create_policy(zone, "zone/uncontended", "old-master")
    assert authority(zone) == original

    fleet.heal(zone)
    fleet.advance(seconds=10)
    for controller in (fleet.root, region, zone):
        assert master_and_terms(controller) == (region.id, [1, 1, 2])
        assert policy_versions(controller, "zone") == {"contended": "new-master", "uncontended": "old-master"}
    assert claims(zone) == claims(region) == [(region.id, ACTIVE)]
    [conflict] = open_conflicts(region)
    assert [write.value["version"] for write in conflict.values] == ["new-master", "old-master"]
    late = audit_entries(fleet.root, "superseded.write", "zone")
    assert {(entry.controller, entry.record.source) for entry in late} == {(region.id, f"controller:{zone.id}")}
    # One event updates a policy, and two create one.
    assert sum(entry.record.suppressed_count for entry in late) == 3


def test_partitioned_zone_without_autonomy_refers_writers_to_the_master_of_record(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.use_local_admin(zone)
    root.ctl("set authority zone --autonomy isolated")
    transfer(root, to=root)
    fleet.advance(seconds=5)
    assert create_policy(zone, "zone/sip").receipt.controller == root.id

    fleet.partition(zone)
    fleet.advance(seconds=1)
    with raises_rpc_error(StatusCode.FAILED_PRECONDITION, "NOT_MASTER_OF_RECORD") as rejection:
        update_policy(zone, "zone/sip", "v2")
    status, info = rpc_status.from_call(rejection.value), error_details_pb2.ErrorInfo()
    assert status is not None
    status.details[0].Unpack(info)
    assert info.metadata["master_of_record"] == root.id
    assert root.id in status.message
    assert policy_versions(zone, "zone") == {"sip": "v1"}

    fleet.heal(zone)
    fleet.advance(seconds=10)
    assert update_policy(zone, "zone/sip", "v2").receipt.controller == root.id
