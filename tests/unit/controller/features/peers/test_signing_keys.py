"""Tests the RPCs that revoke event streams, grant signing keys and decide on unapplied batches."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.auth.caller import Caller
from controller.pki.signing import Ed25519Signer
from federation.errors import AuthorityError, DomainOutOfScope, InvalidWrite, NotFound, WrongState
from federation.events.aspects import NODE_SPEC, STREAM_REVOKED
from federation.events.chain import chain_start, extend_chain, sign_chain
from federation.events.codec import stream_to_message
from federation.events.identifiers import Key, Lane, Origin, StreamId
from federation.events.incarnations import get_generation_end
from federation.writes.receive import ReceiveResult
from souverix.internal.v1 import event_pb2
from souverix.v1 import controller_pb2, node_pb2, signing_key_pb2
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.unlinked_federation import UnlinkedFederation, run_unlinked_federation

pytestmark = pytest.mark.federation

ZONE = "edge-zone-a1"
ZONE_CONTROL = f"{ZONE}-control"


@pytest.fixture
async def federation(tmp_path: Path) -> AsyncIterator[UnlinkedFederation]:
    async with run_unlinked_federation(tmp_path) as federation:
        yield federation


class Tree:
    """The chain global-control, region-a-control, edge-zone-a1-control."""

    def __init__(self, root: Controller, region: Controller, zone: Controller) -> None:
        self.root, self.region, self.zone = root, region, zone


@pytest.fixture
async def tree(federation: UnlinkedFederation) -> Tree:
    root = await federation.start_root()
    region = await federation.start_below(root, "region-a-control", "region-a")
    zone = await federation.start_below(region, ZONE_CONTROL, ZONE)
    await root.receive_from(region)
    return Tree(root, region, zone)


def revoke_request(**fields: object) -> signing_key_pb2.RevokeControllerRequest:
    fields.setdefault("controller", ZONE_CONTROL)
    fields.setdefault("reason", "taken over")
    return signing_key_pb2.RevokeControllerRequest(**fields)


async def test_revocation_covers_all_applied_events(tree: Tree) -> None:
    body = node_pb2.NodeSpec(display_name="x")
    for number in range(3):
        await tree.zone.submit(lambda p, n=number: p.write(ZONE, f"nodes/n{n}", NODE_SPEC, body, principal="x"))
    await tree.region.receive_from(tree.zone)

    reply = await tree.region.api.revoke_controller(revoke_request(), as_caller())

    key = Key(ZONE, f"controllers/{ZONE_CONTROL}", STREAM_REVOKED)
    revocation = tree.region.state.winner(key).body()
    [end] = revocation.streams
    assert (end.domain, end.lane, end.last_sequence) == (ZONE, int(Lane.STATE), 3)
    assert (revocation.incarnation, reply.stream_count, reply.voided_event_count) == (get_generation_end("1"), 1, 0)
    state = tree.region.state
    assert not state.validity.needs_rebuild
    [audited] = tree.region.audited("souverix.v1.SigningKeyService/RevokeController")
    assert audited.resource == f"domains/{ZONE}/controllers/{ZONE_CONTROL}"


async def test_validate_only_writes_nothing(tree: Tree) -> None:
    reply = await tree.region.api.revoke_controller(revoke_request(validate_only=True), as_caller())
    assert not reply.HasField("receipt")
    assert tree.region.state.validity.restrictions.revoked_incarnation(ZONE_CONTROL) == ""


@pytest.mark.parametrize(
    ("request_", "error"),
    [
        (revoke_request(controller="nobody"), NotFound),
        (revoke_request(controller="Not An Id"), InvalidWrite),
        (revoke_request(reason=""), InvalidWrite),
        (revoke_request(controller="global-control"), WrongState),
    ],
)
async def test_invalid_revocation_target_is_rejected(
    tree: Tree, request_: signing_key_pb2.RevokeControllerRequest, error: type[Exception]
) -> None:
    with pytest.raises(error):
        await tree.region.api.revoke_controller(request_, as_caller())


async def test_only_the_parents_master_of_record_can_revoke(tree: Tree) -> None:
    with pytest.raises((AuthorityError, DomainOutOfScope)):
        await tree.zone.api.revoke_controller(revoke_request(), as_caller())


async def test_zone_cannot_forward_a_revocation_or_grant_to_its_parent(tree: Tree) -> None:
    """A zone is trusted only within its own subtree, regardless of the user that it names."""
    forged = Caller("user:admin", f"controller:{ZONE_CONTROL}", 5.0, (ZONE_CONTROL,))
    method = "/souverix.v1.SigningKeyService"
    grant = signing_key_pb2.GrantSigningKeyRequest(controller=ZONE_CONTROL, public_key=bytes(32))
    for name, request in (("RevokeController", revoke_request()), ("GrantSigningKey", grant)):
        with pytest.raises(DomainOutOfScope):
            await tree.region.host.local_calls.execute(f"{method}/{name}", request.SerializeToString(), forged)
    assert tree.region.audited(f"{method[1:]}/RevokeController")


async def test_small_order_key_is_not_granted(tree: Tree) -> None:
    request = signing_key_pb2.GrantSigningKeyRequest(controller=ZONE_CONTROL, public_key=bytes(32))
    with pytest.raises(InvalidWrite, match="Ed25519"):
        await tree.region.api.grant_signing_key(request, as_caller())


async def test_a_granted_key_is_known_and_not_granted_twice(tree: Tree) -> None:
    fresh = Ed25519Signer.generate()
    request = signing_key_pb2.GrantSigningKeyRequest(controller=ZONE_CONTROL, public_key=fresh.public_key)
    reply = await tree.region.api.grant_signing_key(request, as_caller())
    assert reply.key_id == fresh.key_id
    assert tree.region.state.keys.has_key(ZONE_CONTROL, fresh.key_id)
    with pytest.raises(WrongState):
        await tree.region.api.grant_signing_key(request, as_caller())


# Unapplied batches.


def zone_batch(tree: Tree, signer: Ed25519Signer) -> event_pb2.EventBatch:
    """Returns the first event of the zone's state lane, signed with the given key."""
    stream = StreamId(ZONE, Origin(ZONE_CONTROL, "1"), Lane.STATE)
    event = event_pb2.Event(
        hlc=1, subject="nodes/n1", node_spec=node_pb2.NodeSpec(display_name="held")
    ).SerializeToString()
    return event_pb2.EventBatch(
        stream=stream_to_message(stream),
        first_sequence=1,
        events=[event],
        signature=sign_chain(signer, stream, 1, extend_chain(chain_start(stream), [event])),
    )


async def list_unapplied_batches(controller: Controller) -> list[controller_pb2.UnappliedBatch]:
    reply = await controller.api.list_unapplied_batches(
        controller_pb2.ListUnappliedBatchesRequest(domain=ZONE), as_caller()
    )
    return list(reply.batches)


async def test_pending_batch_is_listed_and_can_be_endorsed(tree: Tree) -> None:
    batch = zone_batch(tree, Ed25519Signer.generate())
    assert await tree.region.submit(lambda p: p.receive(ZONE_CONTROL, batch)) is ReceiveResult.ACCEPTED
    [shown] = await list_unapplied_batches(tree.region)
    assert (shown.state, shown.reason) == (controller_pb2.BATCH_STATE_PENDING, "KEY_UNKNOWN")
    assert (shown.first_sequence, shown.last_sequence) == (1, 1)
    assert shown.size_bytes > 0

    reply = await tree.region.api.decide_unapplied_batch(
        controller_pb2.DecideUnappliedBatchRequest(
            name=shown.name, decision=controller_pb2.BATCH_DECISION_ACCEPT, reason="checked"
        ),
        as_caller(),
    )

    assert reply.receipt.domain
    assert await list_unapplied_batches(tree.region) == []
    assert "nodes/n1" in set(tree.region.state.iter_subjects(ZONE, "nodes"))
    [audited] = tree.region.audited("souverix.v1.ControllerService/DecideUnappliedBatch")
    assert audited.principal


async def test_rejected_batch_is_listed_until_discarded(tree: Tree) -> None:
    batch = zone_batch(tree, tree.zone.signer)
    batch.signature.value = bytes(64)
    receipt = await tree.region.submit(lambda p: p.receive(ZONE_CONTROL, batch))
    assert receipt is ReceiveResult.QUARANTINED
    [shown] = await list_unapplied_batches(tree.region)
    assert (shown.state, shown.peer) == (controller_pb2.BATCH_STATE_REJECTED, ZONE_CONTROL)
    request = controller_pb2.DecideUnappliedBatchRequest(name=shown.name, reason="forged")
    for decision, error in ((0, InvalidWrite), (controller_pb2.BATCH_DECISION_ACCEPT, WrongState)):
        request.decision = decision
        with pytest.raises(error):
            await tree.region.api.decide_unapplied_batch(request, as_caller())

    request.decision = controller_pb2.BATCH_DECISION_DISCARD
    await tree.region.api.decide_unapplied_batch(request, as_caller())

    assert await list_unapplied_batches(tree.region) == []


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("nonsense", InvalidWrite),
        (f"unapplied/{ZONE}/x/1/state/1/00", NotFound),
        ("unapplied/global/x/1/state/1/00", WrongState),
    ],
)
async def test_decision_on_an_unknown_batch_is_rejected(tree: Tree, name: str, error: type[Exception]) -> None:
    request = controller_pb2.DecideUnappliedBatchRequest(
        name=name, decision=controller_pb2.BATCH_DECISION_DISCARD, reason="x"
    )
    with pytest.raises(error):
        await tree.region.api.decide_unapplied_batch(request, as_caller())
