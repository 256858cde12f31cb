"""Every audit entry is either exported once or covered by a reported gap."""

from hypothesis import given
from hypothesis import strategies as st

from souverix.export.audit_positions import AuditPositions, Position
from souverix.v1.audit_pb2 import AuditEntry


def build_entry(sequence: int, domain: str = "zone", incarnation: str = "1") -> AuditEntry:
    entry = AuditEntry(domain=domain, controller="c", incarnation=incarnation, sequence=sequence)
    entry.time.FromSeconds(sequence)
    return entry


@given(st.lists(st.integers(1, 20), min_size=1))
def test_entries_and_gaps_cover_each_sequence_number_once(sequences: list[int]) -> None:
    positions, covered = AuditPositions({}), list[int]()
    for entry in map(build_entry, sequences):
        if not positions.is_repeat(entry):
            for gap in positions.advance(entry)[1]:
                covered += range(gap.first_sequence, gap.last_sequence + 1)
            covered.append(entry.sequence)

    assert covered == list(range(1, max(sequences) + 1))


def test_entry_from_before_a_clock_correction_is_still_a_repeat() -> None:
    positions, ahead = AuditPositions({}), build_entry(1)
    ahead.time.FromSeconds(1000)
    positions.advance(ahead)
    positions.advance(build_entry(2))

    assert positions.is_repeat(ahead)


def test_restore_is_reported_once_for_each_stream_of_the_lost_log() -> None:
    streams = ("zone/c/1", "zone/c/2", "site/c/2", "zone/other/2")
    positions = AuditPositions(dict.fromkeys(streams, Position(7, 0)))

    _, gaps = positions.advance(build_entry(1, "zone", "3"))

    assert [(gap.stream, gap.first_sequence) for gap in gaps] == [("zone/c/2", 8), ("site/c/2", 8)]
    assert not positions.advance(build_entry(1, "site", "3"))[1]
