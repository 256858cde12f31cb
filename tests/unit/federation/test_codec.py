import pytest
from hypothesis import given
from hypothesis import strategies as st

from federation.errors import InvalidWrite
from federation.events.aspects import POLICY
from federation.events.causality import CausalContext
from federation.events.chain import PRUNED_EVENT
from federation.events.codec import (
    ASPECTS,
    BACKLOG_KINDS,
    UNKNOWN_ASPECTS,
    EventDecoder,
    Write,
    dot_to_message,
    encode_event,
    stream_from_message,
    stream_to_message,
)
from federation.events.identifiers import Dot, Lane, Origin, StreamId
from federation.storage.stored_writes import pack_writes, unpack_writes
from souverix.internal.v1 import event_pb2
from souverix.v1 import policy_pb2, stream_pb2

STREAM = StreamId("edge-a1", Origin("edge-a1-control", "2"), Lane.CONTROL)

#: Field 1023 with two bytes: a body that no release has yet.
UNKNOWN_BODY = b"\xfa\x3f\x02hi"


def policy_event(**fields: object) -> event_pb2.Event:
    return event_pb2.Event(hlc=7, subject="policies/p1", policy=policy_pb2.PolicySpec(version="v1"), **fields)


def test_every_event_body_is_an_aspect_with_a_rule() -> None:
    bodies = {f.name for f in event_pb2.Event.DESCRIPTOR.oneofs_by_name["body"].fields}
    assert set(ASPECTS) == bodies | set(UNKNOWN_ASPECTS.values())


def test_rules_use_known_backlog_kinds() -> None:
    assert {rule.backlog_kind for rule in ASPECTS.values()} <= set(BACKLOG_KINDS)


def test_lanes_match_the_wire_format() -> None:
    numbers = {f"LANE_{lane.name}": int(lane) for lane in Lane}
    assert numbers == {v.name: v.number for v in stream_pb2.Lane.DESCRIPTOR.values if v.number}


def test_decoded_write_has_the_event_fields_and_original_bytes() -> None:
    dot = Dot(Origin("region-a-control", "1"), 4)
    raw = policy_event(
        context=[dot_to_message(dot)],
        resolves=[dot_to_message(dot)],
        term=[1, 2],
        request_id="r1",
        principal="user:alice",
        unconfirmed=True,
    ).SerializeToString()

    write = EventDecoder().decode(STREAM, 9, raw)

    assert write is not None
    assert (write.dot, write.hlc, write.subject, write.aspect) == (Dot(STREAM.origin, 9), 7, "policies/p1", "policy")
    assert (write.context, write.resolves, write.term) == ((dot,), (dot,), (1, 2))
    assert (write.request_id, write.principal, write.unconfirmed) == ("r1", "user:alice", True)
    assert write.raw is raw
    assert write.body().version == "v1"


@pytest.mark.parametrize(
    "context",
    [
        (),
        (Dot(STREAM.origin, 3),),
        (Dot(Origin("a-control", "1"), 9),),
        (Dot(Origin("a-control", "1"), 9), Dot(STREAM.origin, 3), Dot(Origin("z-control", "4"), 1)),
        (Dot(STREAM.origin._replace(incarnation="1"), 8), Dot(STREAM.origin, 3)),
    ],
)
def test_event_round_trips(context: CausalContext) -> None:
    body = policy_pb2.PolicySpec(display_name="x" * 300, version="v1")
    moved_from = event_pb2.MovedFrom(domain="edge-b1", dot=dot_to_message(Dot(STREAM.origin, 5)))
    raw = encode_event(
        STREAM.origin,
        "policies/p1",
        POLICY,
        body,
        hlc=7,
        context=context,
        term=(1, 2),
        request_id="r1",
        principal="user:alice",
        unconfirmed=True,
        resolves=context,
        report=("source", 12, 0),
        moved_from=moved_from,
    )
    write = EventDecoder().decode(STREAM, 9, raw)
    assert write == Write(
        STREAM.origin, 9, 7, "policies/p1", POLICY, context, (1, 2), "r1", "user:alice", True, context, raw
    )
    assert write.body() == body
    assert write.event().moved_from == moved_from
    assert (write.event().report_source, write.event().report_sequence) == ("source", 12)


def test_event_references_its_own_origin_by_sequence_only() -> None:
    raw = encode_event(
        STREAM.origin,
        "policies/p1",
        POLICY,
        policy_pb2.PolicySpec(),
        hlc=7,
        context=(Dot(STREAM.origin, 3),),
        term=(),
        request_id="",
        principal="user:alice",
        unconfirmed=False,
        resolves=(),
        report=None,
        moved_from=None,
    )
    event = event_pb2.Event.FromString(raw)
    assert (event.own_seen, list(event.context)) == (3, [])


@pytest.mark.parametrize("lane", UNKNOWN_ASPECTS)
def test_an_event_of_a_later_release_has_the_unknown_aspect_of_its_lane(lane: Lane) -> None:
    raw = event_pb2.Event(hlc=7, subject="x").SerializeToString() + UNKNOWN_BODY
    write = EventDecoder().decode(STREAM._replace(lane=lane), 1, raw)
    assert write is not None
    assert (write.subject, write.aspect, write.raw) == ("x", UNKNOWN_ASPECTS[lane], raw)
    (restored,) = unpack_writes(pack_writes([write]), EventDecoder())
    assert restored == write


def test_an_audit_entry_of_a_later_release_is_kept_without_effect() -> None:
    raw = event_pb2.Event(hlc=7, subject="x").SerializeToString() + UNKNOWN_BODY
    assert EventDecoder().decode(STREAM._replace(lane=Lane.AUDIT), 1, raw) is None


def test_a_removed_event_has_no_aspect() -> None:
    assert EventDecoder().decode(STREAM, 1, PRUNED_EVENT) is None


def test_malformed_event_is_rejected() -> None:
    with pytest.raises(InvalidWrite, match="not a valid Event message"):
        EventDecoder().decode(STREAM, 1, b"\xff\xff\xff")


def test_aspect_in_the_wrong_lane_is_rejected() -> None:
    with pytest.raises(InvalidWrite, match="belongs in lane CONTROL"):
        EventDecoder().decode(STREAM._replace(lane=Lane.STATE), 1, policy_event().SerializeToString())


def batch_of(events: list[bytes]) -> event_pb2.EventBatch:
    return event_pb2.EventBatch(stream=stream_to_message(STREAM), first_sequence=9, events=events)


def decode_individually(batch: event_pb2.EventBatch) -> list[Write | None]:
    decode = EventDecoder().decode
    return [decode(STREAM, number, raw) for number, raw in enumerate(batch.events, 9)]


@pytest.mark.parametrize("count", [1, 3, 4, 50])
def test_batch_decoding_matches_per_event_decoding(count: int) -> None:
    unknown = event_pb2.Event(hlc=7, subject="x").SerializeToString() + UNKNOWN_BODY
    events = [policy_event(term=[1, n]).SerializeToString() for n in range(count)]
    events[count // 2] = unknown
    batch = batch_of(events)
    found = EventDecoder().decode_batch(STREAM, batch, events)
    assert found == decode_individually(batch)
    assert [write.aspect for write in found if write] == [
        "unknown_control" if raw is unknown else "policy" for raw in events
    ]


#: Fields as a writer may encode them: repeated, packed or not, with the wrong wire type, or with default values.
ODD_FIELDS = [
    b"\x20\x03",
    b"\x22\x02\x01\x02",
    b"\x22\x00",
    b"\x38\x01",
    b"\x38\x00",
    b"\x3a\x01\x80",
    b"\x2a\x02r1",
    b"\x28\x01",
    b"\x6a\x01d",
    b"\x1a\x03\x0a\x01c",
    b"\x42\x03\x0a\x01c",
    b"\x60\x05",
    b"\x12\x01s",
]


@given(st.lists(st.lists(st.sampled_from(ODD_FIELDS), max_size=2), min_size=4, max_size=8))
def test_batch_decoding_matches_per_event_decoding_for_any_field_encoding(fields: list[list[bytes]]) -> None:
    bare = event_pb2.Event(policy=policy_pb2.PolicySpec(version="v1")).SerializeToString()
    events = [bare + b"".join(some) for some in fields]
    batch = batch_of(events)
    assert EventDecoder().decode_batch(STREAM, batch, events) == decode_individually(batch)


@pytest.mark.parametrize("broken", [b"\xff\xff\xff", b"\x12\x05ab", b"\x08"])
def test_batch_with_a_malformed_event_is_rejected(broken: bytes) -> None:
    events = [policy_event().SerializeToString()] * 6
    events[3] = broken
    with pytest.raises(InvalidWrite, match=r"event 12 of .* is not a valid Event message"):
        EventDecoder().decode_batch(STREAM, batch_of(events), events)


def test_stream_names_round_trip() -> None:
    assert stream_from_message(stream_to_message(STREAM)) == STREAM


@pytest.mark.parametrize(
    "broken", [{"domain": ""}, {"controller": ""}, {"incarnation": "0"}, {"lane": 0}, {"lane": 99}]
)
def test_incomplete_stream_name_is_rejected(broken: dict[str, object]) -> None:
    message = stream_to_message(STREAM)
    for field, value in broken.items():
        setattr(message, field, value)
    with pytest.raises(InvalidWrite):
        stream_from_message(message)
