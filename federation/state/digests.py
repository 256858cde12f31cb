"""Incremental digests of the current values, which peers compare (see `federation.sync.verification`).

A *section* is one lane of one domain. Its digest has one number per aspect: the sum of the checksums of all current
values, plus the checksum of the winner of each key that has several. A sum does not depend on the order of arrival, and
a merge updates it by subtracting the old values and adding the new ones. For example:

    values of a key      contribution to the sum
    A1                   crc(A1)
    A2                   crc(A2)
    A2, B1 (the winner)  crc(A2) + 2 * crc(B1)

Invariant: two correct controllers have the same sums if they have the same *position*. The position is a hash of all
inputs: the applied events of the section, and the applied control records that rank concurrent values, in the domain
and its ancestors.

The checksum is a CRC-32 of the original event bytes. As in etcd's corruption check, it detects bugs and accidents. A
cryptographic hash would add nothing, because a compromised peer can claim any digest.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol
from zlib import crc32

from federation.events.aspects import AUTHORITY, DECLARED, GENESIS, TIMESTAMP_CAP
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key, Lane, StreamId
from federation.events.merge import Precedence, Siblings, pick_winner
from federation.rules.authority import AuthorityTable
from federation.rules.restrictions import StreamLimit
from federation.rules.streams import StreamState
from federation.state.stream_directory import StreamDirectory
from souverix.internal.v1 import event_pb2

#: The lanes whose events are merged into the state and replicated.
MERGED_LANES: Final = (Lane.CONTROL, Lane.STATE, Lane.TELEMETRY)

#: The control records that `FederationState.rank` depends on.
RANKING_ASPECTS: Final = frozenset[Aspect]({GENESIS, AUTHORITY, TIMESTAMP_CAP})

#: The field number in `Event.body` of each aspect that this release understands.
ASPECT_NUMBERS: Final[Mapping[Aspect, int]] = {
    aspect: event_pb2.Event.DESCRIPTOR.fields_by_name[aspect].number for aspect in DECLARED
}

SUM_MODULUS: Final = 2**32
POSITION_MODULUS: Final = 2**64


class Section(NamedTuple):
    """The unit of comparison: one lane of one domain."""

    domain: str
    lane: Lane


class DigestSource(Protocol):
    """The parts of `FederationState` that a digest depends on."""

    streams: dict[StreamId, StreamState]
    stream_directory: StreamDirectory
    authority: AuthorityTable

    def siblings(self, key: Key) -> Siblings:
        """Returns the concurrent values of a key."""

    def rank(self, key: Key, write: Write) -> Precedence:
        """Returns the precedence of a write among the concurrent values of its key."""

    def limit(self, stream: StreamId) -> StreamLimit | None:
        """Returns the position of the stream's last valid event."""


def checksum(write: Write) -> int:
    """Returns the checksum of one value."""
    return crc32(write.raw, write.sequence)


@dataclass(slots=True)
class SectionSums:
    """The running sums of one section."""

    #: The sum of the checksums of the current values, by aspect.
    values: defaultdict[Aspect, int] = field(default_factory=lambda: defaultdict(int))
    #: The sum of the checksums of all applied events of the `RANKING_ASPECTS`, including superseded ones.
    ranking_records: int = 0
    #: For each key with concurrent values, the checksum that it contributes to `winner_sums`.
    winners: dict[Key, int] = field(default_factory=dict)
    winner_sums: defaultdict[Aspect, int] = field(default_factory=lambda: defaultdict(int))
    #: Increases whenever a key is added to `winners` or removed from it.
    winners_version: int = 0
    #: The keys whose values have changed since they were ranked.
    unranked: set[Key] = field(default_factory=set)
    #: The ranking position at which the other keys were ranked.
    ranked_at: int | None = None


class SumsSnapshot(NamedTuple):
    """A copy of a section's running sums. It is much cheaper to take than to encode, and few are ever compared."""

    values: dict[Aspect, int]
    winner_sums: dict[Aspect, int]

    def encode(self) -> dict[int, int]:
        """Returns the 32-bit sums by aspect number. Event types from later releases are omitted."""
        return {
            ASPECT_NUMBERS[aspect]: (total + self.winner_sums.get(aspect, 0)) % SUM_MODULUS
            for aspect, total in self.values.items()
            if aspect in ASPECT_NUMBERS
        }


class StateDigests:
    """The digests of all sections. Merges update the sums of the values, and winners are ranked on demand."""

    def __init__(self) -> None:
        self.sections: defaultdict[Section, SectionSums] = defaultdict(SectionSums)

    def replace_values(self, key: Key, previous: Siblings, current: Siblings) -> None:
        """Records that a merge has changed the values of a key."""
        sums = self.sections[Section(key.domain, key.aspect.lane)]
        sums.values[key.aspect] += sum(map(checksum, current)) - sum(map(checksum, previous))
        sums.winners_version += (len(previous) > 1) != (len(current) > 1)
        if len(current) > 1:
            sums.winners.setdefault(key, 0)
            sums.unranked.add(key)
        elif len(previous) > 1:
            sums.winner_sums[key.aspect] -= sums.winners.pop(key, 0)
            sums.unranked.discard(key)

    def has_values(self, domain: str, aspect: Aspect) -> bool:
        """Returns whether any subject in a domain has a value of `aspect`."""
        sums = self.sections.get(Section(domain, aspect.lane))
        return sums is not None and bool(sums.values.get(aspect))

    def add_ranking_record(self, domain: str, write: Write) -> None:
        """Records that an event of one of the `RANKING_ASPECTS` was applied."""
        self.sections[Section(domain, Lane.CONTROL)].ranking_records += checksum(write)

    def compute_ranking_position(self, state: DigestSource, domain: str) -> int:
        """Returns a hash of the applied records that rank concurrent values in `domain`."""
        position = 0
        for ancestor in state.authority.get_path(domain) or (domain,):
            position += self.sections[Section(ancestor, Lane.CONTROL)].ranking_records
        return position

    def compute_position(self, state: DigestSource, section: Section) -> int:
        """Returns a 64-bit hash of everything that determines a section's sums."""
        position = self.compute_ranking_position(state, section.domain)
        for stream in list_streams(state, section):
            position += _hash_applied_events(state, stream)
        return position % POSITION_MODULUS

    def compute_sums(self, state: DigestSource, section: Section) -> dict[int, int]:
        """Returns a section's 32-bit sums by aspect number. Event types from later releases are omitted."""
        return self.take_snapshot(state, section).encode()

    def take_snapshot(self, state: DigestSource, section: Section) -> SumsSnapshot:
        """Ranks a section's concurrent values, and returns a copy of its sums."""
        sums = self.sections[section]
        if sums.winners:
            self._rank(state, sums, self.compute_ranking_position(state, section.domain))
        return SumsSnapshot(dict(sums.values), dict(sums.winner_sums))

    def count_unranked(self, state: DigestSource, section: Section) -> int:
        """Returns the number of keys that `compute_sums` would have to rank."""
        sums = self.sections[section]
        if sums.winners and sums.ranked_at != self.compute_ranking_position(state, section.domain):
            return len(sums.winners)
        return len(sums.unranked)

    def _rank(self, state: DigestSource, sums: SectionSums, ranking_position: int) -> None:
        for key in sums.unranked if sums.ranked_at == ranking_position else sums.winners:
            # Not the merged value, which a peer that runs 0.1.0 does not compute.
            siblings = state.siblings(key)
            winner_checksum = checksum(pick_winner(key, siblings, state.rank)) if siblings else 0
            sums.winner_sums[key.aspect] += winner_checksum - sums.winners[key]
            sums.winners[key] = winner_checksum
        sums.unranked.clear()
        sums.ranked_at = ranking_position


def list_streams(state: DigestSource, section: Section) -> list[StreamId]:
    """Returns the streams of a section."""
    domain, lane = section
    return [stream for stream in state.stream_directory.list_streams((domain,)) if stream.lane is lane]


def _hash_applied_events(state: DigestSource, stream: StreamId) -> int:
    """Identifies a stream's applied events. It uses the chain hash, because forks share their sequence numbers."""
    progress = state.streams[stream]
    if not progress.applied:
        return 0
    chain_hash, unapplied_count = progress.chain_hash, progress.received - progress.applied
    if unapplied_count and (limit := state.limit(stream)) and limit.last == progress.applied:
        # Void events are not replicated, so peers can store different numbers of them.
        chain_hash, unapplied_count = limit.chain_hash, 0
    result = int.from_bytes(chain_hash[:8]) * (2 * unapplied_count + 1)
    for first, last in progress.skipped:
        # These terms telescope, so it does not matter how a skipped range was split into batches.
        result += last**3 - (first - 1) ** 3
    return result
