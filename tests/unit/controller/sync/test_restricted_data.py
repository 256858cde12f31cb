"""Tests that a zone's restricted data never reaches its parent, even on request."""

from functools import partial
from pathlib import Path

import pytest

from controller.auth.caller import Caller
from controller.errors.exceptions import DataRestricted
from controller.features.backup.api import BackupMethods
from controller.features.backup.builder import BackupBuilder, BackupSources
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.rpc.restricted_data import check_reader
from controller.sync.content import blobs
from federation.events.aspects import INVENTORY
from federation.events.codec import stream_to_message
from federation.events.identifiers import Key
from federation.state.data_policy import BLOBS, OBSERVATIONS, PAYLOADS, restricting_domain
from souverix.internal.v1 import sync_pb2
from souverix.payloads.files import PayloadStore
from souverix.trust.documents import sha256_digest
from souverix.v1 import (
    audit_pb2,
    backup_pb2,
    data_policy_pb2,
    domain_pb2,
    job_pb2,
    node_pb2,
    observation_pb2,
    policy_pb2,
)
from tests.support.builders.components import app
from tests.unit.controller.harness import PRINCIPAL, Controller
from tests.unit.controller.linked_federation import ControllerTree
from tests.unit.controller.sync.blob_steps import (
    acknowledged_sequence,
    blob_store,
    write_domain_description,
    write_inventory,
)
from tools.lab.waiting import DEADLINE_S, until

pytestmark = pytest.mark.federation


async def keep(pair: ControllerTree, kind: data_policy_pb2.DataKind) -> None:
    """Declares which data stays in the zone, and waits until the parent knows."""
    await write_domain_description(pair["zone"], domain_pb2.DomainSpec(parent="global", restricted_data=[kind]))
    state = pair["global"].replica.state
    await until(lambda: restricting_domain(state, kind, "zone", "global") == "zone", "the policy above")


def audited_denials(controller: Controller) -> list[str]:
    """Returns the reasons of all denials in the controller's audit log."""
    records = [item.write.body() for item in controller.replica.state.audits]
    return [r.reason for r in records if r.outcome == audit_pb2.AUDIT_OUTCOME_DENIED]


async def test_restricted_chunks_stay_local_and_their_event_is_acknowledged(pair: ControllerTree) -> None:
    zone, root = pair["zone"], pair["global"]
    await keep(pair, BLOBS)
    stream = await write_inventory(zone, "n1", b"secret")
    await until(lambda: acknowledged_sequence(zone, stream) == 1, "the acknowledgement")
    assert await blob_store(root).missing([sha256_digest(b"secret")])
    assert audited_denials(zone) == []


async def test_parent_request_for_restricted_data_is_rejected_and_audited(
    pair: ControllerTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    zone, root = pair["zone"], pair["global"]
    monkeypatch.setattr(blobs.BlobExchange, "_is_restricted", lambda self, domain: False)
    await keep(pair, BLOBS)
    stream = await write_inventory(zone, "n1", b"secret")
    await until(lambda: acknowledged_sequence(zone, stream) == 1, "the acknowledgement")
    assert await blob_store(root).missing([sha256_digest(b"secret")])
    await until(lambda: audited_denials(zone) == ["DATA_RESTRICTED"], "the audit entry")


async def test_parent_cannot_request_individual_runs_of_restricted_observations(pair: ControllerTree) -> None:
    zone, root = pair["zone"], pair["global"]
    await keep(pair, OBSERVATIONS)
    stream = await write_inventory(zone, "n1", b"secret")
    question = sync_pb2.ShowBatch(after=sync_pb2.StreamPosition(stream=stream_to_message(stream)))
    root.links.children[zone.name].send(sync_pb2.Frame(show_batch=question))
    await until(lambda: audited_denials(zone) == ["DATA_RESTRICTED"], "the audit entry")
    assert root.replica.state.received(stream) == 0


async def test_reply_to_a_forwarded_write_omits_restricted_observations(pair: ControllerTree) -> None:
    zone, root = pair["zone"], pair["global"]
    create = node_pb2.CreateNodeRequest(node_id="n1", domain="zone")
    await zone.stub.CreateNode(create, timeout=DEADLINE_S, metadata=PRINCIPAL)
    await keep(pair, OBSERVATIONS)
    await write_inventory(zone, "n1", b"secret")
    spec = node_pb2.NodeSpec(display_name="N")
    change = node_pb2.UpdateNodeRequest(node=node_pb2.Node(name="nodes/n1", spec=spec))
    for controller, is_shown in [(root, False), (zone, True)]:
        reply = await controller.stub.UpdateNode(change, timeout=DEADLINE_S, metadata=PRINCIPAL)
        assert reply.node.spec == spec
        assert reply.node.HasField("inventory") == is_shown
        assert [kept.domain for kept in reply.node.restricted_data] == ([] if is_shown else ["zone"])


@pytest.mark.parametrize(
    ("owner", "kind", "text", "count"),
    [
        ("global", OBSERVATIONS, "firmware = 1.2", 0),
        ("global", OBSERVATIONS, "id = n1 AND NOT reported_model = x", 0),
        ("global", OBSERVATIONS, "id = n1 AND NOT reported_serial = x", 0),
        ("global", BLOBS, "firmware = 1.2", 1),
        ("zone", OBSERVATIONS, "firmware = 1.2", 1),
    ],
)
async def test_counts_of_an_external_job_do_not_leak_a_restricted_inventory(
    pair: ControllerTree, owner: str, kind: data_policy_pb2.DataKind, text: str, count: int
) -> None:
    zone, place = pair["zone"], pair[owner]
    await zone.create_node("n1", "zone")
    await keep(pair, kind)
    inventory = observation_pb2.Inventory(firmware_version="1.2")
    await zone.write(Key("zone", "nodes/n1", INVENTORY), inventory)
    preview = policy_pb2.PreviewPolicyRequest(
        name=f"domains/{owner}/policies/p", spec={"components": app("2.0"), "strategy": {"condition": text}}
    )
    warnings = (await place.stub.PreviewPolicy(preview)).warnings
    assert any("match no nodes in zone" in warning for warning in warnings) == (not count)
    spec = job_pb2.JobSpec(node_filter=text, action={"ping": {}})
    await place.stub.CreateJob(job_pb2.CreateJobRequest(domain=owner, job_id="r", spec=spec))
    key = DomainRollout("zone", owner, "jobs/r").key_in("zone")
    await until(lambda: (record := key.read(place.state)) and record.waves, "the zone's counts")
    record = key.read(place.state)
    assert record is not None
    assert sum(wave.deferred for wave in record.waves) == count


async def test_only_callers_in_the_domain_can_download_restricted_data(pair: ControllerTree) -> None:
    replica = pair["zone"].replica
    await keep(pair, BLOBS)
    with pytest.raises(DataRestricted, match="user:alice belongs to domain global"):
        check_reader(replica, Caller("user:alice", "", issued_by="global"), BLOBS)
    check_reader(replica, Caller("user:alice", "", issued_by="global"), PAYLOADS)
    check_reader(replica, Caller("user:bob", "", issued_by="zone"), BLOBS)


@pytest.mark.parametrize("kind", [BLOBS, OBSERVATIONS, PAYLOADS])
async def test_only_callers_in_the_domain_can_back_up_restricted_data(
    pair: ControllerTree, kind: data_policy_pb2.DataKind, tmp_path: Path
) -> None:
    zone = pair["zone"]
    await keep(pair, kind)
    sources = BackupSources(zone.replica, blob_store(zone), PayloadStore(tmp_path / "none", 0), None)
    methods = BackupMethods(zone.replica, partial(BackupBuilder, sources))

    async def is_given(issuer: str, *, without_payloads: bool = False) -> bool:
        request = backup_pb2.ExportBackupRequest(without_payloads=without_payloads)
        caller = Caller("user:alice", "", issued_by=issuer)
        try:
            return bool([reply async for reply in methods.export_backup(request, caller)])
        except DataRestricted:
            return False

    assert await is_given("zone")
    assert not await is_given("global")
    assert await is_given("global", without_payloads=True) == (kind == PAYLOADS)
