"""I14: bundle sync and network sync produce the same state for simulated fleet histories.

Two empty observers take the place of a child. The first receives the parent's event batches as it would over a link.
The second receives several exports, split into small segments, reordered and sometimes duplicated. It imports each file
only when all preceding events are present.
"""

import io
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from controller.fleet.state_view import compute_resource_etag, get_siblings_by_key
from federation.events.clock import HybridClock
from federation.events.codec import stream_from_message
from federation.events.identifiers import Identity, Lane, StreamId
from federation.state.state import FederationState
from federation.sync.bundles import BatchStatus, BundleChecker, BundleSelection
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from souverix.formats.bundle.reader import BundleReader
from souverix.formats.bundle.writer import BundleWriter
from souverix.internal.v1 import bundle_pb2, event_pb2
from tests.simulation.fleet import Controller, Fleet
from tests.simulation.keys import ROOT as ROOT_KEY
from tests.simulation.keys import VERIFIER, signer_of
from tests.simulation.mix import SHARES
from tests.simulation.run import simulate_fleet
from tests.support.examples import seeds

NOW_MS = 1_900_000_000_000


class Observer:
    """Receives one batch per commit, and never writes its own events."""

    def __init__(self, domain: str) -> None:
        self.state = FederationState("observer", VERIFIER, ROOT_KEY.public_key)
        self._identity = Identity("observer", domain, "1")
        self._clock = HybridClock()
        self._commits = 0

    def take(self, batch: event_pb2.EventBatch) -> ReceiveResult:
        proposal = Proposal(self.state, self._identity, self._clock, signer_of("observer"), NOW_MS)
        receipt = proposal.receive("parent", batch)
        if not proposal.is_empty:
            built = proposal.build(self._commits.to_bytes(16, "big"), "r1", 1)
            self.state.apply(built.commit.offset, built.commit, built.prepared)
            self._commits += 1
        return receipt


class AnyKey:
    def verify_signature(self, *_: Any) -> bool:
        return True


def replay_log(controller: Controller, commits: int | None = None) -> FederationState:
    state = FederationState(controller.name, VERIFIER, ROOT_KEY.public_key)
    for data in controller.log.data[:commits]:
        commit = controller.parse(data)
        state.apply(commit.offset, commit)
    return state


def scope_of(parent: Controller, child: Controller, state: FederationState) -> LinkScope:
    scope = LinkScope(state, parent.domain, parent.name, PeerRole.CHILD)
    scope.peer, scope.peer_domain = child.name, child.domain
    return scope


def by_link(parent: Controller, child: Controller) -> FederationState:
    observer, state = Observer(child.domain), replay_log(parent)
    scope = scope_of(parent, child, state)
    for data in parent.log.data:
        for batch in parent.parse(data).batches:
            stream = stream_from_message(batch.stream)
            limit = state.limit(stream)
            is_void = limit is not None and batch.first_sequence > limit.last
            if scope.is_sent(stream) and not is_void:
                assert observer.take(batch) is not ReceiveResult.GAP
    return observer.state


def by_bundles(parent: Controller, child: Controller, rng: random.Random, directory: Path) -> FederationState:
    """Exports several bundles during the parent's history, the last at its end. Only the events in the recipient's
    earlier bundles count as acknowledged.
    """
    observer = Observer(child.domain)
    size = len(parent.log.data)
    moments = sorted(rng.randint(0, size) for _ in range(3))
    files: list[bytes] = []
    held: dict[StreamId, int] = {}
    for moment in (*moments, size):
        state = replay_log(parent, moment)
        batches = select_for_bundle(parent, state, scope_of(parent, child, state), held, rng)
        files += write_bundles(batches, directory, rng)
        for batch in batches:
            held[stream_from_message(batch.stream)] = batch.signature.sequence
    carried = files + rng.choices(files, k=2)
    rng.shuffle(carried)
    while carried:
        left = [data for data in carried if not taken_in(data, observer)]
        assert len(left) < len(carried), "what every file needs first is in none of them"
        carried = left
    return observer.state


def select_for_bundle(
    parent: Controller, state: FederationState, scope: LinkScope, held: dict[StreamId, int], rng: random.Random
) -> list[event_pb2.EventBatch]:
    selection = BundleSelection(state, scope.is_sent, held)
    batches: list[event_pb2.EventBatch] = []
    while (reading := selection.next_read()) is not None:
        at = reading.first_offset
        some = parent.log.data[at : at + rng.randint(1, 8)]
        selection.add_commits(reading, [parent.parse(data) for data in some])
        batches += selection.batches()
    return batches


def write_bundles(batches: Sequence[event_pb2.EventBatch], directory: Path, rng: random.Random) -> list[bytes]:
    """Writes real bundle files, each with a few consecutive batches."""
    files: list[bytes] = []
    rest = list(batches)
    while rest or not files:
        count = rng.randint(1, max(1, len(rest)))
        some, rest = rest[:count], rest[count:]
        head = bundle_pb2.Manifest(set_id=f"{rng.getrandbits(128):032x}", exporter="parent")
        head.create_time.FromMilliseconds(NOW_MS)
        head.expire_time.FromMilliseconds(NOW_MS + 1)
        writer = BundleWriter(directory, head, signer_of("parent"))
        for batch in some:
            writer.put_batch(batch)
        [path] = writer.finish()
        files.append(path.read_bytes())
        path.unlink()
    return files


def taken_in(data: bytes, observer: Observer) -> bool:
    """Imports a bundle, unless earlier events are missing."""
    reader = BundleReader(io.BytesIO(data), AnyKey())
    follower = BundleChecker(LinkScope(observer.state, "region-a", "observer", PeerRole.PARENT))
    policy_statuses = [follower.classify(batch) for content in reader.contents() for batch in content.batches]
    assert set(policy_statuses) <= {BatchStatus.NEW, BatchStatus.APPLIED, BatchStatus.GAP}
    if BatchStatus.GAP in policy_statuses:
        return False
    for content in reader.contents():
        for batch in content.batches:
            assert observer.take(batch) in (ReceiveResult.ACCEPTED, ReceiveResult.DUPLICATE)
    return True


def left_behind(state: FederationState) -> dict[str, Any]:
    """Returns a state's contents without local log offsets."""
    return {
        "streams": {
            stream: (stream_state.received, stream_state.applied, stream_state.chain_hash, stream_state.waiting_reason)
            for stream, stream_state in state.streams.items()
        },
        "subjects": {
            (domain, subject): compute_resource_etag(
                state, get_siblings_by_key(state, domain, subject, sorted(state.table.peek(domain, subject)))
            )
            for domain, subject in state.table.iter_all_subjects()
        },
        "conflicts": (state.conflicts.recorded, state.conflicts.open_keys),
        "authority": {d: r.SerializeToString() for d, r in state.authority.records.items()},
        "keys": sorted(g.SerializeToString() for g in state.keys.grants()),
    }


def compare_bundle_with_stream(fleet: Fleet, rng: random.Random, directory: Path) -> int:
    """Compares bundle sync with network sync for some of a fleet's children, and returns their count."""
    children = [c for c in fleet.controllers if c.parent is not None]
    for child in rng.sample(children, min(2, len(children))):
        assert child.parent is not None
        parent = fleet.controllers[child.parent]
        linked = left_behind(by_link(parent, child))
        assert linked["streams"]
        assert left_behind(by_bundles(parent, child, rng, directory)) == linked
    return len(children)


def play_append_only(seed: int, monkeypatch: pytest.MonkeyPatch) -> Fleet:
    """Simulates a fleet in which old files have the same events as a link would send at the end.

    Restores and revocations change earlier events, and the link of a retired or moved domain carries nothing.
    """
    for kind in ("restore", "rollback", "revocation", "void-since", "retirement", "move"):
        monkeypatch.setitem(SHARES, kind, 0.0)
    return simulate_fleet(seed)


@seeds(5, thorough=20)
def test_bundles_and_links_produce_the_same_state(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert compare_bundle_with_stream(play_append_only(seed, monkeypatch), random.Random(seed), tmp_path)


@pytest.mark.parametrize(
    ("name", "wrong"),
    [
        (
            "batches",
            lambda original: lambda self: [batch for batch in original(self) if int(batch.stream.lane) != Lane.STATE],
        ),
        ("_end_offset", None),
    ],
    ids=["a lane is omitted", "the end of the log is omitted"],
)
def test_the_comparison_finds_a_planted_bug(
    name: str, wrong: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if wrong is not None:
        monkeypatch.setattr(BundleSelection, name, wrong(BundleSelection.batches))
    else:
        original = BundleSelection.__init__

        def cut_short(self: BundleSelection, *arguments: Any) -> None:
            original(self, *arguments)
            self._end_offset -= 3

        monkeypatch.setattr(BundleSelection, "__init__", cut_short)
    with pytest.raises(AssertionError):
        compare_bundle_with_stream(play_append_only(0, monkeypatch), random.Random(0), tmp_path)
