"""Carries out rollouts in the domains of which this controller is master-of-record.

Each domain updates its own nodes. It needs no other controller for this, as long as it has slots in the budget.
`engine.py` decides what a domain does next, `following.py` when a node is updated.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from functools import partial

import numpy as np

from controller.features.rollouts.engine import Engine, Step
from controller.features.rollouts.following import follow
from controller.features.rollouts.run import Run
from controller.fleet.audit.changes import changes_between
from controller.fleet.audit.entries import add_changes
from controller.fleet.connectivity.timing import LATE_INTERVALS
from controller.fleet.facts import Facts
from controller.fleet.rollout.attempts import UNAVAILABLE
from controller.fleet.twin.node import find_node
from controller.readmodel.snapshot import Snapshot
from controller.replica.node_rules import freshness_of
from controller.replica.reconciler import Outcome, PendingWrite, Reconciler
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import (
    ACTUAL_STATE,
    DELIVERY,
    EXISTENCE,
    LINK_STATE,
    NODE_ATTEMPTS,
    PLACEMENT,
    ROLLOUT_RUN,
)
from federation.events.identifiers import Key, Origin
from federation.state.state import Applied
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import audit_pb2, rollout_pb2

#: Seconds between two checks of a rollout: nodes come and go without any other event.
POLL_INTERVAL_S = 2.0

#: Rows that are brought up to date at once. Calls are not answered meanwhile.
ROWS_AT_ONCE = 8


class RolloutReconciler(Reconciler[Run | str]):
    """The keys are runs, and nodes ("nodes/{id}") with attempts."""

    pause_s = 0.5
    needs_recovery = True

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._engine = Engine(self.state, self.me)
        #: Nodes whose rows may not show the slots that they take. None: it is not known which these are.
        self._changed: set[str] | None = None

    def begin(self) -> None:
        """Adds all rollouts that affect the domains of this controller."""
        self._engine, self._changed = Engine(self.state, self.me), None
        self.queue.scan(self._engine.runs)

    def note(self, applied: Applied) -> None:
        """See `Reconciler.note`."""
        if self._engine.note(applied):
            self.queue.scan(self._engine.runs)
        if applied.authority_changed:
            self._changed = None
        for key in applied.of(ROLLOUT_RUN):
            for run in self._engine.runs_of(key):
                self.queue.add(run)
        changed = [
            k
            for k in applied.of(NODE_ATTEMPTS, EXISTENCE, PLACEMENT)
            if k.subject.startswith("nodes/")
        ]
        for domain in {key.domain for key in changed}:
            for run in self._engine.runs_in(domain):
                self.queue.add(run)
        for domain, subject, aspect in changed:
            if (
                aspect != EXISTENCE
                and self.decides(domain)
                and self.state.siblings(Key(domain, subject, NODE_ATTEMPTS))
            ):
                self.queue.add(subject)
                if self._changed is not None:
                    self._changed.add(subject)
        for domain, subject, _ in applied.of(ACTUAL_STATE, LINK_STATE, DELIVERY):
            if self.decides(domain) and self._has_attempts(node := subject.rpartition("/")[2]):
                self.queue.add(f"nodes/{node}")

    async def reconcile(self, key: Run | str) -> Outcome:
        """See `Reconciler.reconcile`."""
        if isinstance(key, str):
            return self._reconcile_node(key)
        if not await self._read_changed():
            return self.pause_s
        snapshot = Snapshot(self.replica.nodes.columns, wall_clock_ms(), {})
        children = self.state.authority.children_of(key.domain)
        unreachable = freshness_of(self.replica).lost(children) if children else ()
        step = self._engine.decide(
            key, Origin(self.me, self.replica.incarnation), snapshot, unreachable
        )
        if isinstance(step, Step):
            return partial(self._write, step=step)
        return None if step is None else POLL_INTERVAL_S

    async def _read_changed(self) -> bool:
        """Brings the rows up to date on which the budget depends. Returns False while some were never read."""
        nodes = self.replica.nodes
        if self._changed is None:
            if (outdated := nodes.outdated()) is None:
                return False
            self._changed = set(outdated)
            self.queue.scan(self._open_nodes)
        while self._changed:
            count = min(len(self._changed), ROWS_AT_ONCE)
            nodes.update_now([self._changed.pop() for _ in range(count)])
            if self._changed:
                await asyncio.sleep(0)
        return self._changed is not None

    def _open_nodes(self) -> Iterator[str]:
        """Yields the nodes with an attempt that time alone can end."""
        columns = self.replica.nodes.columns
        records = map(facts_pb2.NodeAttempts.FromString, columns.values["attempts"].values)
        is_open = np.array([_is_open(record) for record in records])[columns.column("attempts")]
        domains = set(filter(self.decides, self.state.authority.records))
        return columns.subjects(np.flatnonzero(is_open & columns.in_domains(domains)))

    def _has_attempts(self, node: str) -> bool:
        """Tells whether a node may have attempts. Most reports are of nodes without any, so this reads only a row."""
        columns = self.replica.nodes.columns
        row = columns.ids.row_of(node)
        is_in_row = row is not None and bool(columns.column("attempts")[row])
        return is_in_row or f"nodes/{node}" in (self._changed or ())

    def _write(self, proposal: Proposal, step: Step) -> PendingWrite | None:
        """Drafts a step, and records that its rollout has entered another state, or that its next wave begins."""
        run = step.run
        before = run.key_in(run.domain).read(proposal) or facts_pb2.RolloutRun()
        rest = self._engine.write(proposal, step)
        current = run.key_in(run.domain).read(proposal) or before
        if (current.state, current.released_waves) != (before.state, before.released_waves):
            record = audit_pb2.AuditRecord(
                action="rollout.progressed",
                resource=run.name,
                reason=rollout_pb2.RolloutState.Name(current.state),
                message=current.reason,
                way=audit_pb2.AUDIT_WAY_ROLLOUT,
                details={"released_waves": str(current.released_waves)},
            )
            # Below the owner, the run is not a fact of the rollout itself.
            add_changes(record, changes_between("rollout_run", before, current))
            self.audit(proposal, run.domain, record)
        return None if rest is None else partial(self._write, step=rest)

    def _reconcile_node(self, subject: str) -> Outcome:
        if (followed := self._followed(self.state, subject)) is None:
            return None
        _, record, is_changed = followed
        if is_changed:
            return partial(self._write_attempts, subject=subject)
        return POLL_INTERVAL_S if _is_open(record) else None

    def _write_attempts(self, proposal: Proposal, subject: str) -> None:
        if (followed := self._followed(proposal, subject)) is not None and followed[2]:
            proposal.write(
                followed[0], subject, NODE_ATTEMPTS, followed[1], principal=self.principal
            )

    def _followed(
        self, facts: Facts, subject: str
    ) -> tuple[str, facts_pb2.NodeAttempts, bool] | None:
        """Returns a node's domain and the result of `follow`; None if this controller does not decide there."""
        node_at = find_node(facts, subject)
        if node_at is None or not self.decides(domain := node_at.home.domain):
            return None
        was_just_heard = partial(self._was_just_heard, subject)
        return domain, *follow(facts, domain, subject, wall_clock_ms(), was_just_heard)

    def _was_just_heard(self, subject: str) -> bool:
        """Tells whether a node has given a sign of life now. In a large zone, a dead one stays LIVE for a while."""
        now_s = time.monotonic()
        measured = self.replica.connectivity.measured(subject.partition("/")[2], now_s)
        if measured is None or measured.last_seen_s is None:
            return True
        interval_s = self.replica.config.agents.heartbeat_interval_s
        return now_s - measured.last_seen_s <= (1 + LATE_INTERVALS) * interval_s


def _is_open(record: facts_pb2.NodeAttempts) -> bool:
    return any(
        int(each.state) in UNAVAILABLE and not each.has_succeeded for each in record.attempts
    )
