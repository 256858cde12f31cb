"""Decides and drafts what a domain does next about its rollouts. It does no I/O, so the simulation runs it too.

`run.py` decides about the domain's record and its slots, `nodes.py` which nodes are next.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from controller.features.rollouts.nodes import MAX_BEGUN, RolloutNodes
from controller.features.rollouts.run import Run, added_up, holder_of, next_run, rollout_in
from controller.fleet.command.issuing import MAX_TTL_S, command_id_of
from controller.fleet.command.messages import subject_of_command
from controller.fleet.connectivity.schedule import visit_within_ms
from controller.fleet.facts import Facts, exists, set_time, timestamp
from controller.fleet.lifecycle.transitions import takes_desired_state
from controller.fleet.rollout.attempts import limits_of
from controller.fleet.rollout.demands import Declaration, declaration_of, levels_for
from controller.fleet.rollout.laying import Laying
from controller.fleet.rollout.overlap import later_than, rollouts_reaching
from controller.fleet.twin.node import find_node
from controller.readmodel.snapshot import Snapshot
from federation.events.aspects import (
    COMMAND,
    DOMAIN_SPEC,
    EXISTENCE,
    LIFECYCLE,
    LINK_STATE,
    NODE_ATTEMPTS,
    ROLLOUT,
    ROLLOUT_ORDER,
)
from federation.events.identifiers import Key, Origin
from federation.state.applied import Applied
from federation.state.state import State
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import command_pb2

#: Updates that begin in one commit. Each takes a quarter of a millisecond, and calls are not answered meanwhile.
UPDATES_PER_COMMIT: Final = 4


class Step(NamedTuple):
    """What a domain writes next about one rollout."""

    run: Run
    rollout: Declaration
    record: facts_pb2.RolloutRun
    #: The nodes to begin, in order: id, wave, and whether it needs a slot.
    nodes: Sequence[tuple[str, int, bool]]
    #: The slots for them. A node that is left out takes none.
    slots: int


class Engine:
    """Decides for one leader. Its snapshots must be of the same columns, and show all committed attempts."""

    def __init__(self, state: State, controller: str) -> None:
        self._state, self._controller = state, controller
        self._nodes: dict[Run, RolloutNodes] = {}
        self._reaching: dict[str, list[Declaration]] = {}
        self._later: dict[Run, list[Declaration]] = {}

    def runs(self) -> list[Run]:
        """Returns all rollouts that affect a domain of this controller. Later commits do not change the list."""
        tree = self._state.authority
        return [
            Run(domain, owner, subject)
            for domain in filter(self._decides, tree.records)
            for owner in tree.path_of(domain) or ()
            for subject in self._state.subjects_of(owner, "rollouts")
        ]

    def runs_in(self, domain: str) -> list[Run]:
        """Returns the rollouts for which a domain has decided."""
        return [run for run in self._nodes if run.domain == domain]

    def runs_of(self, key: Key) -> list[Run]:
        """Returns the runs that read a domain's record."""
        return [run for run in self._nodes if run.key_in(key.domain) == key]

    def note(self, applied: Applied) -> bool:
        """Takes note of a commit. Returns whether it may have changed what is declared of rollouts."""
        deleted = any(key.subject.startswith("rollouts/") for key in applied.of(EXISTENCE))
        if applied.authority_changed or deleted or applied.of(ROLLOUT, ROLLOUT_ORDER, DOMAIN_SPEC):
            self._reaching.clear()
            self._later.clear()
            return True
        return False

    def decide(
        self, run: Run, origin: Origin, snapshot: Snapshot, unreachable: Collection[str] = ()
    ) -> Step | float | None:
        """Returns what to write; 0.0 if that is nothing now; None if the rollout is none of this controller's.

        `unreachable` names the domains directly below that are cut off.
        """
        state = self._state
        rollout = rollout_in(state, run, unreachable) if self._decides(run.domain) else None
        if rollout is None:
            self._nodes.pop(run, None)
            return None
        declaration, nodes = rollout.declaration, self._nodes_of(run, rollout.declaration)
        own = nodes.count(snapshot, run.domain, levels_for(state, declaration, run.domain))
        if rollout.unheard:
            # Their nodes are counted by what is known here, so that none is missing.
            domains = [
                each for child in rollout.unheard for each in state.authority.subtree_of(child)
            ]
            unheard = nodes.counts(nodes.select(snapshot, domains, None))
        before = run.key_in(run.domain).read(state) or facts_pb2.RolloutRun()
        holder = holder_of(before, state, run.domain, origin)
        counts = added_up([own.waves, unheard]) if rollout.unheard else own.waves
        own = own._replace(waves=counts)
        record, slots, released, is_covered = next_run(before, holder, rollout, own)
        # A broken node does not wait for its wave: its slot may be the one that the first wave needs.
        starting = [
            (node, wave, False)
            for node, wave, is_broken in own.takeovers
            if (wave < released and is_covered) or (released and is_broken)
        ]
        starting += [
            (node, wave, True) for node, wave in own.startable if slots and wave < released
        ]
        if record == before and not starting:
            return 0.0
        return Step(run, declaration, record, starting[:MAX_BEGUN], slots)

    def write(self, proposal: Proposal, step: Step) -> Step | None:
        """Drafts the record of a step, and begins some of its nodes. Returns the rest, for the next commit."""
        run, record, principal = step.run, step.record, f"controller:{self._controller}"
        # A draft can wait, as for a full disk. After a transfer, it would replace the record of the new master.
        if not (self._decides(run.domain) and exists(proposal, run.owner, run.subject)):
            return None
        if declaration_of(proposal, run.owner, run.subject) != step.rollout:
            return None
        if record.state and not record.HasField("state_time"):
            set_time(record.state_time, proposal.wall_ms)
        if run.key_in(run.domain).read(proposal) != record:
            proposal.write(*run.key_in(run.domain), record, principal=principal)
        if not step.nodes:
            return None
        command = self._command(step, proposal.wall_ms)
        laying = Laying(proposal, run.domain, step.rollout, proposal.wall_ms)
        slots, waiting = step.slots, list(step.nodes)
        # All nodes of a step share one command.
        for _ in range(
            len(waiting) if command.command_id else min(len(waiting), UPDATES_PER_COMMIT)
        ):
            node, wave, needs_slot = waiting.pop(0)
            if (needs_slot and not slots) or proposal.full:
                waiting.clear()
                break
            subject = f"nodes/{node}"
            if _takes_updates(proposal, run.domain, subject) and (
                attempts := laying.begin(subject, wave, command.command_id)
            ):
                proposal.write(run.domain, subject, NODE_ATTEMPTS, attempts, principal=principal)
                if attempts.attempts[-1].state == facts_pb2.ROLLOUT_ATTEMPT_STATE_UPDATING:
                    slots -= needs_slot
                    if attempts.attempts[-1].command_id == command.command_id:
                        command.nodes.append(node)
        if command.command_id and command.nodes:
            _write_command(proposal, run.domain, command, principal)
        return (
            step._replace(nodes=waiting, slots=slots)
            if waiting and (slots or not waiting[0][2])
            else None
        )

    def _decides(self, domain: str) -> bool:
        return self._state.authority.is_decided_by(self._controller, domain)

    def _nodes_of(self, run: Run, rollout: Declaration) -> RolloutNodes:
        if run.domain not in self._reaching:
            self._reaching[run.domain] = rollouts_reaching(self._state, run.domain)
        if run not in self._later:
            self._later[run] = later_than(rollout, self._reaching[run.domain])
        later, nodes = self._later[run], self._nodes.get(run)
        if nodes is None or (nodes.rollout, nodes.later) != (rollout, later):
            nodes = self._nodes[run] = RolloutNodes(rollout, later)
        return nodes

    def _command(self, step: Step, now_ms: int) -> facts_pb2.CommandFact:
        """Returns the command for nodes that begin now, still without them. It is empty for a rollout of a target."""
        run, spec = step.run, step.rollout.spec
        if not spec.HasField("action"):
            return facts_pb2.CommandFact()
        ttl_ms = min(limits_of(spec).timeout_ms, MAX_TTL_S * 1000)
        request = f"{run.domain} {run.name} {now_ms}"
        return facts_pb2.CommandFact(
            command_id=command_id_of(f"controller:{self._controller}", request),
            action=spec.action,
            semantics=command_pb2.DELIVERY_SEMANTICS_AT_LEAST_ONCE,
            issue_time=timestamp(now_ms),
            expire_time=timestamp(now_ms + ttl_ms),
            issuing_controller=self._controller,
            reason=run.name,
            override_constraints=spec.override_constraints,
            override_domain=step.rollout.revision.override_domain
            if spec.override_constraints
            else "",
        )


def _takes_updates(facts: Facts, domain: str, subject: str) -> bool:
    """Tells whether a node still lives in a domain, and may be changed. Its row may be older."""
    node_at = find_node(facts, subject)
    is_here = node_at is not None and node_at.home.domain == domain
    return is_here and takes_desired_state(LIFECYCLE.read(facts, domain, subject))


def _write_command(
    proposal: Proposal, domain: str, command: facts_pb2.CommandFact, principal: str
) -> None:
    command.target_count = len(command.nodes)
    links = (LINK_STATE.read(proposal, domain, f"nodes/{node}") for node in command.nodes)
    expire_ms = command.expire_time.ToMilliseconds() + max(map(visit_within_ms, links))
    command.expire_time.FromMilliseconds(min(expire_ms, proposal.wall_ms + MAX_TTL_S * 1000))
    proposal.write(
        domain, subject_of_command(command.command_id), COMMAND, command, principal=principal
    )
