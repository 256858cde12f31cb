"""Tests how the root key replaces the root controller's signing key, and voids the events of the former key."""

from collections.abc import Sequence

import pytest

from controller.pki.signing import Ed25519Signer
from controller.replica.genesis import create_later_genesis
from federation.errors import WrongState
from federation.events.aspects import POLICY, STREAM_REVOKED
from federation.events.chain import build_signed_batches, chain_start
from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.events.incarnations import get_preceding_incarnation
from federation.rules.root_key_rotation import RootChain, list_genesis_hashes, sign_rotation
from federation.sync.fork_search import ForkResult, PeerPosition, compare
from federation.writes.root_replacement import (
    DOMAINS_PER_COMMIT,
    get_genesis_key,
    is_genesis_pending,
    write_genesis_step,
)
from souverix.internal.v1.event_pb2 import EventBatch
from souverix.internal.v1.records_pb2 import Genesis, StreamRevocation
from souverix.internal.v1.sync_pb2 import FindFork, ForkFound
from souverix.trust.keys import Ed25519Verifier
from souverix.v1.signing_key_pb2 import RootKeyRotation
from tests.support.fakes.memory_controller import (
    ROOT,
    MemoryController,
    child_controller,
    continue_fork_search,
    root_controller,
)


def copy_disk(root: MemoryController) -> MemoryController:
    copy = MemoryController(root.name, ROOT, root.root_signer, root.identity.incarnation)
    copy.signer, copy.commits = root.signer, list(root.commits)
    copy.set_back(len(copy.commits))
    return copy


def replace_keys(
    root: MemoryController,
    *recorded: Genesis,
    root_key: Ed25519Signer | None = None,
    chain: Sequence[RootKeyRotation] = (),
) -> Genesis:
    root.signer = Ed25519Signer.generate()
    previous = [*(write.body() for write in root.state.siblings(get_genesis_key(ROOT))), *recorded]
    genesis = create_later_genesis(
        root_key or root.root_signer, root.signer.public_key, previous, root.now_ms, chain, revokes_former_keys=True
    )
    root.start_incarnation(genesis.key.first_incarnation)
    while is_genesis_pending(root.state, genesis):
        root.submit(lambda proposal: write_genesis_step(proposal, genesis))
    return genesis


def offer(sender: MemoryController, receiver: MemoryController, domain: str = "") -> None:
    """Sends all batches, or those of one domain, whether or not the receiver accepts them."""
    for commit in sender.commits:
        for batch in commit.batches:
            if domain in ("", batch.stream.domain):
                receiver.submit(lambda proposal, batch=batch: proposal.receive(sender.name, batch))


def read_version(controller: MemoryController, domain: str) -> str:
    spec = POLICY.read(controller.state, domain, "policies/p1")
    return spec.version if spec else ""


@pytest.mark.parametrize("first_domain", ["", ROOT], ids=["in order", "positions last"])
def test_replacement_voids_everything_since_the_backup(first_domain: str) -> None:
    root = root_controller()
    zone = child_controller(root, "zone-control", "zone")
    root.write_policy("zone", "genuine")
    zone.write_policy("zone", "local", subject="policies/local")
    thief = copy_disk(root)
    thief.write_policy("zone", "forged")
    thief.declare("planted", "zone")
    thief.revoke_controller(zone.name, {})
    zone.receive_from(thief)

    replace_keys(root)
    offer(root, zone, first_domain)
    offer(root, zone)
    thief.write_policy(ROOT, "late")
    offer(thief, zone)

    assert (read_version(zone, "zone"), read_version(zone, ROOT)) == ("genuine", "")
    assert POLICY.read(zone.state, "zone", "policies/local")
    assert sorted(zone.state.authority.records) == [ROOT, "zone"]
    assert zone.state.keys.roots.genesis_hash == thief.state.keys.roots.genesis_hash


def test_second_replacement_from_one_backup_undoes_what_the_first_one_revoked() -> None:
    root = root_controller()
    zone = child_controller(root, "zone-control", "zone")
    root.write_policy("zone", "genuine")
    thief = copy_disk(root)
    first = replace_keys(thief)
    incarnation = get_preceding_incarnation(first.key.first_incarnation)
    everything = StreamRevocation(controller=root.name, domain=ROOT, incarnation=incarnation)
    thief.write_policy("zone", "forged")
    thief.submit(lambda p: p.write(ROOT, "controllers/x", STREAM_REVOKED, everything, principal="user:x"))
    zone.receive_from(thief)

    root.now_ms -= 3_600_000
    replace_keys(root, first)
    offer(root, zone)

    assert read_version(zone, "zone") == "genuine"


@pytest.mark.parametrize("invents_key", [False, True])
def test_thief_cannot_occupy_the_new_generation_by_copying_its_genesis(invents_key: bool) -> None:
    root = root_controller()
    zone = child_controller(root, "zone-control", "zone")
    thief = copy_disk(root)
    genesis = replace_keys(root)
    root.write_policy(ROOT, "genuine")

    thief.start_incarnation(root.identity.incarnation)
    thief.now_ms += 1
    if invents_key:
        thief.signer = Ed25519Signer.generate()
    thief.submit(lambda proposal: write_genesis_step(proposal, genesis))
    offer(thief, zone)
    offer(root, zone)

    assert read_version(zone, ROOT) == "genuine"


@pytest.mark.parametrize("is_same_commit", [False, True])
@pytest.mark.parametrize("invents_key", [False, True])
def test_thief_cannot_continue_the_genuine_genesis_ahead_of_the_revocation(
    invents_key: bool, is_same_commit: bool
) -> None:
    root = root_controller()
    zone = child_controller(root, "zone-control", "zone")
    write = root.write_policy(ROOT, "old")
    signer, offset = Ed25519Signer.generate() if invents_key else root.signer, len(root.commits)
    replace_keys(root)
    [first] = root.commits[offset].batches
    stream, writes = stream_from_message(first.stream), [write._replace(sequence=2)]
    [(forged, _)] = build_signed_batches(signer, stream, first.signature.chain_hash, writes, b"")

    if not is_same_commit:
        zone.receive(root.name, first)
    zone.submit(lambda proposal: [proposal.receive(root.name, batch) for batch in (first, forged)])
    offer(root, zone)

    assert zone.state.validity.restrictions.revoked_incarnation(root.name)


def test_child_cannot_roll_back_the_replacement_with_the_stolen_key() -> None:
    root = root_controller()
    zone, stolen_key = child_controller(root, "zone-control", "zone"), root.signer
    replace_keys(root)
    write = root.write_policy(ROOT, "genuine")._replace(sequence=1)
    stream = StreamId(ROOT, write.origin, POLICY.lane)
    [(batch, _)] = build_signed_batches(stolen_key, stream, chain_start(stream), [write], b"")
    claimed = PeerPosition(stream, batch.signature.sequence, batch.signature.chain_hash)

    search = compare(root.state, root.identity.incarnation, zone.name, [claimed], peer_is_parent=False)
    continue_fork_search(search, root.read)
    assert isinstance(continue_fork_search(search, root.read, ForkFound(signatures=[batch.signature])), FindFork)
    result = continue_fork_search(search, root.read, ForkFound(streams=[{"sequence": 0}]))

    assert result == ForkResult(peer_truncations={stream: 0})


def test_each_record_names_only_its_own_domain() -> None:
    root = root_controller()
    for number in range(DOMAINS_PER_COMMIT + 1):
        root.declare(f"zone-{number}", ROOT)

    replace_keys(root)

    records = list(root.state.validity.discovered.bodies(STREAM_REVOKED))
    assert len(records) == len(root.replayed().authority.records) == DOMAINS_PER_COMMIT + 2
    assert all({end.domain for end in record.streams} == {record.domain} for record in records)


def test_former_root_key_keeps_its_genesis_records_but_signs_no_others() -> None:
    root, new_root = root_controller(), Ed25519Signer.generate()
    genesis = replace_keys(root)
    first_hash, *later_hashes = list_genesis_hashes(genesis)
    rotation = sign_rotation((), first_hash, root.root_signer, new_root, later_hashes)
    root.state_rotation(rotation)

    assert RootChain(Ed25519Verifier(), new_root.public_key, [rotation]).is_genesis_valid(genesis)
    for chain in ([], [rotation]):
        with pytest.raises(WrongState, match="current root key"):
            replace_keys(root, chain=chain)


def test_root_key_rotation_after_the_backup_survives() -> None:
    root, new_root = root_controller(), Ed25519Signer.generate()
    zone = child_controller(root, "zone-control", "zone")
    restored = copy_disk(root)
    root.rotate_root(new_root)
    zone.receive_from(root)

    replace_keys(restored, root_key=new_root, chain=root.state.keys.roots.rotations)
    restored.write_policy(ROOT, "genuine")
    zone.receive_from(restored)

    assert read_version(zone, ROOT) == "genuine"
    assert zone.state.keys.roots.current == new_root.public_key


def test_a_forgery_in_the_batch_of_the_first_genesis_is_voided() -> None:
    root = root_controller()
    thief = copy_disk(root)
    thief.write_policy(ROOT, "forged")
    joined = EventBatch()
    for batch in (batch for commit in thief.commits for batch in commit.batches):
        joined.MergeFrom(batch)
    joined.first_sequence = 1
    zone = MemoryController("zone-control", "zone", root.root_signer)
    zone.receive(thief.name, joined)
    assert read_version(zone, ROOT) == "forged"

    replace_keys(root)
    offer(root, zone)

    assert read_version(zone, ROOT) == ""
