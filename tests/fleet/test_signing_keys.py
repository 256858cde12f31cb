"""A running controller's signing key is rotated, or revoked after a compromise."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

from grpc import StatusCode

from controller.config.file import load_config
from controller.pki.credentials import load_signer
from controller.pki.signing import Ed25519Signer
from federation.events.incarnations import is_valid_generation
from souverix.v1 import (
    controller_pb2,
    signing_key_pb2,
)
from tests.fleet.fleet import Fleet
from tests.fleet.replication import (
    audit_entries,
    continuous_writes,
    create_policy,
    incarnation,
    policies,
    rejected,
    update_policy,
)


def test_key_rotation_under_load_neither_rejects_nor_loses_writes(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    key_ids = [load_signer(load_config(zone.settings_file)).key_id]

    with continuous_writes(zone, interval_s=0) as written:
        for _ in range(3):
            rotation = zone.api.RotateSigningKey(signing_key_pb2.RotateSigningKeyRequest())
            assert rotation.old_key_id == key_ids[-1]
            key_ids.append(rotation.key_id)
            create_policy(zone, f"zone/key-{len(key_ids)}")
    fleet.advance(seconds=3)

    assert len(set(key_ids)) == 4
    assert policies(root, "zone") == written | {"key-2": "v1", "key-3": "v1", "key-4": "v1"}
    streams = root.api.ListStreams(controller_pb2.ListStreamsRequest(domain="zone")).streams
    assert all(stream.received == stream.applied for stream in streams)
    assert audit_entries(zone, "key.rotated")


def test_a_key_file_with_the_suffix_next_becomes_the_signing_key(
    fleet: Fleet, tmp_path: Path
) -> None:
    key_file = tmp_path / "zone.pem"
    zone = fleet.add_controller("zone", settings={"trust.signing_key": str(key_file)})
    old_key, new_key = (
        load_signer(load_config(zone.settings_file)).current,
        Ed25519Signer.generate(),
    )
    old_key.save(key_file)

    new_key.save(tmp_path / "zone.pem.next")
    fleet.advance(seconds=10)

    dry_run = signing_key_pb2.RotateSigningKeyRequest(validate_only=True)
    assert zone.api.RotateSigningKey(dry_run).old_key_id == new_key.key_id
    assert key_file.read_bytes() == old_key.pem
    create_policy(zone, "zone/sip", durable_at="global")
    assert policies(fleet.root, "zone") == {"sip": "v1"}


def test_a_compromised_zone_is_revoked_and_continues_with_a_new_key(
    fleet: Fleet, tmp_path: Path
) -> None:
    key_file = tmp_path / "zone.pem"
    root, zone = (
        fleet.root,
        fleet.add_controller("zone", settings={"trust.signing_key": str(key_file)}),
    )
    create_policy(zone, "zone/sip", "honest")
    fleet.advance(seconds=3)
    compromised_at = datetime.now(UTC)
    fleet.advance(seconds=1)
    update_policy(zone, "zone/sip", "forged")
    fleet.advance(seconds=3)
    assert policies(root, "zone") == {"sip": "forged"}

    revocation = signing_key_pb2.RevokeControllerRequest(
        controller=zone.id, reason="compromised", void_since=compromised_at
    )
    assert root.api.RevokeController(revocation).voided_event_count > 0
    fleet.advance(seconds=20)
    for controller in (root, zone):
        assert policies(controller, "zone") == {"sip": "honest"}
        batches = controller.api.ListUnappliedBatches(
            controller_pb2.ListUnappliedBatchesRequest(domain="zone")
        ).batches
        void = [batch for batch in batches if batch.state == controller_pb2.BATCH_STATE_VOID]
        assert {batch.reason for batch in void} == {"STREAM_SEALED"}
    with rejected(StatusCode.FAILED_PRECONDITION, "SIGNING_KEY_NOT_ACTIVE"):
        update_policy(zone, "zone/sip", "too-early")

    public_key = zone.run("keygen", "--out", key_file).out.strip()
    root.ctl("federation grant-key", zone.id, public_key)
    fleet.advance(seconds=20)
    update_policy(zone, "zone/sip", "recovered")
    fleet.advance(seconds=3)
    assert policies(root, "zone") == {"sip": "recovered"}
    assert incarnation(zone) > "1"
    assert is_valid_generation(incarnation(zone))
    assert audit_entries(root, "RevokeController")
    assert audit_entries(root, "GrantSigningKey")
