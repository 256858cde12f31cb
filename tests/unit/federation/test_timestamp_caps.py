import itertools

from federation.events.aspects import NODE_SPEC
from federation.events.codec import Write
from federation.events.identifiers import Lane, Origin
from federation.state.timestamp_caps import TimestampCaps
from souverix.internal.v1 import records_pb2

ORIGIN = Origin("edge-a1-control", "1")


def write(sequence: int, hlc: int, origin: Origin = ORIGIN) -> Write:
    return Write(origin, sequence, hlc, "nodes/n1", NODE_SPEC, (), (), "", "", False, (), b"")


def cap(first: int, last: int, hlc: int) -> records_pb2.TimestampCap:
    return records_pb2.TimestampCap(
        controller=ORIGIN.controller,
        incarnation=ORIGIN.incarnation,
        lane=int(Lane.STATE),
        first_sequence=first,
        last_sequence=last,
        received_hlc=hlc,
    )


def test_timestamp_is_unchanged_without_a_cap() -> None:
    assert TimestampCaps().effective_hlc("edge-a1", Lane.STATE, write(1, 900)) == 900


def test_cap_applies_only_to_its_sequence_range() -> None:
    timestamp_caps = TimestampCaps()
    timestamp_caps.put("edge-a1", cap(2, 3, 500))
    effective = [timestamp_caps.effective_hlc("edge-a1", Lane.STATE, write(n, 900)) for n in range(1, 5)]
    assert effective == [900, 500, 500, 900]


def test_cap_never_raises_a_timestamp() -> None:
    timestamp_caps = TimestampCaps()
    timestamp_caps.put("edge-a1", cap(1, 1, 500))
    assert timestamp_caps.effective_hlc("edge-a1", Lane.STATE, write(1, 100)) == 100


def test_cap_applies_only_to_its_domain_lane_and_incarnation() -> None:
    timestamp_caps = TimestampCaps()
    timestamp_caps.put("edge-a1", cap(1, 1, 500))
    assert timestamp_caps.effective_hlc("edge-a2", Lane.STATE, write(1, 900)) == 900
    assert timestamp_caps.effective_hlc("edge-a1", Lane.CONTROL, write(1, 900)) == 900
    other = write(1, 900, Origin(ORIGIN.controller, "2"))
    assert timestamp_caps.effective_hlc("edge-a1", Lane.STATE, other) == 900


def test_effective_timestamp_is_the_minimum_regardless_of_cap_order() -> None:
    records = [cap(1, 5, 700), cap(2, 2, 400), cap(1, 9, 600)]
    for order in itertools.permutations(records):
        timestamp_caps = TimestampCaps()
        for record in (*order, order[0]):
            timestamp_caps.put("edge-a1", record)
        effective = [timestamp_caps.effective_hlc("edge-a1", Lane.STATE, write(n, 900)) for n in (1, 2, 6, 10)]
        assert effective == [600, 400, 600, 900]
