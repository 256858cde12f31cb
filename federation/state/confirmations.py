"""Tracks which unconfirmed writes the master-of-record has received.

When the master-of-record is unreachable, another controller may write autonomously. The master-of-record later confirms
those writes by publishing the highest sequence number that it received from the writer's stream, so one event per
stream confirms any number of writes. Confirmation does not change a write's precedence.
"""

from federation.events.codec import Write
from federation.events.identifiers import LANES, Key, Lane, Origin, StreamId
from federation.rules.streams import get_own_stream
from souverix.internal.v1 import records_pb2


class Confirmations:
    """Confirmed positions and unconfirmed writes."""

    def __init__(self) -> None:
        #: The highest sequence number in each stream that the master-of-record has confirmed.
        self.confirmed_sequences: dict[StreamId, int] = {}
        #: For each stream, the keys with unconfirmed writes and the sequence number of each key's latest write.
        self.unconfirmed: dict[StreamId, dict[Key, int]] = {}
        #: Incremented on every change, so that checkpoints can skip unchanged data.
        self.change_count = 0

    def is_confirmed(self, domain: str, write: Write) -> bool:
        """Returns whether the master-of-record has confirmed an autonomous write."""
        stream = get_own_stream(domain, write.origin, write.aspect)
        return write.sequence <= self.confirmed_sequences.get(stream, 0)

    def record_unconfirmed(self, stream: StreamId, key: Key, write: Write) -> None:
        """Tracks an applied autonomous write until it is confirmed."""
        if write.sequence > self.confirmed_sequences.get(stream, 0):
            self.unconfirmed.setdefault(stream, {})[key] = write.sequence
            self.change_count += 1

    def record_confirmation(self, domain: str, confirmation: records_pb2.Confirmation) -> list[Key]:
        """Applies a confirmation written in a domain. Returns the keys that are now confirmed."""
        if confirmation.lane not in LANES:
            return []
        stream = StreamId(domain, Origin(confirmation.controller, confirmation.incarnation), Lane(confirmation.lane))
        self.confirmed_sequences[stream] = max(confirmation.sequence, self.confirmed_sequences.get(stream, 0))
        self.change_count += 1
        unconfirmed_writes = self.unconfirmed.pop(stream, {})
        remaining_writes = {
            key: sequence for key, sequence in unconfirmed_writes.items() if sequence > confirmation.sequence
        }
        if remaining_writes:
            self.unconfirmed[stream] = remaining_writes
        return [key for key in unconfirmed_writes if key not in remaining_writes]
