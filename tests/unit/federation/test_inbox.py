from __future__ import annotations

import pytest

from federation.errors import InvalidWrite, PeerError
from federation.events.codec import stream_to_message
from federation.events.identifiers import Lane, Origin, StreamId
from federation.sync.inbox import Inbox
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from souverix.internal.v1 import event_pb2, sync_pb2
from tests.federation_fixture import ROOT, root_controller

STREAM = StreamId("edge-a1", Origin("edge-a1-control", 1), Lane.STATE)
OTHER = STREAM._replace(lane=Lane.CONTROL)


def inbox_of(role: PeerRole = PeerRole.PARENT) -> Inbox:
    return Inbox(LinkScope(root_controller().state, ROOT, "global-control", role, "", "edge-a1"))


def intern(index: int, stream: StreamId) -> sync_pb2.StreamIntern:
    return sync_pb2.StreamIntern(index=index, stream=stream_to_message(stream))


def run(index: int) -> sync_pb2.InternedRun:
    return sync_pb2.InternedRun(
        stream_index=index,
        first_sequence=4,
        events=[b"one", b"two"],
        seal=event_pb2.Seal(sequence=5),
    )


def test_runs_get_the_names_their_numbers_stand_for() -> None:
    inbox = inbox_of()
    runs = sync_pb2.Runs(interns=[intern(0, STREAM), intern(1, OTHER)], runs=[run(1)])
    [(stream, taken)] = inbox.take(runs)
    assert stream == OTHER
    assert taken.stream == stream_to_message(OTHER)
    assert (taken.first_sequence, list(taken.events), taken.seal.sequence) == (
        4,
        [b"one", b"two"],
        5,
    )


def test_numbers_hold_for_later_frames() -> None:
    inbox = inbox_of()
    inbox.take(sync_pb2.Runs(interns=[intern(0, STREAM)]))
    inbox.take(sync_pb2.Runs(interns=[intern(1, OTHER)]))
    assert [s for s, _ in inbox.take(sync_pb2.Runs(runs=[run(0), run(1)]))] == [STREAM, OTHER]


@pytest.mark.parametrize("index", [1, 7])
def test_numbers_are_given_one_after_the_other(index: int) -> None:
    with pytest.raises(PeerError, match="is out of order"):
        inbox_of().take(sync_pb2.Runs(interns=[intern(index, STREAM)]))


def test_number_is_given_once() -> None:
    inbox = inbox_of()
    inbox.take(sync_pb2.Runs(interns=[intern(0, STREAM)]))
    with pytest.raises(PeerError, match="is out of order"):
        inbox.take(sync_pb2.Runs(interns=[intern(0, OTHER)]))


def test_number_never_given_is_refused() -> None:
    with pytest.raises(PeerError, match="was not announced"):
        inbox_of().take(sync_pb2.Runs(runs=[run(0)]))


def test_stream_without_a_proper_name_is_refused() -> None:
    with pytest.raises(InvalidWrite):
        inbox_of().take(sync_pb2.Runs(interns=[sync_pb2.StreamIntern(index=0)]))


def test_a_child_may_not_bring_a_stream_of_a_domain_above_it() -> None:
    runs = sync_pb2.Runs(interns=[intern(0, STREAM._replace(domain=ROOT))], runs=[run(0)])
    with pytest.raises(PeerError, match=ROOT):
        inbox_of(PeerRole.CHILD).take(runs)


def test_acknowledgement_uses_the_number_where_there_is_one() -> None:
    inbox = inbox_of()
    inbox.take(sync_pb2.Runs(interns=[intern(0, OTHER), intern(1, STREAM)]))
    assert inbox.ack(STREAM, 9) == sync_pb2.StreamAck(stream_index=1, sequence=9)
    unnamed = STREAM._replace(domain="edge-a2")
    assert inbox.ack(unnamed, 3) == sync_pb2.StreamAck(
        stream=stream_to_message(unnamed), sequence=3
    )
