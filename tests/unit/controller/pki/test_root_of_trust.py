"""Tests that the configured root key and rotation chain are checked against the event log at startup."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path

import pytest

from controller.config.sections import ConfigError, TrustSection
from controller.pki.root_of_trust import read_root_chain
from controller.pki.signing import Ed25519Signer
from federation.rules.root_key_rotation import sign_rotation
from souverix.v1 import signing_key_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.unlinked_federation import run_unlinked_federation
from tools.lab.waiting import until

pytestmark = pytest.mark.federation


def trust(root: Ed25519Signer, chain: Path | str) -> TrustSection:
    return TrustSection(root.public_key.hex(), Path("key.pem"), root_chain=str(chain))


def test_chain_loads_with_any_of_its_roots(tmp_path: Path) -> None:
    old, new, other = (Ed25519Signer.generate() for _ in range(3))
    chain = signing_key_pb2.RootChain(rotations=[sign_rotation([], bytes(32), old, new)])
    path = tmp_path / "root-chain.bin"
    path.write_bytes(chain.SerializeToString())
    for root in (old, new):
        assert read_root_chain(trust(root, path)) == tuple(chain.rotations)
    assert read_root_chain(trust(new, "")) == ()
    with pytest.raises(ConfigError, match=r"is not in trust\.root_chain"):
        read_root_chain(trust(other, path))


def test_invalid_chain_is_a_configuration_error(tmp_path: Path) -> None:
    root = Ed25519Signer.generate()
    path = tmp_path / "root-chain.bin"
    with pytest.raises(ConfigError, match=r"failed to read"):
        read_root_chain(trust(root, path))
    for data in (b"", b"\xff\xff", b"\x0a\x02\x08\x01"):
        path.write_bytes(data)
        with pytest.raises(ConfigError, match=r"trust\.root_chain"):
            read_root_chain(trust(root, path))


def chain_file(directory: Path, chain: Sequence[signing_key_pb2.RootKeyRotation]) -> Path:
    path = directory / "root-chain.bin"
    path.write_bytes(signing_key_pb2.RootChain(rotations=chain).SerializeToString())
    return path


def give(controller: Controller, root: Ed25519Signer, chain: Path | str) -> None:
    section = dataclasses.replace(controller.config.trust, root_public_key=root.public_key.hex(), root_chain=str(chain))
    controller.config = dataclasses.replace(controller.config, trust=section)


async def test_controllers_start_with_the_new_root_only_if_given_its_chain(tmp_path: Path) -> None:
    async with run_unlinked_federation(tmp_path) as federation:
        root = await federation.start_root()
        zone = await federation.start_below(root, "zone-control", "zone")
        new = Ed25519Signer.generate()
        chain = await federation.rotate_root(root, new)
        await zone.receive_from(root)
        path = chain_file(tmp_path, chain)
        for controller in (zone, root):
            await controller.stop()
            give(controller, new, "")
            with pytest.raises(ConfigError, match=r"trust\.root_chain"):
                await controller.start()
            await controller.stop()
            give(controller, new, path)
            await controller.start()
            roots = controller.state.keys.roots
            assert (roots.root_key, roots.current) == (new.public_key, new.public_key)
            assert controller.state.authority.get_path("zone") == ("global", "zone")


async def test_chain_that_forks_from_the_log_is_a_configuration_error(tmp_path: Path) -> None:
    async with run_unlinked_federation(tmp_path) as federation:
        root = await federation.start_root()
        await federation.rotate_root(root, Ed25519Signer.generate())
        named = root.state.keys.roots.genesis_hash
        fork = sign_rotation([], named, federation.root, Ed25519Signer.generate())
        await root.stop()
        give(root, federation.root, chain_file(tmp_path, [fork]))
        with pytest.raises(ConfigError, match="conflicts with the root keys in the event log"):
            await root.start()


async def test_new_zone_with_the_new_root_and_chain_accepts_all_events(tmp_path: Path) -> None:
    async with run_unlinked_federation(tmp_path) as federation:
        root = await federation.start_root()
        new = Ed25519Signer.generate()
        path = chain_file(tmp_path, await federation.rotate_root(root, new))
        zone = federation.add("zone-control", "zone", root.name)
        give(zone, new, path)
        await zone.start()
        await root.declare(zone.domain, "global", zone.name, master=zone.name, signer=zone.signer)
        await zone.receive_from(root)
        await until(lambda: zone.state.authority.get_path("zone") == ("global", "zone"))
