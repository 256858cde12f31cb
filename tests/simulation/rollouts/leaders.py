"""What a leader does about rollouts and for the nodes that call it. All decisions are the product's; this only says
when they are due, as the reconcilers and the node link do.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from controller.features.rollouts.engine import Engine, Step
from controller.features.rollouts.following import follow
from controller.features.rollouts.run import Run
from controller.fleet.command.delivery import Target
from controller.fleet.command.desired_state import DesiredStates
from controller.fleet.command.messages import delivery_key
from controller.fleet.rollout.attempts import UNAVAILABLE
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import find_node
from controller.readmodel.columns import NodeColumns
from controller.readmodel.drift_cache import Comparison
from controller.readmodel.node_summary import summarise
from controller.readmodel.snapshot import Snapshot
from federation.events.aspects import (
    ACTUAL_STATE,
    COMMAND,
    DELIVERY,
    LINK_STATE,
    NODE_ATTEMPTS,
    PLACEMENT,
    POLICY,
    ROLLOUT_RUN,
)
from federation.events.identifiers import Key
from federation.state.applied import Applied
from federation.writes.placement import carry_late_writes, finish_moves, half_moves, late_writes
from federation.writes.proposal import Proposal
from souverix.v1 import command_pb2, connectivity_pb2

if TYPE_CHECKING:
    from tests.simulation.replica import Replica
    from tests.simulation.rollouts.nodes import Node
    from tests.simulation.rollouts.play import Rollouts

#: How long changes are gathered before a leader looks at them.
GATHER_MS = (10, 90)

#: When an open attempt is looked at again, each counted from the look before. Together they outlast all its limits.
LOOKS_MS = (250, 500, 2_000, 4_000, 8_000)


class Leader:
    """One leadership of one replica."""

    def __init__(self, rollouts: Rollouts, replica: Replica) -> None:
        self._rollouts, self._replica, self._fleet = rollouts, replica, rollouts.fleet
        self._state, self._me = replica.state, replica.controller.name
        self._principal = f"controller:{self._me}"
        self._engine, self._columns = Engine(self._state, self._me), NodeColumns()
        #: What is to be looked at. Dictionaries keep their order in every process.
        self._runs: dict[Run, None] = {}
        self._nodes: dict[str, None] = {}
        #: Nodes whose rows are outdated, and what rollouts read of each row.
        self._stale = dict.fromkeys(rollouts.nodes)
        self._rows: dict[str, tuple[Any, ...]] = {}
        #: For each node: the number of its timer, and the next of `LOOKS_MS`.
        self._looks: dict[str, tuple[int, int]] = {}
        self._cut_off: set[str] = set()
        self._writing, self._is_due = 0, False
        self._runs.update(dict.fromkeys(self._engine.runs()))
        self.poll()

    def note(self, applied: Applied) -> None:
        """Takes note of a commit."""
        if applied.authority_changed:
            self._stale.update(dict.fromkeys(self._rollouts.nodes))
        if is_declared := self._engine.note(applied):
            self._runs.update(dict.fromkeys(self._engine.runs()))
        if is_declared or applied.of(POLICY):
            self._nodes.update(dict.fromkeys(self._rollouts.nodes))
        records = self._state.authority.records
        for key in applied.of(ROLLOUT_RUN):
            for run in self._engine.runs_of(key):
                # A domain reads its own record, and those of its neighbours and of the owner.
                parents = {e: records[e].parent for e in (key.domain, run.domain) if e in records}
                is_read = key.domain in (run.domain, run.owner, parents.get(run.domain))
                if is_read or parents.get(key.domain) == run.domain:
                    self._runs[run] = None
        subjects = [
            *applied.nodes(),
            *(f"nodes/{key.subject.rpartition('/')[2]}" for key in applied.of(DELIVERY)),
            *(self._rollouts.nodes if applied.of(COMMAND) else ()),
        ]
        for subject in filter(self._rollouts.nodes.__contains__, subjects):
            self._stale[subject] = self._nodes[subject] = None
            self._looks[subject] = self._looks.get(subject, (0, 0))[0] + 1, 0
        self._wake()

    def poll(self) -> None:
        """Looks at all nodes and links."""
        self._nodes.update(dict.fromkeys(self._rollouts.nodes))
        self.look_at_links()
        self._wake()

    def look_at_links(self) -> None:
        """Finds out which domains are cut off."""
        fleet, me = self._fleet, self._replica.controller
        cut_off = {
            domain
            for domain, record in self._state.authority.records.items()
            if (master := fleet.by_name.get(record.master_of_record)) is not None
            and not all(map(fleet.is_linked, fleet.network.path(me.number, master.number)))
        }
        if cut_off != self._cut_off:
            self._cut_off = cut_off
            self._runs.update(dict.fromkeys(self._engine.runs()))
            self._wake()

    def hear(self, node: Node) -> None:
        """A node has something to tell, or has gone."""
        self._nodes[node.subject] = None
        self._wake()

    def snapshot(self) -> Snapshot:
        """Returns the rows of all nodes. Rollouts here read no drift, and leaving it out saves much time."""
        state, now_ms = self._state, self._replica.controller.wall_ms()
        stale, self._stale = self._stale, {}
        for subject in stale:
            summary, node_at = None, find_node(state, subject)
            if node_at is not None:
                analyzer = DriftAnalyzer(state, now_ms)
                summary = summarise(state, analyzer, node_at, lambda _: (Comparison(), sys.maxsize))
            row = summary and (
                summary.domain, summary.mode, summary.tags, summary.attempts, summary.awaits_attempts
            )  # fmt: skip
            before = self._rows.get(subject, ())
            if (row or ()) != before:
                self._rows[subject] = row or ()
                self._columns.put(subject.partition("/")[2], summary)
                for domain in (*before[:1], *(row or ())[:1]):
                    self._runs.update(dict.fromkeys(self._engine.runs_in(domain)))
        return Snapshot(self._columns, now_ms, {})

    def _wake(self) -> None:
        if (self._runs or self._nodes) and not (self._is_due or self._writing):
            self._is_due = True
            self._replica.later(self._fleet.world.between(*GATHER_MS), self._work)

    def _work(self) -> None:
        self._is_due = False
        if self._rollouts.leaders.get(self._replica) is not self or not self._replica.is_leader:
            return
        nodes, self._nodes = self._nodes, {}
        touched = False
        for subject in nodes:
            self._serve(self._rollouts.nodes[subject])
            touched |= self._follow(subject)
            is_moved = len(self._state.domains_of_subject.get(subject, ())) > 1
            if is_moved and half_moves(self._state, self._me, subject):
                self._submit(partial(finish_moves, subject=subject))
            elif is_moved and late_writes(self._state, self._me, subject):
                self._submit(partial(carry_late_writes, subject=subject))
        if not (touched or self._runs):
            return
        snapshot, origin = self.snapshot(), self._replica.controller.origin(self._state)
        runs, self._runs = self._runs, {}
        for run in runs:
            cut_off = self._cut_off.intersection(self._state.authority.children_of(run.domain))
            if isinstance(step := self._engine.decide(run, origin, snapshot, cut_off), Step):
                self._submit(partial(self._write, step=step))

    def _submit(self, write: Callable[[Proposal], Any]) -> None:
        self._writing += 1
        self._replica.submit(write, self._written)

    def _written(self, rest: Any, error: Exception | None) -> None:
        self._writing -= 1
        if isinstance(rest, Step):
            self._submit(partial(self._write, step=rest))
        self._wake()

    def _write(self, proposal: Proposal, step: Step) -> Step | None:
        subjects = [f"nodes/{node}" for node, _, _ in step.nodes]
        before = {each: NODE_ATTEMPTS.read(proposal, step.run.domain, each) for each in subjects}
        rest = self._engine.write(proposal, step)
        self._rollouts.checks.step_written(proposal, step, before)
        return rest

    # Attempts.

    def _follow(self, subject: str) -> bool:
        """Moves the attempts of a node on. Returns whether the node lives or has lived in a domain decided here."""
        if (followed := self._followed(self._state, subject)) is None:
            row = self._rows.get(subject)
            return bool(row and self._state.authority.is_decided_by(self._me, row[0]))
        _, record, is_changed = followed
        timer, look = self._looks.get(subject, (0, 0))
        is_open = any(e.state in UNAVAILABLE and not e.has_succeeded for e in record.attempts)
        if is_changed:
            self._submit(partial(self._write_attempts, subject=subject))
        elif is_open and look < len(LOOKS_MS):
            self._looks[subject] = timer + 1, look
            self._replica.later(LOOKS_MS[look], self._look_again, subject, timer + 1)
        return True

    def _look_again(self, subject: str, timer: int) -> None:
        current, look = self._looks[subject]
        if timer == current:
            self._looks[subject] = timer, look + 1
            self.hear(self._rollouts.nodes[subject])

    def _write_attempts(self, proposal: Proposal, subject: str) -> None:
        if (followed := self._followed(proposal, subject)) is not None and followed[2]:
            domain, record, _ = followed
            proposal.write(domain, subject, NODE_ATTEMPTS, record, principal=self._principal)
            self._rollouts.checks.trace(self._me, subject, record)

    def _followed(self, facts: Any, subject: str) -> Any:
        node_at, controller = find_node(facts, subject), self._replica.controller
        if node_at is None or not self._state.authority.is_decided_by(
            self._me, node_at.home.domain
        ):
            return None
        domain, node = node_at.home.domain, self._rollouts.nodes[subject]
        is_heard = node.is_present or node.domain != controller.domain
        return domain, *follow(facts, domain, subject, controller.wall_ms(), lambda: is_heard)

    # The link to the nodes of the own domain.

    def _serve(self, node: Node) -> None:
        state, domain = self._state, self._replica.controller.domain
        placement = PLACEMENT.read(state, domain, node.subject)
        if placement is None or not self._replica.is_up_to_date:
            return
        is_here = placement.domain == domain
        is_linked = is_here and node.is_present and node.domain == domain
        if not is_here and node.is_present and node.domain == domain:
            self._rollouts.redirect(node, placement.domain)
        self._deliver(node, is_here=is_here, is_linked=is_linked)
        if not is_here:
            return
        link = LINK_STATE.read(state, domain, node.subject)
        mode = connectivity_pb2.CONNECTIVITY_MODE_LIVE
        if not is_linked:
            mode = connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED
        if link is None or link.mode != mode:
            link = connectivity_pb2.LinkState(mode=mode)
            link.since.FromMilliseconds(self._replica.controller.wall_ms())
            self._record(Key(domain, node.subject, LINK_STATE), link)
        if not is_linked:
            return
        if ACTUAL_STATE.read(state, domain, node.subject) != node.report:
            self._record(Key(domain, node.subject, ACTUAL_STATE), node.report)
        now_ms = self._replica.controller.wall_ms()
        apply = DesiredStates(state).maintained_state(domain, node.name, now_ms).apply
        self._rollouts.checks.state_sent(state, node, apply)
        node.offer(apply)

    def _deliver(self, node: Node, *, is_here: bool, is_linked: bool) -> None:
        """Sends a node its commands, and records their results."""
        state, controller = self._state, self._replica.controller
        for subject in state.subjects_of(controller.domain, "commands"):
            command = COMMAND.read(state, controller.domain, subject)
            if command is None or node.name not in command.nodes:
                continue
            key = delivery_key(Target(controller.domain, command.command_id, node.name))
            if state.siblings(key):
                continue
            result = command_pb2.DELIVERY_STATE_EXPIRED
            if is_linked:
                node.carry_out(command.command_id, self._rollouts.checks.issued[command.command_id])
                result = command_pb2.DELIVERY_STATE_FAILED
                if node.commands[command.command_id][1]:
                    result = command_pb2.DELIVERY_STATE_SUCCEEDED
            elif is_here and controller.wall_ms() < command.expire_time.ToMilliseconds():
                continue
            delivery = command_pb2.Delivery(
                command_id=command.command_id, node=node.name, state=result
            )
            self._record(key, delivery)

    def _record(self, key: Key, body: Any) -> None:
        self._submit(lambda proposal: proposal.write(*key, body, principal=self._principal))
