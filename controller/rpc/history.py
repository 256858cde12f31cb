"""Reads historical events from the log and reconstructs point-in-time views of the state.

Invariant: the view at time T contains exactly the values that this controller had committed, and not yet superseded, at
T. Times are local commit times, not the times at which other controllers wrote the events.

Every event refers to the events that it replaced (`controller/readmodel/lineage.py`). A key's history is followed
backwards from its current values until every branch reaches an event committed by T. For example, suppose that A was
committed at 10:00, a concurrent B arrived at 10:05, and C replaced both at 10:10. The view at 10:07 has the siblings A
and B. The view at 10:02 has only A, even if B was written elsewhere at 09:59.

If retention has removed a required event, the query fails instead of returning a partial view. This design is specific
to Souverix.
"""

import asyncio
import heapq
from collections import OrderedDict
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Mapping, Sequence
from itertools import chain, islice
from typing import Any, NamedTuple

import grpc

from controller.auth.authorizer import DomainVisibility
from controller.errors.exceptions import ServiceError
from controller.fleet.enrollment import hardware
from controller.fleet.revisions.history import get_history_keys as policy_keys
from controller.fleet.rollouts.exceptions import EXCEPTIONS
from controller.fleet.skew.builds import get_build_key
from controller.fleet.state_view import get_subject_domains
from controller.fleet.trust import trust_key
from controller.fleet.twin.domain import DOMAIN_ASPECTS
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.limit_acks import limit_ack_key
from controller.fleet.twin.node import NODE_ASPECTS, find_node
from controller.readmodel.columns import NodeColumns
from controller.readmodel.lineage import EventRef, causal_predecessors, head_refs, merge_writes, predecessors_in_domain
from controller.readmodel.node_summary import summarize_node
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidField
from federation.events.aspects import AUTHORITY, DOMAIN_SPEC, EXISTENCE, LOG_ROLLED_BACK, PEER_LINK, SUPPLY_POLICY
from federation.events.causality import has_seen
from federation.events.chain import is_pruned
from federation.events.codec import Write, stream_from_message
from federation.events.identifiers import Dot, Key, StreamId
from federation.events.merge import Siblings
from federation.fields.values import read_value
from federation.rules.authority import AuthorityTable
from federation.state.conflicts import ConflictLedger
from federation.state.retirement import retirement_key
from federation.state.scan import StateScan
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2

#: Maximum number of commits read per request, which takes a few seconds. The client continues with a page token.
MAX_COMMITS_READ = 4096

#: Maximum total size of the commits read per request.
MAX_READ_BYTES = 256 * 1024 * 1024

#: Maximum amount of log to prefetch for a multi-node query. This is a few hundred thousand events, which take one or
#: two seconds to read and stay in memory during the query.
MAX_PREFETCH_BYTES = 64 * 1024 * 1024

#: Batch size for prefetching.
PREFETCH_BATCH_BYTES = 1024 * 1024

#: Maximum number of nodes in a historical list. This is about one zone, and takes a fraction of a second in addition to
#: reading the log.
MAX_HISTORICAL_NODES = 2_000

#: Maximum number of subjects in a historical query that needs every record. Allows ten per node.
MAX_HISTORICAL_SUBJECTS = 20_000

#: Number of keys to process before yielding to the event loop.
KEYS_PER_SLICE = 64

#: Size of the per-request commit cache. Events that were written together share a commit.
MAX_CACHED_COMMITS = 16


class HistoricalEvent(NamedTuple):
    """An event read from the log. `time_ms` is the time at which this controller committed it."""

    ref: EventRef
    write: Write
    event: event_pb2.Event
    offset: int
    time_ms: int


class ReadLimitExceeded(Exception):
    """Reading further would exceed the per-request read limits."""


class HistoryReader:
    """Reads events from the log for one request. With `limited=False`, reading can take minutes."""

    def __init__(self, replica: Replica, *, limited: bool = True) -> None:
        self._is_limited = limited
        self._replica = replica
        self._state = replica.state
        self._commits: OrderedDict[int, event_pb2.Commit] = OrderedDict()
        self._prefetched_events: dict[tuple[StreamId, int], bytes] = {}
        #: The state from which histories are followed backwards. It may be slightly outdated, so concurrent writes are
        #: harmless.
        self.current_state = StateScan(replica.state)
        self._commits_read = 0
        self._bytes_read = 0
        #: Number of events that other events refer to, but that are no longer in the log.
        self.missing_count = 0

    def reset_limits(self) -> None:
        """Resets the counters for the read limits."""
        self._commits_read = self._bytes_read = 0

    def clear_prefetched(self) -> None:
        """Frees the events that `read_ahead` has prefetched."""
        self._prefetched_events.clear()

    def time_ms(self, ref: EventRef) -> int | None:
        """Returns an event's local commit time in ms since the epoch, or None if the event is not in the log."""
        stream = self._state.streams.get(ref.stream)
        return stream.index.commit_time_ms(ref.dot.sequence) if stream is not None else None

    def offset(self, ref: EventRef) -> int | None:
        """Returns the offset of the commit that contains an event, or None if the event is not in the log."""
        stream = self._state.streams.get(ref.stream)
        return stream.index.find_offset(ref.dot.sequence) if stream is not None else None

    async def read_event(self, ref: EventRef) -> HistoricalEvent | None:
        """Reads an event, or returns None if it is no longer in the log. Raises `ReadLimitExceeded` or `LogError`."""
        event = await self.read_event_by_position(ref.stream, ref.dot.sequence)
        # The reference is untrusted: it may come from a compromised controller's event.
        if event is not None and event.ref.key != ref.key:
            self.missing_count += 1
            return None
        return event

    async def read_event_by_position(self, stream: StreamId, sequence: int) -> HistoricalEvent | None:
        """Reads an event by stream position, without checking its key. Otherwise the same as `read_event`."""
        stream_state = self._state.streams.get(stream)
        if stream_state is not None and (offset := stream_state.index.find_offset(sequence)) is not None:
            encoded_event = self._prefetched_events.get((stream, sequence)) or await self._read(
                offset, stream, sequence
            )
            if encoded_event and (write := self._state.decoder.decode(stream, sequence, encoded_event)):
                ref = EventRef(Key(stream.domain, write.subject, write.aspect), write.dot)
                time_ms = stream_state.index.commit_time_ms(sequence) or 0
                return HistoricalEvent(ref, write, event_pb2.Event.FromString(encoded_event), offset, time_ms)
        self.missing_count += 1
        return None

    async def read_ahead(self, time_ms: int, domains: Collection[str]) -> None:
        """Prefetches the events of `domains` committed after `time_ms`. Raises `ReadLimitExceeded` or `LogError`."""
        offset, total_bytes = await self.find_offset_after(time_ms), 0
        while commits := await self._replica.read_commits(offset, PREFETCH_BATCH_BYTES):
            for commit in commits:
                total_bytes += commit.ByteSize()
                if total_bytes > MAX_PREFETCH_BYTES:
                    raise ReadLimitExceeded
                for batch in commit.batches:
                    stream = stream_from_message(batch.stream)
                    if stream.domain in domains:
                        for sequence, encoded_event in enumerate(batch.events, batch.first_sequence):
                            self._prefetched_events[stream, sequence] = encoded_event
            offset = commits[-1].offset + 1
            await asyncio.sleep(0)

    async def find_offset_after(self, time_ms: int) -> int:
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
        commit = await self._read_commit(offset)
        for batch in commit.batches if commit is not None else ():
            index = sequence - batch.first_sequence
            if 0 <= index < len(batch.events) and stream_from_message(batch.stream) == stream:
                return b"" if is_pruned(batch.events[index]) else batch.events[index]
        return b""

    async def _read_commit(self, offset: int) -> event_pb2.Commit | None:
        commit = self._commits.get(offset)
        if commit is not None:
            self._commits.move_to_end(offset)
            return commit
        if self._is_limited and (self._commits_read >= MAX_COMMITS_READ or self._bytes_read >= MAX_READ_BYTES):
            raise ReadLimitExceeded
        commits = await self._replica.read_commits(offset, 1)
        if not commits or commits[0].offset != offset:
            return None
        self._commits_read += 1
        self._bytes_read += commits[0].ByteSize()
        self._commits[offset] = commits[0]
        if len(self._commits) > MAX_CACHED_COMMITS:
            self._commits.popitem(last=False)
        return commits[0]


class HistoryWalk:
    """Follows events back to the events that they replaced, newest commit first.

    Events in domains that the caller may not read are treated as missing.
    """

    def __init__(self, reader: HistoryReader, start_refs: Iterable[EventRef], can_read: DomainVisibility) -> None:
        self._reader = reader
        self._can_read = can_read
        self._visited: set[EventRef] = set()
        self._heap: list[tuple[int, EventRef]] = []
        self._push(start_refs)

    async def events(self) -> AsyncGenerator[HistoricalEvent]:
        """Yields events, newest first. Raises `ReadLimitExceeded` or `LogError`."""
        while self._heap:
            event = await self._reader.read_event(self._heap[0][1])
            _, ref = heapq.heappop(self._heap)
            if event is not None:
                self._push(causal_predecessors(ref, event.event))
                yield event

    def _push(self, refs: Iterable[EventRef]) -> None:
        for ref in refs:
            offset = self._reader.offset(ref) if self._can_read(ref.key.domain) else None
            if offset is None:
                self._reader.missing_count += 1
            elif ref not in self._visited:
                self._visited.add(ref)
                heapq.heappush(self._heap, (-offset, ref))


class HistoricalView:
    """A point-in-time view of selected keys, their conflicts, the authority table and the controller links.

    All other data comes from the current state.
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

    def siblings[B](self, key: Key[B]) -> Siblings[B]:
        """Returns a key's concurrent values at the view's time, like `State.siblings`."""
        return self._siblings.get(key, ())

    def winner[B](self, key: Key[B]) -> Write[B] | None:
        """Returns a key's winning value at the view's time, using the current ranking rules."""
        siblings = self.siblings(key)
        return read_value(key, siblings, self.state.rank) if siblings else None


async def read_past_nodes(
    replica: Replica, subjects: Sequence[str], time_ms: int, *, prefetch: bool = False
) -> HistoricalView:
    """Returns the state of the given nodes at `time_ms`, including their policies, releases and authority records.

    If `prefetch` is True, the log is read in a single pass for all nodes. Raises `ServiceError` or `LogError`.
    """
    state = replica.state
    domains = {domain for subject in subjects for domain in get_subject_domains(state, subject)}
    ancestors = _with_ancestors(state, domains)
    label = subjects[0] if len(subjects) == 1 else f"one of {len(subjects)} nodes"
    keys = _get_node_and_policy_keys(state, subjects, ancestors)
    return await _build_view(replica, keys, ancestors, time_ms, label, prefetch=prefetch)


async def read_past_domains(replica: Replica, domains: Sequence[str], time_ms: int) -> HistoricalView:
    """Returns a view of `domains` at `time_ms`. Raises `ServiceError` or `LogError`."""
    # Domains inherit rules from their ancestors.
    ancestors = _with_ancestors(replica.state, domains)
    keys = [Key(domain, f"domains/{domain}", aspect) for domain in ancestors for aspect in DOMAIN_ASPECTS]
    return await _build_view(replica, keys, ancestors, time_ms, "a requested domain")


async def read_past_conflicts(replica: Replica, domain_filter: Callable[[str], bool], time_ms: int) -> HistoricalView:
    """Returns the conflicts that existed at `time_ms` in the domains that match `domain_filter`.

    Raises `ServiceError` or `LogError`.
    """
    recorded_conflicts = replica.state.conflicts.recorded.values()
    keys = dict.fromkeys(key for key, _ in recorded_conflicts if domain_filter(key.domain))
    await _require_log_covers(replica, time_ms)
    domains = {key.domain for key in keys}
    return await _build_view(replica, keys, domains, time_ms, "a resource with a conflict")


async def read_all_past_records(replica: Replica, domains: Sequence[str], time_ms: int) -> HistoricalView:
    """Returns a view of all records in `domains`, their ancestors and their children at `time_ms`.

    Nodes are included only for `domains` themselves. Raises `ServiceError` or `LogError`.
    """
    state, requested_domains = replica.state, set(domains)
    await _require_log_covers(replica, time_ms)
    related_domains = _with_ancestors(state, domains)
    related_domains += [
        child for parent in domains for child in state.authority.list_children(parent) if child not in requested_domains
    ]
    node_lists = (state.table.subjects.get((domain, "nodes"), ()) for domain in requested_domains)
    if sum(len(nodes) for nodes in node_lists) > MAX_HISTORICAL_NODES:
        raise query_too_large_error(f"{MAX_HISTORICAL_NODES} nodes")
    resources = (
        (domain, subject)
        for (domain, kind), names in state.table.subjects.items()
        if domain in (requested_domains if kind == "nodes" else related_domains)
        for subject in names
    )
    commands = (
        (domain, subject) for domain in set(related_domains) for subject in state.table.commands.iter_subjects(domain)
    )
    subjects = list(islice(chain(resources, commands), MAX_HISTORICAL_SUBJECTS + 1))
    if len(subjects) > MAX_HISTORICAL_SUBJECTS:
        raise query_too_large_error(f"{MAX_HISTORICAL_SUBJECTS} resources")
    keys = (
        Key(domain, subject, aspect) for domain, subject in subjects for aspect in state.table.peek(domain, subject)
    )
    return await _build_view(replica, keys, related_domains, time_ms, "a requested domain", prefetch=True)


async def _build_view(
    replica: Replica, keys: Iterable[Key], domains: Collection[str], time_ms: int, label: str, *, prefetch: bool = False
) -> HistoricalView:
    """Reconstructs the values of `keys` and the authority records of `domains` as of `time_ms`.

    `label` describes the requested resources in error messages.
    """
    reader, state = HistoryReader(replica), replica.state
    siblings: dict[Key, Siblings] = {}
    try:
        if prefetch:
            await reader.read_ahead(time_ms, set(domains))
        for count, key in enumerate(keys, 1):
            siblings[key] = await read_past_siblings(reader, key, time_ms)
            if count % KEYS_PER_SLICE == 0:
                await asyncio.sleep(0)
        own_path = state.authority.get_path(replica.config.controller.domain) or ()
        for domain in {*domains, *own_path}:
            optional_keys: list[Key] = [limit_ack_key(domain), get_build_key(domain)]
            for peer in state.iter_subjects(domain, "controllers"):
                key = Key(domain, peer, PEER_LINK)
                siblings[key] = await read_past_siblings(reader, key, time_ms)
                optional_keys.append(Key(domain, peer, LOG_ROLLED_BACK))
            for key in filter(state.siblings, optional_keys):
                # If retention has removed the value, drift is dated by gauges, or the version or restore is unknown.
                missing_before = reader.missing_count
                values = await read_past_siblings(reader, key, time_ms)
                siblings[key] = values if reader.missing_count == missing_before else ()
                reader.missing_count = missing_before
        authority = await _read_past_authority(reader, state, domains, time_ms)
    except ReadLimitExceeded as error:
        raise build_history_unavailable_error(
            f"{label} has changed too many times since the requested time to reconstruct its state"
        ) from error
    if reader.missing_count:
        raise build_history_unavailable_error(
            f"the event log no longer contains the state of {label} at the requested time"
        )
    return HistoricalView(state, siblings, authority, _rebuild_conflicts(reader, state, siblings, time_ms))


def _rebuild_conflicts(
    reader: HistoryReader, state: FederationState, siblings: dict[Key, Siblings], time_ms: int
) -> ConflictLedger:
    """Rebuilds the conflict ledger for the keys in `siblings` as of `time_ms`."""
    conflicts = ConflictLedger()
    for conflict_id, (key, write) in state.conflicts.recorded.items():
        record = EventRef(Key(key.domain, write.subject, write.aspect), write.dot)
        recorded_ms = reader.time_ms(record) if key in siblings else None
        if recorded_ms is not None and recorded_ms <= time_ms:
            conflicts.recorded[conflict_id] = (key, write)
            conflicts.record_concurrent(key, siblings[key], state.rank)
    return conflicts


async def _require_log_covers(replica: Replica, time_ms: int) -> None:
    """Raises `ServiceError` if the log starts after `time_ms`, because an empty result would be misleading."""
    first_commits = await replica.read_commits(0, 1)
    if not first_commits or first_commits[0].time_ms > time_ms:
        raise build_history_unavailable_error("this controller's event log starts after the requested time")


def _with_ancestors(state: FederationState, domains: Iterable[str]) -> list[str]:
    """Returns the domains and all their ancestors."""
    return list(
        dict.fromkeys(ancestor for domain in domains for ancestor in state.authority.get_path(domain) or (domain,))
    )


async def _read_past_authority(
    reader: HistoryReader, state: FederationState, domains: Iterable[str], time_ms: int
) -> AuthorityTable:
    """Returns the authority records of `domains` at `time_ms`. The root domain's record never changes."""
    table = AuthorityTable()
    for domain in _with_ancestors(state, domains):
        current_record = state.authority.records.get(domain)
        if await read_past_siblings(reader, retirement_key(domain), time_ms):
            table.retire(domain)
        key = Key(domain, f"domains/{domain}", AUTHORITY)
        siblings = await read_past_siblings(reader, key, time_ms)
        if siblings:
            table.put(read_value(key, siblings, state.rank).body())
        elif current_record is not None and not current_record.parent and not state.siblings(key):
            table.put(current_record)
    return table


async def read_past_siblings(
    reader: HistoryReader, key: Key, time_ms: int, start_values: Siblings = (), excluded_write: Dot | None = None
) -> Siblings:
    """Returns a key's concurrent values as of `time_ms`.

    Args:
        reader: The event source.
        key: The key to look up.
        time_ms: The local commit time, in ms since the epoch.
        start_values: The values from which to search backwards. Defaults to the current values.
        excluded_write: A write to treat as if it had never happened.

    Raises:
        ReadLimitExceeded: If the history is too long.
        LogError: If the log cannot be read.
    """
    current = start_values or reader.current_state.siblings(key)
    current_by_dot = {write.dot: write for write in current if write.dot != excluded_write}
    pending_refs = head_refs(key, current)
    visited_refs = set(pending_refs)
    writes: list[Write] = []
    missing_dots: list[Dot] = []
    while pending_refs:
        ref = pending_refs.pop()
        commit_ms = reader.time_ms(ref)
        if commit_ms is not None and commit_ms <= time_ms and ref.dot in current_by_dot:
            writes.append(current_by_dot[ref.dot])
            continue
        if len(visited_refs) % KEYS_PER_SLICE == 0:  # Cached reads never yield to the event loop.
            await asyncio.sleep(0)
        historical_event = await reader.read_event(ref)
        if historical_event is None:
            missing_dots.append(ref.dot)
            continue
        if historical_event.time_ms <= time_ms and ref.dot != excluded_write:
            writes.append(historical_event.write)
            continue
        predecessors = [
            predecessor
            for predecessor in predecessors_in_domain(ref, historical_event.event)
            if predecessor not in visited_refs
        ]
        visited_refs.update(predecessors)
        pending_refs.extend(predecessors)
    # Events keep referring to the last write of every former writer, long after retention has removed it. Such a write
    # is not needed if a value that was found had already replaced it.
    reader.missing_count -= sum(any(has_seen(write.context, *dot) for write in writes) for dot in missing_dots)
    return merge_writes(writes)


def _get_node_and_policy_keys(state: FederationState, subjects: Sequence[str], ancestors: Iterable[str]) -> list[Key]:
    """Returns the keys needed to reconstruct the given nodes and the policies that they inherit from `ancestors`."""
    keys = [
        Key(domain, subject, aspect)
        for subject in subjects
        for domain in get_subject_domains(state, subject)
        for aspect in NODE_ASPECTS
    ]
    keys += (key for subject in subjects for key in hardware.iter_entry_keys(state, subject))
    for domain in ancestors:
        keys += (*find_governing_keys(state, domain), *hardware.domain_keys(state, domain))
    return keys


def find_governing_keys(state: FederationState, domain: str) -> list[Key]:
    """Returns the keys of the policies, artifacts and trust records against which a domain's nodes are evaluated."""
    keys: list[Key] = [Key(domain, f"domains/{domain}", aspect) for aspect in (DOMAIN_SPEC, EXISTENCE, SUPPLY_POLICY)]
    keys += (trust_key(domain), *policy_keys(state, domain))
    for collection in ("artifacts", "releases", "revocations", EXCEPTIONS):
        for subject in state.iter_subjects(domain, collection):
            keys += (Key(domain, subject, aspect) for aspect in state.table.peek(domain, subject))
    return keys


def parse_as_of_time_ms(request: Any) -> int:
    """Returns the `as_of_time` of a request, in ms since the epoch. Raises `InvalidWrite` if it is in the future."""
    time_ms: int = request.as_of_time.ToMilliseconds()
    if time_ms > wall_clock_ms():
        raise InvalidField("as_of_time", "is in the future; omit it for the current state")
    return time_ms


def build_history_unavailable_error(message: str) -> ServiceError:
    """Returns the error for a time whose state cannot be reconstructed."""
    return ServiceError(grpc.StatusCode.OUT_OF_RANGE, "HISTORY_UNAVAILABLE", f"{message}; specify a later time")


def query_too_large_error(limit: str, alternative: str = "individual nodes with GetNode") -> ServiceError:
    """Returns the error for a historical query that covers too many resources."""
    return ServiceError(
        grpc.StatusCode.OUT_OF_RANGE,
        "HISTORY_QUERY_TOO_LARGE",
        f"the historical query may cover more than {limit}; query a child domain or {alternative}",
    )


def compute_past_freshness(replica: Replica, state_view: HistoricalView, time_ms: int) -> Freshness:
    """Returns the data freshness as it was at `time_ms`, computed from the historical view."""
    own_domain = replica.config.controller.domain
    log_lag_ms = max(0, time_ms - get_current_freshness(replica).known_ms)
    return Freshness(replica.state, own_domain, time_ms, historical_state=state_view, log_age_ms=log_lag_ms)


async def read_past_columns(
    replica: Replica, domains: Iterable[str], time_ms: int
) -> tuple[HistoricalView, NodeColumns]:
    """Returns a view and a node index for the nodes that may have been in `domains` at `time_ms`.

    Raises `ServiceError` or `LogError`.
    """
    distinct_subjects: dict[str, None] = {}
    for domain in domains:
        for subject in replica.state.iter_subjects(domain, "nodes"):
            distinct_subjects[subject] = None
            if len(distinct_subjects) > MAX_HISTORICAL_NODES:
                raise query_too_large_error(f"{MAX_HISTORICAL_NODES} nodes")
    subjects = list(distinct_subjects)
    state_view = await read_past_nodes(replica, subjects, time_ms, prefetch=True)
    columns, analyzer = NodeColumns(state_view), DriftAnalyzer(state_view, time_ms)
    for count, subject in enumerate(subjects, 1):
        node = find_node(state_view, subject)
        if node is not None:
            columns.put(node.node_id, summarize_node(state_view, analyzer, node))
        if count % KEYS_PER_SLICE == 0:
            await asyncio.sleep(0)
    return state_view, columns
