"""Keeps the attention queue current. The checks are in `checks/` and `probes/`.

Nodes are followed through the columns of the read model, which tell what has changed for which rows. `screening.py`
checks these rows in bulk. What it cannot decide, and all other sources that a commit touched, wait in a work queue.
All this is done in short slices between calls. While anything waits, the queue reports that it is incomplete.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice

import numpy as np

from controller.features.attention.catalogue import declared
from controller.features.attention.checks.trust import check_attestation, check_supply_chain
from controller.features.attention.conditions import AttentionKind, Cause, CheckResult, Condition
from controller.features.attention.node_check import NodeCheck
from controller.features.attention.probe import Probe, ProbeContext
from controller.features.attention.probes.vulnerabilities import VULNERABILITY, condition_of
from controller.features.attention.queue import AttentionQueue
from controller.features.attention.scores import weight_of
from controller.features.attention.screening import Rows, Screening
from controller.features.attention.sources import FactSources
from controller.fleet.attention.rules import AttentionWeights
from controller.fleet.attention.signals import Signals, VulnerabilityItem, VulnerabilitySignal
from controller.fleet.twin.measurements import NodeChange
from controller.readmodel.live_columns import SLICE
from controller.replica.replica import Replica
from controller.scheduling.deadline_queue import DeadlineQueue
from controller.scheduling.steady_clock import wall_clock_ms
from controller.scheduling.time_slices import TimeSlices
from controller.scheduling.work_queue import MAX_COUNTED_S, WorkQueue
from controller.sync.peer_view import PeerView
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from federation.events.aspects import ATTENTION_MARK, ATTESTATION_POLICY, RETIREMENT, SUPPLY_POLICY
from federation.state.applied import AppliedCommit

#: Pause between two rounds of work on touched sources. An operator who watches the screen sees no delay.
PAUSE_S = 0.2

#: Seconds between two runs of the probes.
SWEEP_S = 2.0

#: The same for slow probes.
SLOW_SWEEP_S = 30.0

#: Sources that one call evaluates first, so that it sees the writes just before it. This takes about five milliseconds.
#: The rest is done in the background.
MAX_SETTLED = 32

#: Rows that are screened in one slice. This takes one or two milliseconds.
SCREENED_AT_ONCE = 256

#: Single items that get their texts in one slice. This takes about a millisecond.
DESCRIBED_AT_ONCE = 4

#: The source that has all nodes screened: at the start, and after a failure.
_ALL_NODES = "all nodes"

#: Begins the source of the vulnerabilities of a domain. A thousand domains are too many for one run of a probe.
_VULNERABILITIES = "vulnerabilities of "

_PROBES = declared(Probe)


class AttentionFeed:
    """Feeds the attention queue of one replica while `run` runs. `peers` returns the links to controllers."""

    def __init__(
        self, replica: Replica, peers: Callable[[], Sequence[PeerView]], signals: Signals
    ) -> None:
        self._replica = replica
        self._state = replica.state
        self._domain = replica.config.controller.domain
        self._peers = peers
        self._signals = signals
        self._limits = replica.config.attention.limits()
        self.weights: AttentionWeights = replica.config.attention.weights()
        self.queue = AttentionQueue(self._describe, replica.config.attention.group_threshold)
        self._facts = FactSources(self._state, replica.histories.of, self._limits, self._domain)
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        #: Sources of conditions, and the names of `_named_sources`.
        self._sources: WorkQueue[str] = WorkQueue(type(self).__name__, errors)
        self._nodes = replica.nodes
        self._screening = Screening(
            self._nodes.columns, self.queue, self.is_enabled, self._sources.add_all
        )
        self._named_sources: dict[str, Callable[[int], CheckResult]] = {
            "probes": partial(self._run_probes, slow=False),
            "slow probes": partial(self._run_probes, slow=True),
            _ALL_NODES: self._mark_all_nodes,
        }
        #: When sources must be evaluated although nothing is written, in milliseconds since the epoch.
        self._requeued: DeadlineQueue[str] = DeadlineQueue()
        #: For some checks of nodes, the domains below which something changed that only they read.
        self._changed_below: dict[NodeCheck, set[str]] = {}
        #: The signal that was last read, and its items by source.
        self._matched: VulnerabilitySignal | None = None
        self._vulnerabilities: dict[str, list[VulnerabilityItem]] = {}
        self._changed = asyncio.Event()
        #: Whether everything was evaluated at some time since the start. Until then, a missing item may not have ended.
        self.has_caught_up = False

    @property
    def complete(self) -> bool:
        """Returns whether the items show everything that this replica knows."""
        signals = self._signals.read(VulnerabilitySignal)
        if any(each.items is None or each is not self._matched for each in signals):
            return False
        return self.has_caught_up and self._is_idle and not self._nodes.freshness().pending

    def may_exist(self, cause: Cause) -> bool:
        """Tells whether a cause may exist although the queue does not have it."""
        if cause.kind is not VULNERABILITY or cause.domain in self._state.authority.retired:
            return False
        signals = self._signals.read(VulnerabilitySignal) if self.is_enabled(cause.kind) else ()
        return any(each.may_exist(cause.domain, cause.subject) for each in signals)

    @property
    def _is_idle(self) -> bool:
        is_screened = self._screening.is_idle and not self._changed_below
        # A probe that has just become due is no backlog: nothing is known that the items do not show.
        return is_screened and not self._sources.has_backlog and self.queue.is_refreshed

    def is_enabled(self, kind: AttentionKind) -> bool:
        """Returns whether a kind creates items. A kind with weight 0 creates none."""
        return weight_of(self.weights, kind) > 0

    async def run(self) -> None:
        """Feeds the queue until cancelled. Starts when the log has been replayed."""
        await self._replica.replayed()
        slices = TimeSlices()
        with self._replica.changes.listen(self._on_commit), self._nodes.listen(self._on_rows):
            self._sources.add_all(self._named_sources)
            self._sources.scan(self._facts.everything)
            self._sources.scan(self._facts.of_authority)
            while True:
                began_s = time.monotonic()
                self._evaluate(self._sources.due(), DESCRIBED_AT_ONCE)
                if self._is_idle:
                    self.has_caught_up = self._nodes.has_caught_up
                    await self._sources.wait(PAUSE_S, self._longest_wait_s())
                else:
                    await slices.rest(min(time.monotonic() - began_s, MAX_COUNTED_S))

    def _longest_wait_s(self) -> float:
        next_ms = min(self._requeued.next_at() or math.inf, self._screening.next_due_ms)
        left_s = (next_ms - wall_clock_ms()) / 1000 if self.has_caught_up else 0.0
        return min(max(0.0, left_s), SWEEP_S)

    async def settle(self) -> None:
        """Evaluates what earlier commits touched, up to a limit that is acceptable within a call."""
        self._nodes.columns.mark_ended(wall_clock_ms())
        for _ in range(MAX_SETTLED // SLICE):
            if not self._nodes.work(SLICE):
                break
            await asyncio.sleep(0)
        self._evaluate(islice(self._sources.due(math.inf), MAX_SETTLED), MAX_SETTLED)

    async def changed(self, timeout_s: float) -> None:
        """Waits until an item changes, for at most `timeout_s` seconds."""
        changed = self._changed
        try:
            async with asyncio.timeout(timeout_s):
                await changed.wait()
        except TimeoutError:
            return

    def gauges(self) -> Iterator[GaugeValue]:
        """Yields the number of items by kind and severity."""
        counts = Counter((each.kind, each.severity) for each in self.queue.items())
        for (kind, severity), count in counts.items():
            yield catalogue.ATTENTION_ITEMS, count, kind.name, severity.name.lower()

    # Finding sources.

    def _on_commit(self, applied: AppliedCommit) -> None:
        self._sources.add_all(self._facts.touched(applied))
        if applied.authority_changed:
            self._sources.scan(self._facts.of_authority)
        if applied.of(RETIREMENT):
            self._sources.add_all(self.queue.sources())
        for domain, subject, aspect in applied.except_nodes():
            if aspect == ATTESTATION_POLICY:
                self._mark_below(domain, check_attestation)
            elif aspect == SUPPLY_POLICY or subject.startswith("artifacts/"):
                self._mark_below(domain, check_supply_chain)
            elif aspect == ATTENTION_MARK:
                self.queue.touch(subject.partition("/")[2])
                self._notify()

    def _on_rows(self, rows: Rows, change: NodeChange) -> None:
        self._screening.mark(rows, change)
        self._sources.wake()

    def _mark_below(self, domain: str, check: NodeCheck) -> None:
        """Has a check run for the nodes in a domain's subtree."""
        self._changed_below.setdefault(check, set()).add(domain)
        self._sources.wake()

    def _mark_all_nodes(self, _now_ms: int) -> CheckResult:
        self._screening.mark(np.arange(len(self._nodes.columns)))
        return CheckResult()

    # Evaluating sources.

    def _evaluate(self, sources: Iterable[str], max_described: int) -> None:
        now_ms, before = wall_clock_ms(), self.queue.revision
        while (late := self._requeued.take(now_ms)) is not None:
            self._sources.add(late)
        self._facts.begin(now_ms)
        self._note_vulnerabilities()
        with self._sources.attempt(_ALL_NODES):
            self._screen(now_ms)
        for source in sources:
            with self._sources.attempt(source):
                if source in self._named_sources:
                    self._put(source, self._named_sources[source](now_ms))
                elif source.startswith(_VULNERABILITIES):
                    items = self._vulnerabilities.get(source, ())
                    self._put(source, CheckResult(tuple(condition_of(e, now_ms) for e in items)))
                else:
                    self._put(*self._read(source))
                self._sources.done(source)
        self.queue.refresh(max_described)
        if self.queue.revision != before:
            self._notify()

    def _screen(self, now_ms: int) -> None:
        while self._changed_below:
            check, roots = self._changed_below.popitem()
            domains = {each for root in roots for each in self._state.authority.subtree_of(root)}
            self._screening.mark_for(
                np.flatnonzero(self._nodes.columns.in_domains(domains)), [check]
            )
        self._screening.mark_due(now_ms)
        self._screening.run(self._facts.context, SCREENED_AT_ONCE)

    def _read(self, source: str) -> tuple[str, CheckResult]:
        """Evaluates a source by its facts."""
        # The columns must see each report that a check sees. Else they would miss a change that the next one takes
        # back.
        if self._nodes.is_touched(subject := source.partition(":")[2]):
            self._nodes.read_now(subject)
        return self._facts.evaluate(source)

    def _put(self, source: str, result: CheckResult) -> None:
        if result.requeue_at_ms is None:
            self._requeued.drop(source)
        else:
            self._requeued.put(source, result.requeue_at_ms)
        if result.conditions:
            self._screening.note_conditions(source)
        retired = self._state.authority.retired
        self.queue.put(
            source,
            [c for c in result.conditions if self.is_enabled(c.kind) and c.domain not in retired],
        )

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _describe(self, source: str) -> Sequence[Condition]:
        conditions: list[Condition] = []
        with self._sources.attempt(source):
            conditions += self._read(source)[1].conditions
        return conditions

    # Sources other than facts.

    def _note_vulnerabilities(self) -> None:
        """Adds the sources of the domains whose vulnerabilities have changed."""
        signal = next(self._signals.read(VulnerabilitySignal), None)
        if signal is self._matched:
            return
        old, new = self._vulnerabilities, defaultdict(list)
        for item in (signal.items if signal else None) or ():
            new[_VULNERABILITIES + item.domain].append(item)
        self._matched, self._vulnerabilities = signal, new
        self._sources.add_all(each for each in old | new if old.get(each) != new.get(each))

    def _run_probes(self, now_ms: int, *, slow: bool) -> CheckResult:
        self._sources.add("slow probes" if slow else "probes", SLOW_SWEEP_S if slow else SWEEP_S)
        context = ProbeContext(self._replica, self._peers, self._signals, self._limits, now_ms)
        probes = (
            probe
            for probe in _PROBES
            if probe.slow == slow and (self._replica.is_leader or not probe.leader_only)
        )
        return CheckResult(tuple(condition for probe in probes for condition in probe.run(context)))
