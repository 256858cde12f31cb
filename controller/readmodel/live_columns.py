"""Keeps a replica's node columns up to date by following its commits.

A commit only marks nodes as dirty, so the read model never delays a write. Dirty nodes are refreshed in short slices,
in the background and for a limited time before each query. Invariant: every node's row either reflects the latest
commit or is counted as pending in the query's freshness.

The amount of work depends on the change:

- A new measurement or link state only updates the fields that are derived from it.
- A policy or release change only repeats the drift comparison, once per group of equivalent nodes.
- Anything else, including a change to the domain tree or an expired waiver, causes a full read of the affected nodes.

The rows and the pending nodes are checkpointed with the state (see `column_checkpoint.py`), so a restart resumes here.
"""

import asyncio
import contextlib
import logging
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.fleet.revisions.history import REVISION_ASPECTS
from controller.fleet.twin.limit_acks import LimitAcks
from controller.fleet.twin.measurements import NodeChange
from controller.fleet.twin.node import HISTORY_ASPECTS, find_node
from controller.readmodel.changes import Changes
from controller.readmodel.column_checkpoint import FULL_READ, CheckpointWriter, load_checkpoint
from controller.readmodel.columns import COMPARE, READ, NodeColumns
from controller.readmodel.compared_rows import compare_rows, mark_changed_inputs
from controller.readmodel.domain_summaries import DomainTree, OldestReports
from controller.readmodel.drift_cache import RowInputs
from controller.readmodel.graph_index import GraphIndex
from controller.readmodel.node_summary import NodeSummary
from controller.readmodel.observed_rows import observe_rows
from controller.readmodel.redundancy_groups import GroupIndex
from controller.readmodel.store.column_parts import ColumnChanges
from controller.readmodel.store.connections import StoreFileCorrupt
from controller.readmodel.store.store import Store
from controller.readmodel.summarizer import Summarizer
from controller.readmodel.trust_scores import invalidate_trust_after_commit
from controller.scheduling.polling import until_next_poll_s
from controller.scheduling.throttle import Throttle
from controller.scheduling.time_slices import BacklogSlicer, RpcPriority, TimeSlicer
from federation.events.aspects import (
    ACTUAL_STATE,
    AUTHORITY,
    DOMAIN_SPEC,
    EXISTENCE,
    LINK_STATE,
    LOCAL_REPORT,
    NODE_ASSIGNMENT,
    RETIREMENT,
    STREAM_REVOKED,
    SUPPLY_POLICY,
    TIMESTAMP_CAP,
)
from federation.events.codec import aspect_by_name
from federation.events.identifiers import Aspect, Key
from federation.state.applied import AppliedCommit
from federation.state.scan import StateScan
from federation.state.state import FederationState
from souverix.index_lag import record_index_lag

_log = logging.getLogger(__name__)

#: Number of nodes to read before yielding to other tasks. A slice takes less than a millisecond.
SLICE = 4

#: Slice size for background work. It takes about half a millisecond, which does not noticeably delay RPCs.
BACKGROUND_SLICE = 2

#: With at least `BACKLOG_NODES` pending nodes, the read model gets more time, and uses larger slices, which cost less
#: per node. Such a slice takes a few milliseconds.
BACKLOG_NODES = 1_000
BACKLOG_SLICE = 16

#: Number of observed-field updates that cost as much as one full read.
OBSERVED_PER_READ = 16

#: After a pass over at least `BURST_REPORTS` reports, new reports accumulate for `BURST_PAUSE_S`. During a burst, most
#: reports are superseded within that time, and a rollout step usually shares one full read with the node's next report.
BURST_REPORTS = 200
BURST_PAUSE_S = 2.0

#: Slice size during a burst. Each slice has a fixed cost, because it reads the policies and notifies the listeners.
BURST_SLICE = 8

#: Maximum number of rows per comparison slice, and the number of groups of equivalent rows that makes a slice shrink.
MAX_COMPARE_BATCH = 4096
MAX_COMPARE_GROUPS = 512

#: Number of nodes to look up per slice, when a restart has interrupted the initial load.
LOOKUP_BATCH = 4096

#: Number of loaded rows to spot-check. If any of them is wrong, all rows are recomputed.
SPOT_CHECK_ROWS = 64

#: Maximum time that a query waits for pending nodes. The response reports how many are still pending.
MAX_WAIT_S = 0.25

#: Maximum interval between background passes while commits arrive, except during a burst.
TICK_S = 1.0

#: Called with the rows that were refreshed and the kind of change.
RowListener = Callable[[npt.NDArray[np.int64], NodeChange], None]

#: Summaries and their inputs, by subject. A node that does not exist has no summary.
_Summaries = dict[str, tuple[NodeSummary | None, RowInputs]]

#: The aspects that `observe_rows` can handle, and the kind of change that each represents.
CHANGE_BY_ASPECT: Final[Mapping[Aspect, NodeChange]] = {
    ACTUAL_STATE: NodeChange.MEASUREMENTS,
    LOCAL_REPORT: NodeChange.MEASUREMENTS,
    LINK_STATE: NodeChange.RECORDS,
    NODE_ASSIGNMENT: NodeChange.PROGRESS,
}

#: Aspects that do not trigger a full read of the node.
_NO_FULL_READ_ASPECTS = frozenset({*HISTORY_ASPECTS, *CHANGE_BY_ASPECT})

#: Aspects that can change a policy's current or stable revision, or how a domain delivers it.
_POLICY_INPUTS = REVISION_ASPECTS | {DOMAIN_SPEC, SUPPLY_POLICY}
_POLICY_COLLECTIONS = ("policies/", "artifacts/", "releases/")


class ViewFreshness(NamedTuple):
    """Describes how up to date the columns are."""

    #: The log offset after the last commit that the columns reflect, except for the pending nodes.
    next_offset: int
    pending: int


class LiveColumns:
    """Maintains a replica's node columns. Must be created before the log is replayed. `wall_ms` returns Unix time."""

    def __init__(self, state: FederationState, changes: Changes, wall_ms: Callable[[], int] | None = None) -> None:
        self._now_ms = wall_ms or _wall_ms
        self.columns = NodeColumns(state)
        self.oldest_reports = OldestReports(self.columns)
        self.tree = DomainTree(state)
        self.limit_acks = LimitAcks(state)
        self.graph = GraphIndex(state, changes)
        self.groups = GroupIndex(state, self.columns, self.list_unread)
        #: Shared by the work that creates a backlog and the work that clears it.
        self.rpc_priority = RpcPriority(lambda: self.has_caught_up and self._has_backlog())
        #: Whether the initial load has completed.
        self.has_caught_up = False
        #: The offset of the first commit, such as a policy change, for which rows may still have to be recomputed.
        self.stale_offset: int | None = None
        self._state = state
        self._changes = changes
        self._summariser = Summarizer(state)
        self.domain_inputs = self._summariser.domain_inputs
        self._compare_batch_size = SLICE
        #: Where the search for each kind of stale row resumes, so that repeated changes cannot starve the last rows.
        self._stale_cursors = {READ: 0, COMPARE: 0}
        #: Nodes that need a full read, oldest first. Popping from the front of a plain dict is not constant-time.
        self._dirty_subjects: OrderedDict[str, None] = OrderedDict()
        #: Nodes that may only need `observe_rows`, with the kind of change.
        self._partial_updates: OrderedDict[str, NodeChange] = OrderedDict()
        self._row_listeners: list[RowListener] = []
        #: Domains whose subtree must be read or compared again.
        self._dirty_domains: dict[str, int] = {}
        #: Nodes whose last read failed. They are read again after a restart.
        self._unreadable_subjects: set[str] = set()
        #: None until the columns have been restored, or the store has first asked for their changes.
        self._checkpoint: CheckpointWriter | None = None
        self._is_restoring = False
        self._unread_subjects: Iterator[str] | None = None
        self._unread_count = 0
        self._started = self._is_in_burst = self._is_idle = False
        self._waited_at_offset = -1
        self._wake_event = asyncio.Event()
        self._subscriptions = contextlib.ExitStack()
        self._subscriptions.enter_context(changes.listen(self._on_commit))

    async def run(self) -> None:
        """Reads all nodes, then follows the log, until cancelled. Start it when the log has been replayed."""
        self.start()
        time_slicer, throttle = TimeSlicer(), Throttle()
        self._wake_event.set()
        while True:
            await self._wait_for_work()
            await throttle.wait()
            self._wake_event.clear()
            self._is_in_burst = self._has_burst()
            self.columns.mark_expired(self._now_ms())
            await self._refresh_pending(time_slicer)
            self.has_caught_up = True
            for _ in self.columns.drop_unused_values():
                await asyncio.sleep(0)

    async def _wait_for_work(self) -> None:
        """Waits for an urgent commit or the next tick. After a tick without commits, waits for any commit or expiry."""
        self._is_idle = self._state.next_offset == self._waited_at_offset and not self._is_in_burst
        self._waited_at_offset = self._state.next_offset
        timeout_s = BURST_PAUSE_S if self._is_in_burst else TICK_S
        if self._is_idle:
            expiry_ms = min(self.columns.next_expiry_ms, self.domain_inputs.next_expiry_ms)
            timeout_s = max(TICK_S, (expiry_ms - self._now_ms()) / 1000)
            timeout_s = min(timeout_s, until_next_poll_s())  # The wall clock can jump.
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._wake_event.wait(), timeout_s)
        self._is_idle = False

    async def _refresh_pending(self, time_slicer: TimeSlicer) -> None:
        """Refreshes nodes until none is pending.

        The work is normally throttled, because a node is likely to change again before it is queried. Once there is a
        backlog, it gets more time until it is done.
        """
        slicer: TimeSlicer | BacklogSlicer = time_slicer
        limit = BURST_SLICE if self._is_in_burst else BACKGROUND_SLICE
        while True:
            if slicer is time_slicer and self._has_backlog():
                slicer, limit = BacklogSlicer(), BACKLOG_SLICE
            start_s = time.monotonic()
            if not self.refresh_slice(limit):
                return
            # During the initial load, unread nodes are missing from query results, so run at full speed.
            spent_s = time.monotonic() - start_s
            await (slicer.pause(spent_s) if self.has_caught_up else asyncio.sleep(0))
            await self.rpc_priority.wait()

    def _has_burst(self) -> bool:
        """Returns whether the pending updates cost as much as `BURST_REPORTS` reports. A step counts as a full read."""
        changes = islice(self._partial_updates.values(), BURST_REPORTS)
        costs = (OBSERVED_PER_READ if NodeChange.PROGRESS in change else 1 for change in changes)
        return sum(costs) >= BURST_REPORTS

    def _has_backlog(self) -> bool:
        return self.freshness().pending >= BACKLOG_NODES

    @contextlib.contextmanager
    def listen(self, listener: RowListener) -> Iterator[None]:
        """Calls `listener` whenever rows are refreshed, until the block exits. The listener must be fast."""
        self._row_listeners.append(listener)
        try:
            yield
        finally:
            self._row_listeners.remove(listener)

    def start(self) -> None:
        """Schedules the initial read of all nodes and starts tracking commits. Later calls have no effect."""
        if not self._started and not self._is_restoring:
            self._started = True
            self.domain_inputs.invalidate()
            subjects = self._state.table.subjects
            self._unread_count = sum(
                len(node_subjects) for (_, kind), node_subjects in subjects.items() if kind == "nodes"
            )
            self.columns.reserve(self._unread_count)
            self._unread_subjects = self._subjects()

    async def restore(self, store: Store) -> None:
        """Loads the store's checkpoint, and schedules the refresh of all nodes that it lacks or lists as pending.

        Call this after the state is restored and before any further commit is applied. Raises `StoreFileCorrupt`.
        """
        start_s, self._is_restoring = time.monotonic(), True
        self.limit_acks.invalidate()
        saved, manifest = await store.read_columns(load_checkpoint), None
        if saved is not None and saved.manifest.head.next_offset == self._state.next_offset:
            manifest = saved.manifest
            self.columns.replace_with(saved.columns)
            for subject, change in saved.pending.items():
                if change == FULL_READ:
                    self._dirty_subjects[subject] = None
                else:
                    self._partial_updates[subject] = change
        if manifest is None or manifest.head.has_unread_nodes:
            await self._schedule_missing_nodes()
        self.domain_inputs.set_time(self._now_ms())
        mark_changed_inputs(self.columns, self.domain_inputs)
        self.columns.mark_expired(self._now_ms())
        self._checkpoint = CheckpointWriter(self.columns, self._get_pending_change, manifest)
        self._started, self._is_restoring = True, False
        self._spot_check()
        _log.info(
            "loaded cached node summaries",
            extra={
                "rows": len(self.columns),
                "pending": self.freshness().pending,
                "seconds": round(time.monotonic() - start_s, 3),
            },
        )

    async def _schedule_missing_nodes(self) -> None:
        """Schedules the initial read of the nodes that have no row."""
        columns, subjects, missing_subjects = self.columns, self._subjects(), dict[str, None]()
        while batch := list(islice(subjects, LOOKUP_BATCH)):
            rows = columns.ids.find_rows([subject.partition("/")[2] for subject in batch])
            known_subjects = set(columns.subjects(rows.astype(np.int64)))
            missing_subjects |= {name: None for name in batch if name not in known_subjects}
            await asyncio.sleep(0)
        self._unread_subjects, self._unread_count = iter(missing_subjects), len(missing_subjects)
        columns.reserve(len(columns) + len(missing_subjects))

    def _mark_retired(self) -> None:
        """Marks the rows of retired domains as stale, so that their nodes are removed."""
        self.columns.mark_stale(self.columns.in_domains(set(self._state.authority.retired)), READ)
        self._wake_event.set()

    def _spot_check(self) -> None:
        """Spot-checks restored rows, in case another Souverix version computed them differently."""
        current_rows = np.flatnonzero(self.columns.column("stale") == 0)
        sampled_rows = current_rows[:: max(1, len(current_rows) // SPOT_CHECK_ROWS)]
        mismatches = self._read(
            subject for subject in self.columns.subjects(sampled_rows) if not self.is_dirty(subject)
        )
        if mismatches:
            _log.warning("cached node summaries are outdated; recomputing them", extra={"subject": mismatches[0]})
            self.columns.mark_stale(self.columns.column("present"), READ)

    def has_unsaved_changes(self) -> bool:
        """Returns whether a checkpoint would save a restart any work, even if there has been no commit."""
        if self.columns.column("unsaved").any():
            return self._started
        has_finished = not (self.freshness().pending or self._unreadable_subjects) and self._unread_subjects is None
        return has_finished and self._checkpoint is not None and self._checkpoint.has_pending_nodes

    def collect_changes(self) -> ColumnChanges:
        """Copies the changes to the checkpoint since the last call. Must be called between commits."""
        if not self._started:
            return ColumnChanges()
        if self._checkpoint is None:
            self._checkpoint = CheckpointWriter(self.columns, self._get_pending_change)
            self._checkpoint.record_modified(chain(self._dirty_subjects, self._partial_updates))
        self._checkpoint.record_modified(self._unreadable_subjects)
        self._mark_dirty_domains()
        return self._checkpoint.collect_changes(
            self._state.next_offset, has_unread_nodes=self._unread_subjects is not None
        )

    def _get_pending_change(self, subject: str) -> NodeChange | None:
        if subject in self._dirty_subjects or subject in self._unreadable_subjects:
            return FULL_READ
        return self._partial_updates.get(subject)

    async def catch_up(self) -> ViewFreshness:
        """Refreshes pending nodes for up to `MAX_WAIT_S`, and returns the resulting freshness.

        Call this before answering an RPC from the columns. The response then reports any nodes that remain pending.
        """
        self.start()
        self.columns.mark_expired(self._now_ms())
        deadline_s = time.monotonic() + MAX_WAIT_S
        limit = BACKLOG_SLICE if self._has_backlog() else SLICE
        while self.refresh_slice(limit) and time.monotonic() < deadline_s:
            await asyncio.sleep(0)
            await self.rpc_priority.wait()
        freshness = self.freshness()
        record_index_lag(freshness.pending)
        return freshness

    def freshness(self) -> ViewFreshness:
        """Returns the current log offset and the number of pending nodes."""
        self._mark_dirty_domains()
        stale = self.columns.count_stale()
        pending_count = len(self._dirty_subjects) + len(self._partial_updates) + self._unread_count + stale
        return ViewFreshness(self._state.next_offset, pending_count)

    def has_stale_rows(self) -> bool:
        """Returns whether any node has never been read, or does not yet reflect a policy or domain change."""
        self.start()
        self._mark_dirty_domains()
        return self._unread_subjects is not None or self.columns.count_stale() > 0

    def is_dirty(self, subject: str) -> bool:
        """Returns whether a commit has modified a node since it was last read."""
        return subject in self._dirty_subjects or subject in self._partial_updates

    def read_now(self, subject: str) -> int | None:
        """Refreshes one node immediately and returns its row, or None if it has no row."""
        self._advance_time()
        self._read([subject])
        return self.columns.ids.find_row(subject.partition("/")[2])

    def update_now(self, subjects: Sequence[str]) -> None:
        """Immediately refreshes any of the given nodes that a commit has modified."""
        self._advance_time()
        self._apply_partial_updates(
            {subject: self._partial_updates[subject] for subject in subjects if subject in self._partial_updates}
        )
        self._read(subject for subject in subjects if subject in self._dirty_subjects)

    def refresh_rows(self, subjects: Sequence[str]) -> dict[str, int]:
        """Refreshes any of the given nodes that are out of date, and returns the row of every node that has one."""
        self._mark_dirty_domains()
        self.columns.mark_expired(self._now_ms())
        if self._unread_subjects is not None or not self._started:
            self._read(subjects)
        self.update_now(subjects)
        rows = {
            subject: row
            for subject in subjects
            if (row := self.columns.ids.find_row(subject.partition("/")[2])) is not None
        }
        stale = self.columns.column("stale")
        self._read(subject for subject, row in rows.items() if stale[row])
        return rows

    def refresh_slice(self, limit: int) -> bool:
        """Runs one slice of refresh work, costing about `2 * limit` full reads. Returns whether work remains.

        Modified nodes have priority, but every kind of work makes progress in every slice.
        """
        self._mark_dirty_domains()
        if self._partial_updates:
            self._apply_partial_updates(dict(islice(self._partial_updates.items(), limit * OBSERVED_PER_READ)))
        nodes_to_read = list(islice(self._dirty_subjects, limit))
        if self._unread_subjects is not None:
            unread_limit = max(1, limit - len(nodes_to_read))
            unread = list(islice(self._unread_subjects, unread_limit))
            nodes_to_read += unread
            self._unread_count = max(0, self._unread_count - len(unread))
            if len(unread) < unread_limit:
                self._unread_subjects, self._unread_count = None, 0
        self._read(nodes_to_read)
        stale = self._select_stale_rows(READ, max(1, limit - len(nodes_to_read)))
        if len(stale):
            self._read(self.columns.subjects(stale))
        is_full = len(nodes_to_read) + len(stale) >= limit
        has_compared = self._refresh_drift(1 if is_full else limit)
        if self.stale_offset is not None and not self.has_stale_rows():
            self.stale_offset = None
        return has_compared or is_full or bool(self._partial_updates)

    def _select_stale_rows(self, staleness: int, limit: int) -> npt.NDArray[np.int64]:
        """Returns up to `limit` stale rows of one kind, in round-robin order."""
        rows = self.columns.find_stale_rows(staleness, limit, self._stale_cursors[staleness])
        if len(rows):
            self._stale_cursors[staleness] = int(rows[0]) + 1
        return rows

    def _apply_partial_updates(self, changes: dict[str, NodeChange]) -> None:
        """Refreshes the measurement and link state fields of the given nodes. Nodes that need a full read are marked
        dirty.
        """
        by_change: dict[NodeChange, list[str]] = {}
        for subject, change in changes.items():
            del self._partial_updates[subject]
            if subject not in self._dirty_subjects:
                by_change.setdefault(change, []).append(subject)
        for change, subjects in by_change.items():
            rows, to_read = observe_rows(self.columns, self._state, self.domain_inputs, subjects, change)
            self._dirty_subjects.update(dict.fromkeys(to_read))
            if len(rows) and (visible_change := change & ~NodeChange.PROGRESS):
                self._notify_listeners(rows, visible_change)

    def _refresh_drift(self, limit: int) -> bool:
        """Refreshes stale drift comparisons, with at most `limit` cache misses. Returns whether work may remain."""
        rows = self._select_stale_rows(COMPARE, self._compare_batch_size)
        if not len(rows):
            return False
        result = compare_rows(self.columns, self._summariser, rows, self._read, limit)
        self._notify_listeners(result.rows, NodeChange.POLICIES)
        self._notify_watchers(self.columns.subjects(result.changed_rows))
        size = self._compare_batch_size
        size = size * 2 if result.reads < limit and result.groups < MAX_COMPARE_GROUPS else size // 2
        self._compare_batch_size = min(max(size, SLICE), MAX_COMPARE_BATCH)
        return True

    def find_pending_subjects(self) -> Iterator[str] | None:
        """Returns the nodes whose rows are out of date, or None during the initial load."""
        if self._unread_subjects is not None or not self._started:
            return None
        stale = np.flatnonzero(self.columns.column("stale"))
        return chain([*self._dirty_subjects, *self._partial_updates], self.columns.subjects(stale))

    def list_dirty(self) -> list[str] | None:
        """Returns the nodes for which `is_dirty` is true, or None during the initial load."""
        if self._unread_subjects is not None or not self._started:
            return None
        return [*self._dirty_subjects, *self._partial_updates]

    def is_outdated(self, subject: str) -> bool:
        """Returns whether a node has no row, or its row needs more than a new drift comparison."""
        self._mark_dirty_domains()
        row = self.columns.ids.find_row(subject.partition("/")[2])
        return row is None or self.is_dirty(subject) or self.columns.column("stale").item(row) == READ

    def find_outdated_rows(self) -> npt.NDArray[np.bool_]:
        """Returns a mask of the rows for which `is_outdated` is true."""
        self._mark_dirty_domains()
        mask: npt.NDArray[np.bool_] = self.columns.column("stale") == READ
        subjects = chain(self._dirty_subjects, self._partial_updates)
        mask[self.columns.ids.find_rows([subject.partition("/")[2] for subject in subjects])] = True
        return mask

    def iter_unindexed(self, domains: set[str], *, include_observed: bool) -> Iterator[str]:
        """Yields the nodes whose own records may differ from their rows, possibly more than once.

        A stale row still shows its node's own records, such as tags and versions, unless a change of authority has
        selected another of several concurrent values or placements.

        Args:
            domains: Only nodes that have been written in one of these domains are yielded.
            include_observed: Whether a new report, link state or assignment counts as a difference.
        """
        table, columns = self._state.table, self.columns
        if self.list_unread() is None:
            for domain in domains:
                yield from self._state.iter_subjects(domain, "nodes")
            return
        self._mark_dirty_domains()
        candidates: list[Iterable[str]] = [self._dirty_subjects, self._unreadable_subjects]
        if include_observed:
            candidates.append(self._partial_updates)
        if len(columns.find_stale_rows(READ, 1)):
            ambiguous = chain(table.shared_nodes, *map(table.iter_concurrent_nodes, domains))
            rows = columns.ids.find_rows([subject.partition("/")[2] for subject in ambiguous]).astype(np.int64)
            candidates.append(columns.subjects(rows[columns.column("stale", rows) == READ]))
        for subject in chain.from_iterable(candidates):
            if not domains.isdisjoint(table.find_domains(subject)):
                yield subject

    def list_unread(self) -> Collection[str] | None:
        """Returns the nodes that a commit has modified since their last full read, or None during the initial load."""
        return self._dirty_subjects if self._started and self._unread_subjects is None else None

    def _notify_listeners(self, rows: npt.NDArray[np.int64], change: NodeChange) -> None:
        for listener in self._row_listeners:
            listener(rows, change)

    def _scan(self, subjects: Iterable[str]) -> StateScan:
        try:
            return StateScan(self._state, subjects)
        except StoreFileCorrupt:
            return StateScan(self._state)  # Skip prefetching, so that only unreadable nodes fail.

    def _notify_watchers(self, changed_subjects: Iterable[str]) -> None:
        """Notifies watchers about nodes whose computed values changed, which can happen without a write to the node."""
        if self._changes.has_computed_listeners and (subjects := list(changed_subjects)):
            drift_aspect = aspect_by_name("drift")  # A synthetic aspect that no event writes.
            keys = [Key("", subject, drift_aspect) for subject in subjects]
            self._changes.publish_recomputed(AppliedCommit(self._state.next_offset - 1, keys))

    def _read(self, subjects: Iterable[str]) -> list[str]:
        """Reads nodes in full and returns the subjects whose rows changed. Evicted nodes are not cached in memory."""
        subjects = list(subjects)
        if not subjects:
            return []
        summaries = self._summarize(self._scan(subjects), subjects)
        changed_subjects, rows = [], []
        for subject in subjects:
            self._dirty_subjects.pop(subject, None)
            self._partial_updates.pop(subject, None)
            node_id = subject.partition("/")[2]
            if subject not in summaries:
                self.columns.clear_stale(node_id)
                self._unreadable_subjects.add(subject)
                continue
            self._unreadable_subjects.discard(subject)
            summary, row_inputs = summaries[subject]
            if summary is not None:
                self.groups.add(node_id, summary.labels)
            if self.columns.put(node_id, summary, row_inputs):
                changed_subjects.append(subject)
            if (row := self.columns.ids.find_row(node_id)) is not None:
                rows.append(row)
        self._notify_listeners(np.array(rows, np.int64), NodeChange.RECORDS)
        self._notify_watchers(changed_subjects)
        return changed_subjects

    def _summarize(self, state_view: StateScan, subjects: Sequence[str]) -> _Summaries:
        """Returns the summaries of the readable nodes among `subjects`, and logs the others."""
        summaries: _Summaries = {}
        try:
            nodes = [node for subject in subjects if (node := find_node(state_view, subject))]
            results = self._summariser.summarize(state_view, nodes)
        except Exception:  # noqa: BLE001 an unreadable node must not block other nodes
            if len(subjects) == 1:
                _log.exception("failed to summarise a node", extra={"subject": subjects[0]})
            else:
                for subject in subjects:
                    summaries |= self._summarize(state_view, [subject])
        else:
            summaries = dict.fromkeys(subjects, (None, RowInputs()))
            summaries.update(zip((node.subject for node in nodes), results, strict=True))
        return summaries

    def _subjects(self) -> Iterator[str]:
        """Yields the subject of every node. Nodes may be added during iteration."""
        domains = [domain for domain, kind in self._state.table.subjects if kind == "nodes"]
        for domain in domains:
            yield from self._state.iter_subjects(domain, "nodes")

    def _mark_dirty_domains(self) -> None:
        """Marks the rows in every changed domain's subtree as stale."""
        self._advance_time()
        while self._dirty_domains:
            root, staleness = self._dirty_domains.popitem()
            domains = set(self._state.authority.list_subtree(root)) or {root}
            self.columns.mark_stale(self.columns.in_domains(domains), staleness)

    def _advance_time(self) -> None:
        """Moves the time at which nodes are read, and marks the rows that an expired artifact verdict affects."""
        if self.domain_inputs.set_time(self._now_ms()):
            mark_changed_inputs(self.columns, self.domain_inputs)

    def _on_commit(self, applied_commit: AppliedCommit) -> None:
        """Marks the nodes and domains that a commit affects for refresh."""
        self.groups.on_commit(applied_commit)
        self.limit_acks.on_commit(applied_commit)
        if applied_commit.authority_changed:
            self._invalidate_tree()
            self.domain_inputs.invalidate()
        if not self._started:
            self.tree.invalidate()
            return
        if self._checkpoint is not None:
            self._checkpoint.record_modified(applied_commit.nodes())
        dirty_subjects, partial_updates = self._dirty_subjects, self._partial_updates
        for subject in applied_commit.nodes(without=_NO_FULL_READ_ASPECTS):
            dirty_subjects[subject] = None
        for aspect, change in CHANGE_BY_ASPECT.items():
            for subject in applied_commit.find_changed_nodes(aspect):
                if partial_updates.setdefault(subject, change) is not change:
                    partial_updates[subject] |= change
        if self.stale_offset is None and applied_commit.non_node_keys():
            self.stale_offset = applied_commit.offset
        for key in applied_commit.non_node_keys():
            subject = key.subject
            if subject.startswith(_POLICY_COLLECTIONS) or key.aspect in _POLICY_INPUTS:
                self.domain_inputs.invalidate()
                self._dirty_domains.setdefault(key.domain, COMPARE)
            elif key.aspect in (TIMESTAMP_CAP, AUTHORITY, STREAM_REVOKED):
                self.domain_inputs.invalidate()
                self._dirty_domains[key.domain] = READ
            elif key.aspect == RETIREMENT:
                self._mark_retired()
            elif key.aspect == EXISTENCE and subject.startswith("domains/"):
                self._invalidate_tree()
        invalidate_trust_after_commit(self.columns, self._state, applied_commit)
        is_urgent = dirty_subjects or self._dirty_domains or applied_commit.find_changed_nodes(LINK_STATE)
        if is_urgent or self._is_idle or (partial_updates and not self._is_in_burst):
            self._wake_event.set()

    def _invalidate_tree(self) -> None:
        self.tree.invalidate()
        self.columns.totals.clear_groups()


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
