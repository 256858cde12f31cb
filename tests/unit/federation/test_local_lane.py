"""Fork repair must neither reveal the local lane to a peer, nor let a peer truncate it."""

import pytest

from federation.errors import PeerError
from federation.events.aspects import LOCAL_REPORT
from federation.events.codec import stream_from_message
from federation.sync.fork_search import answer_find_fork, answer_show_batch, resolves_forks
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.v1.node_pb2 import ActualState
from tests.support.fakes.memory_controller import MemoryController, continue_fork_search
from tests.unit.federation.revoked_tree import ZONE, CompromisedTree


def hold_report(zone: MemoryController) -> event_pb2.EventBatch:
    zone.submit(lambda p: p.write(ZONE, "nodes/n1", LOCAL_REPORT, ActualState(), principal="node:n1"))
    return zone.commits[-1].batches[0]


def test_a_peer_cannot_request_events_or_signatures() -> None:
    zone = CompromisedTree().zone
    stream = hold_report(zone).stream

    with pytest.raises(PeerError, match="local lane"):
        continue_fork_search(answer_show_batch(zone.state, sync_pb2.ShowBatch(after={"stream": stream})), zone.read)
    with pytest.raises(PeerError, match="local lane"):
        continue_fork_search(answer_find_fork(zone.state, sync_pb2.FindFork(streams=[{"stream": stream}])), zone.read)


def test_positions_that_a_peer_claims_are_not_compared() -> None:
    tree = CompromisedTree()
    stream = stream_from_message(hold_report(tree.zone).stream)

    assert not resolves_forks(tree.zone.state, stream, tree.region.name, peer_is_parent=True)
