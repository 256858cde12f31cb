"""Root key rotation files: only the correct keys can extend a chain, and invalid chains are rejected."""

import itertools

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from controller.pki.signing import Ed25519Signer
from controller.replica.genesis import create_genesis
from federation.rules.root_key_rotation import MAX_ROTATIONS, genesis_hash, root_keys_in_chain, sign_rotation
from souverix.formats.bundle.root_chain import (
    MAX_CHAIN_BYTES,
    MAX_GENESIS_BYTES,
    InvalidRootFile,
    extend_chain,
    read_chain,
    read_genesis,
)
from souverix.internal.v1 import records_pb2
from souverix.v1 import signing_key_pb2

FIRST, SECOND, THIRD = (Ed25519PrivateKey.generate() for _ in range(3))
GENESIS = create_genesis(Ed25519Signer(FIRST), Ed25519Signer.generate(), "global-control", "global")


def raw(key: Ed25519PrivateKey) -> bytes:
    return key.public_key().public_bytes_raw()


def test_chain_is_extended_and_round_trips() -> None:
    once = extend_chain([], GENESIS, FIRST, SECOND)
    twice = extend_chain(once.rotations, GENESIS, SECOND, THIRD)
    again = read_chain(twice.SerializeToString())
    assert again == twice
    assert root_keys_in_chain(again.rotations) == [raw(FIRST), raw(SECOND), raw(THIRD)]
    assert again.rotations[1].genesis_hash == genesis_hash(GENESIS)


def test_the_longest_chain_fits_its_file() -> None:
    keys = [FIRST, *(Ed25519PrivateKey.generate() for _ in range(MAX_ROTATIONS))]
    before: list[signing_key_pb2.RootKeyRotation] = []
    for old, new in itertools.pairwise(map(Ed25519Signer, keys[:-1])):
        before.append(sign_rotation(before, genesis_hash(GENESIS), old, new))
    chain = extend_chain(before, GENESIS, *keys[-2:])
    assert len(chain.SerializeToString()) <= MAX_CHAIN_BYTES
    with pytest.raises(InvalidRootFile, match="ROOT_KEY_ROTATION_TOO_MANY"):
        extend_chain(chain.rotations, GENESIS, keys[-1], Ed25519PrivateKey.generate())


def test_only_the_latest_root_can_sign_a_successor() -> None:
    once = extend_chain([], GENESIS, FIRST, SECOND)
    with pytest.raises(InvalidRootFile, match=r"not the latest root in the chain \(" + raw(SECOND).hex()):
        extend_chain(once.rotations, GENESIS, FIRST, THIRD)
    with pytest.raises(InvalidRootFile, match="did not sign"):
        extend_chain([], GENESIS, SECOND, THIRD)
    with pytest.raises(InvalidRootFile, match="ROOT_RETURNS"):
        extend_chain(once.rotations, GENESIS, SECOND, FIRST)


def test_genesis_must_match_the_chain() -> None:
    once = extend_chain([], GENESIS, FIRST, SECOND)
    another = create_genesis(Ed25519Signer(FIRST), Ed25519Signer.generate(), "global-control", "global")
    with pytest.raises(InvalidRootFile, match="the genesis record belongs to another root or federation"):
        extend_chain(once.rotations, another, SECOND, THIRD)


@pytest.mark.parametrize("data", [b"", b"\xff", b"no chain", GENESIS.SerializeToString(), bytes(MAX_CHAIN_BYTES + 1)])
def test_invalid_chain_is_rejected(data: bytes) -> None:
    with pytest.raises(InvalidRootFile):
        read_chain(data)


@pytest.mark.parametrize(
    "data", [b"\xff", b"", records_pb2.Genesis(domain="global").SerializeToString(), bytes(MAX_GENESIS_BYTES + 1)]
)
def test_invalid_genesis_is_rejected(data: bytes) -> None:
    with pytest.raises(InvalidRootFile):
        read_genesis(data)
