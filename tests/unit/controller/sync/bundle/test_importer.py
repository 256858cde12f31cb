"""Tests that a bundle is checked against the known root keys before any of its events are read."""

import asyncio
import dataclasses
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from controller.content.blobs import BlobStore
from controller.errors.exceptions import ServiceError
from controller.pki.signing import Ed25519Signer
from controller.sync.bundle.dry_run import DryRun
from controller.sync.bundle.exporter import ExportOptions, open_exporter
from controller.sync.bundle.importer import BundleImporter
from controller.sync.bundle.ledger import BundleLedger
from controller.sync.bundle.peers import get_bundle_peer
from federation.events.aspects import POLICY
from federation.events.identifiers import Key
from federation.rules.root_key_rotation import sign_rotation
from souverix.payloads.files import PayloadStore
from souverix.payloads.transfers import Payloads
from souverix.v1 import controller_pb2, policy_pb2, signing_key_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.unlinked_federation import UnlinkedFederation, run_unlinked_federation
from tests.unit.formats.bundle_files import manifest_of, with_manifest

pytestmark = pytest.mark.federation

Chain = Sequence[signing_key_pb2.RootKeyRotation]
ZONE, ZONE_CONTROL = "zone", "zone-control"
DAY_MS = 86_400_000


def payloads_in(directory: Path) -> Payloads:
    return Payloads(PayloadStore(directory, 2**40), None)


@dataclass
class Gap:
    """A root controller, its root keys, and a zone that it reaches only through bundles."""

    directory: Path
    federation: UnlinkedFederation
    root: Controller
    zone: Controller
    roots: list[Ed25519Signer]
    chain: Chain

    async def start_zone(self, root: Ed25519Signer, chain: Chain = ()) -> None:
        """Starts the zone with its own root key, and the chain from that key to the genesis."""
        path = ""
        if chain:
            path = str(self.directory / "root-chain.bin")
            data = signing_key_pb2.RootChain(rotations=chain).SerializeToString()
            await asyncio.to_thread(Path(path).write_bytes, data)
        trust = dataclasses.replace(self.zone.config.trust, root_public_key=root.public_key.hex(), root_chain=path)
        self.zone.config = dataclasses.replace(self.zone.config, trust=trust)
        await self.zone.start()

    async def carried(self, chain: Chain | None = None, ahead_ms: int = 0) -> Path:
        """Returns a bundle for the zone, with the given clock skew. Another chain simulates a compromised exporter."""
        replica, now_ms = self.root.replica, int(time.time() * 1000) + ahead_ms
        peer = get_bundle_peer(replica.config, replica.state, ZONE_CONTROL)
        order = ExportOptions(peer, now_ms, now_ms + DAY_MS, None, None, {})
        blobs = BlobStore(self.directory / "values")
        payloads = payloads_in(self.directory / "payloads")
        export = open_exporter(replica, blobs, payloads, self.root.signer, order, self.directory)
        async with export as exporter:
            [volume] = await exporter.run()
            data = await asyncio.to_thread(volume.read_bytes)
        if chain is not None:
            manifest = manifest_of(data)
            del manifest.root_chain[:]
            manifest.root_chain.extend(chain)
            data = with_manifest(data, manifest, self.root.signer)
        path = self.directory / "carried.svxb"
        await asyncio.to_thread(path.write_bytes, data)
        return path

    async def imported(self, path: Path, *, check_only: bool = False) -> int:
        """Imports a bundle at the zone, and returns the result. Raises like `Importer.run`."""
        ledger, blobs = BundleLedger(self.directory / "ledger"), BlobStore(self.directory / "in")
        now_ms = int(time.time() * 1000)
        payloads = payloads_in(self.directory / "payloads-in")
        dry_run = DryRun(self.zone.replica) if check_only else None
        importer = BundleImporter(self.zone.replica, blobs, payloads, ledger, None, now_ms, dry_run)
        return (await importer.run(path)).outcome

    async def rejection_reason(self, chain: Chain | None = None) -> str:
        """Returns a bundle's rejection reason, and checks that nothing was imported."""
        before = self.zone.state.next_offset
        with pytest.raises(ServiceError) as error:
            await self.imported(await self.carried(chain))
        assert self.zone.state.next_offset == before
        return error.value.reason


@pytest.fixture
async def gap(tmp_path: Path) -> AsyncIterator[Gap]:
    """A federation whose root was rotated twice."""
    async with run_unlinked_federation(tmp_path) as federation:
        root = await federation.start_root()
        zone = federation.add(ZONE_CONTROL, ZONE, root.name)
        await root.declare(zone.domain, ROOT, zone.name, master=zone.name, signer=zone.signer)
        assert zone.config.parent is not None
        parent = dataclasses.replace(zone.config.parent, public_key=root.signer.public_key.hex())
        zone.config = dataclasses.replace(zone.config, parent=parent)
        roots = [federation.root, Ed25519Signer.generate(), Ed25519Signer.generate()]
        chain = await federation.rotate_root(root, roots[1])
        chain = [*chain, sign_rotation(chain, chain[0].genesis_hash, roots[1], roots[2])]
        yield Gap(tmp_path, federation, root, zone, roots, chain)


async def test_bundle_declares_the_root_chain_and_carries_its_records(gap: Gap) -> None:
    await gap.start_zone(gap.roots[0])
    path = await gap.carried()
    data = await asyncio.to_thread(path.read_bytes)
    assert list(manifest_of(data).root_chain) == gap.chain[:1]
    assert await gap.imported(path) == controller_pb2.IMPORT_OUTCOME_APPLIED
    roots = gap.zone.state.keys.roots
    assert list(roots.rotations) == gap.chain[:1]
    assert gap.zone.state.authority.get_path(ZONE) == (ROOT, ZONE)


async def test_future_dated_bundle_does_not_expire_later_bundles(gap: Gap) -> None:
    await gap.start_zone(gap.roots[0])
    ahead = await gap.carried(ahead_ms=365 * DAY_MS)
    assert await gap.imported(ahead) == controller_pb2.IMPORT_OUTCOME_APPLIED
    again = await asyncio.to_thread(ahead.read_bytes)
    await gap.root.write(Key(ZONE, "policies/p", POLICY), policy_pb2.PolicySpec())
    assert await gap.imported(await gap.carried()) == controller_pb2.IMPORT_OUTCOME_APPLIED
    await asyncio.to_thread(ahead.write_bytes, again)
    assert await gap.imported(ahead) == controller_pb2.IMPORT_OUTCOME_ALREADY_APPLIED


async def test_longer_chain_in_a_manifest_is_accepted_but_not_adopted(gap: Gap) -> None:
    await gap.start_zone(gap.roots[0])
    assert await gap.imported(await gap.carried(gap.chain)) == controller_pb2.IMPORT_OUTCOME_APPLIED
    assert list(gap.zone.state.keys.roots.rotations) == gap.chain[:1]


async def test_exporter_with_an_outdated_chain_is_trusted(gap: Gap) -> None:
    await gap.start_zone(gap.roots[2], gap.chain)
    for shorter in ((), gap.chain[:1]):
        path = await gap.carried(shorter)
        assert await gap.imported(path, check_only=True) == controller_pb2.IMPORT_OUTCOME_VALID
    assert await gap.imported(await gap.carried()) == controller_pb2.IMPORT_OUTCOME_APPLIED
    assert gap.zone.state.authority.get_path(ZONE) == (ROOT, ZONE)


async def test_newer_root_without_its_chain_is_rejected_with_a_remedy(gap: Gap) -> None:
    await gap.start_zone(gap.roots[1])
    assert await gap.rejection_reason() == "BUNDLE_ROOT_CHAIN_NEEDED"


async def test_fork_of_the_known_chain_is_rejected(gap: Gap) -> None:
    await gap.start_zone(gap.roots[0])
    await gap.imported(await gap.carried())
    thief = Ed25519Signer.generate()
    fork = [sign_rotation([], gap.chain[0].genesis_hash, gap.roots[0], thief)]
    assert await gap.rejection_reason(fork) == "BUNDLE_ROOT_CHAIN_FORKED"


async def test_untrusted_roots_are_rejected(gap: Gap) -> None:
    thief = Ed25519Signer.generate()
    named = gap.chain[0].genesis_hash
    await gap.start_zone(gap.roots[1], gap.chain[:1])
    by_the_old_root = [sign_rotation([], named, gap.roots[0], thief)]
    of_another_genesis = [sign_rotation([], bytes(32), gap.roots[0], gap.roots[1])]
    of_nobody = [sign_rotation([], named, thief, Ed25519Signer.generate())]
    for chain in (by_the_old_root, of_another_genesis, of_nobody):
        assert await gap.rejection_reason(chain) == "BUNDLE_ROOT_CHAIN_FOREIGN"
