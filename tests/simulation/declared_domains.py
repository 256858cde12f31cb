"""Operators declare domains, fill them with resources, and join their controllers later.

Invariant I45: a domain gets its controller, and keeps it. A controller that has applied a join never shows the domain
as waiting again, unless a restore or a revocation has removed that join, which I16 accounts for. `ObservedState` checks
this after every commit. At rest, no member's domain is waiting. The controller and all its ancestors then agree on the
master-of-record of the domain and of its cluster, and on every value that was written while the domain was waiting.
I16 requires these values to be in effect, superseded or reported.
"""

from collections.abc import Callable, Collection, Iterable
from copy import deepcopy
from dataclasses import replace
from functools import partial
from random import Random

from controller.fleet.skew.builds import record_joined_build
from controller.replica.children import build_awaiting_declaration, build_child_declaration
from controller.replica.declared_children import choose_level, is_declared_child, write_attachment
from federation.errors import AlreadyExists
from federation.events import aspects
from federation.events.identifiers import Key
from federation.state.recovery import Action
from federation.writes.domains import DomainDeclaration, declare_domain
from federation.writes.proposal import Proposal
from federation.writes.transfers import authority_key, plan_transfer
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2, domain_pb2, node_pb2, policy_pb2
from tests.simulation.attention import retire
from tests.simulation.fleet import Controller, Fleet, leader_of
from tests.simulation.network import DOWN, UP
from tests.simulation.replica import Replica
from tests.simulation.world import InvariantViolated, count_examination

PRINCIPAL = "user:planner"

#: The share of fleets that declare domains first, and the share of their controllers to which this applies.
WITH_DECLARED_DOMAINS, DECLARED_FIRST = 0.3, 0.5

#: The shares of joins that occur during a partition between the domain's ancestors, and around a parent's restore.
PARTITIONED, RESTORED = 0.5, 0.6

#: The time from the start of such a partition to its last command.
PARTITIONED_COMMANDS_MS = 400


def choose_declared_domains(fleet: Fleet, candidates: Iterable[Controller]) -> DeclaredDomains | None:
    """Chooses the controllers whose domains are declared first, in some fleets. Call it before `Fleet.start`."""
    # A separate generator leaves the histories of all other fleets unchanged.
    rng = Random(f"declared domains {fleet.world.seed}")
    if rng.random() < WITH_DECLARED_DOMAINS and (children := [c for c in candidates if rng.random() < DECLARED_FIRST]):
        fleet.declared = DeclaredDomains(fleet, children)
    return fleet.declared


class DeclaredDomains:
    """The commands for domains that are declared first. Each one runs wherever the product would accept it."""

    def __init__(self, fleet: Fleet, children: list[Controller]) -> None:
        self._fleet, self._world, self._figures = fleet, fleet.world, fleet.history.figures
        self.children = children
        #: The controllers that an operator keeps trying to join.
        self._due: list[Controller] = []
        #: The controllers that cannot join again after their revocation, and whose domains must be retired.
        self.rejected: set[Controller] = set()
        #: How often each domain's parent had been restored when the domain was first declared.
        self._restores_at_declaration: dict[Controller, int] = {}
        #: The domains with concurrent authority records, at least one of which awaits the controller.
        self._contested: set[Controller] = set()
        #: Each ancestor, with the controllers whose joins it has.
        self._known_joins: set[tuple[Controller, Controller]] = set()
        self._written_keys: dict[Controller, list[Key]] = {child: [] for child in children}
        for child in children:
            child.joins_at_start = False
        fleet.contested.append(children[0])
        self._world.trace(f"declared first: {[child.domain for child in children]}")

    def plan(self, child: Controller, first_ms: int, last_ms: int, kinds: Collection[str]) -> None:
        """Schedules a domain's declaration, resources and join within a period, with faults of the given kinds."""
        world = self._world
        declared_ms = world.between(first_ms, (first_ms + last_ms) // 2)
        joined_ms = world.between(declared_ms + 100, last_ms)
        is_partitioned = "partition" in kinds and self.can_partition(child) and world.happens(PARTITIONED)
        if is_partitioned:
            world.after(max(first_ms, joined_ms - PARTITIONED_COMMANDS_MS), self.join_during_partition, child)
        if not is_partitioned or world.happens(0.5):
            world.after(declared_ms, self.declare, child)
        for step in (self.write_resources, self.write_resources, self.write_resources, self.edit):
            world.after(world.between(declared_ms, joined_ms), step, child)
        world.after(joined_ms, self._due.append, child)
        world.after(joined_ms, self.join, child)
        if (restores := sorted({"restore", "rollback"}.intersection(kinds))) and world.happens(RESTORED):
            taken_ms = world.between(declared_ms, joined_ms - 50)
            restore = self._fleet.backups.back_up_and_schedule_restore
            delay_ms, is_announced = world.between(50, last_ms - taken_ms), world.rng.choice(restores) == "restore"
            world.after(taken_ms, restore, self._list_ancestors(child)[0], delay_ms, is_announced)

    def can_partition(self, child: Controller) -> bool:
        """Returns whether a domain has ancestors that a partition can separate."""
        return len(self._list_ancestors(child)) > 1

    def join_during_partition(self, child: Controller) -> None:
        """Disconnects the parent, and forces a transfer of its domain upstream. Both sides then manage the child."""
        world, network = self._world, self._fleet.network
        parent, grandparent, *_ = self._list_ancestors(child)
        world.trace(f"{parent.name} is disconnected before {child.name} joins")
        self._fleet.history.faults.add("partition")
        network.block(parent.number, (UP, DOWN))
        network.cut(parent.number, silently=False)
        world.after(world.between(PARTITIONED_COMMANDS_MS, 1_500), network.clear, parent.number)

        def take_over(proposal: Proposal) -> None:
            state = proposal.state
            record = plan_transfer(state, state.controller, parent.domain, state.controller, force=True, reason="down")
            proposal.write(*authority_key(parent.domain), record, principal=PRINCIPAL)

        self._submit_to_masters(parent, grandparent.domain, take_over)
        world.after(100, self.declare, child)
        for step in (self.write_resources, self.edit, self.join):
            world.after(world.between(150, PARTITIONED_COMMANDS_MS), step, child)

    def declare(self, child: Controller) -> None:
        """Declares a domain that awaits its controller, as `apply` does."""

        def write(proposal: Proposal) -> None:
            state, tree = proposal.state, proposal.state.authority
            if tree.get_record(child.domain) is not None or proposal.recovery.forbids(Action.CREATE_DOMAIN):
                return
            spec = domain_pb2.DomainSpec(parent=child.parent_domain, conflict_strategy=child.first_strategy)
            settings = authority_pb2.ControllerSettings(autonomy=child.autonomy)
            parent = tree.records[child.parent_domain]
            _declare(proposal, build_awaiting_declaration(child.domain, spec, settings, parent, state.controller))
            self._world.trace(f"{state.controller} declares {child.domain}")
            self._restores_at_declaration.setdefault(child, self._count_parent_restores(child))

        self._submit_to_masters(child, child.parent_domain, write)

    def edit(self, child: Controller) -> None:
        """Changes the autonomy of a waiting domain."""

        def write(proposal: Proposal) -> None:
            record = deepcopy(proposal.state.authority.records.get(child.domain))
            if record is not None and record.awaits_controller:
                record.autonomy.can_deploy_versions = not record.autonomy.can_deploy_versions
                proposal.write(*authority_key(child.domain), record, principal=PRINCIPAL)
                self._world.trace(f"{proposal.state.controller} edits {child.domain}")

        self._submit_to_masters(child, child.parent_domain, write)

    def write_resources(self, child: Controller) -> None:
        """Declares a cluster in a waiting domain, or a policy and a node in that domain or its cluster."""
        domain = self._world.rng.choice((child.domain, _get_cluster(child)))

        def write(proposal: Proposal) -> None:
            state, tree, version = proposal.state, proposal.state.authority, str(self._world.events)
            if not tree.records[child.domain].awaits_controller:
                return
            mark = proposal.mark()
            if tree.is_master_of_record(state.controller, domain):
                node, put = f"nodes/planned-{state.controller}-{domain}-{version}", partial(proposal.write, domain)
                put("policies/planned", aspects.POLICY, policy_pb2.PolicySpec(version=version), principal=PRINCIPAL)
                put(node, aspects.EXISTENCE, records_pb2.Existence(exists=True), principal=PRINCIPAL)
                put(node, aspects.PLACEMENT, records_pb2.Placement(domain=domain, epoch=1), principal=PRINCIPAL)
                put(node, aspects.NODE_SPEC, node_pb2.NodeSpec(display_name=version), principal=PRINCIPAL)
            elif tree.get_record(domain) is None and not proposal.recovery.forbids(Action.CREATE_DOMAIN):
                spec, level = domain_pb2.DomainSpec(parent=child.domain), authority_pb2.AUTHORITY_LEVEL_LOCAL
                _declare(proposal, DomainDeclaration(domain, spec, state.controller, level))
                self._world.trace(f"{state.controller} declares {domain}")
            keys = list(proposal.replaced_since(mark))
            self._written_keys[child] += keys
            self._figures.waiting_writes += len(keys)

        self._submit_to_masters(child, child.domain, write)

    def join(self, child: Controller) -> None:
        """Joins a controller with a token at its parent, or with `register-child` at the parent's master-of-record."""
        parent = self._list_ancestors(child)[0].leader
        if parent is not None and self._world.happens(0.5):
            parent.submit(partial(self._write_join, child, child.name), lambda *_: None)
        else:
            self.register(child)

    def register(self, child: Controller) -> None:
        """Joins a controller with `register-child`, which can make an ancestor the master-of-record."""
        self._submit_to_masters(child, child.parent_domain, partial(self._write_join, child, child.first_master))

    def _write_join(self, child: Controller, master_of_record: str, proposal: Proposal) -> None:
        state, domain, parent = proposal.state, child.domain, child.parent_domain
        if not (is_declared_child(state, domain, parent) and state.authority.has_controller(parent)):
            return
        proposal.recovery.require(Action.ADMIT_CONTROLLER)
        level = choose_level(state, domain, authority_pb2.AUTHORITY_LEVEL_UNSPECIFIED)
        key = child.signers[0].public_key
        declaration = build_child_declaration(domain, state.authority.records[parent], key, level, "joined")
        declaration = replace(declaration, controller=child.name, master_of_record=master_of_record)
        try:
            write_attachment(partial(proposal.write, principal=PRINCIPAL), proposal, declaration, ())
        except AlreadyExists as error:
            if f"federation retire {domain}" not in error.metadata["next_step"]:
                raise
            self._world.trace(f"{state.controller} asks for the retirement of {domain}: {error}")
            self.rejected.add(child)
            self._submit_to_masters(child, parent, partial(retire, domain=domain))
            return
        if child.build is not None:
            record_joined_build(proposal, domain, child.build, principal=PRINCIPAL)
        self._world.trace(f"{child.name} joins at {state.controller}")
        self._figures.declared_joins += 1
        self._figures.joins_after_restore += self._count_parent_restores(child) > self._restores_at_declaration[child]

    def tick(self) -> None:
        """Repeats the declarations and joins that have failed or were lost, unless the controller has its grant."""
        for child in self._due:
            parent = self._list_ancestors(child)[0].leader
            if parent is None or child.leader is None or child.has_left or self._fleet.is_retired(child.domain):
                continue
            if parent.state.authority.get_record(child.domain) is None:
                self.declare(child)
            elif not self.may_connect(child):
                self.join(child)
        for child in self.children:
            if child.uplink is None and self.may_connect(child):
                child.dial_soon()

    def may_connect(self, child: Controller) -> bool:
        """Returns whether either end of a link has the child's join, or the parent would dismiss it as retired."""
        if child not in self.children:
            return True
        parent = self._list_ancestors(child)[0].leader
        if parent is not None and child.domain in parent.state.authority.retired:
            return True
        return any(end.state.authority.has_controller(child.domain) for end in (child.leader, parent) if end)

    def observe(self, replica: Replica) -> None:
        """Counts the contested declarations and the lost joins in a leader's state."""
        for child in self.children:
            records = [write.body() for write in replica.state.siblings(authority_key(child.domain))]
            is_awaited = [record.awaits_controller for record in records]
            if len(records) > 1 and any(is_awaited) and child not in self._contested:
                self._contested.add(child)
                self._figures.contested_declarations += 1
            if not all(is_awaited):
                self._known_joins.add((replica.controller, child))
            elif records and (replica.controller, child) in self._known_joins:
                self._known_joins.remove((replica.controller, child))
                self._figures.lost_joins += 1

    def check(self) -> None:
        """Checks I45 at rest. Raises `InvariantViolated`."""
        for child in self.children:
            if child not in self._fleet.members:
                continue
            own = leader_of(child).state
            for ancestor in self._list_ancestors(child):
                state = leader_of(ancestor).state
                count_examination("I45")
                if not state.authority.has_controller(child.domain):
                    raise InvariantViolated("I45", f"{ancestor.name} still waits for {child.name}")
                for domain in (child.domain, _get_cluster(child)):
                    if own.authority.get_record(domain) != state.authority.get_record(domain):
                        raise InvariantViolated("I45", f"{child.name} and {ancestor.name} differ on who holds {domain}")
                # A controller keeps its own events in a cluster whose declaration is void, and I16 requires a report.
                for key in (key for key in self._written_keys[child] if own.authority.get_path(key.domain)):
                    if {write.dot for write in own.siblings(key)} != {write.dot for write in state.siblings(key)}:
                        raise InvariantViolated("I45", f"{child.name} and {ancestor.name} differ on {key}")

    def _submit_to_masters(self, child: Controller, domain: str, command: Callable[[Proposal], None]) -> None:
        """Runs a command at each ancestor of `child` that considers itself the master-of-record of `domain`."""

        def decide(proposal: Proposal) -> None:
            if proposal.state.authority.is_master_of_record(proposal.state.controller, domain):
                command(proposal)

        for ancestor in self._list_ancestors(child):
            if ancestor.leader is not None:
                ancestor.leader.submit(decide, lambda *_: None)

    def _count_parent_restores(self, child: Controller) -> int:
        return self._fleet.backups.restores[self._list_ancestors(child)[0].name]

    def _list_ancestors(self, child: Controller) -> list[Controller]:
        """Returns a controller's ancestors, nearest first."""
        if child.parent is None:
            return []
        parent = self._fleet.controllers[child.parent]
        return [parent, *self._list_ancestors(parent)]


def _get_cluster(child: Controller) -> str:
    return f"{child.domain}-cluster"


def _declare(proposal: Proposal, declaration: DomainDeclaration) -> None:
    parent_term = proposal.state.authority.get_term(declaration.spec.parent)
    declare_domain(partial(proposal.write, principal=PRINCIPAL), declaration, parent_term, proposal.wall_ms)
