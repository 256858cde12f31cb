"""Keeps the columns of a running replica current by following its commits.

A commit only notes which nodes it touched. If they are few, they are read before the next answer, else in the
background. Each answer tells how many nodes are still pending. If only a node's measurements or its link state have
changed, only the fields that follow from these are computed. Changes of the domain tree and expired waivers, which
can affect many nodes at once, are handled in the same way. After a change of policy, nodes are not read but only
compared again, once for each group of equal nodes. Rows are saved to the store after the log is written, and loaded at
the next start. All this runs in short slices and never delays a commit.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Container, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from google.protobuf.message import DecodeError

from controller.fleet.revisions.history import REVISION_ASPECTS
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.measurements import Change
from controller.fleet.twin.node import HISTORY_ASPECTS, find_node
from controller.readmodel.changes import Changes
from controller.readmodel.columns import COMPARE, READ, NodeColumns
from controller.readmodel.comparing import compare_rows
from controller.readmodel.domain_summaries import DomainTree, OldestReports
from controller.readmodel.drift_cache import Basis
from controller.readmodel.graph_index import GraphIndex
from controller.readmodel.observing import CHANGE_OF, observe_rows
from controller.readmodel.store.connections import StoreDamaged
from controller.readmodel.stored_summary import FORM, pack, unpack
from controller.readmodel.summariser import Summariser
from controller.readmodel.trust_scores import mark_changed, mark_restored
from controller.scheduling.time_slices import TimeSlices
from federation.events.aspects import (
    ADMISSION,
    AUTHORITY,
    DOMAIN_SPEC,
    EXISTENCE,
    LINK_STATE,
    RETIREMENT,
    SUPPLY_POLICY,
)
from federation.events.codec import aspect_by_name
from federation.events.identifiers import Key
from federation.state.scan import StateScan
from federation.state.state import Applied, FederationState
from souverix.v1 import artifact_pb2

_log = logging.getLogger(__name__)

#: Nodes read in one slice. This takes less than a millisecond; then other tasks may run.
SLICE = 4

#: The same for background work. This takes about half a millisecond, which does not delay calls noticeably.
BACKGROUND_SLICE = 2

#: How many nodes get their observed fields in the time in which one is read.
OBSERVED_PER_READ = 16

#: After a pass over this many reports, further ones gather for this many seconds. In a burst, most are replaced
#: until then.
BURST_REPORTS = 200
BURST_PAUSE_S = 2.0

#: Rows handled in one slice when most nodes share a comparison. This takes slightly more than a millisecond.
MAX_COMPARED_AT_ONCE = 512

#: Rows loaded in one slice at a start, before calls are served. This takes about 20 milliseconds.
LOADED_AT_ONCE = 2000

#: Rows that are checked against the facts after loading. If one differs, no loaded row is used.
PROBES = 64

#: Longest time that an answer waits for pending nodes. The answer tells how many are left.
MAX_WAIT_S = 0.25

#: Longest pause between two passes outside a burst, in seconds. Each checks for expired waivers.
TICK_S = 1.0

#: Is told of rows that were brought up to date, and what may have changed for their nodes.
RowListener = Callable[[npt.NDArray[np.int64], Change], None]

#: Aspects whose commits do not have a node read again.
_NOT_READ = frozenset({*HISTORY_ASPECTS, *CHANGE_OF})

#: Aspects that can change which revision of a policy is current or stable in a domain.
_POLICY_INPUTS = REVISION_ASPECTS | {DOMAIN_SPEC}


class ViewFreshness(NamedTuple):
    """How current an answer from the columns is."""

    #: The next offset after the last commit that the columns reflect, except for the pending nodes.
    next_offset: int
    pending: int


class LiveColumns:
    """The live columns of one replica. Create this before the log is replayed, and `run` it. `wall_ms`: Unix time."""

    def __init__(
        self, state: FederationState, changes: Changes, wall_ms: Callable[[], int] | None = None
    ) -> None:
        self._now_ms = wall_ms or _wall_ms
        self.columns = NodeColumns(state)
        self.oldest_reports = OldestReports(self.columns)
        self.tree = DomainTree(state)
        self.graph = GraphIndex(state, changes)
        #: Whether all rows were up to date at some time since the start.
        self.has_caught_up = False
        self._state = state
        self._changes = changes
        self._summariser = Summariser(state)
        self.domain_inputs = self._summariser.domain_inputs
        self._compare_batch_size = SLICE
        #: Nodes that must be read again, oldest first. A plain dict would search past all removed entries.
        self._dirty: OrderedDict[str, None] = OrderedDict()
        #: Nodes for which `observe_rows` may be enough, with what is new of them.
        self._observed: OrderedDict[str, Change] = OrderedDict()
        self._row_listeners: list[RowListener] = []
        #: Domains whose subtree must be read or compared again.
        self._dirty_domains: dict[str, int] = {}
        #: Nodes that do not exist and have no row. This is not saved yet.
        self._absent: OrderedDict[str, None] = OrderedDict()
        self._unread: Iterator[str] | None = None
        self._unread_count = 0
        self._started = self._is_in_burst = False
        self._wake = asyncio.Event()
        self._listening = contextlib.ExitStack()
        self._listening.enter_context(changes.listen(self._on_commit))

    async def run(self) -> None:
        """Reads all nodes, then follows the log, until cancelled. Start it when the log has been replayed."""
        self.begin()
        background = TimeSlices()
        self._wake.set()
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(
                    self._wake.wait(), BURST_PAUSE_S if self._is_in_burst else TICK_S
                )
            self._wake.clear()
            self._is_in_burst = len(self._observed) >= BURST_REPORTS
            self.columns.mark_ended(self._now_ms())
            while True:
                began_s = time.monotonic()
                if not self.work(BACKGROUND_SLICE if self.has_caught_up else SLICE):
                    break
                spent_s = time.monotonic() - began_s
                # After a start, unread nodes are missing from all answers, so they are read as fast as possible. Later,
                # a node that was read is likely to change again before a caller needs it, so there is no hurry.
                await (background.rest(spent_s) if self.has_caught_up else asyncio.sleep(0))
            self.has_caught_up = True

    @contextlib.contextmanager
    def listen(self, listener: RowListener) -> Iterator[None]:
        """Calls a function whenever rows were brought up to date, until the block ends. It must be quick."""
        self._row_listeners.append(listener)
        try:
            yield
        finally:
            self._row_listeners.remove(listener)

    def begin(self) -> None:
        """Schedules all nodes to be read, and starts to note what commits touch."""
        if not self._started:
            self._started = True
            self.domain_inputs.forget()
            subjects = self._state.table.subjects
            self._unread_count = sum(len(s) for (_, k), s in subjects.items() if k == "nodes")
            self.columns.reserve(self._unread_count)
            self._unread = self._subjects()

    async def restore(self, pages: AsyncIterator[list[tuple[str, str, bytes | None]]]) -> None:
        """Loads the saved rows from pages of (domain, subject, row). Rows that are missing or invalid are scheduled to
        be read. Call this after the state is restored and before any further commit.
        """
        began_s = time.monotonic()
        self._started = True
        subjects = self._state.table.subjects
        self.columns.reserve(sum(len(s) for (_, k), s in subjects.items() if k == "nodes"))
        unread: dict[str, None] = {}
        async for page in pages:
            for start in range(0, len(page), LOADED_AT_ONCE):
                self._load(page[start : start + LOADED_AT_ONCE], unread)
                await asyncio.sleep(0)
        self._unread = iter(unread)
        self._unread_count = len(unread)
        self._mark_changed_inputs()
        mark_restored(self.columns, self._state)
        self._mark_retired()
        self.columns.mark_ended(self._now_ms())
        self._probe(unread)
        _log.info(
            "restored node rows",
            extra={
                "rows": len(self.columns),
                "pending": self.freshness().pending,
                "seconds": round(time.monotonic() - began_s, 3),
            },
        )

    def _load(self, page: list[tuple[str, str, bytes | None]], unread: dict[str, None]) -> None:
        ids, summaries, bases = [], [], []
        for domain, subject, data in page:
            kind, _, node_id = subject.partition("/")
            if kind != "nodes":
                continue
            if data is None:
                unread[subject] = None
            elif data:
                try:
                    summary, basis = unpack(domain, data)
                except (DecodeError, ValueError):
                    unread[subject] = None
                    continue
                ids.append(node_id)
                summaries.append(summary)
                bases.append(basis)
        if ids:
            self.columns.load(ids, summaries, bases)

    def _mark_changed_inputs(self) -> None:
        """Marks rows whose domain data (policies, timestamp caps) has changed since they were computed. Also marks the
        rows of domains with an enforced admission policy, because those also depend on other data.
        """
        columns = self.columns
        width = len(columns.domain_inputs)
        pairs, pair_of = np.unique(
            columns.column("domain") * np.int64(width) + columns.column("domain_inputs"),
            return_inverse=True,
        )
        staleness = np.zeros(len(pairs), np.uint8)
        for number, (domain, code) in enumerate(divmod(pair, width) for pair in pairs.tolist()):
            stored = columns.domain_inputs.values[code]
            current = self.domain_inputs.of(columns.values["domain"].values[domain])
            if stored != current or current.has_supply_policy:
                staleness[number] = COMPARE if current.differs_in_policies(stored) else READ
        for each in (COMPARE, READ):
            columns.mark_stale(staleness[pair_of] == each, each)

    def _mark_retired(self) -> None:
        """Marks the rows of retired domains. Their nodes exist no more."""
        self.columns.mark_stale(self.columns.in_domains(set(self._state.authority.retired)), READ)
        self._wake.set()

    def _probe(self, unread: Container[str]) -> None:
        """Checks some rows against the facts, because another release may have computed them by other rules.

        A node in `unread` may have a row from the domain that it has left.
        """
        current_rows = np.flatnonzero(self.columns.column("stale") == 0)
        probes = current_rows[:: max(1, len(current_rows) // PROBES)]
        mismatches = self._read(s for s in self.columns.subjects(probes) if s not in unread)
        if mismatches:
            _log.warning(
                "stored node rows are outdated; recomputing them", extra={"subject": mismatches[0]}
            )
            self.columns.mark_stale(self.columns.column("present"), READ)

    # The interface `Summaries`, used by the store.

    form = FORM

    def unsaved(self) -> int:
        """See `Summaries.unsaved`."""
        return len(self._absent) + int(np.count_nonzero(self.columns.column("unsaved")))

    def take_unsaved(self, limit: int) -> Callable[[], Iterator[tuple[str, str, bytes]]]:
        """See `Summaries.take_unsaved`. Nodes known in more than one domain are not saved, but read at each start."""
        rows = np.flatnonzero(self.columns.column("unsaved"))[:limit]
        pairs = zip(self.columns.subjects(rows), self.columns.summaries(rows), strict=True)
        self.columns.saved(rows)
        absent = list(islice(self._absent, limit - len(rows)))
        for subject in absent:
            del self._absent[subject]
        domains_of = self._state.domains_of_subject
        to_save = []
        for subject, (summary, basis) in chain(pairs, ((s, (None, Basis())) for s in absent)):
            domains = domains_of.get(subject, ())
            if len(domains) == 1 and not self.is_touched(subject):
                to_save.append((domains[0], subject, summary, basis))
        return lambda: ((d, subject, pack(summary, b)) for d, subject, summary, b in to_save)

    async def caught_up(self) -> ViewFreshness:
        """Reads pending nodes for as long as an answer may wait. Returns the freshness after that."""
        self.begin()
        self.columns.mark_ended(self._now_ms())
        end_s = time.monotonic() + MAX_WAIT_S
        # The sleep only lets other tasks run. There is no event to wait for.
        while self.work(SLICE) and time.monotonic() < end_s:  # noqa: ASYNC110
            await asyncio.sleep(0)
        return self.freshness()

    def freshness(self) -> ViewFreshness:
        """Returns how current the columns are."""
        self._mark_dirty_domains()
        stale = int(np.count_nonzero(self.columns.column("stale")))
        pending = len(self._dirty) + len(self._observed) + self._unread_count + stale
        return ViewFreshness(self._state.next_offset, pending)

    def has_stale_rows(self) -> bool:
        """Returns whether some nodes were never read, or do not reflect a change of their policies or domain yet."""
        self.begin()
        self._mark_dirty_domains()
        return self._unread is not None or bool(self.columns.column("stale").any())

    def is_touched(self, subject: str) -> bool:
        """Tells whether a commit has touched a node since it was read."""
        return subject in self._dirty or subject in self._observed

    def read_now(self, subject: str) -> int | None:
        """Reads one node again. Returns its row, or None if it has none."""
        self._read([subject])
        return self.columns.ids.row_of(subject.partition("/")[2])

    def update_now(self, subjects: Sequence[str]) -> None:
        """Brings the rows of those nodes up to date that a commit has touched."""
        self._observe({each: self._observed[each] for each in subjects if each in self._observed})
        self._read(each for each in subjects if each in self._dirty)

    def work(self, limit: int) -> bool:
        """Does about as much as it takes to read `limit` nodes twice. Returns whether there is more to do."""
        self._mark_dirty_domains()
        if self._observed:
            self._observe(dict(islice(self._observed.items(), limit * OBSERVED_PER_READ)))
        touched = list(islice(self._dirty, limit))
        if self._unread is not None:
            unread = list(islice(self._unread, limit - len(touched)))
            touched += unread
            self._unread_count = max(0, self._unread_count - len(unread))
            if len(touched) < limit:
                self._unread, self._unread_count = None, 0
        self._read(touched)
        done = len(touched)
        if done < limit:
            stale = self.columns.stale_rows(READ, limit - done)
            self._notify(self._read(self.columns.subjects(stale)))
            done += len(stale)
        return done == limit or self._compare(limit) or bool(self._observed)

    def _observe(self, changes: dict[str, Change]) -> None:
        """Computes the observed fields of some nodes. Those for which that is not enough are left to be read."""
        facts = self._scan(changes)
        by_change: dict[Change, list[str]] = {}
        for subject, change in changes.items():
            del self._observed[subject]
            if subject not in self._dirty:
                by_change.setdefault(change, []).append(subject)
        for change, subjects in by_change.items():
            rows, to_read = observe_rows(self.columns, facts, subjects, change)
            self._dirty.update(dict.fromkeys(to_read))
            if len(rows) and (told := change & ~Change.PROGRESS):
                self._tell(rows, told)

    def _compare(self, limit: int) -> bool:
        """Compares nodes again, with at most `limit` new comparisons. Returns whether there is more to do."""
        rows = self.columns.stale_rows(COMPARE, self._compare_batch_size)
        if not len(rows):
            return False
        result = compare_rows(self.columns, self._summariser, rows, self._read, limit)
        self._tell(result.rows, Change.POLICIES)
        self._notify(result.changed)
        size = self._compare_batch_size
        size = size * 2 if result.reads < limit else size // 2
        self._compare_batch_size = min(max(size, SLICE), MAX_COMPARED_AT_ONCE)
        return True

    def pending(self) -> Iterator[str] | None:
        """Returns the nodes that must be read again, or None while some were never read."""
        if self._unread is not None or not self._started:
            return None
        stale = np.flatnonzero(self.columns.column("stale"))
        return chain([*self._dirty, *self._observed], self.columns.subjects(stale))

    def outdated(self) -> list[str] | None:
        """Like `pending`, but without the nodes of which only the comparison with their policies is outdated."""
        if self._unread is not None or not self._started:
            return None
        self._mark_dirty_domains()
        stale = self.columns.stale_rows(READ, len(self.columns))
        return [*self._dirty, *self._observed, *self.columns.subjects(stale)]

    def _tell(self, rows: npt.NDArray[np.int64], change: Change) -> None:
        for listener in self._row_listeners:
            listener(rows, change)

    def _scan(self, subjects: Iterable[str]) -> StateScan:
        try:
            return StateScan(self._state, subjects)
        except StoreDamaged:
            return StateScan(self._state)  # Each node that cannot be read is then left out.

    def _notify(self, changed: list[str]) -> None:
        """Notifies watchers of nodes whose computed values changed without a commit to them."""
        if changed:
            computed = aspect_by_name("drift")  # No event has it.
            keys = [Key("", subject, computed) for subject in changed]
            self._changes.recomputed(Applied(self._state.next_offset - 1, keys))

    def _read(self, subjects: Iterable[str]) -> list[str]:
        """Reads nodes again and returns those that changed. Nodes that are not in memory are not loaded into it."""
        subjects = list(subjects)
        if not subjects:
            return []
        facts = self._scan(subjects)
        analyzer = DriftAnalyzer(facts, self._now_ms())
        changed, rows = [], []
        for subject in subjects:
            self._dirty.pop(subject, None)
            self._observed.pop(subject, None)
            node_id = subject.partition("/")[2]
            try:
                node_at = find_node(facts, subject)
                summary, basis = (
                    self._summariser.summarise(facts, analyzer, node_at)
                    if node_at is not None
                    else (None, Basis())
                )
            except Exception:  # noqa: BLE001 one node that cannot be read must not hide the others
                _log.exception("failed to summarise a node", extra={"subject": subject})
                self.columns.clear_stale(node_id)
                continue
            if self.columns.put(node_id, summary, basis):
                changed.append(subject)
            if (row := self.columns.ids.row_of(node_id)) is None:
                self._absent[subject] = None
            else:
                self._absent.pop(subject, None)
                rows.append(row)
        self._tell(np.array(rows, np.int64), Change.FACTS)
        return changed

    def _subjects(self) -> Iterator[str]:
        """Yields all nodes of the state. Nodes may be added meanwhile."""
        domains = [domain for domain, kind in self._state.table.subjects if kind == "nodes"]
        for domain in domains:
            yield from self._state.subjects_of(domain, "nodes")

    def _mark_dirty_domains(self) -> None:
        while self._dirty_domains:
            root, staleness = self._dirty_domains.popitem()
            domains = set(self._state.authority.subtree_of(root)) or {root}
            self.columns.mark_stale(self.columns.in_domains(domains), staleness)

    def _is_any_supply_policy_enforced(self) -> bool:
        """Returns whether a change of an artifact can change the policies that apply to a node."""
        supply_policy = AdmissionPolicy(self._state, self._now_ms())
        enforce = artifact_pb2.ENFORCEMENT_MODE_ENFORCE
        return any(
            supply_policy.mode(domain) == enforce for domain in self._state.authority.records
        )

    def _on_commit(self, applied: Applied) -> None:
        if applied.authority_changed:
            self._forget_tree()
            self.domain_inputs.forget()
        if not self._started:
            self.tree.forget()
            return
        dirty, observed = self._dirty, self._observed
        for subject in applied.nodes(without=_NOT_READ):
            dirty[subject] = None
        for aspect, change in CHANGE_OF.items():
            for subject in applied.nodes_with(aspect):
                if observed.setdefault(subject, change) is not change:
                    observed[subject] |= change
        for key in applied.except_nodes():
            subject = key.subject
            if subject.startswith("policies/") or key.aspect in _POLICY_INPUTS:
                self.domain_inputs.forget()
                self._dirty_domains.setdefault(key.domain, COMPARE)
            elif key.aspect in (ADMISSION, AUTHORITY, SUPPLY_POLICY):
                self.domain_inputs.forget()
                self._dirty_domains[key.domain] = READ
            elif key.aspect == RETIREMENT:
                self._mark_retired()
            elif subject.startswith(("artifacts/", "releases/")):
                self.domain_inputs.forget()
                self._dirty_domains.setdefault(key.domain, COMPARE)
                if self._is_any_supply_policy_enforced():
                    self._dirty_domains[key.domain] = READ
            elif key.aspect == EXISTENCE:
                self._forget_tree()
        mark_changed(self.columns, self._state, applied)
        is_urgent = dirty or self._dirty_domains or applied.nodes_with(LINK_STATE)
        if is_urgent or (observed and not self._is_in_burst):
            self._wake.set()

    def _forget_tree(self) -> None:
        self.tree.forget()
        self.columns.totals.forget_groups()


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
