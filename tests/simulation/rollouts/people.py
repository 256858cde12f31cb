"""What people do to a fleet with rollouts. Each writes at the master-of-record, with the steps of its write path."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from controller.fleet.layers.attempts import attempts_in
from controller.fleet.layers.ranks import next_ranks, ranks_key, seen_rank
from controller.fleet.rollout.demands import declaration_of
from controller.fleet.rollout.edits import order_after_action, order_after_edit
from controller.fleet.rollout.history import in_progress
from controller.fleet.twin.node import find_node
from federation.errors import NotFound, WrongState
from federation.events.aspects import (
    DESIRED_STATE,
    DOMAIN_SPEC,
    EXISTENCE,
    NODE_SPEC,
    PLACEMENT,
    POLICY,
    ROLLOUT,
    ROLLOUT_ORDER,
)
from federation.events.identifiers import Key
from federation.writes.placement import move_node
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import domain_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.simulation.rollouts.model import (
    APP,
    CANARY,
    MODEM,
    OWN_KEY,
    POLICIES,
    POLICY_KEY,
    SHARED_KEYS,
    VERSIONS,
    Declared,
    Flaw,
    Rollout,
    commands_known,
    fill,
)
from tests.simulation.rollouts.nodes import Node

if TYPE_CHECKING:
    from tests.simulation.rollouts.play import Rollouts

PERSON = "user:operator"
ROOT_DOMAIN = "d0"
EXISTS = facts_pb2.Existence(exists=True)

#: The times of all rollouts.
SOAK_MS, TIMEOUT_MS = 200, 2_500

#: How often a person tries something that is refused or finds no controller, and the pause between.
TRIES, PAUSE_MS = 6, 300

#: Share of rollouts that have a command instead of a target.
COMMANDS = 0.2

#: What the targets of rollouts set.
TARGETS = (
    (APP,),
    (APP,),
    (MODEM,),
    (APP, MODEM),
    SHARED_KEYS[:1],
    SHARED_KEYS,
    (APP, SHARED_KEYS[1]),
)
FLAWS = (*Flaw, Flaw.LATE, *[Flaw.NONE] * 6)

#: A tag that half of the nodes have.
TAG = "outdoor"

Write = Callable[[Proposal], object]


class People:
    """The operators of one fleet."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts, self._model, self._fleet = rollouts, rollouts.model, rollouts.fleet
        self._world = world = self._fleet.world
        self._choice = world.chance.choice
        others = [each.domain for each in self._fleet.controllers]
        #: The domains that have nodes. Most faults are at the contested ones.
        self._domains = [
            *(each.domain for each in self._fleet.contested),
            *world.chance.sample(others, 2),
        ]
        self._count = 0

    # Nodes and policies.

    def correct_drift(self) -> None:
        """Has all nodes maintain their desired state, also outside of rollouts."""
        spec = domain_pb2.DomainSpec(drift_correction=domain_pb2.DRIFT_CORRECTION_CORRECT)
        key = Key(ROOT_DOMAIN, f"domains/{ROOT_DOMAIN}", DOMAIN_SPEC)
        self._at(ROOT_DOMAIN, lambda proposal: proposal.write(*key, spec, principal=PERSON))

    def add_node(self) -> None:
        """Adds a node with values of its own. The first two are canaries."""
        number, domain = len(self._rollouts.nodes), self._choice(self._domains)
        tags = [CANARY] * (number < 2) + [TAG] * (number % 2 == 0)
        node = Node(self._rollouts, f"m{number}", domain, tags)
        self._rollouts.nodes[node.subject] = node
        fields = [OWN_KEY, *self._some((*SHARED_KEYS, APP), 0.2)]

        def write(proposal: Proposal) -> None:
            if domain not in proposal.state.authority.records:
                raise NotFound(f"{domain} is not declared yet")
            if node.subject not in proposal.state.domains_of_subject:
                put = partial(proposal.write, domain, node.subject, principal=PERSON)
                put(EXISTENCE, EXISTS)
                put(PLACEMENT, facts_pb2.Placement(domain=domain, epoch=1))
                put(NODE_SPEC, node_pb2.NodeSpec(tags=tags))
                self._declare(proposal, Key(domain, node.subject, DESIRED_STATE), fields)

        self._at(ROOT_DOMAIN, write)

    def edit_node(self) -> None:
        """Changes one of a node's own values."""
        node, name = self._node(), self._choice((OWN_KEY, APP, *SHARED_KEYS))
        key = Key(node.domain, node.subject, DESIRED_STATE)

        def write(proposal: Proposal) -> None:
            node_at = find_node(proposal, node.subject)
            if node_at is None or node_at.home.domain != key.domain or not proposal.siblings(key):
                raise NotFound(f"{node.name} is not here")
            self._declare(proposal, key, [name])

        self._at(key.domain, write)

    def edit_policy(self) -> None:
        """Changes a policy, or creates it."""
        key = Key(self._owner(), POLICIES[0], POLICY)
        fields = [POLICY_KEY, *self._some((*SHARED_KEYS, *VERSIONS), 0.3)]
        if self._world.happens(0.15):
            key, fields = (
                Key(ROOT_DOMAIN, POLICIES[1], POLICY),
                [self._choice((*SHARED_KEYS, MODEM))],
            )

        def write(proposal: Proposal) -> None:
            proposal.write(key.domain, key.subject, EXISTENCE, EXISTS, principal=PERSON)
            self._declare(proposal, key, fields)

        self._at(key.domain, write)

    def move_node(self) -> None:
        """Moves a node to another domain."""
        node, domain = self._node(), self._choice(self._domains)

        def write(proposal: Proposal) -> None:
            node_at = find_node(proposal, node.subject)
            if node_at is None or domain not in proposal.state.authority.records:
                raise NotFound(f"{node.name} or {domain} is not known")
            if in_progress(attempts_in(proposal, node_at.home.domain, node.subject).attempts):
                raise WrongState(f"{node.name} is being updated")
            if node_at.home.domain != domain:
                move_node(proposal, node.subject, node_at.home.domain, domain, principal=PERSON)
                node.was_away = True
                node.moved_to.add(domain)
                node.moved_with |= commands_known(proposal.state, node.subject)
                self._world.trace(f"{node.name} is moved from {node_at.home.domain} to {domain}")

        self._at(ROOT_DOMAIN, write)

    def unplug_node(self) -> None:
        """A node is away for a while, or until a person looks after it."""
        node = self._node()
        node.set_present(False)
        if self._world.happens(0.6):
            self._world.after(self._world.between(200, 3000), node.set_present, True)

    # Rollouts.

    def roll_out(self, budget: int = 0, has_canary: bool | None = None) -> None:
        """Creates a rollout of a target or a command. The first one of a fleet is at the root, and has these terms."""
        world = self._world
        rollout = self._new(ROOT_DOMAIN if budget else self._owner(), budget)
        rollout.has_canary = world.happens(0.3) if has_canary is None else has_canary
        rollout.tag = TAG if world.happens(0.2) else ""
        rollout.allows_downgrade = world.happens(0.2)
        rollout.is_command = world.happens(COMMANDS)
        fields = () if rollout.is_command else self._choice(TARGETS)
        self._at(rollout.owner, partial(self._create, rollout=rollout, fields=fields))

    def roll_out_everywhere(self) -> Rollout:
        """Creates a rollout that must reach every node, one by one."""
        rollout = self._new(ROOT_DOMAIN, 1)
        self._at(ROOT_DOMAIN, partial(self._create, rollout=rollout, fields=["last"]))
        return rollout

    def undo(self) -> None:
        """Undoes a rollout, for all nodes or for some."""
        rollouts = [e for e in self._model.rollouts.values() if not (e.is_command or e.undoes)]
        if not rollouts:
            return
        undone = self._choice(rollouts)
        rollout = self._new(undone.owner)
        rollout.undoes, rollout.tag = undone, TAG if self._world.happens(0.2) else ""

        def write(proposal: Proposal) -> None:
            if not proposal.siblings(Key(undone.owner, undone.subject, ROLLOUT)):
                raise NotFound(f"{undone.name} is not known")
            self._create(proposal, rollout, list(undone.revisions[0].values))
            if not rollout.tag:
                self._order(proposal, undone, rollout_pb2.ROLLOUT_ACTION_ABORT)

        self._at(rollout.owner, write)

    def edit_rollout(self) -> None:
        """Gives a rollout another target, or only another name."""
        if not self._model.rollouts:
            return
        rollout = self._choice(list(self._model.rollouts.values()))
        keeps_target = rollout.is_command or rollout.undoes or self._world.happens(0.3)

        def write(proposal: Proposal) -> None:
            before = declaration_of(proposal, rollout.owner, rollout.subject)
            if not before.order.first_rank or before.is_aborted:
                return
            spec = rollout_pb2.RolloutSpec()
            spec.CopyFrom(before.spec)
            spec.display_name += "+"
            if not keeps_target:
                self._aim(proposal, spec, rollout, list(rollout.revisions[0].values))
            self._write_spec(proposal, rollout, spec, is_new=False)

        self._at(rollout.owner, write)

    def steer(self) -> None:
        """Pauses a rollout for a while, or resumes, retries or aborts it."""
        if not self._model.rollouts:
            return
        rollout = self._choice(list(self._model.rollouts.values()))
        name = self._choice(("PAUSE", "PAUSE", "RESUME", "RESUME", "RETRY", "RETRY", "ABORT"))
        self.order(rollout, getattr(rollout_pb2, f"ROLLOUT_ACTION_{name}"))
        if name == "PAUSE":
            resume = rollout_pb2.ROLLOUT_ACTION_RESUME
            self._world.after(self._world.between(200, 1500), self.order, rollout, resume)

    def order(self, rollout: Rollout, action: rollout_pb2.RolloutAction) -> None:
        """Steers a rollout, unless it is aborted."""
        self._at(rollout.owner, partial(self._order, rollout=rollout, action=action))

    def _order(
        self, proposal: Proposal, rollout: Rollout, action: rollout_pb2.RolloutAction
    ) -> None:
        declaration = declaration_of(proposal, rollout.owner, rollout.subject)
        if declaration.order.first_rank and not declaration.is_aborted:
            order = order_after_action(proposal, declaration, action, "", PERSON)
            proposal.write(rollout.owner, rollout.subject, ROLLOUT_ORDER, order, principal=PERSON)
            rollout.is_retried |= action == rollout_pb2.ROLLOUT_ACTION_RETRY
            rollout.is_steered_blindly |= not self._rollouts.is_calm
            self._world.trace(f"{rollout_pb2.RolloutAction.Name(action)} for {rollout.name}")

    def _new(self, owner: str, budget: int = 0) -> Rollout:
        self._count += 1
        return Rollout(owner, f"rollouts/r{self._count}", budget or self._world.between(1, 3))

    def _create(self, proposal: Proposal, rollout: Rollout, fields: Sequence[str]) -> None:
        if proposal.siblings(Key(rollout.owner, rollout.subject, ROLLOUT)):
            return
        spec = rollout_pb2.RolloutSpec(
            undoes=rollout.undoes.name if rollout.undoes else "",
            node_filter=f"tags:{rollout.tag}" if rollout.tag else "",
            max_unavailable=rollout.budget,
            allow_downgrade=rollout.allows_downgrade,
        )
        spec.soak_time.FromMilliseconds(SOAK_MS)
        spec.node_timeout.FromMilliseconds(TIMEOUT_MS)
        if rollout.has_canary:
            spec.waves.add(name=CANARY, node_filter=f"tags:{CANARY}")
        if rollout.is_command:
            spec.action.restart.component = APP
        self._aim(proposal, spec, rollout, fields)
        proposal.write(rollout.owner, rollout.subject, EXISTENCE, EXISTS, principal=PERSON)
        self._write_spec(proposal, rollout, spec, is_new=True)

    def _aim(
        self,
        proposal: Proposal,
        spec: rollout_pb2.RolloutSpec,
        rollout: Rollout,
        fields: Sequence[str],
    ) -> None:
        """Gives a spec a new target."""
        declared = self._declared(proposal, fields)
        declared.rollout, declared.flaw = rollout, self._choice(FLAWS)
        if rollout.undoes:
            declared.values = dict.fromkeys(fields, "")
        else:
            fill(spec.target, declared.values)
        spec.labels["declared"] = str(declared.number)
        self._model.add(declared)
        self._world.trace(f"{declared} is {declared.values}, {declared.flaw.name}: {rollout}")

    def _write_spec(
        self, proposal: Proposal, rollout: Rollout, spec: rollout_pb2.RolloutSpec, *, is_new: bool
    ) -> None:
        before = declaration_of(proposal, rollout.owner, rollout.subject)
        order = order_after_edit(proposal, before, spec, PERSON, proposal.wall_ms, is_new=is_new)
        proposal.write(rollout.owner, rollout.subject, ROLLOUT, spec, principal=PERSON)
        proposal.write(rollout.owner, rollout.subject, ROLLOUT_ORDER, order, principal=PERSON)
        self._world.trace(
            f"{rollout.name} has rank {order.target_time.ToMilliseconds()}, round {order.round}"
        )

    # What all steps share.

    def _declare(self, proposal: Proposal, key: Key, fields: Sequence[str]) -> None:
        """Gives some fields of a policy or a desired state new values."""
        declared = self._declared(proposal, fields)
        declared.is_enforced = key.subject == POLICIES[1]
        self._model.add(declared)
        old, is_policy = key.read(proposal), key.aspect == POLICY
        new: Any = node_pb2.DesiredState()
        if is_policy:
            new = policy_pb2.PolicySpec(enforced=declared.is_enforced)
        if old is not None:
            new.CopyFrom(old)
        fill(new, declared.values)
        seen = seen_rank(proposal, key.domain, looks_below=is_policy)
        ranks = next_ranks(proposal, key, old, new, seen=seen, now_ms=proposal.wall_ms)
        proposal.write(*key, new, principal=PERSON)
        if ranks is not None:
            proposal.write(*ranks_key(key), ranks, principal=PERSON)
        self._world.trace(
            f"{declared}: {key.subject} of {key.domain} gets {declared.values}, after {seen}"
        )

    def _declared(self, proposal: Proposal, fields: Sequence[str]) -> Declared:
        number = len(self._model.declared)
        version = f"1.{number + 1}" if self._world.happens(0.15) else f"{number + 2}.0"
        values = {name: version if name in VERSIONS else f"v{number}" for name in fields}
        return Declared(number, values, self._model.seen_in(proposal.state))

    def _at(self, domain: str, write: Write, tries: int = TRIES) -> None:
        """Writes at a controller that believes to be the master-of-record of a domain."""

        def decide(proposal: Proposal) -> None:
            if not proposal.state.authority.is_decided_by(proposal.state.controller, domain):
                raise WrongState(f"another controller decides about {domain}")
            write(proposal)

        def done(value: None, error: Exception | None) -> None:
            if error is not None and tries > 1:
                self._world.after(PAUSE_MS, self._at, domain, write, tries - 1)

        leaders = [
            leader
            for each in self._fleet.controllers
            if (leader := each.leader) and leader.state.authority.is_decided_by(each.name, domain)
        ]
        if leaders:
            self._choice(leaders).submit(decide, done)
        else:
            done(None, NotFound(f"{domain} has no master"))

    def _node(self) -> Node:
        return self._choice(list(self._rollouts.nodes.values()))

    def _owner(self) -> str:
        """Returns a domain with nodes, or one above it."""
        return self._choice(self._rollouts.path_of(self._choice(self._domains)))

    def _some(self, fields: Sequence[str], share: float) -> list[str]:
        return [each for each in fields if self._world.happens(share)]
