"""The federation's Ed25519 root key is rotated while its controllers are running."""

import base64
from pathlib import Path
from typing import NamedTuple

import pytest

from controller.config.file import load_config
from controller.config.sections import ConfigError
from controller.pki.credentials import load_signer
from controller.pki.signing import Ed25519Signer
from federation.rules.root_key_rotation import sign_rotation
from souverix.trust.keys import read_signing_key
from tests.fleet.fleet import JOIN_TIME_S, Controller, Fleet
from tests.fleet.replication import create_policy, policy_versions
from tests.unit.formats.bundle_files import manifest_of, with_manifest


class Rotation(NamedTuple):
    """The two public keys in hex, and the file that links them."""

    old: str
    new: str
    chain: Path


def rotate_root_key(fleet: Fleet) -> Rotation:
    root, offline = fleet.root, fleet.offline_dir
    trust, chain = load_config(root.settings_file).trust, offline / "root-chain.bin"
    new = root.run("keygen", "--out", offline / "root-key-2.pem").out.strip()
    rotation = root.ctl(
        *("pki", "root", "rotate", "--genesis", trust.genesis, "--out", chain),
        *("--old-key", offline / "root-key.pem", "--new-key", offline / "root-key-2.pem"),
        stdin=(offline / "passphrase").read_text(),
    )
    assert rotation.out.strip() == new
    root.ctl("pki root publish", chain)
    return Rotation(trust.root_public_key, new, chain)


def configured_and_current_root(at: Controller) -> tuple[str, ...]:
    chain = at.ctl("pki root chain -o json").json
    return tuple(base64.b64decode(chain[key]).hex() for key in ("configuredPublicKey", "currentPublicKey"))


def test_controllers_learn_the_new_root_and_new_zones_join_with_it(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")

    old, new, chain = rotate_root_key(fleet)
    fleet.advance(seconds=30)
    assert configured_and_current_root(region) == (old, new)
    assert "ATTENTION_KIND_ROOT_SUPERSEDED" in region.ctl("get attention -o json").out

    for controller in (region, root):
        controller.configure({"trust.root_public_key": new, "trust.root_chain": str(chain)})
        controller.restart()
        fleet.advance(seconds=JOIN_TIME_S)
        assert configured_and_current_root(controller) == (new, new)
    create_policy(root, "global/after")
    fleet.advance(seconds=10)
    assert policy_versions(region, "global") == {"after": "v1"}

    zone = fleet.add_controller("zone", region)
    assert configured_and_current_root(zone) == (new, new)
    assert "batches" not in zone.ctl("get unapplied-batches -o json").json


def test_a_bundle_carries_the_new_root_across_an_air_gap(fleet: Fleet, tmp_path: Path) -> None:
    island, extracted = fleet.add_air_gapped_controller("island"), tmp_path / "extracted.bin"
    old, new, chain = rotate_root_key(fleet)
    [bundle] = fleet.root.export_bundle(island)
    assert new in fleet.ctl("bundle", "inspect", bundle, "--root-chain", extracted).out.replace("\n", "")
    assert extracted.read_bytes() == chain.read_bytes()

    assert configured_and_current_root(island) == (old, old)
    island.ctl("bundle import", bundle)
    assert configured_and_current_root(island) == (old, new)

    island.configure({"trust.root_public_key": new})
    with pytest.raises(ConfigError, match=r"trust\.root_chain"):
        island.restart()
    island.configure({"trust.root_chain": str(extracted)})
    island.start()
    assert configured_and_current_root(island) == (new, new)


def test_a_bundle_with_a_forked_root_chain_is_rejected(fleet: Fleet) -> None:
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    _, new, chain = rotate_root_key(fleet)
    root.send_bundle(island)

    # The attacker has both the old root key and the exporter's signing key.
    passphrase = (fleet.offline_dir / "passphrase").read_bytes().strip()
    old_root = Ed25519Signer(read_signing_key((fleet.offline_dir / "root-key.pem").read_bytes(), passphrase))
    exporter = load_signer(load_config(root.settings_file)).current
    [bundle] = root.export_bundle(island)
    manifest = manifest_of(bundle.read_bytes())
    [rotation] = manifest.root_chain
    rotation.CopyFrom(sign_rotation([], rotation.genesis_hash, old_root, Ed25519Signer.generate()))
    bundle.write_bytes(with_manifest(bundle.read_bytes(), manifest, exporter))

    assert "BUNDLE_ROOT_CHAIN_FORKED" in island.ctl("bundle import", bundle, code=4).err
    island.configure({"trust.root_public_key": new, "trust.root_chain": str(chain)})
    island.restart()
    assert "BUNDLE_ROOT_CHAIN_FOREIGN" in island.ctl("bundle import", bundle, code=4).err


def test_an_audit_export_verifies_with_either_root_and_no_other(fleet: Fleet, tmp_path: Path) -> None:
    rotation, export = rotate_root_key(fleet), tmp_path / "audit.svxb"
    fleet.root.ctl("audit export --out", export)

    verify = ("audit", "verify", "--file", export, "--root-key")
    fleet.ctl(*verify, rotation.old)
    fleet.ctl(*verify, rotation.new)
    fleet.ctl(*verify, Ed25519Signer.generate().public_key.hex(), code=8)
