"""A restored parent verifies the grant that a child presents."""

from __future__ import annotations

from collections.abc import Callable
from unittest import mock

import pytest

from federation.events.chain import sign_chain
from federation.events.codec import EventDecoder, stream_from_message
from federation.sync import grants
from federation.sync.grants import GrantRejected, admit, lost_incarnation, read_grant, verify_grant
from souverix.internal.v1.sync_pb2 import SignedGrant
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
    with pytest.raises(GrantRejected, match="not signed"):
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
