"""Records what really happened in a fleet, for the checks of the invariants. No controller reads it."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

from federation.events.causality import CausalContext
from federation.events.clock import MAX_AHEAD_MS, ms_to_hlc
from federation.events.codec import Term, Write
from federation.events.identifiers import Key, StreamId
from federation.state.state import FederationState
from federation.writes.proposal import BuiltCommit
from souverix.internal.v1 import event_pb2
from tests.simulation.digests import SeenDigests
from tests.simulation.world import InvariantViolated

#: One event: its stream and its number.
Place = tuple[StreamId, int]


#: Ids that several controllers give to domains. Only `tests.simulation.namesakes` checks what is in those domains.
SHARED_IDS = ("staging", "testing", "edge")


class Tenure(NamedTuple):
    """The tenure under which a write was made: where it began, whether the writer had it, and whether the writer
    knew last-write-wins as the domain's conflict strategy.
    """

    since: Term
    held: bool
    last_write_wins: bool


@dataclass(slots=True)
class Figures:
    """The numbers of a simulation."""

    events: int = 0
    conflicts: int = 0
    crashes: int = 0
    cuts: int = 0
    writes: int = 0
    acknowledged: int = 0
    transfers: int = 0
    strategy_changes: int = 0
    unconfirmed: int = 0
    rotations: int = 0
    expulsions: int = 0
    forgeries: int = 0
    restores: int = 0
    #: Events that were lost after a second restore, and told of.
    dropped: int = 0
    full_logs: int = 0
    #: Messages that told a child to wait, because it had reached its limit.
    waits: int = 0
    removed: int = 0
    clashes: int = 0
    retirements: int = 0
    moves: int = 0
    rollouts: int = 0
    #: Decisions that were recovered from their second copy.
    reinstated: int = 0
    #: Zones that were admitted with their grant after a restore.
    admissions: int = 0
    bundles: int = 0

    def add(self, other: Figures) -> None:
        """Adds the numbers of another simulation."""
        for name in Figures.__slots__:
            setattr(self, name, getattr(self, name) + getattr(other, name))


@dataclass(slots=True)
class History:
    """All durable writes, the answers to clients, and the tenure under which writes were made."""

    figures: Figures = field(default_factory=Figures)
    digests: SeenDigests = field(default_factory=SeenDigests)
    writes: dict[Place, Write] = field(default_factory=dict)
    by_key: defaultdict[Key, list[Write]] = field(default_factory=lambda: defaultdict(list))
    #: The request, the process that answered its client, and what it wrote.
    acknowledged: list[tuple[str, str, Place]] = field(default_factory=list)
    executions: defaultdict[str, list[Place]] = field(default_factory=lambda: defaultdict(list))
    #: By stream, number and timestamp, because only one of two drafts for the same place became durable.
    tenures: dict[tuple[StreamId, int, int], Tenure] = field(default_factory=dict)
    #: Keys as in `tenures`. Values: the processes that forwarded the request, and last the one that executed it.
    ways: dict[tuple[StreamId, int, int], tuple[str, ...]] = field(default_factory=dict)
    #: By process and request id: forwarded attempts whose outcome is unknown to that process.
    doubtful: Counter[tuple[str, str]] = field(default_factory=Counter)
    #: (domain, since) -> the one master that its authority records name.
    masters: dict[tuple[str, Term], str] = field(default_factory=dict)
    #: Streams with forged runs.
    forged: set[StreamId] = field(default_factory=set)
    #: Limits of effective timestamps, from the time at which the root received the events: last numbers of runs, and
    #: limits.
    received_at_root: dict[StreamId, tuple[list[int], list[int]]] = field(default_factory=dict)
    #: Keys as in `tenures`: deletion -> the values that its writer had seen.
    deleted: dict[tuple[StreamId, int, int], CausalContext] = field(default_factory=dict)
    #: For restored logs: the first event under a number that was later used for another one.
    rewritten: defaultdict[Place, list[Write]] = field(default_factory=lambda: defaultdict(list))

    def note_commit(self, controller: str, built: BuiltCommit) -> None:
        """A controller's own events became durable."""
        for (stream, _), run in built.prepared.items():
            if stream.origin.controller != controller:
                continue
            for write in run.writes:
                if write is None:
                    continue
                place = (stream, write.sequence)
                if place in self.writes:
                    if not self.figures.restores:
                        raise InvariantViolated("I3", f"{place} was written twice")
                    self.rewritten[place].append(self.writes[place])
                if stream.domain in SHARED_IDS:
                    self.writes[place] = write
                    continue
                limit = ms_to_hlc(built.commit.time_ms + MAX_AHEAD_MS + 1)
                # Lost events that are appended again keep their timestamp, and so do the copies of a move.
                is_ahead = write.stamp > limit and not write.event().HasField("moved_from")
                if is_ahead and not self.figures.restores:
                    raise InvariantViolated(
                        "I7", f"{place} is stamped {write.stamp >> 16} ms, at {limit >> 16} ms"
                    )
                self.writes[place] = write
                if write.aspect == "audit":
                    continue
                key = Key(stream.domain, write.subject, write.aspect)
                self.by_key[key].append(write)
                if write.request_id and write.aspect.contested:
                    self.figures.writes += 1
                    self.executions[write.request_id].append(place)

    def wrote(self, place: Place, raw: bytes) -> bool:
        """Returns whether the stream's controller ever wrote this event."""
        written = [*self.rewritten.get(place, ()), self.writes.get(place)]
        return any(write is not None and write.raw == raw for write in written)

    def note_execution(self, request_id: str, state: FederationState) -> None:
        """A controller with this state executes a request (I9)."""
        if self.figures.restores:
            return  # A controller that has forgotten the request executes it again.
        for stream, sequence in self.executions.get(request_id, ()):
            held = state.streams.get(stream)
            if held is not None and held.applied >= sequence:
                raise InvariantViolated(
                    "I9",
                    f"{state.controller} executes {request_id} again, having {stream} {sequence}",
                )

    def tenure_of(self, key: Key, write: Write) -> Tenure | None:
        """Returns the tenure under which a client's write was made; None for other writes."""
        stream = StreamId(key.domain, write.origin, key.aspect.lane)
        return self.tenures.get((stream, write.sequence, write.stamp))

    def note_received_at_root(self, stream: StreamId, run: event_pb2.Run, bound: int) -> None:
        """The root received a run. `bound` is the highest timestamp that correct clocks could have given it (I7)."""
        lasts, bounds = self.received_at_root.setdefault(stream, ([], []))
        while (
            lasts and lasts[-1] >= run.first_sequence
        ):  # The root's log was restored from a backup.
            lasts.pop()
            bounds.pop()
        lasts.append(run.seal.sequence)
        bounds.append(bound)

    def bound_at_root(self, stream: StreamId, sequence: int) -> int | None:
        """Returns the limit for an event, or None if the root never received it."""
        lasts, bounds = self.received_at_root.get(stream, ([], []))
        at = bisect_left(lasts, sequence)
        return bounds[at] if at < len(lasts) else None
