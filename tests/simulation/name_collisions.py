"""Controllers independently assign the same IDs to domains, controllers and nodes.

Invariant I21: an ID has one owner. No controller applies writes meant for another domain with the same ID. A domain
replicates to every ancestor, unless a link between them has recorded the collision. Among nodes with the same ID, all
but one are recorded as having lost it, and each controller resolves the ID to its own node. I15 checks that every link
stays up.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import NamedTuple

from controller.fleet.state_view import find_node_placement
from federation.events import aspects
from federation.events.aspects import ACTUAL_STATE, EXISTENCE, NODE_SPEC, PLACEMENT
from federation.events.identifiers import Key
from federation.state.name_collisions import find_domains_with_collision, is_blocked_by_collision
from federation.state.state import FederationState
from federation.sync.name_claims import serves_other_domain
from federation.writes.domains import DomainDeclaration, declare_domain
from federation.writes.placement import move_node
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2, domain_pb2, node_pb2, policy_pb2
from tests.simulation.fleet import Controller, Fleet
from tests.simulation.history import SHARED_IDS
from tests.simulation.keys import signer_of
from tests.simulation.world import InvariantViolated, count_examination

NODE = "nodes/twin"
POLICY = "policies/mine"
PRINCIPAL = "user:namer"

#: Share of the domains that get a controller. It never connects.
SERVED = 0.4


class Declared(NamedTuple):
    """One domain: who declared it, and its path from the root."""

    by: Controller
    path: tuple[str, ...]


class NameCollisions:
    """Simulates operators who independently choose the same IDs."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._world = fleet.world
        #: Includes declarations whose commit failed.
        self._declared: list[Declared] = []
        #: Controllers that have tried to create the node.
        self._creators: set[str] = set()

    def list_steps(self) -> list[tuple[Callable[[], None], int]]:
        """Returns the operator actions at random controllers, each with its maximum number of occurrences."""
        steps = {self._declare: 8, self._create_node: 5, self._use: 8, self._move_node: 5, self._delete: 1}
        return [(partial(self._submit, step), most) for step, most in steps.items()]

    def _submit(self, step: Callable[[Controller, Proposal], None]) -> None:
        controller = self._world.rng.choice(self._fleet.controllers)
        if controller.leader is not None:
            controller.leader.submit(partial(step, controller), lambda value, error: None)

    def _declare(self, controller: Controller, proposal: Proposal) -> None:
        world, state = self._world, proposal.state
        table, domain = state.authority, world.rng.choice(SHARED_IDS)
        parents = [d for d in table.records if table.is_master_of_record(controller.name, d)]
        # After a restore, a controller may have forgotten that it used the ID.
        is_used = any(by is controller and path[-1] == domain for by, path in self._declared)
        if (
            not parents
            or is_used
            or table.get_record(domain) is not None
            or find_domains_with_collision(state, f"domains/{domain}")
        ):
            return
        parent = world.rng.choice(parents)
        served_by = "shared-control" if world.happens(SERVED) else ""
        if (path := table.get_path(parent)) is None or serves_other_domain(state, served_by, domain):
            return
        declaration = DomainDeclaration(
            domain=domain,
            spec=domain_pb2.DomainSpec(parent=parent),
            master_of_record=controller.name,
            level=authority_pb2.AUTHORITY_LEVEL_LOCAL,
            controller=served_by,
            public_key=signer_of(f"below {parent}").public_key if served_by else b"",
        )
        write = partial(proposal.write, principal=PRINCIPAL)
        declare_domain(write, declaration, table.get_term(parent), proposal.wall_ms)
        self._declared.append(Declared(controller, (*path, domain)))
        world.trace(f"{controller.name} declares {domain} below {parent} {served_by}")

    def _own_domains(self, controller: Controller, state: FederationState) -> Iterator[str]:
        for by, path in self._declared:
            if by is controller and state.authority.get_path(path[-1]) == path and path[-1] in state.authority.records:
                yield path[-1]

    def _use(self, controller: Controller, proposal: Proposal) -> None:
        """Writes in both lanes of the controller's domains. Each value names the domain that it is meant for."""
        for domain in self._own_domains(controller, proposal.state):
            meant = _name_of(proposal.state, domain)
            policy, report = policy_pb2.PolicySpec(version=meant), node_pb2.ActualState(reported_version=meant)
            proposal.write(domain, POLICY, aspects.POLICY, policy, principal=PRINCIPAL)
            proposal.write(domain, "nodes/n0", ACTUAL_STATE, report, principal="node:n0")

    def _delete(self, controller: Controller, proposal: Proposal) -> None:
        for domain in self._own_domains(controller, proposal.state):
            gone = records_pb2.Existence(exists=False)
            proposal.write(domain, f"domains/{domain}", EXISTENCE, gone, principal=PRINCIPAL)

    def _create_node(self, controller: Controller, proposal: Proposal) -> None:
        state, domain = proposal.state, controller.domain
        is_new = NODE not in state.domains_of_subject and controller.name not in self._creators
        if is_new and state.authority.get_path(domain) is not None:
            self._creators.add(controller.name)
            write = partial(proposal.write, domain, NODE, principal=PRINCIPAL)
            write(EXISTENCE, records_pb2.Existence(exists=True))
            write(PLACEMENT, records_pb2.Placement(domain=domain, epoch=1))
            write(NODE_SPEC, node_pb2.NodeSpec(display_name=controller.name))
            self._world.trace(f"{controller.name} creates {NODE}")

    def _move_node(self, controller: Controller, proposal: Proposal) -> None:
        """Moves the controller's own node into a child domain that it has declared."""
        state, own = proposal.state, controller.domain
        placement = PLACEMENT.read(proposal, own, NODE)
        for domain in self._own_domains(controller, state):
            record = state.authority.records[domain]
            is_served_here = record.parent == own and not record.controller
            if is_served_here and placement is not None and placement.domain == own:
                move_node(proposal, NODE, own, domain, principal=PRINCIPAL)
                self._world.trace(f"{controller.name} moves {NODE} to {domain}")
                return

    def check(self) -> None:
        """Raises `InvariantViolated`."""
        states = {c.name: c.leader.state for c in self._fleet.members if c.leader is not None}
        figures = self._fleet.history.figures
        root = states[self._fleet.root.name]
        figures.name_collisions += sum(1 for _ in root.iter_subjects_in_all_domains("names"))
        for state in states.values():
            _check_meanings(state)
            self._check_own_node(state)
        for declared in self._declared:
            if declared.by.name in states:
                self._check_reach(declared, states)
        _check_node_owner(root, partial(self._may_be_partial, root))

    def _check_reach(self, declared: Declared, states: Mapping[str, FederationState]) -> None:
        at, path = declared
        domain = path[-1]
        if states[at.name].authority.get_path(domain) != path:
            return  # Its commit failed.
        while at.parent is not None:
            above = self._fleet.controllers[at.parent]
            ends = (states[at.name], states[above.name])
            if any(
                all(at.domain in find_domains_with_collision(end, f"domains/{domain}") for end in ends)
                for domain in path
            ):
                return
            if ends[1].authority.get_path(domain) != path:
                _fail(f"{'/'.join(path)} does not reach {above.name}, and no clash is recorded")
            at = above

    def _may_be_partial(self, state: FederationState, domain: str) -> bool:
        """Returns whether a restore or a revocation can have removed one of the node's two lanes. I16 checks that."""
        return any(
            write.origin.controller in self._fleet.history.forgetful
            for aspect in (NODE_SPEC, PLACEMENT, EXISTENCE)
            for write in state.siblings(Key(domain, NODE, aspect))
        )

    def _check_own_node(self, state: FederationState) -> None:
        own = self._fleet.by_name[state.controller].domain
        if state.winner(Key(own, NODE, PLACEMENT)) is not None:
            home = find_node_placement(state, NODE)
            spec = NODE_SPEC.read(state, home.domain, NODE) if home else None
            if spec is None and home and self._may_be_partial(state, home.domain):
                return
            # A moved site's node keeps the name of the controller that created it.
            names = {state.controller, self._fleet.by_name[state.controller].predecessor}
            if spec is None or spec.display_name not in names:
                _fail(f"{state.controller} has lost its own {NODE} to {home}")


def _name_of(state: FederationState, domain: str) -> str:
    return "/".join(state.authority.get_path(domain) or ())


def _check_meanings(state: FederationState) -> None:
    for domain in SHARED_IDS:
        name = _name_of(state, domain)
        values = [(w.origin, w.body().version) for w in state.siblings(Key(domain, POLICY, aspects.POLICY))]
        reports = state.siblings(Key(domain, "nodes/n0", ACTUAL_STATE))
        values += [(w.origin, w.body().reported_version) for w in reports]
        for origin, meant in values:
            # A controller applies its own events even if their domain's declaration is void. The ID then has no owner.
            count_examination("I21")
            if meant != name and (name or origin.controller != state.controller):
                _fail(f"{state.controller} has a value of {meant} in {name}")
    for stream in state.blocked - state.voided.streams.keys():
        if stream.domain in SHARED_IDS and not is_blocked_by_collision(state, stream):
            _fail(f"{state.controller} holds back {stream}: {state.streams[stream].waiting_reason}")


def _check_node_owner(root: FederationState, may_be_partial: Callable[[str], bool]) -> None:
    """Each node keeps the name of its creator, so the check needs no chains of moves."""
    places: dict[str, set[str]] = {}
    visible = set()
    for domain in root.domains_of_subject.get(NODE, ()):
        is_partial = not all(root.siblings(Key(domain, NODE, a)) for a in (NODE_SPEC, PLACEMENT))
        if is_partial and domain in root.authority.retired:
            continue  # The retirement has cut off one of the two lanes.
        if is_partial and may_be_partial(domain):
            return  # Without its name, this check cannot tell the nodes apart.
        spec = NODE_SPEC.require(root, domain, NODE)
        places.setdefault(spec.display_name, set()).add(domain)
        if PLACEMENT.require(root, domain, NODE).domain == domain:
            visible.add(spec.display_name)
    lost = set(find_domains_with_collision(root, NODE))
    owners = {creator for creator in visible if not places[creator] & lost}
    if len(owners) > 1:
        _fail(f"the nodes of {sorted(owners)} have one id, and no clash is recorded")
    home = find_node_placement(root, NODE)
    if home is not None and not root.siblings(Key(home.domain, NODE, EXISTENCE)):
        _fail(f"{NODE} has fallen to {home.domain}, where it never was")
    if owners and (home is None or home.domain not in places[owners.pop()]):
        _fail(f"the root means {home} by {NODE}, which has lost the id")


def _fail(message: str) -> None:
    raise InvariantViolated("I21", message)
