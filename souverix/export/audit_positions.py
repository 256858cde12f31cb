"""Deduplicates audit entries, and detects gaps, by their position in their stream. This module does no I/O.

A stream contains the entries that one incarnation of a controller wrote for one domain, numbered from 1. A restore
starts a new incarnation. Suppose that entries 1 to 7 of a stream have been exported:

- Entry 5 is a repeat, and entry 8 is new.
- Entry 10 is new, and entries 8 and 9 are missing.
- An entry from the controller's next incarnation means that the restore may have lost the entries from 8 on.
- An entry 1 that is newer than all exported entries is not a repeat. A disk was rolled back unnoticed, so two
    histories share an incarnation. Again, the entries from 8 on may be lost.
"""

from collections.abc import Mapping
from typing import NamedTuple

from souverix.v1.audit_pb2 import AuditEntry
from souverix.v1.export_pb2 import AuditStreamGap


class Position(NamedTuple):
    """How far a stream has been exported."""

    sequence: int = 0
    #: The latest time of any exported entry, in milliseconds since the epoch.
    time_ms: int = 0


def get_stream_name(entry: AuditEntry) -> str:
    """Returns "{domain}/{controller}/{incarnation}"."""
    return f"{entry.domain}/{entry.controller}/{entry.incarnation}"


class AuditPositions:
    """The position of every exported stream, by stream name."""

    def __init__(self, positions: Mapping[str, Position]) -> None:
        self._positions = dict(positions)

    def is_repeat(self, entry: AuditEntry) -> bool:
        """Returns whether an entry has already been exported."""
        position = self._positions.get(get_stream_name(entry), Position())
        return entry.sequence <= position.sequence and entry.time.ToMilliseconds() <= position.time_ms

    def advance(self, entry: AuditEntry) -> tuple[Position, list[AuditStreamGap]]:
        """Records an entry that is not a repeat. Returns its stream's new position, and the gaps that it reveals."""
        stream = get_stream_name(entry)
        gaps = [] if stream in self._positions else self._find_restore_gaps(entry)
        previous = self._positions.get(stream, Position())
        expected = previous.sequence + 1
        if entry.sequence != expected:
            last_sequence = entry.sequence - 1 if entry.sequence > expected else None
            gaps.append(AuditStreamGap(stream=stream, first_sequence=expected, last_sequence=last_sequence))
        position = Position(entry.sequence, max(previous.time_ms, entry.time.ToMilliseconds()))
        self._positions[stream] = position
        return position, gaps

    def _find_restore_gaps(self, entry: AuditEntry) -> list[AuditStreamGap]:
        """If `entry` is the first of a new incarnation, returns a gap for each stream of the previous incarnation."""
        incarnations = {}
        for stream in self._positions:
            _, controller, incarnation = stream.split("/")
            if controller == entry.controller:
                incarnations[stream] = incarnation
        latest = max(incarnations.values(), default="")
        return [
            AuditStreamGap(stream=stream, first_sequence=self._positions[stream].sequence + 1)
            for stream in incarnations
            if incarnations[stream] == latest < entry.incarnation
        ]
