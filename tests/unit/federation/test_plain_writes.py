"""Tests that the fast path for merging batches gives the same state as merging events individually."""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

from hypothesis import example, given
from hypothesis import strategies as st

from federation.events.aspects import (
    ACTUAL_STATE,
    AUDIT,
    AUTHORITY,
    DESIRED_STATE,
    EXISTENCE,
    INVENTORY,
    LIFECYCLE,
    POLICY,
)
from federation.events.codec import EventDecoder, Write
from federation.events.identifiers import Aspect, Dot, Key, StreamId
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import audit_pb2, authority_pb2, lifecycle_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app, running_app
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller
from tests.support.fakes.memory_store import MemoryStore, state_contents

ZONE = "zone"

#: Two values for an aspect of each kind: contested or not, of each lane, with transitions, and a deletion.
BODIES: dict[Aspect, Sequence[Any]] = {
    POLICY: [policy_pb2.PolicySpec(version=v) for v in "ab"],
    EXISTENCE: [records_pb2.Existence(exists=exists) for exists in (True, False)],
    DESIRED_STATE: [node_pb2.DesiredState(components=app(v)) for v in "ab"],
    ACTUAL_STATE: [node_pb2.ActualState(components=running_app(v)) for v in "ab"],
    INVENTORY: [INVENTORY.message(hostname=v) for v in "ab"],
    LIFECYCLE: [lifecycle_pb2.LifecycleState(reason=v) for v in "ab"],
    AUDIT: [audit_pb2.AuditRecord(action=v) for v in "ab"],
}


class DraftedWrite(NamedTuple):
    subject: str
    aspect: Aspect
    value: int
    request_id: str
    unconfirmed: bool
    #: The event of its own stream that the writer claims to have seen, even a later one. None: the truth.
    claimed: int | None


def rarely(usual: Any, other: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.integers(0, 7).flatmap(lambda number: other if number == 7 else st.just(usual))


DRAFTS = st.builds(
    DraftedWrite,
    st.sampled_from(["nodes/n1", "nodes/n2"]),
    st.sampled_from([*sorted(BODIES), ACTUAL_STATE]),
    st.integers(0, 1),
    st.sampled_from(["", "r1", "r2", "r3"]),
    rarely(False, st.just(True)),
    rarely(None, st.integers(1, 20)),
)

#: A controller and its action: write one commit, receive from the peer, or start a new term (root only).
STEPS = st.tuples(
    st.integers(0, 1), st.lists(DRAFTS, min_size=1, max_size=20) | st.sampled_from(["receive", "receive", "term"])
)


class DecoderOfSingleEvents(EventDecoder):
    def decode_batch(
        self, stream: StreamId, batch: event_pb2.EventBatch, events: Sequence[bytes]
    ) -> list[Write | None]:
        return [self.decode(stream, n, raw) for n, raw in enumerate(events, batch.first_sequence)]


class StateWithoutPlainWrites(FederationState):
    def _merge_fast_path(self, stream: StreamId, writes: Iterable[Write], applied: AppliedCommit) -> Iterator[Write]:
        return iter(writes)


def draft(proposal: Proposal, drafts: Sequence[DraftedWrite]) -> None:
    for draft in drafts:
        claimed = (Dot(proposal.identity.origin, draft.claimed),) if draft.claimed else None
        proposal.write(
            ZONE,
            draft.subject,
            draft.aspect,
            BODIES[draft.aspect][draft.value],
            principal="user:a",
            request_id=draft.request_id,
            request_digest=b"8 bytes." if draft.request_id else b"",
            unconfirmed=draft.unconfirmed,
            context=claimed,
        )


def take_over(proposal: Proposal) -> None:
    record = authority_pb2.AuthorityRecord()
    record.CopyFrom(proposal.state.authority.records[ZONE])
    record.term += 1
    record.since[-1] = record.term
    record.master_of_record = proposal.identity.controller
    proposal.write(ZONE, f"domains/{ZONE}", AUTHORITY, record, principal="user:a")


def changes(applied: AppliedCommit) -> tuple[Any, ...]:
    return (
        applied.keys,
        applied.audits,
        applied.transitions,
        applied.superseded,
        applied.quarantined,
        applied.authority_changed,
    )


def check_both_paths_agree(controller: MemoryController) -> None:
    arguments = (controller.name, Ed25519Verifier(), controller.root_signer.public_key)
    at_once, one_by_one = FederationState(*arguments), StateWithoutPlainWrites(*arguments)
    one_by_one.decoder = DecoderOfSingleEvents()
    evicting, store = FederationState(*arguments), MemoryStore()
    store.follow(evicting)
    for commit in controller.commits:
        changed = at_once.apply(commit.offset, commit)
        assert changes(changed) == changes(one_by_one.apply(commit.offset, commit))
        assert state_contents(at_once) == state_contents(one_by_one)
        assert changes(changed) == changes(evicting.apply(commit.offset, commit))
        assert state_contents(at_once) == state_contents(evicting)
        store.record_commit(changed)
        store.store(cools=lambda: True)


def late_observer(root: MemoryController) -> MemoryController:
    """Returns a controller that got all events of the root first, including those that replaced events of the zone."""
    observer = MemoryController("observer", "elsewhere", root.root_signer)
    batches = [batch for commit in root.commits for batch in commit.batches]
    for batch in sorted(batches, key=lambda batch: batch.stream.controller != root.name):
        observer.receive(root.name, batch)
    return observer


def policy(value: int) -> list[DraftedWrite]:
    return [DraftedWrite("nodes/n1", POLICY, value, "", False, None)]


# A resolution that arrives before one of the values that it resolves is rare in random histories.
@example([(0, policy(0)), (1, policy(1)), (0, "receive"), (0, policy(0))])
@given(st.lists(STEPS, min_size=4, max_size=14))
def test_any_history_gives_the_same_state_and_the_same_changes_on_both_paths(
    steps: list[tuple[int, list[DraftedWrite] | str]],
) -> None:
    root = root_controller()
    controllers = [root, child_controller(root, "zone-control", ZONE)]
    for who, what in [*steps, (0, "receive"), (1, "receive")]:
        controllers[who].now_ms += 1
        if what == "term":
            root.submit(take_over)
        elif isinstance(what, str):
            controllers[who].receive_from(controllers[1 - who])
        else:
            controllers[who].submit(partial(draft, drafts=what))
    for controller in controllers:
        check_both_paths_agree(controller)
    check_both_paths_agree(late_observer(root))


def test_a_key_that_a_batch_changes_many_times_is_reported_once() -> None:
    root = root_controller()
    key = Key(ROOT, "nodes/n1", ACTUAL_STATE)
    bodies = [node_pb2.ActualState(components=running_app(str(number))) for number in range(10)]
    writes = root.submit(lambda p: [p.write(*key, body, principal="node:n1") for body in bodies])
    assert root.last_applied is not None
    assert root.last_applied.keys == [key]
    assert root.state.siblings(key) == (writes[-1],)
