"""A root, a region and a zone, with revoked streams and decisions about their events."""

from federation.events import aspects
from federation.events.aspects import BATCH_DECISION
from federation.events.chain import chain_start, extend_chain, sign_chain
from federation.events.codec import stream_to_message
from federation.events.identifiers import Key, Lane, StreamId
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.v1 import controller_pb2, node_pb2
from tests.support.builders.components import app
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller

ZONE = "edge-a1"
POLICY = Key(ZONE, "policies/p1", aspects.POLICY)


class CompromisedTree:
    """A root, a region and a zone whose controller is compromised."""

    def __init__(self) -> None:
        self.root = root_controller()
        self.region = child_controller(self.root, "region-a-control", "region-a")
        self.zone = child_controller(self.region, "edge-a1-control", ZONE)
        self.root.receive_from(self.region)

    def observer(self) -> MemoryController:
        """A controller that has received nothing yet."""
        return MemoryController("observer", ROOT, self.root.root_signer)


def winning_version(state: FederationState, key: Key = POLICY) -> str:
    winner = state.winner(key)
    return winner.body().version if winner is not None else ""


def stream_of(controller: MemoryController, lane: Lane = Lane.CONTROL) -> StreamId:
    return StreamId(controller.identity.domain, controller.identity.origin, lane)


def batches_of(*controllers: MemoryController) -> list[event_pb2.EventBatch]:
    """Returns everything that these controllers wrote."""
    return [
        batch
        for controller in controllers
        for commit in controller.commits
        for batch in commit.batches
        if batch.stream.controller == controller.name
    ]


def receive_batch(at: MemoryController, batch: event_pb2.EventBatch, peer: str = "a peer") -> ReceiveResult:
    def receive(proposal: Proposal) -> ReceiveResult:
        return proposal.receive(peer, batch)

    return at.submit(receive)


def records(state: FederationState) -> dict[str, object]:
    """Returns the records of a state, which must not depend on the order in which they arrived."""
    return {
        "table": {key: tuple(sorted(write.raw for write in siblings)) for key, siblings in state.table.items()},
        "authority": dict(state.authority.records),
        "keys": sorted(grant.SerializeToString() for grant in state.keys.grants()),
        "knows": state.validity.discovered,
        "audits": sorted(item.raw for item in state.audits),
        "applied": {s: stream_state.applied for s, stream_state in state.streams.items() if stream_state.applied},
    }


def held_by_old_key(tree: CompromisedTree) -> event_pb2.EventBatch:
    """Returns a batch at the region that was signed with an old key, before the region knew about the new one."""
    old = tree.zone.signer
    event = event_pb2.Event(
        hlc=1, subject="nodes/n1", desired_state=node_pb2.DesiredState(components=app("late"))
    ).SerializeToString()
    stream = stream_of(tree.zone, Lane.STATE)
    batch = event_pb2.EventBatch(
        stream=stream_to_message(stream),
        first_sequence=1,
        events=[event],
        signature=sign_chain(old, stream, 1, extend_chain(chain_start(stream), [event])),
    )
    assert receive_batch(tree.region, batch) is ReceiveResult.ACCEPTED
    tree.zone.change_key(tree.region)
    tree.region.receive_from(tree.zone)
    assert tree.region.state.streams[stream].quarantine_reason == "KEY_SUPERSEDED"
    return batch


def write_batch_decision(
    by: MemoryController, batch: event_pb2.EventBatch, decision_: controller_pb2.BatchDecision, **changes: object
) -> None:
    decision = records_pb2.UnappliedBatchDecision(
        controller=batch.stream.controller,
        domain=batch.stream.domain,
        incarnation=batch.stream.incarnation,
        lane=batch.stream.lane,
        first_sequence=batch.first_sequence,
        last_sequence=batch.signature.sequence,
        chain_hash=batch.signature.chain_hash,
        decision=decision_,
        reason="an operator looked",
    )
    for name, value in changes.items():
        setattr(decision, name, value)
    by.submit(lambda p: p.write(batch.stream.domain, "batches/x", BATCH_DECISION, decision, principal="x"))
