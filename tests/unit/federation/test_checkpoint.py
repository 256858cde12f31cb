"""Tests that a checkpoint plus the log tail equals a full replay."""

import random
from functools import partial

import pytest

from controller.fleet.state_view import compute_resource_etag, get_siblings_by_key
from federation.errors import CorruptStore
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.storage.checkpoint_restore import restore
from federation.writes.receive import ReceiveResult
from souverix.internal.v1 import event_pb2
from tests.simulation.fleet import Controller
from tests.simulation.keys import ROOT as ROOT_KEY
from tests.simulation.keys import VERIFIER
from tests.simulation.run import simulate_fleet
from tests.support.examples import seeds
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller
from tests.support.fakes.memory_store import MemoryStore, state_contents


def fresh_of(controller: MemoryController) -> FederationState:
    return FederationState(controller.name, controller.state.keys.verifier, controller.root_signer.public_key)


def etags(state: FederationState) -> dict[tuple[str, str], str]:
    found = {}
    for domain, subject in state.table.iter_all_subjects():
        aspects = sorted(state.table.peek(domain, subject))
        found[domain, subject] = compute_resource_etag(state, get_siblings_by_key(state, domain, subject, aspects))
    return found


def check(found: FederationState, expected: FederationState) -> None:
    one, other = state_contents(found), state_contents(expected)
    for what, value in other.items():
        assert one[what] == value, what
    assert etags(found) == etags(expected)


def commits_of(controller: Controller) -> list[event_pb2.Commit]:
    return [controller.parse(data) for data in controller.log.data]


@seeds(4, thorough=15)
def test_checkpoint_and_tail_match_a_full_replay_under_injected_faults(seed: int) -> None:
    rng = random.Random(seed)
    for controller in simulate_fleet(seed).controllers:
        fresh = partial(FederationState, controller.name, VERIFIER, ROOT_KEY.public_key)
        store, state, expected = MemoryStore(), fresh(), fresh()
        store.follow(state)
        cools = partial(_happens, rng)
        for commit in commits_of(controller):
            expected.apply(commit.offset, commit)
            store.record_commit(state.apply(commit.offset, commit))
            if expected.validity.truncated_late:
                break  # From here on, only a replay that knows of the truncation can continue.
            if rng.random() < 0.3:
                store.store(cools)
                if rng.random() < 0.2:
                    state = store.restored(fresh())
        check(state, expected)
        store.store(cools)
        check(store.restored(fresh()), expected)


def _happens(rng: random.Random) -> bool:
    return rng.random() < 0.5


def test_pending_and_rejected_batches_are_preserved() -> None:
    root = root_controller()
    region = child_controller(root, "region-a-control", "region-a")
    zone = child_controller(region, "edge-a1-control", "edge-a1")
    zone.write_policy("edge-a1", "v1")
    stranger = MemoryController("observer", ROOT, root.root_signer)
    store = MemoryStore()
    store.follow(stranger.state)

    def receive(batch: event_pb2.EventBatch) -> ReceiveResult:
        result = stranger.submit(lambda p: p.receive("a peer", batch))
        assert stranger.last_applied is not None
        store.record_commit(stranger.last_applied)
        return result

    batches = [batch for commit in zone.commits for batch in commit.batches]
    assert receive(batches[-1]) is ReceiveResult.ACCEPTED
    for batch in (batch for commit in root.commits for batch in commit.batches):
        assert receive(batch) is ReceiveResult.ACCEPTED
    region.write_policy("region-a", "v1")
    forged = event_pb2.EventBatch()
    forged.CopyFrom(region.commits[-1].batches[-1])
    forged.signature.value = bytes(64)
    assert receive(forged) is ReceiveResult.QUARANTINED
    store.store()
    restored = store.restored(fresh_of(stranger))
    check(restored, stranger.state)
    reasons = [stream_state.waiting_reason for stream_state in restored.streams.values()]
    assert "KEY_UNKNOWN" in reasons
    assert not restored.evidence.should_store(forged)

    # The missing dependencies arrive, and both states apply the waiting events.
    for other in (region, root):
        before = len(stranger.commits)
        stranger.receive_from(other)
        for commit in stranger.commits[before:]:
            store.record_commit(restored.apply(commit.offset, commit))
            store.store()
    assert restored.streams.keys() == stranger.state.streams.keys()
    assert not any(stream_state.waiting for stream_state in restored.streams.values())
    check(restored, stranger.state)
    check(store.restored(fresh_of(stranger)), stranger.state)


def test_checkpoint_writes_only_changed_parts() -> None:
    root = root_controller()
    store = MemoryStore()
    state = fresh_of(root)
    store.follow(state)
    for number in range(600):
        root.write_policy(ROOT, f"v{number}", request_id=f"r{number}")
    for commit in root.commits:
        store.record_commit(state.apply(commit.offset, commit))
    store.store()
    names = {name.partition("/")[0] for name in store.parts}
    assert names == {"position", "authority", "stream", "index", "bounds", "page", "control", "requests", "sums"}
    assert len([name for name in store.parts if name.startswith("requests/")]) == 3

    root.write_policy(ROOT, "v600", request_id="r600")
    commit = root.commits[-1]
    before = dict(store.parts)
    store.record_commit(state.apply(commit.offset, commit))
    store.store()
    changed = {name for name in store.parts if store.parts[name] != before.get(name)}
    assert {name.partition("/")[0] for name in changed} == {
        "position",
        "stream",
        "index",
        "control",
        "requests",
        "sums",
    }
    assert len(changed) == 6


@pytest.mark.parametrize("damage", [b"\xff", b""])
def test_corrupt_part_is_detected(damage: bytes) -> None:
    root = root_controller()
    store = MemoryStore()
    store.follow(root.state)
    store.record_commit(AppliedCommit(0, streams=set(root.state.streams)))
    store.store()
    [stream] = [name for name in store.parts if name.startswith("stream/")]
    with pytest.raises(CorruptStore):
        restore(fresh_of(root), {**store.parts, stream: damage}, store.load_page)
