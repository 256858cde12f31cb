"""Tests the RPCs that publish and show root key rotations."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from controller.pki.signing import Ed25519Signer
from federation.errors import DomainOutOfScope, FederationError, InvalidWrite, WrongState
from federation.rules.root_key_rotation import sign_rotation
from souverix.v1 import signing_key_pb2
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.unlinked_federation import Federation, federation_in

Chain = Sequence[signing_key_pb2.RootKeyRotation]


@pytest.fixture
async def federation(tmp_path: Path) -> AsyncIterator[Federation]:
    async with federation_in(tmp_path) as federation:
        yield federation


def lengthened(top: Controller, old: Ed25519Signer, new: Ed25519Signer) -> Chain:
    roots = top.state.keys.roots
    return [*roots.rotations, sign_rotation(roots.rotations, roots.genesis_hash, old, new)]


async def state(at: Controller, chain: Chain, **fields: object) -> signing_key_pb2.PublishRootChainResponse:
    request = signing_key_pb2.PublishRootChainRequest(
        chain=signing_key_pb2.RootChain(rotations=chain),
        **fields,  # type: ignore[arg-type]
    )
    reply: signing_key_pb2.PublishRootChainResponse = await at.api.publish_root_chain(request, as_caller())
    return reply


async def shown(at: Controller) -> Any:
    return await at.api.get_root_chain(signing_key_pb2.GetRootChainRequest(), as_caller())


async def refused(at: Controller, chain: Chain) -> FederationError:
    before = at.state.next_offset
    with pytest.raises(FederationError) as error:
        await state(at, chain)
    assert at.state.next_offset == before, "nothing is written"
    return error.value


async def test_chain_is_published_once_and_audited(federation: Federation) -> None:
    top = await federation.start_root()
    new = Ed25519Signer.generate()
    chain = lengthened(top, federation.root, new)
    assert (await state(top, chain)).published_count == 1
    assert (await state(top, chain)).published_count == 0
    found = await shown(top)
    assert list(found.chain.rotations) == chain
    assert found.configured_public_key == federation.root.public_key
    assert found.current_public_key == new.public_key
    assert found.genesis_hash == chain[0].genesis_hash
    assert len(top.audited("souverix.v1.SigningKeyService/PublishRootChain")) == 1


async def test_longer_chain_publishes_only_its_new_rotations(federation: Federation) -> None:
    top = await federation.start_root()
    second, third, fourth = (Ed25519Signer.generate() for _ in range(3))
    chain = [*await federation.rotate_root(top, second)]
    named = chain[0].genesis_hash
    chain.append(sign_rotation(chain, named, second, third))
    chain.append(sign_rotation(chain, named, third, fourth))
    assert (await state(top, chain)).published_count == 2
    assert (await state(top, chain[:1])).published_count == 0
    assert (await shown(top)).current_public_key == fourth.public_key


async def test_validate_only_writes_nothing(federation: Federation) -> None:
    top = await federation.start_root()
    chain = lengthened(top, federation.root, Ed25519Signer.generate())
    before = top.state.next_offset
    assert (await state(top, chain, validate_only=True)).published_count == 1
    assert top.state.next_offset == before
    assert not (await shown(top)).chain.rotations


async def test_retried_request_is_recognized(federation: Federation) -> None:
    top = await federation.start_root()
    chain = lengthened(top, federation.root, Ed25519Signer.generate())
    await state(top, chain, request_id="r1")
    assert (await state(top, chain, request_id="r1")).receipt.repeated_request


async def test_invalid_or_forked_chain_is_rejected(federation: Federation) -> None:
    top = await federation.start_root()
    thief, new = Ed25519Signer.generate(), Ed25519Signer.generate()
    good = lengthened(top, federation.root, new)
    assert isinstance(await refused(top, []), InvalidWrite)
    unsigned = signing_key_pb2.RootKeyRotation()
    unsigned.CopyFrom(good[0])
    unsigned.endorsement = good[0].acceptance
    error = await refused(top, [unsigned])
    assert isinstance(error, InvalidWrite)
    assert error.metadata["why"] == "ROOT_KEY_ROTATION_SIGNATURE_INVALID"
    assert isinstance(await refused(top, lengthened(top, thief, new)), InvalidWrite)
    of_another = sign_rotation([], bytes(32), federation.root, new)
    assert isinstance(await refused(top, [of_another]), InvalidWrite)
    await state(top, good)
    fork = sign_rotation([], good[0].genesis_hash, federation.root, thief)
    error = await refused(top, [fork])
    assert isinstance(error, WrongState)
    assert "cannot be replaced" in str(error)
    assert (await shown(top)).current_public_key == new.public_key


async def test_child_cannot_publish_rotations_but_receives_them(federation: Federation) -> None:
    top = await federation.start_root()
    zone = await federation.start_below(top, "zone-control", "zone")
    new = Ed25519Signer.generate()
    chain = lengthened(top, federation.root, new)
    assert isinstance(await refused(zone, chain), DomainOutOfScope)
    await state(top, chain)
    await zone.receive_from(top)
    found = await shown(zone)
    assert found.current_public_key == new.public_key
    assert found.configured_public_key == federation.root.public_key
