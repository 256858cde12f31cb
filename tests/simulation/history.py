"""Records a fleet's ground truth for the invariant checks. No controller reads it."""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import combinations_with_replacement
from typing import NamedTuple

from federation.events.causality import covers
from federation.events.clock import MAX_AHEAD_MS, ms_to_hlc
from federation.events.codec import Term, Write
from federation.events.identifiers import Key, Origin, StreamId
from federation.state.state import FederationState
from federation.writes.proposal import BuiltCommit
from souverix.internal.v1 import event_pb2
from tests.simulation.digests import SeenDigests
from tests.simulation.fields.ledger import FieldLedger
from tests.simulation.theft.record import TheftRecord
from tests.simulation.world import InvariantViolated

#: One event: its stream and its number.
Place = tuple[StreamId, int]


#: Ids that several controllers give to domains. See `tests.simulation.name_collisions`.
SHARED_IDS = ("staging", "testing", "edge")

#: The reason of every revocation that voids events which its author has received.
VOID_SINCE = "compromised earlier"

#: The reason of a revocation or retirement that is a repair rather than a fault.
REPAIR = "repair"


class WriteId(NamedTuple):
    """Identifies a write, even after a repair has reappended it under another sequence number."""

    key: Key
    #: The request ID. For a write without one: its principal, its timestamp, and the source of a move's copy.
    request: str | tuple[str, int, bytes]


def identify(domain: str, write: Write) -> WriteId:
    """Returns the identity of a write in a domain."""
    request = write.request_id or (write.principal, write.hlc, write.event().moved_from.SerializeToString())
    return WriteId(Key(domain, write.subject, write.aspect), request)


#: One execution of a request: its ID, the controller, and the timestamp.
Execution = tuple[str, str, int]


def get_execution(write: Write) -> Execution:
    """Returns the execution that made a client's write."""
    return write.request_id, write.origin.controller, write.hlc


class Tenure(NamedTuple):
    """A write's tenure: its start, whether the writer held it, and whether the strategy it knew was last-write-wins."""

    since: Term
    held: bool
    last_write_wins: bool


@dataclass(slots=True)
class Statistics:
    """A simulation's counters."""

    events: int = 0
    conflicts: int = 0
    #: Clients' edits of single fields, and the conflict records of automatic merges and of overruled fields.
    field_edits: int = 0
    merges: int = 0
    field_conflicts: int = 0
    merge_revisions: int = 0
    crashes: int = 0
    partitions: int = 0
    writes: int = 0
    acknowledged: int = 0
    transfers: int = 0
    strategy_changes: int = 0
    unconfirmed: int = 0
    revocations: int = 0
    forgeries: int = 0
    restores: int = 0
    #: Writes that a fork or a revocation has voided, and that a report names.
    dropped: int = 0
    full_logs: int = 0
    #: The number of throttling messages sent to children that had reached their limit.
    waits: int = 0
    removed: int = 0
    name_collisions: int = 0
    retirements: int = 0
    moves: int = 0
    rollouts: int = 0
    #: Decisions that were recovered from their second copy.
    reinstated: int = 0
    #: Zones that were admitted with their grant after a restore.
    admissions: int = 0
    #: Joins to domains that were declared first, and those among them whose parent was restored in between.
    declared_joins: int = 0
    joins_after_restore: int = 0
    #: How often a restore or a revocation has returned a controller to the time between a declaration and its join.
    lost_joins: int = 0
    #: Domains that were declared or edited concurrently with another declaration, an edit or their join.
    contested_declarations: int = 0
    #: Writes in domains that awaited their controller.
    waiting_writes: int = 0
    bundles: int = 0
    operator_actions: int = 0
    state_repairs: int = 0
    #: A thief's connections and bundles, and those among them whose target knew of the revocation.
    attacks: int = 0
    attacks_after_revocation: int = 0
    #: The number of fleets in which two fault kinds, in alphabetical order, both took effect.
    pairs: Counter[tuple[str, str]] = field(default_factory=Counter, repr=False)

    def add(self, other: Statistics) -> None:
        """Adds another simulation's counters."""
        for name in Statistics.__slots__:
            setattr(self, name, getattr(self, name) + getattr(other, name))


@dataclass(slots=True)
class History:
    """All durable writes, their tenures, and the responses to clients."""

    figures: Statistics = field(default_factory=Statistics)
    digests: SeenDigests = field(default_factory=SeenDigests)
    fields: FieldLedger = field(default_factory=FieldLedger)
    theft: TheftRecord = field(default_factory=TheftRecord)
    writes: dict[Place, Write] = field(default_factory=dict)
    by_key: defaultdict[Key, list[Write]] = field(default_factory=lambda: defaultdict(list))
    #: The fault kinds that have taken effect.
    faults: set[str] = field(default_factory=set)
    #: The controllers that were restored or revoked, and so may not know what they have written.
    forgetful: set[str] = field(default_factory=set)
    #: The domains in which such a controller has started a term that already had another master-of-record.
    reissued_terms: set[str] = field(default_factory=set)
    #: Each acknowledged request, with the controller that executed it.
    acknowledged: list[tuple[str, str]] = field(default_factory=list)
    #: The requests that a restore has removed from a controller's log, with that controller.
    destroyed: set[tuple[str, str]] = field(default_factory=set)
    #: The durable executions of each request, and those whose commit also had an audit entry.
    executions: defaultdict[str, set[Execution]] = field(default_factory=lambda: defaultdict(set))
    audited: set[tuple[str, str]] = field(default_factory=set)
    #: For each write: the values that its writer replaced.
    replaced: defaultdict[WriteId, set[WriteId]] = field(default_factory=lambda: defaultdict(set))
    #: Every write with its writer and timestamp, to recognize it when it is appended again.
    originals: set[tuple[WriteId, Execution]] = field(default_factory=set)
    #: The number of commits that have truncated streams, and the writes whose writer had made such a commit before.
    repairs: int = 0
    since_repair: set[WriteId] = field(default_factory=set)
    #: The authority records that a readmission has written again, under new sequence numbers.
    reinstated: set[WriteId] = field(default_factory=set)
    tenures: dict[Execution, Tenure] = field(default_factory=dict)
    #: The processes that forwarded each request, followed by the one that executed it.
    ways: dict[Execution, tuple[str, ...]] = field(default_factory=dict)
    #: By process and request id: forwarded attempts whose outcome is unknown to that process.
    doubtful: Counter[tuple[str, str]] = field(default_factory=Counter)
    #: (domain, since) -> the one master that its authority records name.
    masters: dict[tuple[str, Term], str] = field(default_factory=dict)
    #: Streams with forged batches.
    forged: set[StreamId] = field(default_factory=set)
    #: The forged events that a parent must store until an operator discards them. They are in the sender's own stream,
    #: and name a key whose grant could still arrive.
    unverifiable_forgeries: set[bytes] = field(default_factory=set)
    #: Timestamp bounds from arrival times at the root: each stream's batch end sequences, and their bounds.
    received_at_root: dict[StreamId, tuple[list[int], list[int]]] = field(default_factory=dict)
    #: For each deletion: the values that its writer had seen.
    deleted: dict[Execution, list[WriteId]] = field(default_factory=dict)
    #: For restored logs: the first event under a number that was later used for another one.
    rewritten: defaultdict[Place, list[Write]] = field(default_factory=lambda: defaultdict(list))

    def count_pairs(self) -> None:
        """Records which fault kinds have occurred together."""
        self.figures.pairs = Counter(combinations_with_replacement(sorted(self.faults), 2))

    def note_commit(self, state: FederationState, origin: Origin, built: BuiltCommit) -> None:
        """Records a durable commit by `origin`. `state` is the writer's state before the commit."""
        overlay: dict[Key, tuple[Write, ...]] = {}
        self.repairs += bool(built.commit.repair.truncations)
        for (stream, _), batch in built.prepared.items():
            for write in filter(None, batch.writes if stream.origin == origin else ()):
                position = (stream, write.sequence)
                if position in self.writes:
                    if origin.controller not in self.forgetful:
                        raise InvariantViolated("I3", f"{position} was written twice")
                    self.rewritten[position].append(self.writes[position])
                self.writes[position] = write
                if write.aspect == "audit":
                    self.audited.add((write.body().request_id, origin.controller))
                    continue
                name = identify(stream.domain, write)
                values = overlay.get(name.key) or state.siblings(name.key)
                replaced = [value for value in values if covers(write.context, value.dot)]
                overlay[name.key] = (*(value for value in values if value not in replaced), write)
                is_repeated = (name, get_execution(write)) in self.originals
                if not (is_repeated and built.commit.repair.HasField("reappended")):
                    self.replaced[name].update(identify(stream.domain, other_write) for other_write in replaced)
                    if is_repeated and write.aspect == "authority":
                        self.reinstated.add(name)
                if write.aspect == "existence" and write.body().exists:
                    self._note_deletion_conflict(name, write, values)
                if not is_repeated:
                    self._note_original(name, write, built.commit.time_ms)
                    if state.validity.truncations:
                        self.since_repair.add(name)

    def _note_deletion_conflict(self, name: WriteId, write: Write, values: Iterable[Write]) -> None:
        """The record that contests a deletion has the deletion's context, so it replaces the same creation."""
        for value in values:
            if not value.body().exists and value.context == write.context:
                self.replaced[name] |= self.replaced[identify(name.key.domain, value)]

    def _note_original(self, name: WriteId, write: Write, time_ms: int) -> None:
        limit = ms_to_hlc(time_ms + MAX_AHEAD_MS + 1)
        # Copies and reinstated decisions keep the timestamp of their original.
        if (
            write.hlc > limit
            and not write.event().HasField("moved_from")
            and all(other_write.hlc != write.hlc for other_write in self.by_key[name.key])
        ):
            raise InvariantViolated("I7", f"{name} is stamped {write.hlc >> 16} ms, at {limit >> 16} ms")
        self.originals.add((name, get_execution(write)))
        self.by_key[name.key].append(write)
        if write.aspect == "stream_revoked":
            self.forgetful.add(write.body().controller)
            if write.body().reason != REPAIR:
                self.faults.add("void-since" if write.body().reason == VOID_SINCE else "revocation")
        elif write.aspect == "retirement":
            if not write.body().successor and write.body().reason != REPAIR:
                self.faults.add("retirement")
        elif write.aspect == "key_retirement":
            self.faults.add("key-change")
        elif write.aspect == "domain_move":
            self.faults.add("move")
        elif write.aspect == "name_collision":
            self.faults.add("collision")
        elif write.aspect == "conflict":
            self.figures.merges += write.body().merged
            self.figures.field_conflicts += bool(write.body().fields)
        if write.request_id and write.aspect.contested:
            self.figures.writes += 1
            self.executions[write.request_id].add(get_execution(write))

    def add_superseded(self, writes: Iterable[WriteId]) -> set[WriteId]:
        """Returns the given writes, plus all writes that they supersede directly or indirectly."""
        closure = set(writes)
        pending = list(closure)
        while pending:
            if new := self.replaced[pending.pop()] - closure:
                closure |= new
                pending += new
        return closure

    def wrote(self, place: Place, raw: bytes) -> bool:
        """Returns whether the stream's controller ever wrote this event."""
        written = [*self.rewritten.get(place, ()), self.writes.get(place)]
        return any(write is not None and write.raw == raw for write in written)

    def note_received_at_root(self, stream: StreamId, batch: event_pb2.EventBatch, bound: int) -> None:
        """Records a batch's arrival at the root. `bound` is its highest possible timestamp with correct clocks (I7)."""
        lasts, bounds = self.received_at_root.setdefault(stream, ([], []))
        while lasts and lasts[-1] >= batch.first_sequence:  # The root's log was restored from a backup.
            lasts.pop()
            bounds.pop()
        lasts.append(batch.signature.sequence)
        bounds.append(bound)

    def bound_at_root(self, stream: StreamId, sequence: int) -> int | None:
        """Returns an event's timestamp bound, or None if the root never received the event."""
        lasts, bounds = self.received_at_root.get(stream, ([], []))
        at = bisect_left(lasts, sequence)
        return bounds[at] if at < len(lasts) else None
