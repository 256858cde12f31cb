"""Air-gapped sync continues when signing keys change, and stops for revoked keys."""

import shutil
from pathlib import Path

import pytest

from controller.pki.signing import Ed25519Signer
from souverix.trust.files import write_file
from tests.fleet.fleet import ADMIN, JOIN_TIME_S, RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replacement import rebuild
from tests.fleet.replication import assert_log_verifies, create_policy, policy_versions

both_directions = pytest.mark.parametrize("upstream", [False, True], ids=["down", "up"])


@pytest.fixture
def island(fleet: Fleet) -> Controller:
    """An air-gapped zone that has exchanged one bundle with the root in each direction."""
    island = fleet.add_air_gapped_controller("island")
    fleet.root.send_bundle(island)
    island.send_bundle(fleet.root)
    return island


def change_key(controller: Controller) -> str:
    return controller.change_key(by_bundle=controller.name == "island")


def assert_syncs(exporter: Controller, importer: Controller, *options: str) -> None:
    """Asserts that a new write of the exporter takes effect at the importer."""
    name = f"p{len(policy_versions(exporter, exporter.name))}"
    create_policy(exporter, f"{exporter.name}/{name}")
    exporter.send_bundle(importer, *options)
    importer.ctl(f"get policy {exporter.name}/{name}", user=ADMIN)


def generate_key(path: Path) -> str:
    """Writes a new private key, and returns its public key."""
    key = Ed25519Signer.generate()
    write_file(path, key.pem, private=True)
    return key.public_key.hex()


@both_directions
def test_a_new_bundle_replaces_those_of_former_keys(fleet: Fleet, island: Controller, upstream: bool) -> None:
    exporter, importer = (island, fleet.root) if upstream else (fleet.root, island)
    delayed = []
    for _ in range(3):
        delayed += exporter.export_bundle(importer)
        change_key(exporter)
    exporter.restart()
    fleet.advance(seconds=JOIN_TIME_S)

    assert_syncs(exporter, importer)
    for bundle in reversed(delayed):
        assert "has been changed" in importer.ctl("bundle import", bundle, code=None).err
    assert_syncs(importer, exporter)
    assert_log_verifies(importer)


def test_the_root_can_change_its_key_before_the_first_bundle(fleet: Fleet) -> None:
    change_key(fleet.root)
    island = fleet.add_air_gapped_controller("island")
    for _ in range(2):
        change_key(fleet.root)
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
    change_key(exporter)
    exporter.send_bundle(importer)
    importer.send_bundle(exporter)

    importer.stop()
    shutil.rmtree(importer.data_dir)
    shutil.copytree(snapshot, importer.data_dir)
    importer.start()
    fleet.advance(seconds=JOIN_TIME_S)
    # The importer first recovers its own lost events from the bundle, and asks for the import to be repeated.
    assert "LOG_ROLLED_BACK" in exporter.send_bundle(importer, "--full", code=None).err
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert_syncs(exporter, importer, "--full")


def test_the_root_key_can_be_rotated_between_signing_keys(fleet: Fleet, island: Controller) -> None:
    new_root, chain = fleet.directory / "root-2.pem", fleet.directory / "chain.bin"
    generate_key(new_root)
    genesis = fleet.offline_dir / "last-genesis.bin"
    passphrase = (fleet.offline_dir / "passphrase").read_text()
    keys = ("--old-key", fleet.offline_dir / "root-key.pem", "--new-key", new_root)
    change_key(fleet.root)
    fleet.root.ctl("pki root rotate", "--genesis", genesis, *keys, "--out", chain, stdin=passphrase)
    fleet.root.ctl("pki root publish", chain)
    public_key = fleet.root.ctl("federation change-key").out.strip()
    fleet.root.grant_key(public_key, "--chain", chain, root_key=new_root)
    change_key(island)

    assert_syncs(island, fleet.root)
    assert_syncs(fleet.root, island)


def test_a_revocation_covers_a_grant_that_is_still_on_its_way(fleet: Fleet, island: Controller) -> None:
    island.grant_key(island.ctl("federation change-key").out.strip())
    with_grant = fleet.root.export_bundle(island)
    assert_syncs(island, fleet.root)
    fleet.root.ctl("federation revoke-controller", island.id, "--reason=stolen")

    island.ctl("bundle import", *with_grant)

    assert "is revoked" in island.send_bundle(fleet.root, code=None).err
    assert "is revoked" in island.grant_key(island.ctl("federation change-key").out.strip(), code=None).err


def test_revoked_parent_proves_that_it_was_granted_a_new_key(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    island = fleet.add_air_gapped_controller("island", region)
    old_bundle = region.export_bundle(island)
    island.ctl("bundle import", *old_bundle)

    change_key(fleet.root)
    fleet.root.ctl("federation revoke-controller", region.id, "--reason=stolen")
    rebuild(fleet, region)
    change_key(region)

    assert_syncs(region, island)
    assert "is revoked" in island.ctl("bundle import", *old_bundle, code=None).err


def test_a_zone_that_is_restored_with_its_old_key_loses_no_write(fleet: Fleet, island: Controller) -> None:
    island.ctl("federation change-key")
    backup = island.back_up()
    change_key(island)
    island.send_bundle(fleet.root)
    island.restore(backup)
    for number in range(3):
        create_policy(island, f"island/restored-{number}")
    assert "has been changed" in island.send_bundle(fleet.root, code=None).err

    for exporter, importer in ((fleet.root, island), (island, fleet.root)):
        exporter.send_bundle(importer, "--full", code=None)
        fleet.advance(seconds=RECONNECT_TIME_S)
        exporter.send_bundle(importer, "--full")

    assert len(policy_versions(fleet.root, "island")) == 3
