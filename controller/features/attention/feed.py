"""Keeps the attention queue up to date by running the checks in `checks/` and the probes in `probes/`.

The read model reports which node rows have changed, and `screening.py` checks those rows in bulk. Nodes that need a
full check go into a work queue, together with all other sources affected by a commit. The work runs in short time
slices so that it does not delay RPCs. The attention queue is reported as incomplete while work is pending.
"""

import asyncio
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import islice

import numpy as np

from controller.features.attention.catalogue import find_declarations
from controller.features.attention.checks.trust import check_attestation, check_supply_chain
from controller.features.attention.conditions import AttentionKind, Cause, CheckResult, Condition
from controller.features.attention.evidence import LISTENING_PERIOD_S, is_out_of_sight
from controller.features.attention.host_problems import list_host_problems, merge_host_problems
from controller.features.attention.node_check import NodeCheck
from controller.features.attention.probe import Cadence, Probe, ProbeContext
from controller.features.attention.probes.vulnerabilities import VULNERABILITY, build_vulnerability_condition
from controller.features.attention.queue import AttentionQueue
from controller.features.attention.scores import kind_weight
from controller.features.attention.screening import NodeScreener
from controller.features.attention.sources import SourceEvaluator
from controller.fleet.attention.rules import AttentionWeights
from controller.fleet.attention.signals import Signals, VulnerabilityItem, VulnerabilitySignal
from controller.fleet.twin.measurements import NodeChange
from controller.readmodel.live_columns import SLICE
from controller.readmodel.row_groups import Rows
from controller.replica.children import get_child_controllers
from controller.replica.replica import Replica
from controller.scheduling.deadline_queue import DeadlineQueue
from controller.scheduling.polling import until_next_poll_s
from controller.scheduling.steady_clock import wall_clock_ms
from controller.scheduling.time_slices import TimeSlicer
from controller.scheduling.work_queue import MAX_COUNTED_S, WorkQueue
from controller.sync.peer_view import PeerView
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from federation.events.aspects import ATTENTION_MARK, ATTESTATION_POLICY, RETIREMENT, SUPPLY_POLICY
from federation.state.applied import AppliedCommit
from souverix.v1.replica_pb2 import HostProblem

#: Minimum interval between evaluation rounds, in seconds. Short enough that users notice no delay.
PAUSE_S = 0.2

#: Minimum interval between probe runs, in seconds. A commit, a changed signal or a reader triggers the next run.
#: Without any of these, the probes run at the next poll.
PROBE_INTERVAL_S = 2.0

#: Interval between runs of slow probes, in seconds.
SLOW_PROBE_INTERVAL_S = 30.0

#: Average rate at which peers are probed. For example, a region with 200 zones probes them every ten seconds.
PROBED_PEERS_PER_S = 20

#: Maximum number of pending sources that an RPC evaluates inline so that it reflects recent writes (about 5 ms). The
#: rest are evaluated in the background.
MAX_INLINE_SOURCES = 32

#: Number of rows screened per time slice (a few milliseconds).
ROWS_PER_SLICE = 8192

#: Number of item descriptions computed per time slice (about 1 ms).
DESCRIPTIONS_PER_SLICE = 4

#: Pseudo-source that triggers screening of all nodes, at startup and after a failure.
_ALL_NODES = "all nodes"

#: Prefix of the per-domain vulnerability sources. A single probe would be too slow with a thousand domains.
_VULNERABILITY_PREFIX = "vulnerabilities of "

_PROBES = find_declarations(Probe)


class AttentionFeed:
    """Keeps a replica's attention queue up to date. `peers` returns the status of the links to other controllers."""

    def __init__(self, replica: Replica, peers: Callable[[], Sequence[PeerView]], signals: Signals) -> None:
        self._replica = replica
        self._state = replica.state
        self._domain = replica.config.controller.domain
        self._peers = peers
        self._signals = signals
        self._limits = replica.config.attention.limits()
        self.weights: AttentionWeights = replica.config.attention.weights()
        self.queue = AttentionQueue(self._describe, replica.config.attention.group_threshold, replica.nodes.columns)
        self._evaluator = SourceEvaluator(
            self._state, replica.histories.get_transitions, self._limits, self._domain, self._count_nodes
        )
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        #: Sources awaiting evaluation, including the keys of `_named_sources`.
        self._sources: WorkQueue[str] = WorkQueue(type(self).__name__, errors)
        self._nodes = replica.nodes
        self._screening = NodeScreener(self._nodes.columns, self.queue, self.is_enabled, self._sources.add_all)
        self._named_sources: dict[str, Callable[[int], CheckResult | None]] = {_ALL_NODES: self._mark_all_nodes}
        #: The probes of each source. Every slow probe has its own source, so that it can pause independently.
        self._probes: dict[str, list[Probe]] = {}
        for probe in _PROBES:
            source = probe.run.__name__ if probe.cadence is Cadence.SLOW else probe.cadence.value
            self._probes.setdefault(source, []).append(probe)
            self._named_sources[source] = partial(self._run_probes, source)
        #: For each paused probe, the remaining steps and the conditions found so far.
        self._paused_probes: dict[str, tuple[Iterator[Condition | None], list[Condition]]] = {}
        #: The slow probes whose inputs have not changed since their last run started, with the Unix time of that start.
        self._unchanged_probes: dict[str, tuple[Probe, int]] = {}
        #: The monotonic time from which each source of probes may run again. Slow probes are not listed.
        self._probe_due_s: dict[str, float] = {}
        #: The sources in `_probe_due_s` that nothing has triggered since their last run.
        self._untriggered_probes: set[str] = set()
        #: By source, the conditions of the last run that stay while their node or peer is disconnected.
        self._connection_conditions: dict[str, list[Condition]] = {}
        #: The problems that the regular probes have found on this replica's host.
        self.host_problems: list[HostProblem] = []
        #: The monotonic time of this replica's last election, and the leader-only sources that have not run since.
        self._elected_s = time.monotonic()
        self._unprobed_sources: set[str] = set()
        #: Scheduled re-evaluations, with deadlines in milliseconds since the epoch.
        self._requeue_deadlines: DeadlineQueue[str] = DeadlineQueue()
        #: For each node check, the root domains of the subtrees in which it must run again.
        self._dirty_subtrees: dict[NodeCheck, set[str]] = {}
        #: The most recently processed vulnerability signal, and its items by source.
        self._vulnerability_signal: VulnerabilitySignal | None = None
        self._vulnerabilities: dict[str, list[VulnerabilityItem]] = {}
        self._changed = asyncio.Event()
        #: Whether the initial evaluation has finished. Until then, an item's absence does not mean that it has ended.
        self.has_caught_up = False
        signals.listeners.append(self._on_signal)
        replica.election_listeners.append(self._on_election)

    @property
    def is_complete(self) -> bool:
        """Whether the queue reflects all of this replica's state."""
        signals = self._signals.read(VulnerabilitySignal)
        if any(signal.items is None or signal is not self._vulnerability_signal for signal in signals):
            return False
        if self._unprobed_sources:
            return False
        return self.has_caught_up and self._is_idle and not self._nodes.freshness().pending

    def may_exist(self, cause: Cause) -> bool:
        """Returns whether a cause that is absent from the queue may still exist, because nothing shows its end."""
        kind = cause.kind
        if kind.from_log or not self.is_enabled(kind) or cause.domain in self._state.authority.retired:
            return False
        if kind is VULNERABILITY:
            signals = self._signals.read(VulnerabilitySignal)
            return any(signal.may_exist(cause.domain, cause.subject) for signal in signals)
        if self._unprobed_sources or (kind.needs_calls and time.monotonic() < self._elected_s + LISTENING_PERIOD_S):
            return True
        return is_out_of_sight(self._create_probe_context(wall_clock_ms()), cause)

    @property
    def _is_idle(self) -> bool:
        is_screened = self._screening.is_idle and not self._dirty_subtrees
        # A probe that has just become due is not a backlog, because it does not represent an unprocessed change.
        return is_screened and not self._sources.has_backlog and self.queue.is_refreshed

    def is_enabled(self, kind: AttentionKind) -> bool:
        """Returns whether a kind is enabled. A weight of 0 disables it."""
        return kind_weight(self.weights, kind) > 0

    async def run(self) -> None:
        """Waits for the event log to be replayed, then updates the queue until cancelled."""
        await self._replica.wait_until_replayed()
        slices = TimeSlicer()
        with self._replica.changes.listen(self._on_commit), self._nodes.listen(self._on_rows):
            self._sources.add_all(self._named_sources)
            self._sources.scan(self._evaluator.iter_resource_sources)
            self._sources.scan(self._evaluator.iter_domain_sources)
            are_counts_partial = not self._nodes.has_caught_up
            while True:
                if are_counts_partial and self._nodes.has_caught_up:
                    are_counts_partial = False
                    self._sources.scan(self._evaluator.iter_domain_sources)
                start_s = time.monotonic()
                self._evaluate(self._sources.pop_due(), DESCRIPTIONS_PER_SLICE)
                if self._is_idle:
                    self.has_caught_up |= self._nodes.has_caught_up and not self._paused_probes
                    await self._sources.wait(PAUSE_S, self._longest_wait_s())
                else:
                    await slices.pause(min(time.monotonic() - start_s, MAX_COUNTED_S))

    def _longest_wait_s(self) -> float:
        """Returns the seconds until the next scheduled check, or until the next poll, because the clock can jump."""
        next_ms = min(self._requeue_deadlines.next_deadline() or math.inf, self._screening.next_due_ms)
        remaining_s = (next_ms - wall_clock_ms()) / 1000 if self.has_caught_up else 0.0
        return min(max(0.0, remaining_s), until_next_poll_s())

    async def process_pending(self) -> None:
        """Processes a limited amount of pending work, so that the calling RPC reflects recent commits and probes."""
        self._nodes.columns.mark_expired(wall_clock_ms())
        for _ in range(MAX_INLINE_SOURCES // SLICE):
            if not self._nodes.refresh_slice(SLICE):
                break
            await asyncio.sleep(0)
        self._sources.add_all(source for source, due_s in self._probe_due_s.items() if due_s <= time.monotonic())
        self._evaluate(islice(self._sources.pop_due(math.inf), MAX_INLINE_SOURCES), MAX_INLINE_SOURCES)

    async def wait_for_change(self, timeout_s: float) -> None:
        """Waits until an item changes, for at most `timeout_s` seconds."""
        changed = self._changed
        try:
            async with asyncio.timeout(timeout_s):
                await changed.wait()
        except TimeoutError:
            return

    def gauges(self) -> Iterator[GaugeValue]:
        """Yields the number of items by kind and severity."""
        counts = Counter((item.kind, item.severity) for item in self.queue.items())
        for (kind, severity), count in counts.items():
            yield catalogue.ATTENTION_ITEMS, count, kind.name, severity.name.lower()

    # Change tracking.

    def _on_commit(self, applied: AppliedCommit) -> None:
        self._sources.add_all(self._evaluator.affected_sources(applied))
        self._trigger_probes()
        for source, (probe, _) in list(self._unchanged_probes.items()):
            if applied.authority_changed or applied.select_keys(*probe.inputs):
                del self._unchanged_probes[source]
        if applied.select_keys(RETIREMENT):
            self._sources.add_all(self.queue.sources())
        for domain, subject, aspect in applied.non_node_keys():
            if aspect == ATTESTATION_POLICY:
                self._mark_subtree(domain, check_attestation)
            elif aspect == SUPPLY_POLICY or subject.startswith("artifacts/"):
                self._mark_subtree(domain, check_supply_chain)
            elif aspect == ATTENTION_MARK:
                self.queue.touch(subject.partition("/")[2])
                self._notify()

    def _on_signal(self) -> None:
        self._trigger_probes()
        self._sources.wake()

    def _on_election(self) -> None:
        self._elected_s = time.monotonic()
        for source, probes in self._probes.items():
            if any(probe.leader_only for probe in probes):
                self._paused_probes.pop(source, None)
                self._unprobed_sources.add(source)
                self._sources.add(source)
        self._on_signal()

    def _trigger_probes(self) -> None:
        """Schedules the probes to run as soon as their minimum interval allows."""
        while self._untriggered_probes:
            source = self._untriggered_probes.pop()
            self._sources.add(source, max(PAUSE_S, self._probe_due_s[source] - time.monotonic()))

    def _on_rows(self, rows: Rows, change: NodeChange) -> None:
        self._screening.mark(rows, change)
        self._sources.wake()

    def _mark_subtree(self, domain: str, check: NodeCheck) -> None:
        """Schedules a check for all nodes in a domain's subtree."""
        self._dirty_subtrees.setdefault(check, set()).add(domain)
        self._sources.wake()

    def _mark_all_nodes(self, _now_ms: int) -> CheckResult:
        self._screening.mark(np.arange(len(self._nodes.columns)))
        return CheckResult()

    # Evaluation.

    def _count_nodes(self, domains: Iterable[str]) -> int:
        columns = self._nodes.columns
        codes = columns.values["domain"].existing_codes(domains)
        return columns.totals.aggregate_numeric(codes).nodes

    def _evaluate(self, sources: Iterable[str], max_described: int) -> None:
        """Runs the checks for `sources`, rebuilds the changed attention items, and notifies watchers."""
        now_ms, initial_revision = wall_clock_ms(), self.queue.revision
        while (due_source := self._requeue_deadlines.pop_due(now_ms)) is not None:
            self._sources.add(due_source)
        self._evaluator.start_slice(now_ms)
        self._enqueue_vulnerability_changes()
        with self._sources.attempt(_ALL_NODES):
            self._screen(now_ms)
        for source in sources:
            with self._sources.attempt(source):
                if source in self._named_sources:
                    if (result := self._named_sources[source](now_ms)) is not None:
                        self._store_result(source, result)
                elif source.startswith(_VULNERABILITY_PREFIX):
                    items = self._vulnerabilities.get(source, ())
                    self._store_result(
                        source, CheckResult(tuple(build_vulnerability_condition(item, now_ms) for item in items))
                    )
                else:
                    self._store_result(*self._evaluate_source(source))
                self._sources.done(source)
        self.queue.refresh(max_described)
        if self.queue.revision != initial_revision:
            self._notify()

    def _screen(self, now_ms: int) -> None:
        """Runs the vectorized node checks on the next batch of changed nodes."""
        while self._dirty_subtrees:
            check, roots = self._dirty_subtrees.popitem()
            domains = {domain for root in roots for domain in self._state.authority.list_subtree(root)}
            self._screening.schedule_checks(np.flatnonzero(self._nodes.columns.in_domains(domains)), [check])
        self._screening.mark_due(now_ms)
        self._screening.run(self._evaluator.context, ROWS_PER_SLICE)

    def _evaluate_source(self, source: str) -> tuple[str, CheckResult]:
        """Runs the check identified by `source`. Returns the key under which to store the result, and the result."""
        # Update the columns first, so that they see the same report as the check. Otherwise, if the next report
        # reverted the change, the columns would see no difference and the check would not rerun.
        if self._nodes.is_dirty(subject := source.partition(":")[2]):
            self._nodes.read_now(subject)
        return self._evaluator.evaluate(source)

    def _store_result(self, source: str, result: CheckResult) -> None:
        """Stores a check's conditions in the attention queue, and schedules the next check if one was requested."""
        if result.requeue_at_ms is None:
            self._requeue_deadlines.drop(source)
        else:
            self._requeue_deadlines.put(source, result.requeue_at_ms)
        retired_domains = self._state.authority.retired
        self.queue.put(
            source,
            [
                condition
                for condition in result.conditions
                if self.is_enabled(condition.kind) and condition.domain not in retired_domains
            ],
        )

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _describe(self, source: str) -> Sequence[Condition]:
        """Reruns a check to obtain its conditions with their full descriptions."""
        conditions: list[Condition] = []
        with self._sources.attempt(source):
            conditions += self._evaluate_source(source)[1].conditions
        return conditions

    # Vulnerabilities and probes.

    def _enqueue_vulnerability_changes(self) -> None:
        """Schedules an attention item update for each domain whose vulnerabilities have changed."""
        signal = next(self._signals.read(VulnerabilitySignal), None)
        if signal is self._vulnerability_signal:
            return
        old_items, new_items = self._vulnerabilities, defaultdict(list)
        for item in (signal.items if signal else None) or ():
            new_items[_VULNERABILITY_PREFIX + item.domain].append(item)
        self._vulnerability_signal, self._vulnerabilities = signal, new_items
        self._sources.add_all(
            source for source in old_items | new_items if old_items.get(source) != new_items.get(source)
        )

    def _run_probes(self, source: str, now_ms: int) -> CheckResult | None:
        """Starts or resumes the probes of a source, and schedules their next run.

        Returns None if a probe paused or was skipped.
        """
        probes = self._probes[source]
        if probes[0].inputs and source not in self._paused_probes:
            if source in self._unchanged_probes and now_ms - self._unchanged_probes[source][1] < probes[0].max_age_ms:
                self._schedule_probes(source)
                return None
            self._unchanged_probes[source] = probes[0], now_ms
        steps, conditions = self._paused_probes.pop(source, (self._iter_probe_steps(probes, now_ms), []))
        try:
            for condition in steps:
                if condition is None:
                    self._paused_probes[source] = steps, conditions
                    self._sources.add(source, PAUSE_S)
                    return None
                conditions.append(condition)
        except Exception:
            self._unchanged_probes.pop(source, None)  # The retry must not be skipped.
            raise
        self._schedule_probes(source)
        self._unprobed_sources.discard(source)
        if probes[0].cadence is Cadence.REGULAR:
            self.host_problems = list_host_problems(conditions)
            conditions = merge_host_problems(self._create_probe_context(now_ms), conditions)
        conditions += self._select_out_of_sight(source, conditions, now_ms)
        self._connection_conditions[source] = [condition for condition in conditions if condition.kind.needs_connection]
        return CheckResult(tuple(conditions))

    def _select_out_of_sight(self, source: str, found: Iterable[Condition], now_ms: int) -> list[Condition]:
        """Returns the previous conditions of a source that its probes could not have found again."""
        context, found_causes = self._create_probe_context(now_ms), {condition.cause for condition in found}
        return [
            condition
            for condition in self._connection_conditions.get(source, ())
            if condition.cause not in found_causes and is_out_of_sight(context, condition.cause)
        ]

    def _create_probe_context(self, now_ms: int) -> ProbeContext:
        return ProbeContext(self._replica, cache(self._peers), self._signals, self._limits, now_ms)

    def _schedule_probes(self, source: str) -> None:
        cadence = self._probes[source][0].cadence
        if cadence is Cadence.SLOW:
            self._sources.add(source, until_next_poll_s(SLOW_PROBE_INTERVAL_S))
            return
        interval_s = self._compute_probe_interval_s(cadence)
        self._probe_due_s[source] = time.monotonic() + interval_s
        self._untriggered_probes.add(source)
        self._sources.add(source, max(interval_s, until_next_poll_s()))

    def _compute_probe_interval_s(self, cadence: Cadence) -> float:
        if cadence is Cadence.PER_PEER:
            children = get_child_controllers(self._replica.config, self._state)
            interval_s = len(children) / PROBED_PEERS_PER_S
            return min(max(PROBE_INTERVAL_S, interval_s), SLOW_PROBE_INTERVAL_S)
        return PROBE_INTERVAL_S

    def _iter_probe_steps(self, probes: list[Probe], now_ms: int) -> Iterator[Condition | None]:
        context = self._create_probe_context(now_ms)
        for probe in probes:
            if self._replica.is_leader or not probe.leader_only:
                yield from probe.run(context)
