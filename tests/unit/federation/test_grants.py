"""A restored parent verifies the grant that a child presents."""

from collections.abc import Callable
from functools import partial
from unittest import mock

import pytest

from federation.errors import SigningKeyNotActive
from federation.events.aspects import KEY_GRANT, POLICY, STREAM_REVOKED
from federation.events.chain import build_placeholder, is_pruned, sign_chain
from federation.events.codec import EventDecoder, stream_from_message
from federation.events.identifiers import Aspect
from federation.sync import grants
from federation.sync.grants import GrantRejected, admit, lost_incarnation, read_grant, verify_grant
from federation.writes.domains import DomainDeclaration, attach_controller
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import build_revocation
from federation.writes.transfers import authority_key
from souverix.internal.v1.sync_pb2 import SignedGrant
from souverix.v1 import authority_pb2, domain_pb2, policy_pb2
from tests.support.fakes.memory_controller import (
    ROOT,
    MemoryController,
    child_controller,
    continue_fork_search,
    root_controller,
)


def grant_of(child: MemoryController, parent: MemoryController) -> SignedGrant:
    reading = read_grant(child.state, child.identity.domain, parent.name)
    grant: SignedGrant = continue_fork_search(reading, child.read)
    return grant


@pytest.fixture
def root() -> MemoryController:
    return root_controller()


@pytest.fixture
def zone(root: MemoryController) -> MemoryController:
    """A child that the root has lost in a restore."""
    child = child_controller(root, "zone-control", "zone")
    root.set_back(1)
    root.continue_after_incarnation("1")
    return child


def test_a_grant_takes_effect_only_when_admitted(root: MemoryController, zone: MemoryController) -> None:
    grant = verify_grant(root.state, ROOT, grant_of(zone, root))
    assert "zone" not in root.state.authority.records
    assert lost_incarnation(root.state, grant) == "1"

    root.submit(lambda proposal: admit(proposal, grant))

    assert root.state.authority.records["zone"] == zone.state.authority.records["zone"]
    assert root.state.keys.has_key(zone.name, zone.signer.key_id)
    assert lost_incarnation(root.state, grant) == ""


@pytest.mark.parametrize(
    ("damage", "error"),
    [
        (lambda grant: grant.ClearField("batches"), "does not declare"),
        (lambda grant: grant.batches[0].ClearField("events"), "malformed"),
        (lambda grant: grant.batches[0].events.reverse(), "not signed"),
        (lambda grant: grant.batches[0].signature.ClearField("value"), "not signed"),
        (lambda grant: setattr(grant.batches[0].stream, "domain", "other"), "not signed"),
        (lambda grant: grant.batches.append(grant.batches[0]), "not signed"),
        (lambda grant: grant.batches.extend([grant.batches[0]] * grants.MAX_GRANT_BATCHES), "exceeds"),
        (lambda grant: grant.batches[0].events.append(bytes(grants.MAX_GRANT_BYTES)), "exceeds"),
    ],
)
def test_corrupt_grant_is_rejected(
    root: MemoryController, zone: MemoryController, damage: Callable[[SignedGrant], None], error: str
) -> None:
    grant = grant_of(zone, root)
    damage(grant)
    with pytest.raises(GrantRejected, match=error):
        verify_grant(root.state, ROOT, grant)


def test_the_events_of_an_unsigned_grant_are_not_decoded(root: MemoryController, zone: MemoryController) -> None:
    grant = grant_of(zone, root)
    grant.batches[0].signature.ClearField("value")
    with mock.patch.object(EventDecoder, "decode_batch") as decode, pytest.raises(GrantRejected):
        verify_grant(root.state, ROOT, grant)
    decode.assert_not_called()


def test_a_grant_from_another_controller_is_rejected(root: MemoryController) -> None:
    sibling = child_controller(root, "sibling-control", "sibling")
    grandchild = child_controller(sibling, "zone-control", "zone")
    with pytest.raises(GrantRejected, match="does not declare a child"):
        verify_grant(root.state, ROOT, grant_of(grandchild, sibling))


def test_a_grant_signed_with_a_replaced_key_is_rejected(root: MemoryController) -> None:
    stolen = root.signer
    root.change_key()
    grant = grant_of(child_controller(root, "zone-control", "zone"), root)
    [batch] = grant.batches
    stream = stream_from_message(batch.stream)
    batch.signature.CopyFrom(sign_chain(stolen, stream, batch.signature.sequence, batch.signature.chain_hash))
    with pytest.raises(GrantRejected, match=r"not signed.*join with a new token"):
        verify_grant(root.state, ROOT, grant)


@pytest.mark.parametrize("ids", [("other-control", "zone"), ("zone-control", "other")])
def test_a_grant_does_not_take_over_a_reused_id(
    root: MemoryController, zone: MemoryController, ids: tuple[str, str]
) -> None:
    grant = verify_grant(root.state, ROOT, grant_of(zone, root))
    child_controller(root, *ids)
    with pytest.raises(GrantRejected, match="different domain"):
        root.submit(lambda proposal: admit(proposal, grant))


def test_the_grant_of_a_revoked_key_is_not_admitted(root: MemoryController) -> None:
    zone = child_controller(root, "zone-control", "zone")
    grant = verify_grant(root.state, ROOT, grant_of(zone, root))
    root.revoke_controller(zone.name)
    with pytest.raises(GrantRejected, match="revoked"):
        root.submit(lambda proposal: admit(proposal, grant))


def write_large_policies(controller: MemoryController) -> None:
    """Makes the controller's control stream in the zone longer than a grant can be."""
    for _ in range(3):
        controller.write_policy("zone", "x" * (grants.MAX_GRANT_BYTES // 3))


def join_declared_zone(root: MemoryController) -> MemoryController:
    """Gives the zone a new controller, in a batch that also has other events."""
    child = MemoryController("zone-control", "zone", root.root_signer)
    declaration = DomainDeclaration(
        "zone",
        domain_pb2.DomainSpec(parent=ROOT),
        child.name,
        authority_pb2.AUTHORITY_LEVEL_LOCAL,
        child.name,
        public_key=child.signer.public_key,
    )

    def join(proposal: Proposal) -> None:
        write = partial(proposal.write, principal="user:test")
        write("zone", "policies/before", POLICY, policy_pb2.PolicySpec())
        attach_controller(write, root.state.authority, declaration, [b"a CA certificate"])
        write("zone", "policies/after", POLICY, policy_pb2.PolicySpec())

    root.submit(join)
    return child


@pytest.fixture
def declared_zone(root: MemoryController) -> MemoryController:
    """A child that joined long after its domain was declared."""
    root.declare("zone", ROOT)
    write_large_policies(root)
    child = join_declared_zone(root)
    child.receive_from(root)
    return child


@pytest.mark.parametrize("kept_commit_count", [1, 2, 5], ids=["before-declaration", "declaration", "all-but-join"])
def test_excerpts_readmit_a_child_whose_domain_has_a_long_history(
    root: MemoryController, declared_zone: MemoryController, kept_commit_count: int
) -> None:
    root.set_back(kept_commit_count)
    root.continue_after_incarnation("1")
    signed_grant = grant_of(declared_zone, root)
    assert signed_grant.ByteSize() < 2048
    grant = verify_grant(root.state, ROOT, signed_grant)
    assert lost_incarnation(root.state, grant) == "1"

    root.submit(lambda proposal: admit(proposal, grant))

    assert root.state.keys.has_key(declared_zone.name, declared_zone.signer.key_id)
    assert "already has this grant" in grants.find_grant_blocker(root.state, grant)
    for commit in declared_zone.commits:
        for batch in commit.batches:
            root.receive(declared_zone.name, batch)
    declared_zone.receive_from(root)
    assert root.state.authority.records["zone"] == declared_zone.state.authority.records["zone"]
    assert root.state.authority.records["zone"].master_of_record == declared_zone.name
    assert not root.state.conflicts.open_keys
    assert not declared_zone.state.blocked


def test_excerpts_readmit_a_child_that_was_replaced_after_a_long_history(root: MemoryController) -> None:
    child = child_controller(root, "zone-control", "zone")
    write_large_policies(root)
    root.revoke_controller(child.name)
    replacement = MemoryController(child.name, "zone", root.root_signer)
    root.grant_key(child.name, replacement.signer.public_key)
    replacement.receive_from(root)
    root.set_back(2)
    root.continue_after_incarnation("1")
    grant = verify_grant(root.state, ROOT, grant_of(replacement, root))

    root.submit(lambda proposal: admit(proposal, grant))

    assert root.state.keys.has_key(child.name, replacement.signer.key_id)
    assert root.state.keys.is_revoked(child.name, "zone", child.signer.key_id, root.state.authority)


def hide_the_key_grant(grant: SignedGrant) -> None:
    events = grant.batches[-1].events
    events[1] = build_placeholder(events[1])


def alter_a_hidden_event(grant: SignedGrant) -> None:
    events = grant.batches[-1].events
    assert is_pruned(events[-1])
    events[-1] = build_placeholder(b"another event")


@pytest.mark.parametrize(
    ("damage", "error"),
    [
        (lambda grant: grant.ClearField("start_hashes"), "not signed"),
        (lambda grant: grant.start_hashes.pop(), "malformed"),
        (lambda grant: grant.start_hashes.reverse(), "not signed"),
        (lambda grant: (grant.batches.reverse(), grant.start_hashes.reverse()), "not signed"),
        (alter_a_hidden_event, "not signed"),
        (hide_the_key_grant, "does not declare"),
    ],
)
def test_corrupt_excerpts_are_rejected(
    root: MemoryController, declared_zone: MemoryController, damage: Callable[[SignedGrant], object], error: str
) -> None:
    grant = grant_of(declared_zone, root)
    damage(grant)
    with pytest.raises(GrantRejected, match=error):
        verify_grant(root.state, ROOT, grant)


@pytest.mark.parametrize("hidden_aspect", [KEY_GRANT, STREAM_REVOKED])
def test_excerpts_that_hide_a_replacement_do_not_outrank_the_complete_ones(
    root: MemoryController, declared_zone: MemoryController, hidden_aspect: Aspect
) -> None:
    root.revoke_controller(declared_zone.name)
    replacement = MemoryController(declared_zone.name, "zone", root.root_signer)
    root.grant_key(replacement.name, replacement.signer.public_key)
    replacement.receive_from(root)
    complete, partial_grant = grant_of(replacement, root), grant_of(replacement, root)
    for batch in partial_grant.batches[-2:]:
        writes = root.state.decoder.decode_batch(stream_from_message(batch.stream), batch, batch.events[:])
        for index, write in enumerate(writes):
            if write is not None and write.aspect == hidden_aspect:
                batch.events[index] = build_placeholder(batch.events[index])

    assert verify_grant(root.state, ROOT, partial_grant).recency < verify_grant(root.state, ROOT, complete).recency


def test_a_declaration_that_was_repeated_after_a_restore_does_not_invalidate_the_grant(root: MemoryController) -> None:
    root.declare("zone", ROOT)
    child = join_declared_zone(root)
    child.receive_from(root)
    root.set_back(1)
    root.continue_after_incarnation("1")
    root.declare("zone", ROOT)
    child.receive_from(root)

    grant = verify_grant(root.state, ROOT, grant_of(child, root))
    root.submit(lambda proposal: admit(proposal, grant))

    assert root.state.authority.records["zone"].controller == child.name


def test_a_lost_join_does_not_displace_a_later_one(root: MemoryController, declared_zone: MemoryController) -> None:
    root.set_back(2)
    root.continue_after_incarnation("1")
    root.now_ms += 1000
    join_declared_zone(root)
    grant = verify_grant(root.state, ROOT, grant_of(declared_zone, root))
    with pytest.raises(GrantRejected, match="different domain"):
        root.submit(lambda proposal: admit(proposal, grant))


def test_a_child_that_has_received_only_its_declaration_has_no_grant(root: MemoryController) -> None:
    root.declare("zone", ROOT)
    child = MemoryController("zone-control", "zone", root.root_signer)
    child.receive_from(root)

    assert not grant_of(child, root).batches


def test_a_child_that_knows_its_revocation_but_has_no_grant_cannot_write(root: MemoryController) -> None:
    root.declare("zone", ROOT)
    child = MemoryController("zone-control", "zone", root.root_signer)
    revocation = build_revocation(root.state, child.name, "zone", {}, "stolen")
    subject = f"controllers/{child.name}"
    root.submit(lambda proposal: proposal.write("zone", subject, STREAM_REVOKED, revocation, principal="user:test"))
    child.receive_from(root)
    child.start_next_incarnation()

    with pytest.raises(SigningKeyNotActive):
        child.write_policy("zone", "v1")


def test_admitting_a_child_does_not_supersede_an_edit_that_its_join_had_not_seen(root: MemoryController) -> None:
    root.declare("zone", ROOT)
    backup_end = len(root.commits)
    child = join_declared_zone(root)
    child.receive_from(root)
    grant = verify_grant(root.state, ROOT, grant_of(child, root))
    root.set_back(backup_end)
    key = authority_key("zone")
    edit = root.submit(lambda proposal: proposal.write(*key, key.require(proposal), principal="user:test"))
    root.continue_after_incarnation("1")

    root.submit(lambda proposal: admit(proposal, grant))

    assert root.state.authority.has_controller("zone")
    assert edit.dot in [write.dot for write in root.state.siblings(key)]


def test_a_child_that_was_registered_upstream_presents_a_grant_that_tells_it_to_join_again(
    root: MemoryController,
) -> None:
    region = child_controller(root, "region-control", "region")
    child = MemoryController("zone-control", "zone", root.root_signer)
    root.declare("zone", "region", child)
    child.receive_from(root)

    signed_grant = grant_of(child, region)

    assert signed_grant.batches, "an empty grant raises no attention item across an air gap"
    with pytest.raises(GrantRejected, match=r"upstream controller has registered the child.*join with a new token"):
        verify_grant(region.state, "region", signed_grant)
