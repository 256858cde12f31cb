"""The chain of root keys: which root key follows which, and whether a genesis is trusted by the configured root key.

Both roots sign a succession. The old root endorses the new one. The new root accepts, and so vouches for the genesis
that the first root of the chain signed. So a controller that is configured with any root of a chain trusts the same
genesis. A succession proves itself, wherever it comes from. Invariant: a chain only grows, and a root never gets a
second successor.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Sequence
from typing import Final, Protocol

from federation.events.chain import GENESIS_TAG, Verifier
from souverix.internal.v1 import facts_pb2
from souverix.v1 import signing_key_pb2

ENDORSEMENT_TAG = b"souverix.root.endorsement.v1\0"
ACCEPTANCE_TAG = b"souverix.root.acceptance.v1\0"

#: Longest chain: enough for a new root every year for as long as a system is likely to run. It takes 16 KiB in each
#: manifest.
MAX_SUCCESSIONS = 64

KEY_BYTES = 32
HASH_BYTES = 32

#: Reason why a genesis is pending: neither the configured root nor a chain that leads to it vouches for the genesis.
ROOT_UNKNOWN = "ROOT_UNKNOWN"


class RejectionReason(enum.StrEnum):
    """Why a succession is not added to a chain. The values are part of the API contract."""

    MALFORMED = "ROOT_SUCCESSION_MALFORMED"
    SIGNATURE_INVALID = "ROOT_SUCCESSION_SIGNATURE_INVALID"
    OUT_OF_ORDER = "ROOT_SUCCESSION_OUT_OF_ORDER"
    FORKED = "ROOT_SUCCESSION_FORKED"
    ROOT_RETURNS = "ROOT_SUCCESSION_ROOT_RETURNS"
    OTHER_GENESIS = "ROOT_SUCCESSION_OTHER_GENESIS"
    TOO_MANY = "ROOT_SUCCESSION_TOO_MANY"
    FOREIGN = "ROOT_CHAIN_FOREIGN"


_DESCRIPTIONS: Final = {
    RejectionReason.MALFORMED: "it has a malformed key, hash or number",
    RejectionReason.SIGNATURE_INVALID: "one of the two roots did not sign it",
    RejectionReason.OUT_OF_ORDER: "it does not follow the one before it",
    RejectionReason.FORKED: "the root already has another successor",
    RejectionReason.ROOT_RETURNS: "the new root is an earlier root of this chain",
    RejectionReason.OTHER_GENESIS: "it vouches for the genesis of another federation",
    RejectionReason.TOO_MANY: f"a chain has at most {MAX_SUCCESSIONS} successions",
    RejectionReason.FOREIGN: "it does not include the configured root",
}


class Difference(enum.Enum):
    """Why another controller's chain, valid in itself, contradicts the chain known here."""

    #: It does not include the configured root, or it vouches for another genesis.
    FOREIGN = "FOREIGN"
    #: The two chains have different successors of the same root.
    FORKED = "FORKED"
    #: It leads to the configured root, and nothing here leads from that root to the genesis.
    NEEDED_HERE = "NEEDED_HERE"


class RootChainRefused(Exception):
    """The chain is invalid, or it does not include the configured root.

    `number` is the position of the first invalid succession, or 0 if the error is about the whole chain.
    """

    def __init__(self, rejection: RejectionReason, number: int = 0) -> None:
        what = f"succession {number} of the root" if number else "the chain of roots"
        super().__init__(f"{what}: {_DESCRIPTIONS[rejection]}")
        self.rejection = rejection
        self.number = number


class RootSigner(Protocol):
    """The private key of a root, used during the key ceremony."""

    @property
    def public_key(self) -> bytes:
        """The raw public key."""

    def sign(self, message: bytes) -> bytes:
        """Signs a message (Ed25519)."""


def genesis_message(genesis: facts_pb2.Genesis) -> bytes:
    """Returns the bytes that the first root signs."""
    unsigned = facts_pb2.Genesis()
    unsigned.CopyFrom(genesis)
    unsigned.ClearField("signature")
    return GENESIS_TAG + unsigned.SerializeToString(deterministic=True)


def genesis_hash(genesis: facts_pb2.Genesis) -> bytes:
    """Returns the hash that identifies a genesis, 32 bytes. The signature is not part of it."""
    return hashlib.sha256(genesis_message(genesis)).digest()


def succeed(
    before: Sequence[signing_key_pb2.RootSuccession],
    genesis_digest: bytes,
    old: RootSigner,
    new: RootSigner,
) -> signing_key_pb2.RootSuccession:
    """Returns the next succession, signed by both roots, for a genesis with this hash. `check_chain` verifies it."""
    succession = signing_key_pb2.RootSuccession(
        number=len(before) + 1,
        old_public_key=old.public_key,
        new_public_key=new.public_key,
        genesis_hash=genesis_digest,
    )
    succession.endorsement = old.sign(ENDORSEMENT_TAG + _signed_bytes(succession))
    succession.acceptance = new.sign(ACCEPTANCE_TAG + _signed_bytes(succession))
    return succession


def check_chain(verifier: Verifier, chain: Sequence[signing_key_pb2.RootSuccession]) -> None:
    """Verifies a whole chain from its first succession. Raises `RootChainRefused`."""
    if len(chain) > MAX_SUCCESSIONS:
        raise RootChainRefused(RejectionReason.TOO_MANY)
    for at, succession in enumerate(chain):
        rejection = _check_succession(verifier, chain[:at], succession)
        if rejection is not None:
            raise RootChainRefused(rejection, at + 1)


def roots_of(chain: Sequence[signing_key_pb2.RootSuccession]) -> list[bytes]:
    """Returns the public keys of a chain's roots, the first one first. Empty for an empty chain."""
    return [each.old_public_key for each in chain[:1]] + [each.new_public_key for each in chain]


class RootChain:
    """The configured root and the known part of its chain.

    `configured_chain` is the part of the chain known before any event; it must include the configured root. Raises
    `RootChainRefused`.
    """

    def __init__(
        self,
        verifier: Verifier,
        root_key: bytes,
        configured_chain: Sequence[signing_key_pb2.RootSuccession] = (),
    ) -> None:
        check_chain(verifier, configured_chain)
        if configured_chain and root_key not in roots_of(configured_chain):
            raise RootChainRefused(RejectionReason.FOREIGN)
        self.root_key = root_key
        self.configured_chain = tuple(configured_chain)
        #: Hash of the genesis in force; empty if there is none.
        self.genesis_hash = b""
        self.verifier = verifier
        self._chain: list[signing_key_pb2.RootSuccession] = list(configured_chain)

    @property
    def successions(self) -> tuple[signing_key_pb2.RootSuccession, ...]:
        """All known successions, in order."""
        return tuple(self._chain)

    @property
    def current(self) -> bytes:
        """The root at the end of the chain. New configurations should use this one."""
        return self._chain[-1].new_public_key if self._chain else self.root_key

    @property
    def fingerprint(self) -> str:
        """Identifies the configured root and chain. Data derived under another configuration must not be reused."""
        parts = [
            self.root_key.hex(),
            *(hashlib.sha256(_signed_bytes(s)).hexdigest() for s in self.configured_chain),
        ]
        return " ".join(parts)

    def is_genesis_valid(self, genesis: facts_pb2.Genesis) -> bool:
        """Tells whether the configured root vouches for a genesis.

        If the chain has successions, this is the one genesis for which all its roots vouch.
        """
        if not self._chain:
            return self.verifier.verify(self.root_key, genesis_message(genesis), genesis.signature)
        first = self._chain[0]
        return genesis_hash(genesis) == first.genesis_hash and self.verifier.verify(
            first.old_public_key, genesis_message(genesis), genesis.signature
        )

    def adopt(self, genesis: facts_pb2.Genesis) -> None:
        """Remembers the genesis that is now in force."""
        self.genesis_hash = genesis_hash(genesis)

    def rejection_reason(
        self, succession: signing_key_pb2.RootSuccession
    ) -> RejectionReason | None:
        """Returns why a succession cannot be added, or None if it is the next one or already known."""
        number, known = succession.number, len(self._chain)
        before = self._chain[: number - 1] if 0 < number <= known else self._chain
        rejection = _check_succession(self.verifier, before, succession)
        if rejection is not None:
            return rejection
        if number <= known:
            is_same = _signed_bytes(self._chain[number - 1]) == _signed_bytes(succession)
            return None if is_same else RejectionReason.FORKED
        return None if before else self._check_first(succession)

    def take(self, succession: signing_key_pb2.RootSuccession) -> RejectionReason | None:
        """Adds a succession. Returns the objection, if there is one."""
        rejection = self.rejection_reason(succession)
        if rejection is None and succession.number > len(self._chain):
            self._chain.append(succession)
        return rejection

    def difference(self, other: Sequence[signing_key_pb2.RootSuccession]) -> Difference | None:
        """Returns why another chain contradicts this one, or None. It must be valid in itself (`check_chain`)."""
        if not other:
            return None
        is_here = self.root_key in roots_of(other)
        known = self._chain[0].genesis_hash if self._chain else self.genesis_hash
        if known and known != other[0].genesis_hash:
            return Difference.FOREIGN
        if self._chain:
            if all(
                _signed_bytes(a) == _signed_bytes(b)
                for a, b in zip(self._chain, other, strict=False)
            ):
                return None
            return Difference.FORKED if is_here else Difference.FOREIGN
        if not is_here:
            return Difference.FOREIGN
        if other[0].old_public_key == self.root_key:
            return None
        return Difference.FORKED if self.genesis_hash else Difference.NEEDED_HERE

    def _check_first(self, succession: signing_key_pb2.RootSuccession) -> RejectionReason | None:
        """Checks the first known succession: it must follow the configured root and vouch for the genesis in force."""
        if succession.old_public_key != self.root_key:
            return RejectionReason.OUT_OF_ORDER
        if self.genesis_hash and succession.genesis_hash != self.genesis_hash:
            return RejectionReason.OTHER_GENESIS
        return None


def _check_succession(
    verifier: Verifier,
    before: Sequence[signing_key_pb2.RootSuccession],
    succession: signing_key_pb2.RootSuccession,
) -> RejectionReason | None:
    """Returns why a succession cannot follow the successions in `before`, or None if it can."""
    old, new = succession.old_public_key, succession.new_public_key
    if not (
        succession.number
        and len(old) == len(new) == KEY_BYTES
        and len(succession.genesis_hash) == HASH_BYTES
    ):
        return RejectionReason.MALFORMED
    if succession.number > MAX_SUCCESSIONS:
        return RejectionReason.TOO_MANY
    signed = _signed_bytes(succession)
    if not (
        verifier.verify(old, ENDORSEMENT_TAG + signed, succession.endorsement)
        and verifier.verify(new, ACCEPTANCE_TAG + signed, succession.acceptance)
    ):
        return RejectionReason.SIGNATURE_INVALID
    if old in roots_of(before)[:-1] and signed not in map(_signed_bytes, before):
        return RejectionReason.FORKED
    if succession.number != len(before) + 1 or (before and before[-1].new_public_key != old):
        return RejectionReason.OUT_OF_ORDER
    if new == old or new in roots_of(before):
        return RejectionReason.ROOT_RETURNS
    if before and before[0].genesis_hash != succession.genesis_hash:
        return RejectionReason.OTHER_GENESIS
    return None


def _signed_bytes(succession: signing_key_pb2.RootSuccession) -> bytes:
    """Returns the bytes that both roots sign, after their tags."""
    return b"".join(
        (
            succession.number.to_bytes(4, "big"),
            succession.old_public_key,
            succession.new_public_key,
            succession.genesis_hash,
        )
    )
