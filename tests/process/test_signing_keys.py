"""Signing keys of running controllers: rotation under writes, and a zone that is taken over, sealed, and goes on."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest

from controller.pki.signing import Ed25519Signer
from souverix.trust.durable_files import write_durably
from souverix.v1 import audit_pb2, controller_pb2, signing_key_pb2
from tools.lab.clients import PRINCIPAL, STEADY_LEASE_TTL_S, Clients, reason_of
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

ZONE = "edge-zone-a1"
ZONE_CONTROL = f"{ZONE}-control"


@dataclass
class Levels:
    """The controllers of this module."""

    region: Clients
    zone: Clients
    zone_key: Path


@pytest.fixture(scope="module")
def levels(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Levels]:
    plans = [
        DomainPlan("region-a", kind="region", level="regional", log="sqlite"),
        DomainPlan(ZONE, "region-a", log="sqlite"),
    ]
    federation = LocalFederation(tmp_path_factory.mktemp("federation"), plans)
    with (
        federation,
        Clients(federation.address("region-a")) as region,
        Clients(federation.address(ZONE)) as zone,
    ):
        federation.start_all()
        yield Levels(region, zone, federation.signing_key(ZONE))


def rotate(clients: Clients) -> signing_key_pb2.RotateSigningKeyResponse:
    reply: signing_key_pb2.RotateSigningKeyResponse = clients.stub.RotateSigningKey(
        signing_key_pb2.RotateSigningKeyRequest(), timeout=DEADLINE_S, metadata=PRINCIPAL
    )
    return reply


def held(clients: Clients) -> list[controller_pb2.UnappliedBatch]:
    request = controller_pb2.ListUnappliedBatchesRequest(domain=ZONE)
    return list(clients.stub.ListUnappliedBatches(request, timeout=DEADLINE_S).batches)


def stands_at(clients: Clients, version: str) -> bool:
    """Tells whether the policy has a version; not while the controller folds its log anew."""
    try:
        return clients.policy_version(ZONE, "honest") == version
    except grpc.RpcError:
        return False


def actions(clients: Clients, domain: str) -> set[str]:
    request = audit_pb2.ListAuditEntriesRequest(domain=domain, page_size=1000)
    entries = clients.stub.ListAuditEntries(request, timeout=DEADLINE_S).entries
    return {entry.record.action.rpartition("/")[2] for entry in entries}


def test_a_key_is_exchanged_under_writes_and_none_is_refused_or_lost(levels: Levels) -> None:
    written: list[str] = []
    over = threading.Event()

    def write() -> None:
        while not over.is_set():
            name = f"under-load-{len(written)}"
            levels.zone.create_policy(ZONE, name, "v1")
            written.append(name)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        ids = []
        for _ in range(3):
            reply = rotate(levels.zone)
            ids += [reply.old_key_id, reply.key_id]
            count = len(written)
            wait_until(lambda count=count: len(written) > count + 5, "writes under the new key")  # type: ignore[misc]
    finally:
        over.set()
        writer.join()
    assert ids[1] == ids[2]
    assert ids[3] == ids[4]
    assert len(set(ids)) == 4
    for name in (written[0], written[len(written) // 2], written[-1]):
        levels.region.wait_for_policy(ZONE, name, "v1")
    streams = levels.region.stub.ListStreams(
        controller_pb2.ListStreamsRequest(domain=ZONE), timeout=DEADLINE_S
    ).streams
    assert all(s.received == s.applied for s in streams)
    assert Ed25519Signer.load(levels.zone_key).key_id == ids[0]
    assert "key.rotated" in actions(levels.zone, ZONE)


def test_a_key_that_is_laid_beside_the_present_one_is_put_in_force(levels: Levels) -> None:
    fresh = Ed25519Signer.generate()
    fresh.save(levels.zone_key.with_name(f"{levels.zone_key.name}.next"))
    request = signing_key_pb2.RotateSigningKeyRequest(validate_only=True)
    wait_until(
        lambda: (
            levels.zone.stub.RotateSigningKey(request, timeout=DEADLINE_S).old_key_id
            == fresh.key_id
        ),
        "the key in force",
    )
    levels.zone.create_policy(ZONE, "after-the-file", "v1")
    levels.region.wait_for_policy(ZONE, "after-the-file", "v1")


def test_a_zone_that_was_taken_over_is_sealed_and_goes_on_with_a_new_key(levels: Levels) -> None:
    levels.zone.create_policy(ZONE, "honest", "v1")
    levels.region.wait_for_policy(ZONE, "honest", "v1")
    time_of_takeover = time.time() + 0.05
    wait_until(lambda: time.time() > time_of_takeover + 0.05, "the clock")
    levels.zone.update_policy(ZONE, "honest", "evil")
    levels.region.wait_for_policy(ZONE, "honest", "evil")
    fresh = Ed25519Signer.generate()

    request = signing_key_pb2.RevokeControllerRequest(controller=ZONE_CONTROL, reason="taken over")
    request.void_since.FromNanoseconds(int(time_of_takeover * 1e9))
    reply = levels.region.stub.RevokeController(request, timeout=DEADLINE_S, metadata=PRINCIPAL)
    assert reply.voided_event_count > 0

    for clients in (levels.region, levels.zone):
        wait_until(lambda c=clients: stands_at(c, "v1"), f"the honest value at {clients.address}")  # type: ignore[misc]
        void = [run for run in held(clients) if run.state == controller_pb2.BATCH_STATE_VOID]
        assert {run.reason for run in void} == {"STREAM_SEALED"}

    def refusal() -> str:
        with pytest.raises(grpc.RpcError) as refused:
            levels.zone.create_policy(ZONE, "not-yet", "v1")
        return reason_of(refused.value)

    # The zone answers reads before it is the master again.
    wait_until(lambda: refusal() == "SIGNING_KEY_NOT_IN_FORCE", "the refusal of a write")

    grant = signing_key_pb2.GrantSigningKeyRequest(
        controller=ZONE_CONTROL, public_key=fresh.public_key
    )
    levels.region.stub.GrantSigningKey(grant, timeout=DEADLINE_S, metadata=PRINCIPAL)
    next_file = levels.zone_key.with_name(f"{levels.zone_key.name}.next")
    write_durably(next_file, fresh.pem, private=True)

    def writes_again() -> bool:
        try:
            levels.zone.create_policy(ZONE, "healed", "v1", request_id="healed")
        except grpc.RpcError:
            return False
        return True

    wait_until(writes_again, "the zone under its new key")
    levels.region.wait_for_policy(ZONE, "healed", "v1")
    status = levels.zone.stub.GetStatus(controller_pb2.GetStatusRequest(), timeout=DEADLINE_S)
    assert status.incarnation == 2
    assert {"RevokeController", "GrantSigningKey"} <= actions(levels.region, "region-a")


def test_after_a_rotation_each_replica_can_take_over_also_one_that_was_down(tmp_path: Path) -> None:
    plans = [DomainPlan("global", kind="global", level="global", log="etcd", replicas=3)]
    with LocalFederation(tmp_path, plans, lease_ttl_s=STEADY_LEASE_TTL_S) as federation:
        federation.start_etcd("global")
        for replica in (1, 2):
            federation.start_controller("global", replica)
        key_id = Ed25519Signer.load(federation.signing_key("global")).key_id
        for is_last in (False, False, True):
            if is_last:
                federation.start_controller("global", 3)
            master = federation.wait_for_master("global")
            with Clients(federation.address("global", master)) as clients:
                reply = rotate(clients)
                clients.create_policy("global", f"by-r{master}", "v1")
            assert reply.old_key_id == key_id
            key_id = reply.key_id
            federation.processes[f"global/r{master}"].stop()
