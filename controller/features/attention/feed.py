"""Keeps the attention queue current. The checks are in `checks/` and `probes/`.

A commit adds the sources of conditions that it touched to a work queue. They are evaluated later, in short slices
between calls. If a policy affects many nodes, the columns of the read model tell which ones changed. At the start, the
columns also tell which nodes may need attention. These candidates are checked one by one, and until then the queue
reports that it is incomplete.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice

from controller.features.attention.candidates import attesting_nodes, candidate_nodes, expired_nodes
from controller.features.attention.catalogue import declared
from controller.features.attention.checks.drift import NODE_DRIFT, WAIVER_EXPIRING
from controller.features.attention.checks.trust import SUPPLY_CHAIN_VIOLATION
from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.probe import Probe, ProbeContext
from controller.features.attention.queue import AttentionQueue
from controller.features.attention.scores import weight_of
from controller.features.attention.sources import FactSources
from controller.fleet.attention.rules import Limits, Weights
from controller.fleet.attention.signals import Signals
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.replica.replica import Replica
from controller.scheduling.deadline_queue import DeadlineQueue
from controller.scheduling.steady_clock import wall_clock_ms
from controller.scheduling.work_queue import Scan, WorkQueue
from controller.sync.links import PeerView
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from federation.events.aspects import ATTENTION_MARK, ATTESTATION_POLICY, SUPPLY_POLICY
from federation.state.state import Applied
from souverix.v1 import artifact_pb2

#: Pause between two rounds of work on touched sources. An operator who watches the screen sees no delay.
PAUSE_S = 0.2

#: Seconds between two runs of the probes, and between two scans for expired attestations.
SWEEP_S = 2.0

#: The same for slow probes.
SLOW_SWEEP_S = 30.0

#: Sources that one call evaluates first, so that it sees the writes just before it. This takes about five milliseconds.
#: The rest is done in the background.
MAX_SETTLED = 32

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
        self._limits: Limits = replica.config.attention
        self.weights: Weights = replica.config.attention.weights()
        self.queue = AttentionQueue(self._describe, replica.config.attention.group_above)
        self._facts = FactSources(self._state, replica.histories.of, self._limits, self._domain)
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        #: Sources of conditions, and the names of `_periodic_sources`.
        self._sources: WorkQueue[str] = WorkQueue(type(self).__name__, errors)
        self._periodic_sources: dict[str, Callable[[int], CheckResult]] = {
            "probes": partial(self._run_probes, slow=False),
            "slow probes": partial(self._run_probes, slow=True),
            "columns": self._scan_columns,
        }
        #: When sources must be evaluated although nothing is written, in milliseconds since the epoch.
        self._requeued: DeadlineQueue[str] = DeadlineQueue()
        #: For each scan, the domains in which something changed that it looks for.
        self._changed_in: dict[Scan[str], set[str]] = {}
        #: Time up to which expired verifications have been searched; 0 before the columns hold all nodes.
        self._scanned_until_ms = 0
        self._changed = asyncio.Event()
        self._complete = False

    @property
    def complete(self) -> bool:
        """Returns whether everything known has been evaluated since the start."""
        return self._complete

    def is_enabled(self, kind: AttentionKind) -> bool:
        """Returns whether a kind creates items. A kind with weight 0 creates none."""
        return weight_of(self.weights, kind) > 0

    async def run(self) -> None:
        """Feeds the queue until cancelled. Starts when the log has been replayed."""
        await self._replica.replayed()
        with self._replica.changes.listen(self._on_commit, views=True):
            for name in self._periodic_sources:
                self._sources.add(name)
            self._sources.scan(self._facts.everything)
            self._sources.scan(self._facts.of_authority)
            while True:
                self._evaluate(self._sources.due())
                if self._scanned_until_ms and self._sources.is_idle:
                    self._complete = True
                next_ms = self._requeued.next_at()
                longest_s = (
                    None if next_ms is None else max(0.0, (next_ms - wall_clock_ms()) / 1000)
                )
                await self._sources.wait(PAUSE_S, longest_s)

    async def settle(self) -> None:
        """Evaluates what earlier commits touched, up to a limit that is acceptable within a call."""
        if self._sources.has_due:
            self._evaluate(islice(self._sources.due(math.inf), MAX_SETTLED))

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

    def _on_commit(self, applied: Applied) -> None:
        self._sources.add_all(self._facts.touched(applied))
        if applied.authority_changed:
            self._sources.scan(self._facts.of_authority)
        for domain, subject, aspect in applied.except_nodes():
            if subject.startswith("policies/"):
                self._scan_below(domain, self._drifting)
            elif aspect == ATTESTATION_POLICY:
                self._scan_below(domain, self._attesting)
            elif aspect == SUPPLY_POLICY or subject.startswith("artifacts/"):
                self._scan_below(domain, self._under_supply_policy)
            elif aspect == ATTENTION_MARK:
                self.queue.touch(subject.partition("/")[2])
                self._notify()

    def _scan_below(self, domain: str, scan: Scan[str]) -> None:
        """Schedules a scan of the nodes in a domain's subtree."""
        self._changed_in.setdefault(scan, set()).add(domain)
        self._sources.scan(scan)

    def _domains_for(self, scan: Scan[str]) -> list[str]:
        """Returns the domains that a scan must search, each once."""
        roots = self._changed_in.pop(scan, ())
        return list({d: None for root in roots for d in self._state.authority.subtree_of(root)})

    def _drifting(self) -> Iterator[str]:
        """Yields nodes that drift already. The read model's columns tell which begin or cease to drift."""
        for domain in self._domains_for(self._drifting):
            for kind in (NODE_DRIFT, WAIVER_EXPIRING):
                yield from self.queue.subjects_of(kind, domain)

    def _attesting(self) -> Iterator[str]:
        return attesting_nodes(self._replica.nodes.columns, self._domains_for(self._attesting))

    def _under_supply_policy(self) -> Iterator[str]:
        """Yields the nodes of domains with a supply policy; where it is off, the nodes that still have an item."""
        supply_policy = AdmissionPolicy(self._state, wall_clock_ms())
        for domain in self._domains_for(self._under_supply_policy):
            if supply_policy.mode(domain) > artifact_pb2.ENFORCEMENT_MODE_OFF:
                yield from self._state.subjects_of(domain, "nodes")
            else:
                yield from self.queue.subjects_of(SUPPLY_CHAIN_VIOLATION, domain)

    # Evaluating sources.

    def _evaluate(self, sources: Iterable[str]) -> None:
        now_ms, before = wall_clock_ms(), self.queue.revision
        while (late := self._requeued.take(now_ms)) is not None:
            self._sources.add(late)
        self._facts.begin(now_ms)
        for source in sources:
            with self._sources.attempt(source):
                if source in self._periodic_sources:
                    self._put(source, self._periodic_sources[source](now_ms))
                else:
                    self._put(*self._facts.evaluate(source))
                self._sources.done(source)
        self.queue.refresh()
        if self.queue.revision != before:
            self._notify()

    def _put(self, source: str, result: CheckResult) -> None:
        if result.requeue_at_ms is None:
            self._requeued.drop(source)
        else:
            self._requeued.put(source, result.requeue_at_ms)
        self.queue.put(source, [c for c in result.conditions if self.is_enabled(c.kind)])

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _describe(self, subject: str) -> Sequence[Condition]:
        conditions: list[Condition] = []
        with self._sources.attempt(subject):
            conditions += self._facts.evaluate(subject)[1].conditions
        return conditions

    # Sources other than facts.

    def _scan_columns(self, now_ms: int) -> CheckResult:
        """Scans for candidates once all nodes have been read into the columns, and from then on for expiries."""
        nodes = self._replica.nodes
        if self._scanned_until_ms:
            self._sources.add_all(expired_nodes(nodes.columns, self._scanned_until_ms, now_ms))
        elif (pending := nodes.pending()) is not None:
            self._sources.scan(
                lambda: chain(pending, candidate_nodes(nodes.columns, self._limits, now_ms))
            )
            for domain in self._state.authority.records:
                self._scan_below(domain, self._under_supply_policy)
        else:
            self._sources.add("columns", PAUSE_S)
            return CheckResult()
        self._scanned_until_ms = now_ms
        self._sources.add("columns", SWEEP_S)
        return CheckResult()

    def _run_probes(self, now_ms: int, *, slow: bool) -> CheckResult:
        self._sources.add("slow probes" if slow else "probes", SLOW_SWEEP_S if slow else SWEEP_S)
        context = ProbeContext(self._replica, self._peers, self._signals, self._limits, now_ms)
        probes = (
            probe
            for probe in _PROBES
            if probe.slow == slow and (self._replica.is_master or not probe.master_only)
        )
        return CheckResult(tuple(condition for probe in probes for condition in probe.run(context)))
