"""Tests the RPCs that publish and show root key rotations."""

from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from controller.pki.signing import Ed25519Signer
from federation.errors import DomainOutOfScope, FederationError, InvalidWrite, WrongState
from federation.rules.root_key_rotation import sign_rotation
from souverix.v1 import signing_key_pb2
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.unlinked_federation import UnlinkedFederation, run_unlinked_federation

pytestmark = pytest.mark.federation

Chain = Sequence[signing_key_pb2.RootKeyRotation]


@pytest.fixture
async def federation(tmp_path: Path) -> AsyncIterator[UnlinkedFederation]:
    async with run_unlinked_federation(tmp_path) as federation:
        yield federation


def extend_chain(root: Controller, old: Ed25519Signer, new: Ed25519Signer) -> Chain:
    roots = root.state.keys.roots
    return [*roots.rotations, sign_rotation(roots.rotations, roots.genesis_hash, old, new)]


async def state(at: Controller, chain: Chain, **fields: object) -> signing_key_pb2.PublishRootChainResponse:
    request = signing_key_pb2.PublishRootChainRequest(chain=signing_key_pb2.RootChain(rotations=chain), **fields)
    reply: signing_key_pb2.PublishRootChainResponse = await at.api.publish_root_chain(request, as_caller())
    return reply


async def get_root_chain(at: Controller) -> Any:
    return await at.api.get_root_chain(signing_key_pb2.GetRootChainRequest(), as_caller())


async def expect_chain_rejected(at: Controller, chain: Chain) -> FederationError:
    before = at.state.next_offset
    with pytest.raises(FederationError) as error:
        await state(at, chain)
    assert at.state.next_offset == before, "nothing is written"
    return error.value


async def test_chain_is_published_once_and_audited(federation: UnlinkedFederation) -> None:
    root = await federation.start_root()
    new = Ed25519Signer.generate()
    chain = extend_chain(root, federation.root, new)
    assert (await state(root, chain)).published_count == 1
    assert (await state(root, chain)).published_count == 0
    found = await get_root_chain(root)
    assert list(found.chain.rotations) == chain
    assert found.configured_public_key == federation.root.public_key
    assert found.current_public_key == new.public_key
    assert found.genesis_hash == chain[0].genesis_hash
    assert len(root.audited("souverix.v1.SigningKeyService/PublishRootChain")) == 1


async def test_longer_chain_publishes_only_its_new_rotations(federation: UnlinkedFederation) -> None:
    root = await federation.start_root()
    second, third, fourth = (Ed25519Signer.generate() for _ in range(3))
    chain = [*await federation.rotate_root(root, second)]
    named = chain[0].genesis_hash
    chain.append(sign_rotation(chain, named, second, third))
    chain.append(sign_rotation(chain, named, third, fourth))
    assert (await state(root, chain)).published_count == 2
    assert (await state(root, chain[:1])).published_count == 0
    assert (await get_root_chain(root)).current_public_key == fourth.public_key


async def test_validate_only_writes_nothing(federation: UnlinkedFederation) -> None:
    root = await federation.start_root()
    chain = extend_chain(root, federation.root, Ed25519Signer.generate())
    before = root.state.next_offset
    assert (await state(root, chain, validate_only=True)).published_count == 1
    assert root.state.next_offset == before
    assert not (await get_root_chain(root)).chain.rotations


async def test_retried_request_is_recognized(federation: UnlinkedFederation) -> None:
    root = await federation.start_root()
    chain = extend_chain(root, federation.root, Ed25519Signer.generate())
    await state(root, chain, request_id="r1")
    assert (await state(root, chain, request_id="r1")).receipt.repeated_request


async def test_invalid_or_forked_chain_is_rejected(federation: UnlinkedFederation) -> None:
    root = await federation.start_root()
    thief, new = Ed25519Signer.generate(), Ed25519Signer.generate()
    good = extend_chain(root, federation.root, new)
    assert isinstance(await expect_chain_rejected(root, []), InvalidWrite)
    unsigned = signing_key_pb2.RootKeyRotation()
    unsigned.CopyFrom(good[0])
    unsigned.endorsement = good[0].acceptance
    error = await expect_chain_rejected(root, [unsigned])
    assert isinstance(error, InvalidWrite)
    assert error.metadata["why"] == "ROOT_KEY_ROTATION_SIGNATURE_INVALID"
    assert isinstance(await expect_chain_rejected(root, extend_chain(root, thief, new)), InvalidWrite)
    of_another = sign_rotation([], bytes(32), federation.root, new)
    assert isinstance(await expect_chain_rejected(root, [of_another]), InvalidWrite)
    await state(root, good)
    fork = sign_rotation([], good[0].genesis_hash, federation.root, thief)
    error = await expect_chain_rejected(root, [fork])
    assert isinstance(error, WrongState)
    assert "cannot be replaced" in str(error)
    assert (await get_root_chain(root)).current_public_key == new.public_key


async def test_child_cannot_publish_rotations_but_receives_them(federation: UnlinkedFederation) -> None:
    root = await federation.start_root()
    zone = await federation.start_below(root, "zone-control", "zone")
    new = Ed25519Signer.generate()
    chain = extend_chain(root, federation.root, new)
    assert isinstance(await expect_chain_rejected(zone, chain), DomainOutOfScope)
    await state(root, chain)
    await zone.receive_from(root)
    found = await get_root_chain(zone)
    assert found.current_public_key == new.public_key
    assert found.configured_public_key == federation.root.public_key
