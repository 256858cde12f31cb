"""Keeps the attention queue current. Conditions are evaluated in `controller/fleet/attention`.

A commit adds the sources of conditions that it touched to a work queue. They are evaluated later, in short slices
between calls. If a policy affects many nodes, the columns of the read model tell which ones changed. At the start, the
columns also tell which nodes may need attention. These candidates are checked one by one, and until then the queue
reports that it is incomplete.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice

from controller.eventlog.disk import space_at
from controller.features.attention.candidates import attesting, run_out, suspects
from controller.features.attention.queue import AttentionQueue
from controller.features.attention.sources import FactSources
from controller.fleet.attention.conditions import CheckResult, Condition, Kind
from controller.fleet.attention.controllers import (
    BacklogSignal,
    LimitSignal,
    PeerSignals,
    RoomSignal,
    check_backlog,
    check_disk_space,
    check_limits,
    check_peer,
    check_root,
    check_streams,
)
from controller.fleet.attention.names import check_children
from controller.fleet.attention.rules import Limits, Weights
from controller.fleet.facts import home_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.replica.children import refused_children
from controller.replica.replica import Replica
from controller.rpc.host import ConditionCheck
from controller.scheduling.deadline_queue import DeadlineQueue
from controller.scheduling.steady_clock import wall_clock_ms
from controller.scheduling.work_queue import Scan, WorkQueue
from controller.sync.links import PeerView
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from federation.events.aspects import ATTENTION_MARK, ATTESTATION_POLICY, SUPPLY_POLICY
from federation.state.state import Applied
from federation.sync.phases import Phase
from souverix.v1 import artifact_pb2

#: Pause between two rounds of work on touched sources. An operator who watches the screen sees no delay.
PAUSE_S = 0.2

#: Seconds between two checks of links, streams and attestations.
SWEEP_S = 2.0

#: Sources that one call evaluates first, so that it sees the writes just before it. This takes about five milliseconds.
#: The rest is done in the background.
MAX_SETTLED = 32


class AttentionFeed:
    """Feeds the attention queue of one replica while `run` runs. `peers` returns the links to controllers.

    `checks` are those of other features.
    """

    def __init__(
        self,
        replica: Replica,
        peers: Callable[[], Sequence[PeerView]],
        checks: Sequence[ConditionCheck] = (),
    ) -> None:
        self._replica = replica
        self._state = replica.state
        self._domain = replica.config.controller.domain
        self._peers = peers
        self._checks = checks
        self._limits: Limits = replica.config.attention
        self.weights: Weights = replica.config.attention.weights()
        self.queue = AttentionQueue(self._describe, replica.config.attention.group_above)
        self._facts = FactSources(self._state, replica.histories.of, self._limits, self._domain)
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        #: Sources of conditions, and the names of `_others`.
        self._sources: WorkQueue[str] = WorkQueue(type(self).__name__, errors)
        self._others: dict[str, Callable[[int], CheckResult]] = {
            "links": self._check_links,
            "columns": self._begin_with_columns,
        }
        #: When sources must be evaluated although nothing is written, in milliseconds since the epoch.
        self._again: DeadlineQueue[str] = DeadlineQueue()
        #: For each scan, the domains in which something changed that it looks for.
        self._changed_in: dict[Scan[str], set[str]] = {}
        #: Time up to which expired verifications have been searched; 0 before the columns hold all nodes.
        self._ran_out_ms = 0
        self._changed = asyncio.Event()
        self._complete = False

    @property
    def complete(self) -> bool:
        """Returns whether everything known has been evaluated since the start."""
        return self._complete

    def kind_matters(self, kind: Kind) -> bool:
        """Returns whether a kind creates items. A kind with weight 0 creates none."""
        return self.weights.kinds[kind] > 0

    async def run(self) -> None:
        """Feeds the queue until cancelled. Starts when the log has been replayed."""
        await self._replica.replayed()
        for number, check in enumerate(self._checks):
            self._others[f"check {number}"] = partial(self._run_check, f"check {number}", check)
        with self._replica.changes.listen(self._take_note, views=True):
            for name in self._others:
                self._sources.add(name)
            self._sources.scan(self._facts.everything)
            self._sources.scan(self._facts.of_authority)
            while True:
                self._evaluate(self._sources.due())
                if self._ran_out_ms and self._sources.is_idle:
                    self._complete = True
                next_ms = self._again.next_at()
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
            yield catalogue.ATTENTION_ITEMS, count, kind.word, severity.name.lower()

    # Finding sources.

    def _take_note(self, applied: Applied) -> None:
        self._sources.add_all(self._facts.touched(applied))
        if applied.authority_changed:
            self._sources.scan(self._facts.of_authority)
        for domain, subject, aspect in applied.except_nodes():
            if subject.startswith("policies/"):
                self._scan_below(domain, self._drifting)
            elif aspect == ATTESTATION_POLICY:
                self._scan_below(domain, self._attesting)
            elif aspect == SUPPLY_POLICY or subject.startswith("artifacts/"):
                self._scan_below(domain, self._gated)
            elif aspect == ATTENTION_MARK:
                self.queue.touch(subject.partition("/")[2])
                self._notify()

    def _scan_below(self, domain: str, scan: Scan[str]) -> None:
        """Has the nodes of a domain, and of all domains below it, searched by a scan."""
        self._changed_in.setdefault(scan, set()).add(domain)
        self._sources.scan(scan)

    def _domains_for(self, scan: Scan[str]) -> list[str]:
        """Returns the domains that a scan must search, each once."""
        tops = self._changed_in.pop(scan, ())
        return list({d: None for top in tops for d in self._state.authority.subtree_of(top)})

    def _drifting(self) -> Iterator[str]:
        """Yields nodes that drift already. The read model's columns tell which begin or cease to drift."""
        for domain in self._domains_for(self._drifting):
            for kind in (Kind.NODE_DRIFT, Kind.WAIVER_EXPIRING):
                yield from self.queue.subjects_of(kind, domain)

    def _attesting(self) -> Iterator[str]:
        return attesting(self._replica.nodes.columns, self._domains_for(self._attesting))

    def _gated(self) -> Iterator[str]:
        """Yields the nodes of domains with an admission policy; where it is off, the nodes that still have an item."""
        gate = AdmissionPolicy(self._state, wall_clock_ms())
        for domain in self._domains_for(self._gated):
            if gate.mode(domain) > artifact_pb2.ENFORCEMENT_MODE_OFF:
                yield from self._state.subjects_of(domain, "nodes")
            else:
                yield from self.queue.subjects_of(Kind.SUPPLY_CHAIN_VIOLATION, domain)

    # Evaluating sources.

    def _evaluate(self, sources: Iterable[str]) -> None:
        now_ms, before = wall_clock_ms(), self.queue.revision
        while (late := self._again.take(now_ms)) is not None:
            self._sources.add(late)
        self._facts.begin(now_ms)
        for source in sources:
            with self._sources.attempt(source):
                if source in self._others:
                    self._put(source, self._others[source](now_ms))
                else:
                    self._put(*self._facts.evaluate(source))
                self._sources.done(source)
        self.queue.refresh()
        if self.queue.revision != before:
            self._notify()

    def _put(self, source: str, result: CheckResult) -> None:
        if result.look_again_ms is None:
            self._again.drop(source)
        else:
            self._again.put(source, result.look_again_ms)
        self.queue.put(source, [c for c in result.conditions if self.kind_matters(c.kind)])

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _describe(self, subject: str) -> Sequence[Condition]:
        found: list[Condition] = []
        with self._sources.attempt(subject):
            found += self._facts.evaluate(subject)[1].conditions
        return found

    # Sources other than facts.

    def _begin_with_columns(self, now_ms: int) -> CheckResult:
        """Scans for candidates, once all nodes have been read into the columns."""
        nodes = self._replica.nodes
        pending = nodes.pending()
        if pending is None:
            self._sources.add("columns", PAUSE_S)
            return CheckResult()
        self._ran_out_ms = now_ms
        self._sources.scan(lambda: chain(pending, suspects(nodes.columns, self._limits, now_ms)))
        for domain in self._state.authority.records:
            self._scan_below(domain, self._gated)
        return CheckResult()

    def _run_check(self, source: str, check: ConditionCheck, now_ms: int) -> CheckResult:
        self._sources.add(source, check.interval_s)
        return CheckResult(tuple(check.check(now_ms)))

    def _check_links(self, now_ms: int) -> CheckResult:
        """Evaluates links, streams and attestations. A standby has no links, so it reports none."""
        self._sources.add("links", SWEEP_S)
        if self._ran_out_ms:
            for node in run_out(self._replica.nodes.columns, self._ran_out_ms, now_ms):
                self._sources.add(node)
            self._ran_out_ms = now_ms
        state, domain, limits = self._state, self._domain, self._limits
        found: list[Condition] = []
        if self._replica.is_master:
            for peer in self._peer_signals():
                found += check_peer(peer, domain, limits, now_ms)
            for limited in self._limit_signals():
                found += check_limits(limited, domain, now_ms)
            found += (check_backlog(each, limits) for each in self._backlogs(now_ms))
        found += check_streams(state, domain, limits, now_ms)
        found += check_root(state, state.controller, domain, now_ms)
        found += check_children(refused_children(self._replica.config, state), domain, now_ms)
        found += self._room(now_ms)
        return CheckResult(tuple(found))

    def _peer_signals(self) -> Iterator[PeerSignals]:
        for view in self._peers():
            if view.phase is Phase.SYNCING:
                debt = view.debt
                behind = (debt.behind_ms, debt.events) if debt is not None else (0, 0)
                yield PeerSignals(view.controller, *behind, view.skew_ms)

    def _limit_signals(self) -> Iterator[LimitSignal]:
        for view in self._peers():
            if view.uses:
                share = max(use.used / use.limit for use in view.uses)
                yield LimitSignal(view.domain, share, tuple(wait.reason for wait in view.waits))

    def _room(self, now_ms: int) -> Iterator[Condition]:
        identity, storage = self._replica.config.controller, self._replica.log_storage
        log_refusal = storage.store.refusal if storage is not None else ""
        with contextlib.suppress(OSError):
            disk = space_at(identity.data_dir)
            log_share = storage.used_share if storage is not None else 0.0
            signal = RoomSignal(
                disk.free_bytes, disk.total_bytes, disk.refusal(), log_refusal, log_share
            )
            yield from check_disk_space(identity.id, identity.domain, signal, now_ms)

    def _backlogs(self, now_ms: int) -> Iterator[BacklogSignal]:
        now_s = time.monotonic()
        for node, reports, in_sync_s in self._replica.connectivity.backlogs(
            self._limits.node_backlog
        ):
            home = home_of(self._state, f"nodes/{node}")
            if home is not None:
                age_ms = int((now_s - in_sync_s) * 1000) if in_sync_s is not None else 0
                in_sync_ms = (now_ms - age_ms) // 1000 * 1000
                yield BacklogSignal(node, home.domain, reports, in_sync_ms)
