"""Explicit histories of restores, revocations and thefts in a simulated fleet."""

from functools import partial
from unittest import mock

from federation.events.aspects import NODE_SPEC, STREAM_REVOKED
from federation.events.identifiers import Key
from federation.writes.domains import DomainDeclaration, declare_domain
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import decide_revocation
from souverix.v1 import authority_pb2, domain_pb2, node_pb2
from tests.simulation import invariants
from tests.simulation.attention import PRINCIPAL, follow_attention_items, grant_key
from tests.simulation.faults import Faults
from tests.simulation.fleet import Controller, Fleet, leader_of
from tests.simulation.name_collisions import NODE
from tests.simulation.network import DOWN, UP
from tests.simulation.replica import Decide
from tests.simulation.run import quiesce
from tests.simulation.theft.host import StolenHost
from tests.simulation.world import World

#: The time that connected controllers need to get in sync, even over slow links.
STEP_MS = 4_000


class RecoveryScenario:
    """A root, a region and a zone. Every step waits until the connected controllers are in sync."""

    def __init__(self, *air_gapped: int) -> None:
        self.fleet = fleet = Fleet(World(seed=1), parents=(0, 0, 1))
        self.root, self.region, self.zone = fleet.controllers
        for controller in fleet.controllers:
            controller.first_master = controller.name
        for number in air_gapped:
            fleet.open_air_gap(fleet.controllers[number])
        #: The latest backup of each controller, which is initially empty.
        self._backups = {controller: fleet.backups.take(controller) for controller in fleet.controllers}
        fleet.start()
        self.wait()

    def wait(self) -> None:
        self.fleet.world.run_until(self.fleet.world.now_ms + STEP_MS)

    def submit(self, at: Controller, decide: Decide) -> None:
        errors: list[Exception | None] = []
        leader_of(at).submit(decide, lambda _, error: errors.append(error))
        self.wait()
        assert errors == [None]

    def rename_node(self, at: Controller, name: str) -> None:
        spec = node_pb2.NodeSpec(display_name=name)
        self.submit(at, lambda p: p.write(at.domain, NODE, NODE_SPEC, spec, principal=PRINCIPAL))

    def list_names(self, at: Controller, domain: str) -> set[str]:
        writes = leader_of(at).state.siblings(Key(domain, NODE, NODE_SPEC))
        return {write.body().display_name for write in writes}

    def replace(self, at: Controller, child: Controller, *, voids_all: bool = False) -> None:
        def decide(proposal: Proposal) -> None:
            name, domain = child.name, child.domain
            record = decide_revocation(proposal.state, name, domain, "stolen", is_deferred=False)
            if voids_all:
                del record.streams[:]
            proposal.write(domain, f"controllers/{name}", STREAM_REVOKED, record, principal=PRINCIPAL)
            grant_key(proposal, child, is_replacement=True)

        leader_of(at).submit(decide, lambda *_: None)  # A rebuild can interrupt the reply.
        self.wait()
        assert leader_of(at).state.validity.restrictions.revoked_incarnation(child.name)

    def revoke(self, at: Controller, child: Controller) -> None:
        def decide(proposal: Proposal) -> None:
            record = decide_revocation(proposal.state, child.name, child.domain, "stolen", is_deferred=False)
            proposal.write(child.domain, f"controllers/{child.name}", STREAM_REVOKED, record, principal=PRINCIPAL)

        self.submit(at, decide)

    def declare(self, at: Controller, domain: str, parent: str) -> None:
        declaration = DomainDeclaration(
            domain=domain,
            spec=domain_pb2.DomainSpec(parent=parent),
            master_of_record=at.name,
            level=authority_pb2.AUTHORITY_LEVEL_LOCAL,
        )

        def decide(proposal: Proposal) -> None:
            term = proposal.state.authority.get_term(parent)
            declare_domain(partial(proposal.write, principal=PRINCIPAL), declaration, term, proposal.wall_ms)

        self.submit(at, decide)

    def back_up(self, *controllers: Controller) -> None:
        self._backups |= {controller: self.fleet.backups.take(controller) for controller in controllers}

    def roll_back(self, *controllers: Controller) -> None:
        for controller in controllers:
            self.fleet.backups.restore(controller, self._backups[controller])
        self.wait()

    def disconnect(self, *children: Controller) -> None:
        for child in children:
            self.fleet.network.block(child.number, (UP, DOWN))
            self.fleet.network.cut(child.number, silently=False)

    def reconnect(self, child: Controller) -> None:
        self.fleet.network.clear(child.number)
        self.wait()

    def forge(self, stolen: Controller, victim: Controller, key: Key, body: object) -> None:
        """Writes with a copy of a controller's disk, and syncs that copy with `victim`."""
        host = StolenHost(stolen)
        self.submit(host, lambda p: p.write(*key, body, principal="user:mallory"))
        with mock.patch("tests.simulation.endpoint.BUSY", 0):
            host.connect(leader_of(victim))
            self.wait()

    def recover(self) -> None:
        """Ends all faults, and checks all invariants."""
        Faults(self.fleet).heal()
        follow_attention_items(self.fleet, partial(quiesce, self.fleet.world, self.fleet))
        invariants.check(self.fleet)
