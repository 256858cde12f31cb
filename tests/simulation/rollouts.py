"""A rollout from the root to the nodes of all domains. The controllers decide with the product's code; the nodes are
simulated. What really happens at the nodes is noted outside of all logs, which crashes and restores cannot change.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from controller.features.rollouts.run import (
    OwnNodes,
    Run,
    RunDecision,
    holder_of,
    next_run,
    rollout_in,
)
from controller.fleet.facts import Facts
from controller.fleet.rollout.attempts import attempt_key
from controller.fleet.rollout.orders import declared, strictest_order
from federation.events.aspects import ROLLOUT, ROLLOUT_ORDER
from federation.events.codec import ASPECTS
from federation.events.identifiers import Key
from federation.state.applied import Applied
from federation.state.state import State as FleetState
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import node_pb2, rollout_pb2
from tests.simulation.world import InvariantViolated

if TYPE_CHECKING:
    from tests.simulation.fleet import Fleet
    from tests.simulation.replica import Replica

#: How far the update of a node is.
UPDATING = facts_pb2.ROLLOUT_ATTEMPT_STATE_UPDATING
SUCCEEDED = facts_pb2.ROLLOUT_ATTEMPT_STATE_SUCCEEDED
FAILED = facts_pb2.ROLLOUT_ATTEMPT_STATE_FAILED

#: Share of fleets with a rollout, and of rollouts with a wave before the others.
SHARE = 0.25
WITH_WAVES = 0.4

#: Share of updates that fail. The last version works everywhere.
FAILING = 0.15
FIRST, LAST, AFTERWARDS = "2.0", "2.1", "2.2"

#: Nodes in each domain. The first one is in the first wave.
NODES = 2

ROOT_DOMAIN = "d0"
SUBJECT = "rollouts/r0"


class Rollouts:
    """The rollout of one fleet, and its nodes."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._world = fleet.world
        self.is_on = self._world.happens(SHARE)
        self._budget = self._world.between(1, 4)
        self._waves = 2 if self._world.happens(WITH_WAVES) else 1
        #: The nodes that are really being updated now, each with its target.
        self._updating: dict[str, str] = {}
        #: How the update of a node to a target really ended.
        self._ended: dict[tuple[str, str], facts_pb2.RolloutAttemptState] = {}
        #: By master, the domains where nothing was due, and nothing has changed since. Looking is a third of a run.
        self._settled: dict[Replica, set[str]] = {}

    def perform(self, replica: Replica, applied: Applied | None) -> None:
        """Does what is due about the rollout after a commit, or after an election."""
        if not self.is_on:
            return
        settled = self._settled.setdefault(replica, set())
        if (
            applied is None
            or applied.authority_changed
            or any(map(_concerns_rollouts, applied.keys))
        ):
            settled.clear()
        state, me = replica.state, replica.controller.name
        if state.authority.is_decided_by(me, ROOT_DOMAIN) and _spec_in(state) is None:
            replica.submit(partial(self._declare, version=FIRST), _ignore)
        for domain in state.authority.records:
            if not state.authority.is_decided_by(me, domain):
                continue
            self._offer_all(self._begun(state, domain), None)
            if domain not in settled and self._due(replica, domain) is None:
                settled.add(domain)
            if domain not in settled or self._reported(state, domain):
                write = partial(self._write, replica=replica, domain=domain)
                replica.submit(write, self._offer_all)

    def finish(self) -> None:
        """A person declares the version that works, and continues the rollout after having looked at the nodes."""
        master = self._fleet.root.master
        if self.is_on and master is not None:
            master.submit(partial(self._declare, version=LAST), _ignore)
            master.submit(self._resume, _ignore)

    def begin_another(self) -> bool:
        """A person declares one more version, and does nothing after that. Returns False without rollouts."""
        master = self._fleet.root.master
        if self.is_on and master is not None:
            master.submit(partial(self._declare, version=AFTERWARDS), _ignore)
        return self.is_on

    def check(self) -> None:
        """I19: every node that is not retired has the last version. Raises `InvariantViolated`."""
        if not self.is_on:
            return
        for controller in self._fleet.controllers:
            if self._fleet.is_retired(controller.domain):
                continue
            assert controller.master is not None
            state = controller.master.state
            for node, attempt in self._attempts(state, controller.domain).items():
                if attempt.state != SUCCEEDED or attempt.target != _target_in(state):
                    raise InvariantViolated("I19", f"the rollout stands still before {node}")

    def _declare(self, proposal: Proposal, version: str) -> None:
        if version == FIRST and _spec_in(proposal) is not None:
            return
        spec = rollout_pb2.RolloutSpec(
            target=node_pb2.DesiredState(target_version=version),
            max_unavailable=self._budget,
            waves=[rollout_pb2.RolloutWave(name="canary")] * (self._waves - 1),
        )
        exists = facts_pb2.Existence(exists=True)
        for aspect, body in (("existence", exists), ("rollout", spec)):
            proposal.write(ROOT_DOMAIN, SUBJECT, ASPECTS[aspect], body, principal="user:operator")

    def _resume(self, proposal: Proposal) -> None:
        key = Key(ROOT_DOMAIN, SUBJECT, ROLLOUT_ORDER)
        number = strictest_order(proposal, key).number + 1
        order = facts_pb2.RolloutOrder(action=rollout_pb2.ROLLOUT_ACTION_RESUME, number=number)
        proposal.write(*key, order, principal="user:operator")

    def _write(self, proposal: Proposal, replica: Replica, domain: str) -> dict[str, str]:
        """Writes what has become of the nodes, and the next record. Returns the nodes that begin, with their target."""
        if not proposal.state.authority.is_decided_by(replica.controller.name, domain):
            return {}
        principal = f"controller:{replica.controller.name}"
        for node, (target, ended) in self._reported(proposal.state, domain).items():
            self._write_attempt(proposal, domain, node, target, ended, principal)
        due = self._due(replica, domain)
        if due is None:
            return {}
        run = Run(domain, ROOT_DOMAIN, SUBJECT)
        proposal.write(*run.key_in(domain), due.run, principal=principal)
        begun = self._ready(proposal.state, domain)[: due.may_begin]
        for node in begun:
            self._write_attempt(proposal, domain, node, due.run.target, UPDATING, principal)
        return dict.fromkeys(begun, due.run.target)

    def _write_attempt(
        self,
        proposal: Proposal,
        domain: str,
        node: str,
        target: str,
        state: facts_pb2.RolloutAttemptState,
        principal: str,
    ) -> None:
        attempt = facts_pb2.RolloutAttempt(target=target, state=state)
        key = attempt_key(domain, f"nodes/{node}")
        proposal.write(*key, attempt, principal=principal)

    def _due(self, replica: Replica, domain: str) -> RunDecision | None:
        """Returns the next record of a domain, or None if nothing changes."""
        state, run = replica.state, Run(domain, ROOT_DOMAIN, SUBJECT)
        rollout = rollout_in(state, run)
        if rollout is None:
            return None
        before = run.key_in(domain).read(state) or facts_pb2.RolloutRun()
        holder = holder_of(before, state, domain, replica.controller.origin(state))
        due = next_run(before, holder, rollout, self._own(state, domain))
        return due if due.run != before or due.may_begin else None

    def _own(self, state: FleetState, domain: str) -> OwnNodes:
        """Returns what has become of the nodes of a domain, as its log says."""
        target, ready = _target_in(state), self._ready(state, domain)
        waves = [rollout_pb2.RolloutWaveCounts() for _ in range(self._waves)]
        used = rollout_pb2.RolloutTokens()
        for node, attempt in self._attempts(state, domain).items():
            counts = waves[self._wave_of(node)]
            if node in ready:
                counts.ready += 1
            elif attempt.state == UPDATING:
                counts.updating += 1
                used.unavailable += 1
                used.failures += 1
            elif attempt.state == SUCCEEDED:
                counts.succeeded += 1
            elif attempt.target == target:
                counts.failed += 1
                used.failures += 1
        return OwnNodes(waves, used)

    def _attempts(self, state: FleetState, domain: str) -> dict[str, facts_pb2.RolloutAttempt]:
        """Returns the last attempt of each node of a domain, as a log says. It is empty if there is none."""
        nodes = [f"{domain}-{number}" for number in range(NODES)]
        empty = facts_pb2.RolloutAttempt()
        return {n: attempt_key(domain, f"nodes/{n}").read(state) or empty for n in nodes}

    def _begun(self, state: FleetState, domain: str) -> dict[str, str]:
        """Returns the nodes whose update has begun and not ended, each with its target."""
        held = self._attempts(state, domain).items()
        return {node: each.target for node, each in held if each.state == UPDATING}

    def _ready(self, state: FleetState, domain: str) -> list[str]:
        """Returns the nodes that can begin, those of the first wave first."""
        target = _target_in(state)
        held = self._attempts(state, domain).items()
        return [n for n, each in held if each.state != UPDATING and each.target != target]

    def _reported(
        self, state: FleetState, domain: str
    ) -> dict[str, tuple[str, facts_pb2.RolloutAttemptState]]:
        """Returns the nodes whose update has ended, where the log does not say so yet."""
        return {
            node: (target, self._ended[node, target])
            for node, target in self._begun(state, domain).items()
            if (node, target) in self._ended
        }

    def _wave_of(self, node: str) -> int:
        return min(int(node.rpartition("-")[2]), self._waves - 1)

    def _offer_all(self, begun: dict[str, str] | None, error: Exception | None) -> None:
        for node, target in (begun or {}).items():
            if node not in self._updating and (node, target) not in self._ended:
                self._offer(node, target)

    def _offer(self, node: str, target: str) -> None:
        """The node hears what is desired, and begins its update."""
        self._updating[node] = target
        self._world.trace(f"{node} begins its update, beside {len(self._updating) - 1} others")
        # A controller learns from its peers that its log was set back. Until then, it can spend places again.
        was_set_back = self._fleet.history.figures.restores > 0
        counted = [n for n in self._updating if not self._fleet.is_retired(n.rpartition("-")[0])]
        if len(counted) > self._budget and not was_set_back:
            told = ", ".join(sorted(counted))
            raise InvariantViolated("I18", f"{told} are updated, and {self._budget} nodes may be")
        works = {n for (n, t), ended in self._ended.items() if (t, ended) == (target, SUCCEEDED)}
        if self._wave_of(node) and not any(self._wave_of(each) == 0 for each in works):
            raise InvariantViolated("I20", f"{node} is updated, and no canary shows that it works")
        self._world.after(self._world.between(50, 900), self._end, node)

    def _end(self, node: str) -> None:
        """The update of a node has ended. Its controller hears of it, or after its next start."""
        target = self._updating.pop(node)
        fails = target == _target_of(FIRST) and self._world.happens(FAILING)
        self._ended[node, target] = FAILED if fails else SUCCEEDED
        for controller in self._fleet.controllers:
            if controller.master is not None:
                self.perform(controller.master, None)


def _spec_in(facts: Facts) -> rollout_pb2.RolloutSpec | None:
    spec: rollout_pb2.RolloutSpec | None = ROLLOUT.read(facts, ROOT_DOMAIN, SUBJECT)
    return spec


def _target_in(facts: Facts) -> str:
    spec = _spec_in(facts)
    return declared(spec, facts_pb2.RolloutOrder()) if spec is not None else ""


def _target_of(version: str) -> str:
    desired = node_pb2.DesiredState(target_version=version)
    return declared(rollout_pb2.RolloutSpec(target=desired), facts_pb2.RolloutOrder())


def _ignore(value: Any, error: Exception | None) -> None:
    """What failed is tried again after the next change."""


def _concerns_rollouts(key: Key) -> bool:
    return key.aspect.startswith("rollout") or key.subject.startswith(("rollouts/", "domains/"))
