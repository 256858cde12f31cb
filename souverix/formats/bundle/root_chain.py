"""Reads root chain files and appends new roots. Works offline, without a controller."""

from collections.abc import Sequence

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from google.protobuf.message import DecodeError

from federation.rules.root_key_rotation import (
    MAX_ROTATIONS,
    InvalidRootChain,
    RootChain,
    check_chain,
    list_genesis_hashes,
    root_keys_in_chain,
    sign_rotation,
)
from souverix.internal.v1 import records_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import signing_key_pb2

#: Maximum size of a root chain file, at 300 bytes per key rotation.
MAX_CHAIN_BYTES = 300 * MAX_ROTATIONS

#: Maximum size of a genesis (bootstrap record) file, which also contains a root chain.
MAX_GENESIS_BYTES = 128 * 1024


class InvalidRootFile(Exception):
    """A root chain file, genesis file or root key is invalid."""


class _RootKeySigner:
    """A root's private key (implements `RootSigner`)."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self.public_key = key.public_key().public_bytes_raw()

    def sign(self, message: bytes) -> bytes:
        """Signs a message."""
        return self._key.sign(message)


def read_chain(data: bytes) -> signing_key_pb2.RootChain:
    """Parses and verifies a chain. Raises `InvalidRootFile`."""
    if len(data) > MAX_CHAIN_BYTES:
        raise InvalidRootFile(f"the file is too large to be a root chain ({len(data)} bytes)")
    try:
        chain = signing_key_pb2.RootChain.FromString(data)
        check_chain(Ed25519Verifier(), chain.rotations)
    except DecodeError as error:
        raise InvalidRootFile("the file is not a root chain") from error
    except InvalidRootChain as error:
        raise InvalidRootFile(f"{error.rejection.value}: {error}") from error
    if not chain.rotations:
        raise InvalidRootFile("the root chain is empty")
    return chain


def root_keys(chain: Sequence[signing_key_pb2.RootKeyRotation]) -> list[str]:
    """Returns the hex-encoded public keys of a chain's roots, oldest first."""
    return [root.hex() for root in root_keys_in_chain(chain)]


def read_genesis(data: bytes) -> records_pb2.Genesis:
    """Parses a bootstrap record (genesis). The signature is not verified. Raises `InvalidRootFile`."""
    if len(data) > MAX_GENESIS_BYTES:
        raise InvalidRootFile(f"the file is too large to be a genesis record ({len(data)} bytes)")
    try:
        genesis = records_pb2.Genesis.FromString(data)
    except DecodeError as error:
        raise InvalidRootFile("the file is not a genesis record") from error
    if not genesis.signature:
        raise InvalidRootFile("the file is not a signed genesis record")
    return genesis


def extend_chain(
    rotations: Sequence[signing_key_pb2.RootKeyRotation],
    genesis: records_pb2.Genesis,
    old_key: Ed25519PrivateKey,
    new_key: Ed25519PrivateKey,
) -> signing_key_pb2.RootChain:
    """Returns the chain with one more rotation, from `old_key` to `new_key`.

    Raises `InvalidRootFile` if the old key is not the last root of the chain, if the chain's first root did not sign
    the bootstrap record, or if the result is invalid.
    """
    old_root = _RootKeySigner(old_key)
    latest_key = root_keys_in_chain(rotations)[-1] if rotations else old_root.public_key
    if old_root.public_key != latest_key:
        raise InvalidRootFile(
            f"the old key {old_root.public_key.hex()} is not the latest root in the chain ({latest_key.hex()})"
        )
    try:
        if not RootChain(Ed25519Verifier(), latest_key, rotations).is_genesis_valid(genesis):
            first_key = root_keys_in_chain(rotations)[0] if rotations else latest_key
            raise InvalidRootFile(
                f"the genesis record belongs to another root or federation: root {first_key.hex()} did "
                "not sign it for this chain"
            )
        first_hash, *later_hashes = list_genesis_hashes(genesis)
        rotation = sign_rotation(rotations, first_hash, old_root, _RootKeySigner(new_key), later_hashes)
        chain = signing_key_pb2.RootChain(rotations=[*rotations, rotation])
        check_chain(Ed25519Verifier(), chain.rotations)
    except InvalidRootChain as error:
        raise InvalidRootFile(f"{error.rejection.value}: {error}") from error
    return chain
