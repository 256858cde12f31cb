from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from federation.errors import AuthorityError, EtagMismatch, InvalidWrite, NotFound, WrongState
from souverix.v1 import authority_pb2, domain_pb2
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.unlinked_federation import UnlinkedFederation, run_unlinked_federation
from tools.lab.waiting import until

pytestmark = pytest.mark.federation


@pytest.fixture
async def federation(tmp_path: Path) -> AsyncIterator[UnlinkedFederation]:
    async with run_unlinked_federation(tmp_path) as federation:
        yield federation


class Tree:
    """The chain global-control, region-a-control, edge-zone-a1-control."""

    def __init__(self, root: Controller, region: Controller, zone: Controller) -> None:
        self.root, self.region, self.zone = root, region, zone


@pytest.fixture
async def tree(federation: UnlinkedFederation) -> Tree:
    root = await federation.start_root()
    region = await federation.start_below(
        root, "region-a-control", "region-a", autonomy=authority_pb2.Autonomy(can_operate_isolated=True)
    )
    zone = await federation.start_below(region, "edge-zone-a1-control", "edge-zone-a1")
    await root.receive_from(region)
    return Tree(root, region, zone)


def transfer(to: str, domain: str = "edge-zone-a1", **fields: object) -> domain_pb2.TransferAuthorityRequest:
    return domain_pb2.TransferAuthorityRequest(domain=domain, to_controller=to, **fields)


async def authority_of(controller: Controller, domain: str) -> domain_pb2.DomainAuthority:
    request = domain_pb2.GetDomainRequest(name=f"domains/{domain}")
    authority: domain_pb2.DomainAuthority = (await controller.api.get_domain(request, as_caller())).domain.authority
    return authority


async def test_planned_transfer_waits_for_the_release_and_increments_the_term(tree: Tree) -> None:
    begun = await tree.region.api.transfer_authority(transfer("region-a-control", reason="maintenance"), as_caller())
    assert begun.domain.authority.record.master_of_record == "edge-zone-a1-control"
    assert begun.domain.authority.record.next_master == "region-a-control"
    assert begun.receipt.domain == "edge-zone-a1"

    await tree.zone.receive_from(tree.region)
    await until(lambda: tree.zone.audited("authority.released"), "the release")
    await tree.region.receive_from(tree.zone)
    await until(lambda: tree.region.audited("authority.transferred"), "the completed transfer")

    record = tree.region.state.authority.records["edge-zone-a1"]
    assert record.master_of_record == "region-a-control"
    assert (record.term, list(record.since), record.next_master) == (2, [1, 1, 2], "")
    assert not record.forced
    await tree.zone.receive_from(tree.region)
    assert tree.zone.state.authority.records["edge-zone-a1"] == record


async def test_transfer_from_the_parents_own_controller_completes_immediately(tree: Tree) -> None:
    await tree.region.api.transfer_authority(transfer("region-a-control", force=True, reason="site lost"), as_caller())
    back = await tree.region.api.transfer_authority(transfer("edge-zone-a1-control"), as_caller())
    assert back.domain.authority.record.master_of_record == "edge-zone-a1-control"
    assert back.domain.authority.record.term == 3
    assert not back.domain.authority.record.forced


async def test_forced_transfer_requires_a_reason_and_completes_immediately(tree: Tree) -> None:
    with pytest.raises(InvalidWrite, match="reason is required"):
        await tree.region.api.transfer_authority(transfer("region-a-control", force=True), as_caller())
    done = await tree.region.api.transfer_authority(
        transfer("region-a-control", force=True, reason="site lost"), as_caller()
    )
    assert done.domain.authority.record.forced
    assert done.domain.authority.record.master_of_record == "region-a-control"
    assert done.domain.authority.record.term == 2


async def test_release_for_a_cancelled_transfer_does_not_complete_a_later_one(tree: Tree) -> None:
    region, zone = tree.region, tree.zone
    await region.api.transfer_authority(transfer("region-a-control"), as_caller())
    await zone.receive_from(region)
    await until(lambda: zone.audited("authority.released"), "the release")

    off = await region.api.transfer_authority(transfer("edge-zone-a1-control"), as_caller())
    assert off.domain.authority.record.next_master == ""
    assert list(off.domain.authority.record.since) == [1, 1, 1]
    again = await region.api.transfer_authority(transfer("global-control"), as_caller())
    await region.receive_from(zone)

    assert again.domain.authority.record.next_master == "global-control"
    record = region.state.authority.records["edge-zone-a1"]
    assert (record.master_of_record, record.next_master) == ("edge-zone-a1-control", "global-control")
    await zone.receive_from(region)
    await until(lambda: len(zone.audited("authority.released")) == 2, "the second release")
    await region.receive_from(zone)
    await until(lambda: region.state.authority.records["edge-zone-a1"].master_of_record == "global-control")


async def test_release_found_after_a_restart_is_still_processed(tree: Tree) -> None:
    await tree.region.api.transfer_authority(transfer("region-a-control"), as_caller())
    await tree.zone.receive_from(tree.region)
    await until(lambda: tree.zone.audited("authority.released"), "the release")
    await tree.region.receive_from(tree.zone)
    await tree.region.stop()
    await tree.region.start()
    await until(lambda: tree.region.state.authority.records["edge-zone-a1"].master_of_record == "region-a-control")
    assert len(tree.region.audited("authority.transferred")) == 1


async def test_a_transfer_is_forwarded_to_the_master_of_the_parent(tree: Tree, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.replica.read_your_writes.MAX_WAIT_S", 0.0)
    tree.root.scripted.up.add("region-a-control")
    done = await tree.root.api.transfer_authority(transfer("global-control"), as_caller())
    assert done.receipt.controller == "region-a-control"
    assert tree.region.state.authority.records["edge-zone-a1"].next_master == "global-control"


async def test_autonomy_does_not_allow_transferring_another_controllers_authority(tree: Tree) -> None:
    await tree.root.api.transfer_authority(
        transfer("global-control", "region-a", force=True, reason="take over"), as_caller()
    )
    await tree.region.receive_from(tree.root)
    with pytest.raises(AuthorityError, match="requires the master-of-record of region-a"):
        await tree.region.api.transfer_authority(transfer("region-a-control"), as_caller())


async def test_invalid_transfer_is_rejected_with_a_reason(tree: Tree) -> None:
    call = tree.region.api.transfer_authority
    with pytest.raises(WrongState, match="is the root"):
        await tree.root.api.transfer_authority(transfer("region-a-control", "global"), as_caller())
    with pytest.raises(NotFound, match="no authority record"):
        await call(transfer("region-a-control", "nowhere"), as_caller())
    with pytest.raises(NotFound, match="has not been granted a key"):
        await call(transfer("stranger"), as_caller())
    with pytest.raises(WrongState, match="already the master-of-record of edge-zone-a1"):
        await call(transfer("edge-zone-a1-control"), as_caller())
    with pytest.raises(InvalidWrite, match="neither region-a nor one of its ancestors"):
        await tree.root.api.transfer_authority(transfer("edge-zone-a1-control", "region-a"), as_caller())
    with pytest.raises(EtagMismatch):
        await call(transfer("region-a-control", etag="other"), as_caller())


async def test_etag_changes_with_the_record_and_exists_for_the_root(tree: Tree) -> None:
    before = await authority_of(tree.region, "edge-zone-a1")
    assert list(before.term_path) == [1, 1, 1]
    await tree.region.api.transfer_authority(transfer("region-a-control", etag=before.etag), as_caller())
    assert (await authority_of(tree.region, "edge-zone-a1")).etag != before.etag
    assert (await authority_of(tree.root, "global")).etag


async def test_retry_and_validate_only_write_nothing(tree: Tree) -> None:
    region = tree.region
    only_checked = await region.api.transfer_authority(transfer("region-a-control", validate_only=True), as_caller())
    assert only_checked.domain.authority.record.next_master == "region-a-control"
    assert region.state.authority.records["edge-zone-a1"].next_master == ""
    first = await region.api.transfer_authority(transfer("region-a-control", request_id="r1"), as_caller())
    offset = region.state.next_offset
    second = await region.api.transfer_authority(transfer("region-a-control", request_id="r1"), as_caller())
    assert second.receipt.repeated_request
    assert second.domain.authority.record == first.domain.authority.record
    assert region.state.next_offset == offset


async def test_caller_is_recorded_in_the_audit_log(tree: Tree) -> None:
    await tree.region.api.transfer_authority(transfer("region-a-control"), as_caller("user:bob"))
    [record] = tree.region.audited("souverix.v1.DomainService/TransferAuthority")
    assert record.principal == "user:bob"
    assert record.resource == "domains/edge-zone-a1"
    assert record.source == "ipv4:127.0.0.1:50000"
