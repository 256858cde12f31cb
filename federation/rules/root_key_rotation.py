"""Tracks root key rotations, and decides whether the configured root key trusts a genesis.

Each rotation is a *rotation* signed by both keys. The old root endorses the new root, and the new root certifies the
genesis that the first root signed. A controller that is configured with any root key in the chain therefore trusts the
same genesis. Rotations are self-authenticating, so they can come from any source.

A *later genesis* grants a new signing key to the root controller. The current root key must sign it. A rotation lists
the later genesis records that exist, so that they stay valid although the replaced key can sign no others.

Invariant: the chain only grows, and a root key never has more than one successor.
"""

import enum
import hashlib
from collections.abc import Sequence
from typing import Final, Protocol

from federation.events.chain import GENESIS_TAG, Verifier
from souverix.internal.v1 import records_pb2
from souverix.unknown_fields import serialize_canonical
from souverix.v1 import signing_key_pb2

ENDORSEMENT_TAG = b"souverix.root.endorsement.v1\0"
ACCEPTANCE_TAG = b"souverix.root.acceptance.v1\0"

#: Maximum chain length, enough for yearly rotation over a system's lifetime. A full chain adds 16 KiB to every bundle
#: manifest.
MAX_ROTATIONS = 64

KEY_BYTES = 32
HASH_BYTES = 32

#: Reason for a pending genesis: neither the configured root key nor its chain certifies the genesis.
ROOT_UNKNOWN = "ROOT_UNKNOWN"


class RejectionReason(enum.StrEnum):
    """Reasons for rejecting a root key rotation. The values are part of the API."""

    MALFORMED = "ROOT_KEY_ROTATION_MALFORMED"
    SIGNATURE_INVALID = "ROOT_KEY_ROTATION_SIGNATURE_INVALID"
    OUT_OF_ORDER = "ROOT_KEY_ROTATION_OUT_OF_ORDER"
    FORKED = "ROOT_KEY_ROTATION_FORKED"
    ROOT_RETURNS = "ROOT_KEY_ROTATION_ROOT_RETURNS"
    OTHER_GENESIS = "ROOT_KEY_ROTATION_OTHER_GENESIS"
    TOO_MANY = "ROOT_KEY_ROTATION_TOO_MANY"
    FOREIGN = "ROOT_CHAIN_FOREIGN"


_DESCRIPTIONS: Final = {
    RejectionReason.MALFORMED: "malformed key, hash or sequence number",
    RejectionReason.SIGNATURE_INVALID: "missing a valid signature from the old or the new root key",
    RejectionReason.OUT_OF_ORDER: "does not follow the previous rotation",
    RejectionReason.FORKED: "the old root key already has a different successor",
    RejectionReason.ROOT_RETURNS: "the new root key was already used earlier in the chain",
    RejectionReason.OTHER_GENESIS: "refers to the genesis of a different federation",
    RejectionReason.TOO_MANY: f"too many rotations (limit {MAX_ROTATIONS})",
    RejectionReason.FOREIGN: "does not include the configured root key",
}


class RootChainMismatch(enum.Enum):
    """The ways in which a peer's otherwise valid root key chain can be incompatible with the local chain."""

    #: The peer's chain does not include the configured root key, or certifies a different genesis.
    FOREIGN = "FOREIGN"
    #: The two chains have different successors of the same root.
    FORKED = "FORKED"
    #: The peer's chain links the genesis to the configured root key, and is missing from the local configuration.
    NEEDED_HERE = "NEEDED_HERE"


class InvalidRootChain(Exception):
    """The root key chain is invalid or does not include the configured root key.

    `number` is the 1-based position of the first invalid rotation, or 0 if the error concerns the whole chain.
    """

    def __init__(self, rejection: RejectionReason, number: int = 0) -> None:
        prefix = f"invalid root key rotation {number}" if number else "invalid root key chain"
        super().__init__(f"{prefix}: {_DESCRIPTIONS[rejection]}")
        self.rejection = rejection
        self.number = number


class RootSigner(Protocol):
    """A root private key, used during the key ceremony."""

    @property
    def public_key(self) -> bytes:
        """The raw public key."""

    def sign(self, message: bytes) -> bytes:
        """Signs a message (Ed25519)."""


def genesis_message(genesis: records_pb2.Genesis) -> bytes:
    """Returns the bytes that the root key signs."""
    unsigned_genesis = records_pb2.Genesis()
    unsigned_genesis.CopyFrom(genesis)
    unsigned_genesis.ClearField("signature")
    return GENESIS_TAG + serialize_canonical(unsigned_genesis)


def genesis_hash(genesis: records_pb2.Genesis) -> bytes:
    """Returns the 32-byte hash that identifies a genesis. The hash excludes the signature."""
    return hashlib.sha256(genesis_message(genesis)).digest()


def list_genesis_hashes(genesis: records_pb2.Genesis) -> list[bytes]:
    """Returns the hashes of all genesis records up to and including `genesis`. The first identifies the federation."""
    return [*genesis.previous_hashes, genesis_hash(genesis)]


def sign_rotation(
    chain: Sequence[signing_key_pb2.RootKeyRotation],
    genesis_digest: bytes,
    old_signer: RootSigner,
    new_signer: RootSigner,
    later_digests: Sequence[bytes] = (),
) -> signing_key_pb2.RootKeyRotation:
    """Creates the next root key rotation, signed by both keys. Use `check_chain` to verify the result.

    Args:
        chain: The existing rotations, oldest first.
        genesis_digest: The `genesis_hash` of the federation.
        old_signer: The current root key.
        new_signer: The root key that replaces it.
        later_digests: The `genesis_hash` of each later genesis.
    """
    rotation = signing_key_pb2.RootKeyRotation(
        number=len(chain) + 1,
        old_public_key=old_signer.public_key,
        new_public_key=new_signer.public_key,
        genesis_hash=genesis_digest,
        later_genesis_hashes=later_digests,
    )
    rotation.endorsement = old_signer.sign(ENDORSEMENT_TAG + _signed_bytes(rotation))
    rotation.acceptance = new_signer.sign(ACCEPTANCE_TAG + _signed_bytes(rotation))
    return rotation


def check_chain(verifier: Verifier, chain: Sequence[signing_key_pb2.RootKeyRotation]) -> None:
    """Verifies every rotation in a root key chain. Raises `InvalidRootChain` if the chain is invalid."""
    if len(chain) > MAX_ROTATIONS:
        raise InvalidRootChain(RejectionReason.TOO_MANY)
    for index, rotation in enumerate(chain):
        rejection = _check_rotation(verifier, chain[:index], rotation)
        if rejection is not None:
            raise InvalidRootChain(rejection, index + 1)


def root_keys_in_chain(chain: Sequence[signing_key_pb2.RootKeyRotation]) -> list[bytes]:
    """Returns the root public keys in a chain, oldest first."""
    return [first_rotation.old_public_key for first_rotation in chain[:1]] + [
        rotation.new_public_key for rotation in chain
    ]


class RootChain:
    """The configured root key and its known chain of rotations.

    `configured_chain` contains the rotations that are known before any event is read. Raises `InvalidRootChain` if
    that chain is invalid or does not include `root_key`.
    """

    def __init__(
        self, verifier: Verifier, root_key: bytes, configured_chain: Sequence[signing_key_pb2.RootKeyRotation] = ()
    ) -> None:
        check_chain(verifier, configured_chain)
        if configured_chain and root_key not in root_keys_in_chain(configured_chain):
            raise InvalidRootChain(RejectionReason.FOREIGN)
        self.root_key = root_key
        self.configured_chain = tuple(configured_chain)
        #: Hash of the first genesis, or empty if there is none yet.
        self.genesis_hash = b""
        self.verifier = verifier
        self._chain: list[signing_key_pb2.RootKeyRotation] = list(configured_chain)

    @property
    def rotations(self) -> tuple[signing_key_pb2.RootKeyRotation, ...]:
        """All known rotations, in order."""
        return tuple(self._chain)

    @property
    def current(self) -> bytes:
        """The newest root key, which new configurations should use."""
        return self._chain[-1].new_public_key if self._chain else self.root_key

    @property
    def fingerprint(self) -> str:
        """Identifies the configured root and chain. Data derived under another configuration must not be reused."""
        parts = [
            self.root_key.hex(),
            *(hashlib.sha256(_signed_bytes(rotation)).hexdigest() for rotation in self.configured_chain),
        ]
        return " ".join(parts)

    def is_genesis_valid(self, genesis: records_pb2.Genesis) -> bool:
        """Returns whether the configured root key certifies `genesis`.

        After a rotation, a former root key certifies only the genesis records that its rotation refers to.
        """
        if genesis.previous_hashes:
            return self._is_later_genesis_valid(genesis)
        if not self._chain:
            return self.verifier.verify(self.root_key, genesis_message(genesis), genesis.signature)
        first_rotation = self._chain[0]
        return genesis_hash(genesis) == first_rotation.genesis_hash and self.verifier.verify(
            first_rotation.old_public_key, genesis_message(genesis), genesis.signature
        )

    def _is_later_genesis_valid(self, genesis: records_pb2.Genesis) -> bool:
        rotations = genesis.rotations
        first_hash = self._chain[0].genesis_hash if self._chain else self.genesis_hash
        if first_hash not in (b"", genesis.previous_hashes[0]) or self.find_mismatch(rotations):
            return False
        if len(rotations) < len(self._chain):
            rotation = self._chain[len(rotations)]
            if genesis_hash(genesis) not in rotation.later_genesis_hashes:
                return False
            signing_key = rotation.old_public_key
        else:
            signing_key = rotations[-1].new_public_key if rotations else self.root_key
        try:
            check_chain(self.verifier, rotations)
        except InvalidRootChain:
            return False
        return self.verifier.verify(signing_key, genesis_message(genesis), genesis.signature)

    def adopt(self, genesis: records_pb2.Genesis) -> None:
        """Records the federation's identity and the rotations from a valid genesis."""
        self.genesis_hash = list_genesis_hashes(genesis)[0]
        self._chain += genesis.rotations[len(self._chain) :]

    def rejection_reason(self, rotation: signing_key_pb2.RootKeyRotation) -> RejectionReason | None:
        """Returns why a root key rotation is invalid, or None if it extends the chain or is already in the chain."""
        number, chain_length = rotation.number, len(self._chain)
        predecessors = self._chain[: number - 1] if 0 < number <= chain_length else self._chain
        rejection = _check_rotation(self.verifier, predecessors, rotation)
        if rejection is not None:
            return rejection
        if number <= chain_length:
            is_same = _signed_bytes(self._chain[number - 1]) == _signed_bytes(rotation)
            return None if is_same else RejectionReason.FORKED
        return None if predecessors else self._check_first(rotation)

    def add(self, rotation: signing_key_pb2.RootKeyRotation) -> RejectionReason | None:
        """Appends a rotation unless it is already known. Returns the rejection reason, or None if it is valid."""
        rejection = self.rejection_reason(rotation)
        if rejection is None and rotation.number > len(self._chain):
            self._chain.append(rotation)
        return rejection

    def find_mismatch(self, other_chain: Sequence[signing_key_pb2.RootKeyRotation]) -> RootChainMismatch | None:
        """Returns how `other_chain` conflicts with this chain, or None. It must already have passed `check_chain`."""
        if not other_chain:
            return None
        includes_root_key = self.root_key in root_keys_in_chain(other_chain)
        local_genesis_hash = self._chain[0].genesis_hash if self._chain else self.genesis_hash
        if local_genesis_hash and local_genesis_hash != other_chain[0].genesis_hash:
            return RootChainMismatch.FOREIGN
        if self._chain:
            if all(
                _signed_bytes(local) == _signed_bytes(remote)
                for local, remote in zip(self._chain, other_chain, strict=False)
            ):
                return None
            return RootChainMismatch.FORKED if includes_root_key else RootChainMismatch.FOREIGN
        if not includes_root_key:
            return RootChainMismatch.FOREIGN
        if other_chain[0].old_public_key == self.root_key:
            return None
        return RootChainMismatch.FORKED if self.genesis_hash else RootChainMismatch.NEEDED_HERE

    def _check_first(self, rotation: signing_key_pb2.RootKeyRotation) -> RejectionReason | None:
        """Checks that the first rotation starts at the configured root key and refers to the active genesis."""
        if rotation.old_public_key != self.root_key:
            return RejectionReason.OUT_OF_ORDER
        if self.genesis_hash and rotation.genesis_hash != self.genesis_hash:
            return RejectionReason.OTHER_GENESIS
        return None


def _check_rotation(
    verifier: Verifier, chain: Sequence[signing_key_pb2.RootKeyRotation], rotation: signing_key_pb2.RootKeyRotation
) -> RejectionReason | None:
    """Returns the reason why `rotation` cannot be appended to `chain`, or None if it can."""
    old_key, new_key = rotation.old_public_key, rotation.new_public_key
    if not (
        rotation.number
        and len(old_key) == len(new_key) == KEY_BYTES
        and len(rotation.genesis_hash) == HASH_BYTES
        and all(len(digest) == HASH_BYTES for digest in rotation.later_genesis_hashes)
    ):
        return RejectionReason.MALFORMED
    if rotation.number > MAX_ROTATIONS:
        return RejectionReason.TOO_MANY
    signed_bytes = _signed_bytes(rotation)
    if not (
        verifier.verify(old_key, ENDORSEMENT_TAG + signed_bytes, rotation.endorsement)
        and verifier.verify(new_key, ACCEPTANCE_TAG + signed_bytes, rotation.acceptance)
    ):
        return RejectionReason.SIGNATURE_INVALID
    if old_key in root_keys_in_chain(chain)[:-1] and signed_bytes not in map(_signed_bytes, chain):
        return RejectionReason.FORKED
    if rotation.number != len(chain) + 1 or (chain and chain[-1].new_public_key != old_key):
        return RejectionReason.OUT_OF_ORDER
    if new_key == old_key or new_key in root_keys_in_chain(chain):
        return RejectionReason.ROOT_RETURNS
    if chain and chain[0].genesis_hash != rotation.genesis_hash:
        return RejectionReason.OTHER_GENESIS
    return None


def _signed_bytes(rotation: signing_key_pb2.RootKeyRotation) -> bytes:
    """Returns the bytes that both root keys sign, excluding the domain separation tag."""
    return b"".join(
        (
            rotation.number.to_bytes(4, "big"),
            rotation.old_public_key,
            rotation.new_public_key,
            rotation.genesis_hash,
            *rotation.later_genesis_hashes,
        )
    )
