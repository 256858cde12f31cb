"""Reads the past from the log: single events, and facts as they were at a given time.

`controller/readmodel/lineage.py` finds the events that an event replaced.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import grpc

from controller.errors.exceptions import ServiceError
from controller.fleet.enrollment import hardware
from controller.fleet.facts import domains_of
from controller.fleet.revisions.history import keys_of as policy_keys
from controller.fleet.trust import trust_key
from controller.fleet.twin.domain import DOMAIN_ASPECTS
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.node import NODE_ASPECTS, find_node
from controller.readmodel.columns import NodeColumns
from controller.readmodel.lineage import EventRef, joined, refs_of, replaced_by
from controller.readmodel.node_summary import summarise
from controller.replica.node_rules import current_freshness
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidField
from federation.events.aspects import AUTHORITY, PEER_LINK, SUPPLY_POLICY
from federation.events.codec import Write, stream_from_message
from federation.events.identifiers import B, Dot, Key, StreamId
from federation.events.merge import Siblings, conflicting_writes, pick_winner
from federation.rules.authority import AuthorityTable
from federation.state.conflicts import ConflictLedger
from federation.state.retirement import retirement_key
from federation.state.scan import StateScan
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2

#: Maximum number of commits read for one answer. This takes some seconds; then the caller continues with a
#: page token.
MAX_COMMITS_READ = 4096

#: Maximum bytes of commits read for one answer.
MAX_READ_BYTES = 256 * 1024 * 1024

#: Maximum bytes of log read ahead for an answer about many nodes. This is some hundred thousand events.
#: They take one or two seconds to read and stay in memory for that time.
MAX_AHEAD_BYTES = 64 * 1024 * 1024

#: Bytes of log in one read while reading ahead.
AHEAD_BATCH_BYTES = 1024 * 1024

#: Maximum number of nodes that a list of the past may read. This is about one zone, and takes some tenths of a second
#: in addition to reading the log.
MAX_PAST_NODES = 2_000

#: Maximum number of other subjects for a list of the past that needs all facts: ten for each of these nodes.
MAX_PAST_SUBJECTS = 20_000

#: Number of keys followed back before other tasks may run.
KEYS_PER_SLICE = 64

#: Number of commits cached while an answer is made. Events that were written together are in the same
#: commit.
MAX_CACHED_COMMITS = 16


class PastEvent(NamedTuple):
    """One event of the log. `time_ms` is the time at which it was committed here."""

    ref: EventRef
    write: Write
    event: event_pb2.Event
    offset: int
    time_ms: int


class OutOfReach(Exception):
    """Reading further would exceed the limits of one answer."""


class PastReader:
    """Reads events from the log for one answer. If it is not `limited`, it can read for minutes."""

    def __init__(self, replica: Replica, *, limited: bool = True) -> None:
        self._is_limited = limited
        self._replica = replica
        self._state = replica.state
        self._commits: OrderedDict[int, event_pb2.Commit] = OrderedDict()
        self._ahead: dict[tuple[StreamId, int], bytes] = {}
        #: Where histories are followed back from. This need not be the newest state, so others may write meanwhile.
        self.present = StateScan(replica.state)
        self._commits_read = 0
        self._bytes = 0
        #: Number of events that other events refer to, but that are no longer in the log.
        self.missing = 0

    def renew_limits(self) -> None:
        """Lets it read as much again as for one answer."""
        self._commits_read = self._bytes = 0

    def forget_ahead(self) -> None:
        """Frees what `read_ahead` has read."""
        self._ahead.clear()

    def time_ms(self, ref: EventRef) -> int | None:
        """Returns when an event was committed here, in ms since the epoch, or None if it is not held here."""
        stream = self._state.streams.get(ref.stream)
        return stream.index.time_ms_of(ref.dot.sequence) if stream is not None else None

    def offset(self, ref: EventRef) -> int | None:
        """Returns the offset of the commit that holds an event, or None if it is not held here."""
        stream = self._state.streams.get(ref.stream)
        return stream.index.offset_of(ref.dot.sequence) if stream is not None else None

    async def event(self, ref: EventRef) -> PastEvent | None:
        """Returns one event, or None if the log does not reach back to it. Raises `OutOfReach` or `LogError`."""
        past = await self.event_at(ref.stream, ref.dot.sequence)
        # A place can come from a page token, and the context of an event from a compromised controller.
        if past is not None and past.ref.key != ref.key:
            self.missing += 1
            return None
        return past

    async def event_at(self, stream: StreamId, sequence: int) -> PastEvent | None:
        """Like `event`, for an event whose key is not known."""
        held = self._state.streams.get(stream)
        if held is not None and (offset := held.index.offset_of(sequence)) is not None:
            raw = self._ahead.get((stream, sequence)) or await self._read(offset, stream, sequence)
            if raw and (write := self._state.decoder.decode(stream, sequence, raw)):
                ref = EventRef(Key(stream.domain, write.subject, write.aspect), write.dot)
                time_ms = held.index.time_ms_of(sequence) or 0
                return PastEvent(ref, write, event_pb2.Event.FromString(raw), offset, time_ms)
        self.missing += 1
        return None

    async def read_ahead(self, time_ms: int, domains: Collection[str]) -> None:
        """Reads all later commits of some domains, for answers about many nodes. Raises `OutOfReach`, `LogError`."""
        offset, size = await self._first_after(time_ms), 0
        while commits := await self._replica.read_commits(offset, AHEAD_BATCH_BYTES):
            for commit in commits:
                size += commit.ByteSize()
                if size > MAX_AHEAD_BYTES:
                    raise OutOfReach
                for run in commit.runs:
                    stream = stream_from_message(run.stream)
                    if stream.domain in domains:
                        for number, raw in enumerate(run.events, run.first_sequence):
                            self._ahead[stream, number] = raw
            offset = commits[-1].offset + 1
            await asyncio.sleep(0)

    async def _first_after(self, time_ms: int) -> int:
        """Returns the offset of the first commit after a time, or of the log's first commit if the log starts later."""
        low, high = 0, self._state.next_offset
        while low < high:
            middle = (low + high) // 2
            commits = await self._replica.read_commits(middle, 1)
            if commits and commits[0].time_ms > time_ms:
                high = middle
            else:
                low = middle + 1
        return low

    async def _read(self, offset: int, stream: StreamId, sequence: int) -> bytes:
        commit = await self._commit(offset)
        for run in commit.runs if commit is not None else ():
            index = sequence - run.first_sequence
            if 0 <= index < len(run.events) and stream_from_message(run.stream) == stream:
                return run.events[index]
        return b""

    async def _commit(self, offset: int) -> event_pb2.Commit | None:
        commit = self._commits.get(offset)
        if commit is not None:
            self._commits.move_to_end(offset)
            return commit
        if self._is_limited and (
            self._commits_read >= MAX_COMMITS_READ or self._bytes >= MAX_READ_BYTES
        ):
            raise OutOfReach
        commits = await self._replica.read_commits(offset, 1)
        if not commits or commits[0].offset != offset:
            return None
        self._commits_read += 1
        self._bytes += commits[0].ByteSize()
        self._commits[offset] = commits[0]
        if len(self._commits) > MAX_CACHED_COMMITS:
            self._commits.popitem(last=False)
        return commits[0]


class PastFacts:
    """Facts of some keys, their recorded conflicts, the authority, and the links between controllers, at a past time.
    Everything else comes from the current state.
    """

    def __init__(
        self,
        state: FederationState,
        siblings: Mapping[Key, Siblings],
        authority: AuthorityTable,
        conflicts: ConflictLedger,
    ) -> None:
        self.state = state
        self.authority = authority
        self.conflicts = conflicts
        self._siblings = siblings

    def siblings(self, key: Key[B]) -> Siblings[B]:
        """Returns the concurrent values of a key at the past time, like `State.siblings`."""
        return self._siblings.get(key, ())

    def winner(self, key: Key[B]) -> Write[B] | None:
        """Returns the winning value of a key at the past time, ranked by the current state."""
        siblings = self.siblings(key)
        return pick_winner(key, siblings, self.state.rank) if siblings else None


async def facts_at(
    replica: Replica, subjects: Sequence[str], time_ms: int, *, ahead: bool = False
) -> PastFacts:
    """Returns what was known here at a past time about some nodes, the policies and releases that may govern them,
    and the authority over them. With `ahead`, the log since then is read once for all nodes.

    Raises `ServiceError` or `LogError`.
    """
    state = replica.state
    domains = {d for subject in subjects for d in domains_of(state, subject)}
    above = _with_ancestors(state, domains)
    label = subjects[0] if len(subjects) == 1 else f"one of {len(subjects)} nodes"
    keys = _node_and_policy_keys(state, subjects, above)
    return await _facts_of(replica, keys, above, time_ms, label, ahead=ahead)


async def domains_at(replica: Replica, domains: Sequence[str], time_ms: int) -> PastFacts:
    """Returns what was known here at a past time about some domains. Raises `ServiceError` or `LogError`."""
    # A domain inherits rules of those above it.
    above = _with_ancestors(replica.state, domains)
    keys = [
        Key(domain, f"domains/{domain}", aspect) for domain in above for aspect in DOMAIN_ASPECTS
    ]
    return await _facts_of(replica, keys, above, time_ms, "one of these domains")


async def conflicts_at(replica: Replica, covers: Callable[[str], bool], time_ms: int) -> PastFacts:
    """Returns the conflicts that were recorded here at a past time, in the covered domains, with their values. Raises
    `ServiceError` or `LogError`.
    """
    recorded = replica.state.conflicts.recorded.values()
    keys = dict.fromkeys(key for key, _ in recorded if covers(key.domain))
    await _require_log_covers(replica, time_ms)
    domains = {key.domain for key in keys}
    return await _facts_of(replica, keys, domains, time_ms, "a resource with a conflict")


async def everything_at(replica: Replica, domains: Sequence[str], time_ms: int) -> PastFacts:
    """Returns the facts known here at a past time about some domains, their ancestors and their children.

    Nodes are included only for `domains` themselves. Raises `ServiceError` or `LogError`.
    """
    state, inside = replica.state, set(domains)
    await _require_log_covers(replica, time_ms)
    related = _with_ancestors(state, domains)
    related += [c for d in domains for c in state.authority.children_of(d) if c not in inside]
    subjects = [
        (domain, subject)
        for (domain, kind), subjects in state.table.subjects.items()
        if domain in (inside if kind == "nodes" else related)
        for subject in subjects
    ]
    if sum(subject.startswith("nodes/") for _, subject in subjects) > MAX_PAST_NODES:
        raise too_wide(f"{MAX_PAST_NODES} nodes")
    if len(subjects) > MAX_PAST_SUBJECTS:
        raise too_wide(f"{MAX_PAST_SUBJECTS} resources")
    keys = (
        Key(domain, subject, aspect)
        for domain, subject in subjects
        for aspect in state.table.peek(domain, subject)
    )
    return await _facts_of(replica, keys, related, time_ms, "one of these domains", ahead=True)


async def _facts_of(
    replica: Replica,
    keys: Iterable[Key],
    domains: Collection[str],
    time_ms: int,
    label: str,
    *,
    ahead: bool = False,
) -> PastFacts:
    """Returns some keys, and the authority over some domains, at a past time. `label` names them in an error."""
    reader, state = PastReader(replica), replica.state
    siblings: dict[Key, Siblings] = {}
    try:
        if ahead:
            await reader.read_ahead(time_ms, set(domains))
        for number, key in enumerate(keys, 1):
            siblings[key] = await siblings_at(reader, key, time_ms)
            if number % KEYS_PER_SLICE == 0:
                await asyncio.sleep(0)
        own_path = state.authority.path_of(replica.config.controller.domain) or ()
        for domain in {*domains, *own_path}:
            for peer in state.subjects_of(domain, "controllers"):
                key = Key(domain, peer, PEER_LINK)
                siblings[key] = await siblings_at(reader, key, time_ms)
        authority = await _authority_at(reader, state, domains, time_ms)
    except OutOfReach as error:
        raise too_far(f"{label} was written too often since then to be read back") from error
    if reader.missing:
        raise too_far(f"the log no longer reaches back to what {label} was then")
    return PastFacts(state, siblings, authority, _conflicts_at(reader, state, siblings, time_ms))


def _conflicts_at(
    reader: PastReader, state: FederationState, siblings: dict[Key, Siblings], time_ms: int
) -> ConflictLedger:
    """Returns the conflicts of some keys that had been recorded here by a given time, and which of them were open."""
    conflicts = ConflictLedger()
    for conflict_id, (key, write) in state.conflicts.recorded.items():
        record = EventRef(Key(key.domain, write.subject, write.aspect), write.dot)
        recorded_ms = reader.time_ms(record) if key in siblings else None
        if recorded_ms is not None and recorded_ms <= time_ms:
            conflicts.recorded[conflict_id] = (key, write)
            conflicts.record_concurrent(key, conflicting_writes(key, siblings[key], state.rank))
    return conflicts


async def _require_log_covers(replica: Replica, time_ms: int) -> None:
    """Raises `ServiceError` if the log begins later. An empty list would say that there were no problems."""
    first = await replica.read_commits(0, 1)
    if not first or first[0].time_ms > time_ms:
        raise too_far("the log of this controller begins later")


def _with_ancestors(state: FederationState, domains: Iterable[str]) -> list[str]:
    """Returns the domains and all their ancestors."""
    return list(
        dict.fromkeys(ancestor for d in domains for ancestor in state.authority.path_of(d) or (d,))
    )


async def _authority_at(
    reader: PastReader, state: FederationState, domains: Iterable[str], time_ms: int
) -> AuthorityTable:
    """Returns the authority records of some domains at a past time. The record of the root never changes."""
    table = AuthorityTable()
    for domain in _with_ancestors(state, domains):
        present = state.authority.records.get(domain)
        if await siblings_at(reader, retirement_key(domain), time_ms):
            table.retire(domain)
        key = Key(domain, f"domains/{domain}", AUTHORITY)
        siblings = await siblings_at(reader, key, time_ms)
        if siblings:
            table.put(pick_winner(key, siblings, state.rank).body())
        elif present is not None and not present.parent and not state.siblings(key):
            table.put(present)
    return table


async def siblings_at(
    reader: PastReader, key: Key, time_ms: int, later: Siblings = (), undone: Dot | None = None
) -> Siblings:
    """Returns the concurrent values of a key that had been committed here by a given time, without the write `undone`.
    The search begins at the values `later`, or else at the present ones. Raises `OutOfReach` or `LogError`.
    """
    current = later or reader.present.siblings(key)
    by_dot = {write.dot: write for write in current if write.dot != undone}
    pending = refs_of(key, current)
    visited = set(pending)
    writes: list[Write] = []
    while pending:
        ref = pending.pop()
        at_ms = reader.time_ms(ref)
        if at_ms is not None and at_ms <= time_ms and ref.dot in by_dot:
            writes.append(by_dot[ref.dot])
            continue
        if len(visited) % KEYS_PER_SLICE == 0:  # Reads from memory do not wait.
            await asyncio.sleep(0)
        past = await reader.event(ref)
        if past is None:
            continue
        if past.time_ms <= time_ms and ref.dot != undone:
            writes.append(past.write)
            continue
        earlier = [p for p in replaced_by(ref, past.event) if p not in visited]
        visited.update(earlier)
        pending.extend(earlier)
    return joined(writes)


def _node_and_policy_keys(
    state: FederationState, subjects: Sequence[str], above: Iterable[str]
) -> list[Key]:
    """Returns the keys of nodes, in every domain they lived in, and of what some domains judge them by."""
    keys = [
        Key(domain, subject, aspect)
        for subject in subjects
        for domain in domains_of(state, subject)
        for aspect in NODE_ASPECTS
    ]
    keys += (key for subject in subjects for key in hardware.entry_keys(state, subject))
    for domain in above:
        keys += (*governing_keys(state, domain), *hardware.domain_keys(state, domain))
    return keys


def governing_keys(state: FederationState, domain: str) -> list[Key]:
    """Returns the keys of what a domain judges its nodes by."""
    keys: list[Key] = [Key(domain, f"domains/{domain}", SUPPLY_POLICY), trust_key(domain)]
    keys += policy_keys(state, domain)
    for collection in ("artifacts", "releases", "revocations"):
        for subject in state.subjects_of(domain, collection):
            keys += (Key(domain, subject, each) for each in state.table.peek(domain, subject))
    return keys


def past_time_ms(request: Any) -> int:
    """Returns the `as_of_time` of a request, in ms since the epoch. Raises `InvalidWrite` if it is in the future."""
    time_ms: int = request.as_of_time.ToMilliseconds()
    if time_ms > wall_clock_ms():
        raise InvalidField("as_of_time", "is in the future; omit it for the current state")
    return time_ms


def too_far(message: str) -> ServiceError:
    """Returns the refusal of a time that cannot be read back."""
    return ServiceError(
        grpc.StatusCode.OUT_OF_RANGE,
        "HISTORY_UNAVAILABLE",
        f"{message}; ask for a later time",
    )


def too_wide(limit: str, instead: str = "single nodes by GetNode") -> ServiceError:
    """Returns the refusal of a question about too much of the past."""
    return ServiceError(
        grpc.StatusCode.OUT_OF_RANGE,
        "HISTORY_QUERY_TOO_LARGE",
        f"more than {limit} may have been in these domains then; ask for a domain below them, or for {instead}",
    )


def freshness_at(replica: Replica, facts: PastFacts, time_ms: int) -> Freshness:
    """Returns the freshness of an answer about a past time, from the facts of that time."""
    own_domain = replica.config.controller.domain
    unread_ms = max(0, time_ms - current_freshness(replica).known_ms)
    return Freshness(replica.state, own_domain, time_ms, past=facts, log_age_ms=unread_ms)


async def columns_at(
    replica: Replica, domains: Iterable[str], time_ms: int
) -> tuple[PastFacts, NodeColumns]:
    """Returns facts and columns of the nodes that some domains may have had then. Raises `ServiceError`, `LogError`."""
    subjects = list(
        dict.fromkeys(s for domain in domains for s in replica.state.subjects_of(domain, "nodes"))
    )
    if len(subjects) > MAX_PAST_NODES:
        raise too_wide(f"{MAX_PAST_NODES} nodes")
    facts = await facts_at(replica, subjects, time_ms, ahead=True)
    columns, analyzer = NodeColumns(facts), DriftAnalyzer(facts, time_ms)
    for number, subject in enumerate(subjects, 1):
        node = find_node(facts, subject)
        if node is not None:
            columns.put(node.node_id, summarise(facts, analyzer, node))
        if number % KEYS_PER_SLICE == 0:
            await asyncio.sleep(0)
    return facts, columns
