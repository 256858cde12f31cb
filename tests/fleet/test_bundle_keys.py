"""Air-gapped sync continues when signing keys change, and stops for revoked keys."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from controller.pki.signing import Ed25519Signer
from souverix.trust.files import write_file
from souverix.v1.signing_key_pb2 import RotateSigningKeyRequest
from tests.fleet.fleet import ADMIN, JOIN_TIME_S, RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replication import assert_log_verifies, create_policy, policies

both_directions = pytest.mark.parametrize("upstream", [False, True], ids=["down", "up"])


@pytest.fixture
def island(fleet: Fleet) -> Controller:
    """An air-gapped zone that has exchanged one bundle with the root in each direction."""
    island = fleet.add_air_gapped_controller("island")
    fleet.root.send_bundle(island)
    island.send_bundle(fleet.root)
    return island


def rotate(controller: Controller) -> str:
    """Rotates a controller's signing key, and returns the new public key."""
    return str(controller.api.RotateSigningKey(RotateSigningKeyRequest()).public_key.hex())


def assert_syncs(exporter: Controller, importer: Controller, *options: str) -> None:
    """Asserts that a new write of the exporter takes effect at the importer."""
    name = f"p{len(policies(exporter, exporter.name))}"
    create_policy(exporter, f"{exporter.name}/{name}")
    exporter.send_bundle(importer, *options)
    importer.ctl(f"get policy {exporter.name}/{name}", user=ADMIN)


def generate_key(path: Path) -> str:
    """Writes a new private key, and returns its public key."""
    key = Ed25519Signer.generate()
    write_file(path, key.pem, private=True)
    return key.public_key.hex()


def grant_new_key(fleet: Fleet, controller: Controller) -> None:
    path = controller.directory / "granted.pem"
    fleet.root.ctl("federation grant-key", controller.id, generate_key(path))
    controller.configure({"trust.signing_key": str(path)})
    controller.restart()
    fleet.advance(seconds=RECONNECT_TIME_S)


@both_directions
def test_bundles_can_be_lost_or_reordered_across_rotations(
    fleet: Fleet, island: Controller, upstream: bool
) -> None:
    exporter, importer = (island, fleet.root) if upstream else (fleet.root, island)
    delayed = []
    for _ in range(3):
        delayed += exporter.export_bundle(importer)
        rotate(exporter)
    exporter.restart()
    fleet.advance(seconds=JOIN_TIME_S)

    assert_syncs(exporter, importer)
    for bundle in reversed(delayed):
        importer.ctl("bundle import", bundle)
    assert_syncs(importer, exporter)
    assert_log_verifies(importer)


def test_both_sides_can_rotate_before_the_first_bundle(fleet: Fleet) -> None:
    rotate(fleet.root)
    island = fleet.add_air_gapped_controller("island")
    for _ in range(2):
        rotate(fleet.root)
        rotate(island)
    assert_syncs(fleet.root, island)
    assert_syncs(island, fleet.root)


@both_directions
def test_a_restored_importer_accepts_a_key_that_it_has_forgotten(
    fleet: Fleet, island: Controller, upstream: bool
) -> None:
    exporter, importer = (island, fleet.root) if upstream else (fleet.root, island)
    importer.stop()
    snapshot = shutil.copytree(importer.data_dir, fleet.directory / "snapshot")
    importer.start()
    fleet.advance(seconds=JOIN_TIME_S)
    rotate(exporter)
    exporter.send_bundle(importer)
    importer.send_bundle(exporter)

    importer.stop()
    shutil.rmtree(importer.data_dir)
    shutil.copytree(snapshot, importer.data_dir)
    importer.start()
    fleet.advance(seconds=JOIN_TIME_S)
    if not upstream:
        # The zone first recovers its own lost events from the bundle, and asks for the import to be repeated.
        bundle = exporter.export_bundle(importer, "--full")
        assert "LOG_ROLLED_BACK" in importer.ctl("bundle import", *bundle, code=None).err
        fleet.advance(seconds=RECONNECT_TIME_S)
    assert_syncs(exporter, importer, "--full")


def test_the_root_key_can_be_rotated_between_signing_keys(fleet: Fleet, island: Controller) -> None:
    new_root, chain = fleet.directory / "root-2.pem", fleet.directory / "chain.bin"
    generate_key(new_root)
    [genesis] = fleet.root.directory.rglob("*genesis.bin")
    passphrase = (fleet.offline_dir / "passphrase").read_text()
    keys = ("--old-key", fleet.offline_dir / "root-key.pem", "--new-key", new_root)
    rotate(fleet.root)
    fleet.root.ctl("pki root rotate", "--genesis", genesis, *keys, "--out", chain, stdin=passphrase)
    fleet.root.ctl("pki root publish", chain)
    rotate(fleet.root)
    rotate(island)

    assert_syncs(island, fleet.root)
    assert_syncs(fleet.root, island)


def test_a_revoked_key_and_its_successors_are_rejected(fleet: Fleet, island: Controller) -> None:
    fleet.root.ctl("federation revoke-controller", island.id, "--reason=stolen")
    for _ in range(2):
        bundle = island.export_bundle(fleet.root)
        assert "is revoked" in fleet.root.ctl("bundle import", *bundle, code=None).err
        rotate(island)

    grant_new_key(fleet, island)
    fleet.root.send_bundle(island)
    fleet.advance(seconds=RECONNECT_TIME_S)
    rotate(island)
    fleet.advance(seconds=JOIN_TIME_S)
    assert_syncs(island, fleet.root)


def test_revoked_parent_proves_that_it_was_granted_a_new_key(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    island = fleet.add_air_gapped_controller("island", region)
    old_bundle = region.export_bundle(island)
    island.ctl("bundle import", *old_bundle)

    rotate(fleet.root)
    fleet.root.ctl("federation revoke-controller", region.id, "--reason=stolen")
    grant_new_key(fleet, region)
    rotate(region)

    assert_syncs(region, island)
    assert "is revoked" in island.ctl("bundle import", *old_bundle, code=None).err


def test_offline_verification_accepts_an_earlier_key(fleet: Fleet, island: Controller) -> None:
    earlier = rotate(island)
    rotate(island)
    [bundle] = island.export_bundle(fleet.root)
    assert "valid" in island.ctl("bundle verify", bundle, "--exporter-key", earlier).out
    wrong = island.ctl("bundle verify", bundle, "--exporter-key", rotate(fleet.root), code=None)
    assert "BUNDLE_KEY_UNKNOWN" in wrong.err
