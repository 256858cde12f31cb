"""Selects the events for a bundle file, and checks the runs of a received bundle against the events held here.

A bundle holds the events that a session would send, selected by the same rule. So a file and a link have the same
result. Drivers read and write the files.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from federation.events.chain import has_removed_events, matches_seal
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.state.names import is_declined
from federation.state.state import FederationState
from federation.sync.link_scope import LinkScope
from federation.sync.outbox import LogReading, Outbox
from federation.writes.receipt import Head, beyond, check_shape
from federation.writes.run_verification import RunVerification, decoded
from souverix.internal.v1 import event_pb2, sync_pb2


class Selection:
    """The events of one bundle: all events of the current log in streams selected by `is_selected`, without those the
    peer holds.

    The caller executes readings until `next_reading` returns None. The runs come in the order of the log.
    """

    def __init__(
        self,
        state: FederationState,
        is_selected: Callable[[StreamId], bool],
        peer_positions: Mapping[StreamId, int],
    ) -> None:
        self._outbox = Outbox(state, is_selected, 0, max_deferred_bytes=None)
        for stream, sequence in peer_positions.items():
            self._outbox.peer_holds(stream, min(sequence, state.received(stream)))
        self._outbox.reposition()
        #: Later commits belong to the next bundle. Otherwise the bundle of a growing log would never be complete.
        self._end_offset = state.next_offset

    def next_reading(self) -> LogReading | None:
        """Returns what to read next, or None if everything was read."""
        reading = self._outbox.next_reading()
        if reading is None or reading.first_offset >= self._end_offset:
            return None
        return reading

    def take(self, reading: LogReading, commits: Sequence[event_pb2.Commit]) -> None:
        """Adds the commits of a reading."""
        self._outbox.take(reading, [c for c in commits if c.offset < self._end_offset])

    def runs(self) -> Iterator[event_pb2.Run]:
        """Returns the runs that are ready now."""
        return self._outbox.ready_runs()


def positions(
    state: FederationState, is_selected: Callable[[StreamId], bool]
) -> list[sync_pb2.StreamPosition]:
    """Returns the positions of the streams selected by `is_selected`, in a stable order."""
    return [
        sync_pb2.StreamPosition(
            stream=stream_to_message(stream),
            sequence=stream_state.received,
            chain_hash=stream_state.chain_hash,
        )
        for stream, stream_state in sorted(state.streams.items())
        if stream_state.received and is_selected(stream)
    ]


class RunStatus(enum.Enum):
    """How a run relates to the events held here."""

    #: Some of its events are new and follow those held here.
    NEW = "NEW"
    #: All its events are here already.
    APPLIED = "ALREADY_APPLIED"
    #: Events before it are missing.
    GAP = "GAP"
    #: It has different events under the same numbers.
    ROLLBACK = "ROLLBACK"
    #: Its seal names a known key of its origin, but the signature is invalid.
    FORGED = "SEAL_INVALID"
    #: Its domain has lost a name. Only the clash is recorded (see `federation.sync.name_claims`).
    DECLINED = "DECLINED"
    #: The peer may not send this stream.
    OUT_OF_SCOPE = "OUT_OF_SCOPE"


class Missing(NamedTuple):
    """Missing events that must be imported first."""

    stream: StreamId
    first_sequence: int
    last_sequence: int


class BundleChecker:
    """Checks the runs of one file against the events held here, before any of them is taken.

    The reader of the file (`souverix.formats.bundle.reader`) has already checked that each run follows the previous one
    of its stream. This class checks what the first run of each stream follows.
    """

    def __init__(self, scope: LinkScope) -> None:
        self.missing: dict[StreamId, Missing] = {}
        #: Number of events in the runs so far that are not held here.
        self.new_events = 0
        #: Number of events that are declined, and whether some show a clash that is not recorded yet.
        self.declined_events = 0
        self.shows_clash = False
        self._state = scope.state
        self._scope = scope
        #: Positions of streams with new runs, after the runs so far.
        self._heads: dict[StreamId, Head] = {}
        #: Positions held here of streams with new runs: the last event and its chain hash.
        self._held: dict[StreamId, Head] = {}
        #: Keys as they were when their first run appeared, or None if unknown then. Seals are verified with these keys.
        self._keys: dict[tuple[str, str], bytes | None] = {}

    def classify(self, run: event_pb2.Run) -> RunStatus:
        """Returns how the next run relates to the events held here. Raises `InvalidWrite` if the run is malformed."""
        stream = stream_from_message(run.stream)
        check_shape(stream, run)
        if self._scope.is_forbidden(stream):
            return RunStatus.OUT_OF_SCOPE
        if not self._scope.may_hold(stream.domain):
            self.declined_events += len(run.events)
            self.shows_clash |= not is_declined(self._state, self._scope.link, stream.domain)
            return RunStatus.DECLINED
        in_file = self._heads.get(stream)
        received, chain_hash = in_file or (
            self._state.received(stream),
            self._state.chain_hash(stream),
        )
        if run.seal.sequence <= received:
            same = run.seal.sequence < received or run.seal.chain_hash == chain_hash
            return RunStatus.APPLIED if same else RunStatus.ROLLBACK
        if run.first_sequence > received + 1:
            self.missing.setdefault(stream, Missing(stream, received + 1, run.first_sequence - 1))
            return RunStatus.GAP
        if in_file is None:
            if not matches_seal(chain_hash, beyond(run, received)):
                return RunStatus.ROLLBACK
            self._held[stream] = Head(received, chain_hash)
        if not self._seal_may_be_valid(stream, run.seal):
            return RunStatus.FORGED
        self._heads[stream] = Head(run.seal.sequence, run.seal.chain_hash)
        self.new_events += run.seal.sequence - received
        return RunStatus.NEW

    def _seal_may_be_valid(self, stream: StreamId, seal: event_pb2.Seal) -> bool:
        """Tells whether a seal is valid or its key is still unknown."""
        keys, name = self._state.keys, (stream.origin.controller, seal.key_id)
        if name not in self._keys:
            self._keys[name] = keys.public_key(*name)
        return self._keys[name] is None or keys.is_seal_valid(stream, seal)

    def second_pass(self) -> SecondPass:
        """Returns what is known of the runs, for a second reading, once all were checked and none was refused."""
        return SecondPass(self._state, dict(self._held), self._keys)


@dataclass(slots=True)
class SecondPass:
    """Verifies runs that are read a second time, with exactly the same bytes.

    Their hash chains and seals are known to be valid and are not computed again.
    """

    state: FederationState
    #: The last event and chain hash of each stream with new runs: first of the log, then of the runs so far.
    heads: dict[StreamId, Head]
    #: The keys with which seals were verified.
    proven: Mapping[tuple[str, str], bytes | None]

    def verify_run(self, run: event_pb2.Run) -> RunVerification | None:
        """Returns the verification of the next run, or None if the log held a part of it at the first reading."""
        stream = stream_from_message(run.stream)
        head = self.heads.get(stream)
        if head is None or run.seal.sequence <= head.received:
            return None
        self.heads[stream] = Head(run.seal.sequence, run.seal.chain_hash)
        received, follows = head
        if run.first_sequence != received + 1:
            return None
        keys, name = self.state.keys, (stream.origin.controller, run.seal.key_id)
        known = keys.public_key(*name)
        proven = known is not None and self.proven.get(name) == known
        return RunVerification(
            run,
            follows,
            is_chain_valid=True,
            is_seal_valid=proven or keys.is_seal_valid(stream, run.seal),
            writes=decoded(stream, run, run.events[:], self.state.decoder),
            is_whole=not has_removed_events(run),
        )


def held_positions(
    positions: Iterable[sync_pb2.StreamPosition], state: FederationState
) -> dict[StreamId, int]:
    """Returns the positions that a peer claims to hold, as far as the events are held here, and with the same chain
    hash. Raises `InvalidWrite` for a malformed name.
    """
    result = {}
    for position in positions:
        stream = stream_from_message(position.stream)
        received = state.received(stream)
        if position.sequence == received and position.chain_hash not in (
            b"",
            state.chain_hash(stream),
        ):
            continue
        if min(position.sequence, received) > 0:
            result[stream] = min(position.sequence, received)
    return result
