"""Tests validation of root key rotation chains, and of the genesis that they endorse."""

import random
from collections.abc import Sequence
from itertools import pairwise

import pytest
from google.protobuf.message import DecodeError

from controller.pki.signing import Ed25519Signer
from federation.events.identifiers import Lane, Origin, StreamId
from federation.rules.root_key_rotation import (
    ACCEPTANCE_TAG,
    ENDORSEMENT_TAG,
    MAX_ROTATIONS,
    ROOT_UNKNOWN,
    InvalidRootChain,
    RejectionReason,
    RootChain,
    RootChainMismatch,
    check_chain,
    genesis_hash,
    root_keys_in_chain,
    sign_rotation,
)
from federation.state.state import FederationState
from souverix.internal.v1 import records_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import signing_key_pb2
from tests.support.fakes.memory_controller import (
    ROOT,
    MemoryController,
    child_controller,
    root_controller,
    sign_test_genesis,
)
from tests.support.fakes.memory_store import MemoryStore

VERIFIER = Ed25519Verifier()
R0, R1, R2, R3 = (Ed25519Signer.generate() for _ in range(4))
GENESIS = sign_test_genesis(R0, "global-control", Ed25519Signer.generate())
NAMED = genesis_hash(GENESIS)
OTHER_GENESIS = sign_test_genesis(R0, "global-control", Ed25519Signer.generate())
GLOBAL = StreamId(ROOT, Origin("global-control", "1"), Lane.CONTROL)


def chain_of(*roots: Ed25519Signer, genesis: records_pb2.Genesis = GENESIS) -> list[signing_key_pb2.RootKeyRotation]:
    chain: list[signing_key_pb2.RootKeyRotation] = []
    for old, new in pairwise(roots):
        chain.append(sign_rotation(chain, genesis_hash(genesis), old, new))
    return chain


def tampered_copy(rotation: signing_key_pb2.RootKeyRotation, **fields: object) -> signing_key_pb2.RootKeyRotation:
    """A copy with other fields and the same signatures."""
    copy = signing_key_pb2.RootKeyRotation()
    copy.CopyFrom(rotation)
    for name, value in fields.items():
        setattr(copy, name, value)
    return copy


def rejection_reason(chain: Sequence[signing_key_pb2.RootKeyRotation]) -> RejectionReason:
    with pytest.raises(InvalidRootChain) as exc_info:
        check_chain(VERIFIER, chain)
    return exc_info.value.rejection


# A chain by itself.


def test_chain_of_successively_signed_roots_is_valid() -> None:
    chain = chain_of(R0, R1, R2, R3)
    check_chain(VERIFIER, chain)
    assert root_keys_in_chain(chain) == [r.public_key for r in (R0, R1, R2, R3)]
    check_chain(VERIFIER, [])


def test_old_and_new_root_must_each_sign_with_their_own_tag() -> None:
    [good] = chain_of(R0, R1)
    thief = Ed25519Signer.generate()
    assert rejection_reason([tampered_copy(good, endorsement=b"")]) is RejectionReason.SIGNATURE_INVALID
    assert rejection_reason([tampered_copy(good, acceptance=b"")]) is RejectionReason.SIGNATURE_INVALID
    swapped = tampered_copy(good, endorsement=good.acceptance, acceptance=good.endorsement)
    assert rejection_reason([swapped]) is RejectionReason.SIGNATURE_INVALID
    signed_part = b"".join(((1).to_bytes(4, "big"), good.old_public_key, good.new_public_key, good.genesis_hash))
    check_chain(VERIFIER, [tampered_copy(good, endorsement=R0.sign(ENDORSEMENT_TAG + signed_part))])
    of_the_other_part = tampered_copy(good, endorsement=R0.sign(ACCEPTANCE_TAG + signed_part))
    assert rejection_reason([of_the_other_part]) is RejectionReason.SIGNATURE_INVALID
    by_another = tampered_copy(good, endorsement=thief.sign(ENDORSEMENT_TAG + signed_part))
    assert rejection_reason([by_another]) is RejectionReason.SIGNATURE_INVALID


def test_rotation_requires_possession_of_the_new_root_key() -> None:
    [good] = chain_of(R0, R1)
    [by_thief] = chain_of(R0, R2)
    assert (
        rejection_reason([tampered_copy(by_thief, new_public_key=R1.public_key)]) is RejectionReason.SIGNATURE_INVALID
    )
    assert rejection_reason([tampered_copy(good, new_public_key=R2.public_key)]) is RejectionReason.SIGNATURE_INVALID


def test_invalid_key_hash_or_number_is_malformed() -> None:
    [good] = chain_of(R0, R1)
    for fields in (
        {"number": 0},
        {"old_public_key": b""},
        {"new_public_key": R1.public_key[:-1]},
        {"genesis_hash": NAMED + b"\0"},
    ):
        assert rejection_reason([tampered_copy(good, **fields)]) is RejectionReason.MALFORMED


def test_gaps_duplicates_and_reordering_are_rejected() -> None:
    one, two, three = chain_of(R0, R1, R2, R3)
    assert rejection_reason([two]) is RejectionReason.OUT_OF_ORDER
    assert rejection_reason([one, three]) is RejectionReason.OUT_OF_ORDER
    assert rejection_reason([one, one]) is RejectionReason.OUT_OF_ORDER
    assert rejection_reason([one, two, one]) is RejectionReason.OUT_OF_ORDER


def test_second_successor_of_a_root_is_rejected() -> None:
    one, two = chain_of(R0, R1, R2)
    rival = sign_rotation([one, two], NAMED, R0, R3)
    assert rejection_reason([one, two, rival]) is RejectionReason.FORKED


def test_former_root_cannot_be_reused() -> None:
    there = chain_of(R0, R1)
    assert rejection_reason([*there, sign_rotation(there, NAMED, R1, R0)]) is RejectionReason.ROOT_RETURNS
    assert rejection_reason([sign_rotation([], NAMED, R0, R0)]) is RejectionReason.ROOT_RETURNS


def test_all_rotations_must_reference_the_same_genesis() -> None:
    there = chain_of(R0, R1)
    last = sign_rotation(there, genesis_hash(OTHER_GENESIS), R1, R2)
    assert rejection_reason([*there, last]) is RejectionReason.OTHER_GENESIS


def test_chain_length_is_limited() -> None:
    chain: list[signing_key_pb2.RootKeyRotation] = []
    old = R0
    for _ in range(MAX_ROTATIONS):
        new = Ed25519Signer.generate()
        chain.append(sign_rotation(chain, NAMED, old, new))
        old = new
    check_chain(VERIFIER, chain)
    one_more = sign_rotation(chain, NAMED, old, R1)
    assert rejection_reason([*chain, one_more]) is RejectionReason.TOO_MANY
    roots = RootChain(VERIFIER, R0.public_key, chain)
    assert roots.rejection_reason(one_more) is RejectionReason.TOO_MANY


def test_bit_flip_never_yields_a_different_valid_rotation() -> None:
    """After any bit flip, a chain either has the same meaning or is rejected."""
    rng = random.Random(7)
    data = signing_key_pb2.RootChain(rotations=chain_of(R0, R1, R2)).SerializeToString()
    expected = [statement(succession) for succession in signing_key_pb2.RootChain.FromString(data).rotations]
    for _ in range(600):
        bits = bytearray(data)
        for _ in range(rng.randint(1, 3)):
            bits[rng.randrange(len(bits))] ^= 1 << rng.randrange(8)
        try:
            chain = signing_key_pb2.RootChain.FromString(bytes(bits)).rotations
            check_chain(VERIFIER, chain)
        except DecodeError, InvalidRootChain:
            continue
        statements = [statement(link) for link in chain]
        assert statements == expected[: len(statements)]


def statement(rotation: signing_key_pb2.RootKeyRotation) -> tuple[int, bytes, bytes, bytes]:
    return rotation.number, rotation.old_public_key, rotation.new_public_key, rotation.genesis_hash


# Genesis validation.


def test_every_root_in_a_chain_endorses_only_its_genesis() -> None:
    chain = chain_of(R0, R1, R2)
    for root in (R0, R1, R2):
        roots = RootChain(VERIFIER, root.public_key, chain)
        assert roots.is_genesis_valid(GENESIS)
        assert not roots.is_genesis_valid(OTHER_GENESIS), "the old root signed it, and is followed"
        assert not roots.is_genesis_valid(sign_test_genesis(root, "global-control", Ed25519Signer.generate()))
    assert RootChain(VERIFIER, R0.public_key).is_genesis_valid(GENESIS)
    assert not RootChain(VERIFIER, R1.public_key).is_genesis_valid(GENESIS)


def test_chain_without_the_configured_root_is_rejected() -> None:
    with pytest.raises(InvalidRootChain) as exc_info:
        RootChain(VERIFIER, R3.public_key, chain_of(R0, R1))
    assert exc_info.value.rejection is RejectionReason.FOREIGN


def test_genesis_is_valid_only_if_signed_by_the_first_root() -> None:
    """The hash excludes the signer, so the chain determines which root must have signed."""
    again = records_pb2.Genesis()
    again.CopyFrom(GENESIS)
    again.signature = sign_test_genesis(R3, "global-control", Ed25519Signer.generate()).signature
    assert genesis_hash(again) == NAMED
    assert not RootChain(VERIFIER, R1.public_key, chain_of(R0, R1)).is_genesis_valid(again)


def test_known_rotation_is_accepted_again_but_a_fork_is_rejected() -> None:
    roots = RootChain(VERIFIER, R0.public_key)
    roots.adopt(GENESIS)
    one, two = chain_of(R0, R1, R2)
    assert roots.rejection_reason(two) is RejectionReason.OUT_OF_ORDER
    assert roots.add(one) is None
    assert roots.add(one) is None
    assert roots.rotations == (one,)
    assert roots.current == R1.public_key
    assert roots.add(sign_rotation([], NAMED, R0, R3)) is RejectionReason.FORKED
    assert roots.add(sign_rotation([one], NAMED, R0, R3)) is RejectionReason.FORKED
    assert roots.add(tampered_copy(one, acceptance=b"")) is RejectionReason.SIGNATURE_INVALID
    assert roots.add(two) is None
    assert roots.current == R2.public_key


def test_first_rotation_must_match_the_configured_root_and_its_genesis() -> None:
    roots = RootChain(VERIFIER, R0.public_key)
    roots.adopt(GENESIS)
    [foreign] = chain_of(R1, R2)
    assert roots.rejection_reason(foreign) is RejectionReason.OUT_OF_ORDER
    [other] = chain_of(R0, R1, genesis=OTHER_GENESIS)
    assert roots.rejection_reason(other) is RejectionReason.OTHER_GENESIS


def test_peer_chain_is_compared_with_the_local_chain() -> None:
    whole = chain_of(R0, R1, R2)
    fork = chain_of(R0, R3)
    alone = RootChain(VERIFIER, R0.public_key)
    alone.adopt(GENESIS)
    assert alone.find_mismatch([]) is None
    assert alone.find_mismatch(whole) is None
    assert alone.find_mismatch(chain_of(R1, R2)) is RootChainMismatch.FOREIGN
    assert alone.find_mismatch(chain_of(R0, R1, genesis=OTHER_GENESIS)) is RootChainMismatch.FOREIGN
    assert alone.find_mismatch(chain_of(R3, R0)) is RootChainMismatch.FORKED
    root_chain = RootChain(VERIFIER, R1.public_key, whole)
    assert root_chain.find_mismatch(whole) is None
    assert root_chain.find_mismatch(whole[:1]) is None, "the other has not heard of all"
    assert root_chain.find_mismatch([*whole, sign_rotation(whole, NAMED, R2, R3)]) is None
    assert root_chain.find_mismatch(chain_of(R0, R1, R3)) is RootChainMismatch.FORKED
    assert root_chain.find_mismatch(fork) is RootChainMismatch.FOREIGN
    unaudited = RootChain(VERIFIER, R1.public_key)
    assert unaudited.find_mismatch(whole) is RootChainMismatch.NEEDED_HERE
    assert unaudited.find_mismatch(fork) is RootChainMismatch.FOREIGN


# As records.


def fresh(root: MemoryController) -> FederationState:
    return FederationState(root.name, VERIFIER, root.root_signer.public_key)


def successor(root: MemoryController, old: Ed25519Signer, new: Ed25519Signer) -> signing_key_pb2.RootKeyRotation:
    roots = root.state.keys.roots
    return sign_rotation(roots.rotations, roots.genesis_hash, old, new)


def test_rotation_replicates_to_all_controllers() -> None:
    root = root_controller()
    zone = child_controller(root, "zone-control", "zone")
    new = Ed25519Signer.generate()
    root.state_rotation(successor(root, root.root_signer, new))
    zone.receive_from(root)
    for state in (root.state, zone.state, zone.replayed()):
        assert state.keys.roots.current == new.public_key
        assert state.keys.roots.root_key == root.root_signer.public_key
        assert state.authority.get_path("zone") == (ROOT, "zone")


def test_genesis_waits_until_the_new_root_is_given_its_chain() -> None:
    root = root_controller()
    new, newest = Ed25519Signer.generate(), Ed25519Signer.generate()
    root.state_rotation(successor(root, root.root_signer, new))
    root.state_rotation(successor(root, new, newest))
    chain = root.state.keys.roots.rotations
    for given in (new, newest):
        zone = MemoryController("zone-control", "zone", given)
        zone.receive_from(root)
        assert zone.state.authority.get_path(ROOT) is None
        assert zone.state.streams[GLOBAL].waiting_reason == ROOT_UNKNOWN
        informed = MemoryController("zone-control", "zone", given, root_chain=chain)
        informed.receive_from(root)
        assert informed.state.authority.get_path(ROOT) == (ROOT,)
        assert informed.state.streams[GLOBAL].waiting_reason == ""
        assert informed.state.keys.roots.rotations == chain


def test_root_controller_continues_under_the_new_root() -> None:
    root = root_controller()
    new = Ed25519Signer.generate()
    root.state_rotation(successor(root, root.root_signer, new))
    chain = root.state.keys.roots.rotations
    before = root.root_signer
    root.root_signer, root.root_chain = new, chain
    assert root.replayed().authority.get_path(ROOT) == (ROOT,)
    root.root_chain = ()
    assert root.replayed().authority.get_path(ROOT) is None
    root.root_signer = before
    assert root.replayed().authority.get_path(ROOT) == (ROOT,)


@pytest.mark.parametrize("wrong", sorted(set(RejectionReason) - {RejectionReason.FOREIGN}))
def test_rotation_from_a_hostile_root_controller_is_stored_without_effect(wrong: RejectionReason) -> None:
    root = root_controller()
    zone = child_controller(root, "zone-control", "zone")
    new, rival = Ed25519Signer.generate(), Ed25519Signer.generate()
    good = successor(root, root.root_signer, new)
    named = root.state.keys.roots.genesis_hash
    bad = {
        RejectionReason.MALFORMED: tampered_copy(good, genesis_hash=b""),
        RejectionReason.SIGNATURE_INVALID: tampered_copy(good, new_public_key=rival.public_key),
        RejectionReason.OUT_OF_ORDER: sign_rotation([good], named, new, rival),
        RejectionReason.FORKED: sign_rotation([], named, root.root_signer, rival),
        RejectionReason.ROOT_RETURNS: sign_rotation([], named, root.root_signer, root.root_signer),
        RejectionReason.OTHER_GENESIS: sign_rotation([], NAMED, root.root_signer, new),
        RejectionReason.TOO_MANY: tampered_copy(good, number=MAX_ROTATIONS + 1),
    }[wrong]
    if wrong is RejectionReason.FORKED:
        root.state_rotation(good)
    root.state_rotation(bad)
    zone.receive_from(root)
    stream_state = zone.state.streams[GLOBAL]
    assert stream_state.quarantine_reason == wrong.value
    assert stream_state.applied == stream_state.received - 1
    assert zone.last_applied is not None
    assert (GLOBAL, wrong.value) in zone.last_applied.quarantined
    expected = new if wrong is RejectionReason.FORKED else root.root_signer
    for state in (zone.state, root.state):
        assert state.keys.roots.current == expected.public_key


def test_rotation_can_be_published_only_in_the_root_domain() -> None:
    root = root_controller()
    region = child_controller(root, "region-control", "region")
    good = successor(root, root.root_signer, Ed25519Signer.generate())
    region.state_rotation(good, "region")
    root.receive_from(region)
    stream = StreamId("region", Origin("region-control", "1"), Lane.CONTROL)
    assert root.state.streams[stream].quarantine_reason == "WRONG_DOMAIN"
    assert not root.state.keys.roots.rotations


def test_chain_survives_a_restart_from_the_store() -> None:
    root = root_controller()
    new, newest = Ed25519Signer.generate(), Ed25519Signer.generate()
    store, state = MemoryStore(), fresh(root)
    store.follow(state)
    root.state_rotation(successor(root, root.root_signer, new))
    for commit in root.commits:
        store.record_commit(state.apply(commit.offset, commit))
    store.store(lambda: False)
    back = store.restored(fresh(root))
    assert back.keys.roots.rotations == root.state.keys.roots.rotations
    assert back.keys.roots.genesis_hash == root.state.keys.roots.genesis_hash
    root.state_rotation(successor(root, new, newest))
    back.apply(root.commits[-1].offset, root.commits[-1])
    assert back.keys.roots.current == newest.public_key


def test_fingerprint_depends_on_the_configured_chain_but_not_on_learned_rotations() -> None:
    chain = chain_of(R0, R1)
    plain = RootChain(VERIFIER, R1.public_key)
    assert plain.fingerprint != RootChain(VERIFIER, R1.public_key, chain).fingerprint
    taught = RootChain(VERIFIER, R0.public_key)
    taught.add(chain[0])
    assert taught.fingerprint == RootChain(VERIFIER, R0.public_key).fingerprint, "records are no grounds"
