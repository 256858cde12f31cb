import pytest

from federation.errors import InvalidWrite, PeerError
from federation.events.codec import stream_to_message
from federation.events.identifiers import Lane, Origin, StreamId
from federation.sync.intake import Inbox
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from souverix.internal.v1 import event_pb2, sync_pb2
from tests.support.fakes.memory_controller import ROOT, root_controller

STREAM = StreamId("edge-a1", Origin("edge-a1-control", "1"), Lane.STATE)
OTHER = STREAM._replace(lane=Lane.CONTROL)


def inbox_of(role: PeerRole = PeerRole.PARENT) -> Inbox:
    return Inbox(LinkScope(root_controller().state, ROOT, "global-control", role, "", "edge-a1"))


def build_batch(stream: StreamId) -> event_pb2.EventBatch:
    return event_pb2.EventBatch(
        stream=stream_to_message(stream),
        first_sequence=4,
        events=[b"one", b"two"],
        signature=event_pb2.BatchSignature(sequence=5),
    )


def test_batches_are_returned_with_their_streams() -> None:
    inbox = inbox_of()
    batches = sync_pb2.EventBatches(batches=[build_batch(OTHER)])
    [(stream, taken)] = inbox.parse_batches(batches)
    assert stream == OTHER
    assert taken.stream == stream_to_message(OTHER)
    assert (taken.first_sequence, list(taken.events), taken.signature.sequence) == (4, [b"one", b"two"], 5)


def test_stream_with_an_invalid_name_is_rejected() -> None:
    with pytest.raises(InvalidWrite):
        inbox_of().parse_batches(sync_pb2.EventBatches(batches=[event_pb2.EventBatch()]))


def test_child_cannot_send_a_stream_of_an_ancestor_domain() -> None:
    batches = sync_pb2.EventBatches(batches=[build_batch(STREAM._replace(domain=ROOT))])
    with pytest.raises(PeerError, match=ROOT):
        inbox_of(PeerRole.CHILD).parse_batches(batches)
