"""Reads files with chains of roots, and adds a new root to a chain, on a machine without a controller."""

from __future__ import annotations

from collections.abc import Sequence

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from google.protobuf.message import DecodeError

from federation.rules.root_succession import (
    MAX_SUCCESSIONS,
    InvalidRootChain,
    RootChain,
    check_chain,
    genesis_hash,
    root_keys_in_chain,
    sign_succession,
)
from souverix.internal.v1 import facts_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import signing_key_pb2

#: Longest file with a chain, in bytes: the longest chain, at 300 bytes per succession.
MAX_CHAIN_BYTES = 300 * MAX_SUCCESSIONS

#: Longest file with a bootstrap record (genesis), in bytes: names and one key.
MAX_GENESIS_BYTES = 16 * 1024


class RootFileRefused(Exception):
    """A file or key is not usable; the message says which, and why."""


class _Root:
    """A root's private key (implements `RootSigner`)."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self.public_key = key.public_key().public_bytes_raw()

    def sign(self, message: bytes) -> bytes:
        """Signs a message."""
        return self._key.sign(message)


def read_chain(data: bytes) -> signing_key_pb2.RootChain:
    """Parses and verifies a chain. Raises `RootFileRefused`."""
    if len(data) > MAX_CHAIN_BYTES:
        raise RootFileRefused(f"{len(data)} bytes are too many for a chain of roots")
    try:
        chain = signing_key_pb2.RootChain.FromString(data)
        check_chain(Ed25519Verifier(), chain.successions)
    except DecodeError as error:
        raise RootFileRefused("it holds no chain of roots") from error
    except InvalidRootChain as error:
        raise RootFileRefused(f"{error.rejection.value}: {error}") from error
    if not chain.successions:
        raise RootFileRefused("it holds no succession")
    return chain


def root_keys(chain: Sequence[signing_key_pb2.RootSuccession]) -> list[str]:
    """The public keys of a chain's roots in hexadecimal, the first root first. Empty for an empty chain."""
    return [root.hex() for root in root_keys_in_chain(chain)]


def read_genesis(data: bytes) -> facts_pb2.Genesis:
    """Parses a bootstrap record (genesis). The signature is not verified. Raises `RootFileRefused`."""
    if len(data) > MAX_GENESIS_BYTES:
        raise RootFileRefused(f"{len(data)} bytes are too many for a genesis")
    try:
        genesis = facts_pb2.Genesis.FromString(data)
    except DecodeError as error:
        raise RootFileRefused("it holds no genesis") from error
    if not genesis.signature:
        raise RootFileRefused("it holds no genesis that is signed")
    return genesis


def extend_chain(
    before: Sequence[signing_key_pb2.RootSuccession],
    genesis: facts_pb2.Genesis,
    old: Ed25519PrivateKey,
    new: Ed25519PrivateKey,
) -> signing_key_pb2.RootChain:
    """Returns the chain with one more succession, from `old` to `new`.

    Raises `RootFileRefused` if the old key is not the last root of the chain, if the chain's first root did not sign
    the bootstrap record, or if the result is invalid.
    """
    last = _Root(old)
    expected = root_keys_in_chain(before)[-1] if before else last.public_key
    if last.public_key != expected:
        raise RootFileRefused(
            f"the old key is root {last.public_key.hex()}, and the chain ends with root {expected.hex()}"
        )
    try:
        if not RootChain(Ed25519Verifier(), expected, before).is_genesis_valid(genesis):
            first = root_keys_in_chain(before)[0] if before else expected
            raise RootFileRefused(
                f"the genesis is of another root or federation: root {first.hex()} did not sign it for this chain"
            )
        succession = sign_succession(before, genesis_hash(genesis), last, _Root(new))
        chain = signing_key_pb2.RootChain(successions=[*before, succession])
        check_chain(Ed25519Verifier(), chain.successions)
    except InvalidRootChain as error:
        raise RootFileRefused(f"{error.rejection.value}: {error}") from error
    return chain
