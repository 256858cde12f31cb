"""Forged and stale key proofs in bundle manifests."""

import io
from collections.abc import Sequence
from unittest.mock import Mock

import pytest

from controller.pki.signing import Ed25519Signer
from controller.sync.bundle.authentication import open_bundle
from federation.rules import key_proofs
from federation.rules.key_proofs import KeyName, collect_endorsements
from federation.state.state import FederationState
from souverix.formats.bundle.errors import BundleErrorReason, InvalidBundle
from souverix.formats.bundle.layout import encode_for_signing, header
from souverix.internal.v1 import bundle_pb2
from souverix.internal.v1.records_pb2 import KeyEndorsement
from souverix.trust.keys import Ed25519Verifier
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller
from tests.support.fakes.memory_store import MemoryStore

CONTROLLER, DOMAIN = "zone-control", "zone"


@pytest.fixture
def root() -> MemoryController:
    return root_controller()


@pytest.fixture
def zone(root: MemoryController) -> MemoryController:
    return child_controller(root, CONTROLLER, DOMAIN)


@pytest.fixture
def thief() -> Ed25519Signer:
    return Ed25519Signer.generate()


def endorse(by: MemoryController, key: Ed25519Signer) -> KeyEndorsement:
    return by.submit(lambda proposal: proposal.endorse(CONTROLLER, DOMAIN, key.public_key))


def proof_in(state: FederationState, key: Ed25519Signer) -> list[KeyEndorsement]:
    return collect_endorsements(state.keys, KeyName(CONTROLLER, DOMAIN, key.key_id))


async def rejection(
    importer: MemoryController, key: Ed25519Signer, proof: Sequence[KeyEndorsement]
) -> BundleErrorReason | None:
    """Returns why an empty bundle of the zone that is signed with `key` is rejected, or None if it is accepted."""
    manifest = bundle_pb2.Manifest(
        exporter=CONTROLLER,
        exporter_domain=DOMAIN,
        volume=1,
        volumes=1,
        create_time={},
        expire_time={},
        key_endorsements=proof,
    ).SerializeToString()
    signed = bundle_pb2.SignedManifest(
        manifest=manifest, key_id=key.key_id, signature=key.sign(encode_for_signing(manifest))
    ).SerializeToString()
    try:
        await open_bundle(io.BytesIO(header(len(signed)) + signed), importer.state, None)
    except InvalidBundle as error:
        return error.reason
    return None


async def test_every_link_must_be_present_and_authentic(
    root: MemoryController, thief: Ed25519Signer, monkeypatch: pytest.MonkeyPatch
) -> None:
    region = child_controller(root, "region-control", "region")
    zone = child_controller(region, CONTROLLER, DOMAIN)
    island = child_controller(zone, "island-control", "island")
    region.change_key(root)
    zone.change_key(region)
    proof = proof_in(zone.state, zone.signer)
    assert await rejection(island, zone.signer, proof) is None
    assert await rejection(island, zone.signer, proof[:1]) is BundleErrorReason.KEY_UNKNOWN
    assert await rejection(island, thief, proof) is BundleErrorReason.KEY_UNKNOWN
    with monkeypatch.context() as patch:
        patch.setattr(key_proofs, "MAX_ENDORSEMENTS", 1)
        assert await rejection(island, zone.signer, proof) is BundleErrorReason.KEY_UNKNOWN
    proof[0].public_key = thief.public_key
    assert await rejection(island, thief, proof) is BundleErrorReason.SIGNATURE_INVALID


async def test_a_replaced_key_cannot_endorse_a_second_successor(
    root: MemoryController, zone: MemoryController, thief: Ed25519Signer
) -> None:
    forged = endorse(zone, thief)
    zone.change_key(root)
    root.receive_from(zone)
    assert await rejection(root, thief, [forged]) is BundleErrorReason.KEY_REVOKED


async def test_a_forgery_that_names_a_replaced_key_is_reported_as_a_forgery(
    root: MemoryController, zone: MemoryController, thief: Ed25519Signer
) -> None:
    old_key = zone.signer
    zone.change_key(root)
    root.receive_from(zone)
    forger = Mock(key_id=old_key.key_id, sign=thief.sign)

    assert await rejection(root, old_key, []) is BundleErrorReason.KEY_REVOKED
    assert await rejection(root, forger, []) is BundleErrorReason.SIGNATURE_INVALID


@pytest.mark.parametrize("is_voided", [False, True])
async def test_an_old_endorsement_does_not_revive_a_revoked_key(
    root: MemoryController, zone: MemoryController, is_voided: bool
) -> None:
    granted = endorse(root, zone.signer)
    zone.change_key(root)
    root.receive_from(zone)
    root.revoke_controller(CONTROLLER, {} if is_voided else None)
    proof = [*proof_in(zone.state, zone.signer), granted]
    assert await rejection(root, zone.signer, proof) is BundleErrorReason.KEY_REVOKED


async def test_only_an_ancestor_can_endorse_a_key(
    root: MemoryController, zone: MemoryController, thief: Ed25519Signer
) -> None:
    sibling = child_controller(root, "sibling-control", "sibling")
    child = child_controller(zone, "child-control", "child")
    root.receive_from(zone)
    assert await rejection(root, thief, [endorse(root, thief)]) is None
    for endorser in (sibling, child, zone):
        assert await rejection(root, thief, [endorse(endorser, thief)]) is BundleErrorReason.KEY_UNKNOWN


@pytest.mark.usefixtures("zone")
async def test_a_grant_in_another_subtree_does_not_authenticate_a_bundle(root: MemoryController) -> None:
    sibling = child_controller(root, "sibling-control", "sibling")
    impostor = MemoryController(CONTROLLER, "annex", root.root_signer)
    sibling.declare("annex", "sibling", impostor)
    root.receive_from(sibling)
    assert root.state.keys.has_key(CONTROLLER, impostor.signer.key_id)
    assert await rejection(root, impostor.signer, []) is BundleErrorReason.KEY_UNKNOWN


def test_a_proof_is_built_from_a_checkpoint_without_the_log(root: MemoryController, zone: MemoryController) -> None:
    zone.change_key(root)

    original, empty = (FederationState(CONTROLLER, Ed25519Verifier(), root.root_signer.public_key) for _ in range(2))
    store = MemoryStore()
    store.follow(original)
    for commit in zone.commits:
        store.record_commit(original.apply(commit.offset, commit))
    store.store()

    proof = proof_in(store.restored(empty), zone.signer)
    assert [link.signer for link in proof] == [root.name]
    assert proof == proof_in(zone.state, zone.signer)
