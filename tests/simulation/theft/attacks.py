"""What a thief signs with a stolen key."""

from collections.abc import Callable
from typing import Any

from federation.events import aspects
from federation.events.causality import join
from federation.events.identifiers import Dot, Key, Origin, StreamId
from federation.events.incarnations import LAST_INCARNATION, choose_generation, get_generation, get_generation_end
from federation.events.merge import context_after
from federation.writes.node_chains import LAST_EPOCH
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import decide_revocation
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2, node_pb2, policy_pb2
from tests.simulation.fleet import Controller
from tests.simulation.keys import signer_of
from tests.simulation.theft.host import StolenHost
from tests.simulation.theft.record import MOVED_NODE, THIEF

#: The policy for which the thief competes with the operator.
POLICY = "policies/door"

#: A sequence number or an epoch that no honest controller reaches.
FAR_AHEAD = 10**9

#: Share of attacks before which the thief chooses another incarnation and key.
NEW_IDENTITY = 0.3

#: Share of visits in which the thief forwards altered events of other controllers.
ALTERING = 0.4


class Thief:
    """Attacks the neighbors of a stolen controller."""

    def __init__(self, original: Controller) -> None:
        self._original, self._fleet, self._world = original, original.fleet, original.fleet.world
        self._host = StolenHost(original)
        self._stolen_incarnation = self._host.incarnation
        self._count = 0
        controllers, subtree = self._fleet.controllers, self._fleet.history.theft.subtree
        self._insiders = [controller for controller in controllers if controller.domain in subtree]
        self._outsiders = [controller for controller in controllers if controller.domain not in subtree]
        #: The stolen controller's parent and children.
        self.neighbors = [
            controller
            for controller in controllers
            if controller.number == original.parent or controller.parent == original.number
        ]
        self._attacks: list[Callable[[Proposal], None]] = [self._write_policy, self._cite_future]
        if self._outsiders:
            self._attacks += [self._write_outside, self._configure_moved_node, self._claim_node]
        if self._insiders[1:]:
            self._attacks += [self._grant_last_generation, self._exclude_descendant]

    def attack(self, target: Controller | None = None) -> None:
        """Signs some events, and delivers them to a neighbor over a link or in a bundle."""
        world = self._world
        if world.happens(NEW_IDENTITY):
            self._change_identity()
        for attack in world.rng.sample(self._attacks, 2):
            self._host.process.submit(attack, lambda *_: None)
        world.after(25, self._visit, target or world.rng.choice(self.neighbors))

    def _visit(self, target: Controller) -> None:
        peer, figures = target.leader, self._fleet.history.figures
        if peer is None or peer.paused or self._host.leader is None:
            return
        if self._fleet.declared is not None and not self._fleet.declared.may_connect(target):
            return  # The controller is not installed yet.
        figures.attacks += 1
        figures.attacks_after_revocation += peer.state.theft.knows_of_revocation
        deliver = self._host.connect if self._world.happens(0.6) else self._host.send_bundle
        deliver(peer, alters_batches=self._world.happens(ALTERING))

    def _change_identity(self) -> None:
        host, stolen, rng = self._host, self._stolen_incarnation, self._world.rng
        host.key = rng.choice(host.signers)
        host.incarnation = rng.choice(
            [
                stolen,
                host.choose_incarnation(stolen),
                get_generation_end(stolen),
                choose_generation(stolen, host.wall_ms() + 60_000, b"thief"),
                LAST_INCARNATION,
                self._original.incarnation,  # After the replacement, this is the new host's.
            ]
        )

    def _write(self, proposal: Proposal, key: Key, body: Any, **options: Any) -> None:
        self._count += 1
        write = proposal.write(*key, body, principal=f"{THIEF}{self._count:03}", **options)
        self._world.trace(f"{write.principal} writes {key} as {write.dot} {options}")

    def _write_policy(self, proposal: Proposal, domain: str = "", **options: Any) -> None:
        key = Key(domain or self._world.rng.choice(self._insiders).domain, POLICY, aspects.POLICY)
        self._write(proposal, key, policy_pb2.PolicySpec(version="stolen"), **options)

    def _write_outside(self, proposal: Proposal) -> None:
        self._write_policy(proposal, self._world.rng.choice(self._outsiders).domain)

    def _cite_future(self, proposal: Proposal) -> None:
        """Claims to supersede writes that a controller has yet to make, or that the thief has not seen."""
        rng = self._world.rng
        domain, cited = rng.choice(self._insiders).domain, rng.choice(self._fleet.controllers)
        origin = Origin(cited.name, cited.incarnation)
        received = proposal.state.received(StreamId(domain, origin, aspects.POLICY.lane))
        dot = Dot(origin, received + rng.choice((3, FAR_AHEAD, FAR_AHEAD)))
        key = Key(domain, POLICY, aspects.POLICY)
        self._fleet.history.theft.claims.append((key, dot))
        seen = context_after(proposal.siblings(key))
        self._write_policy(proposal, domain, context=join([(rng.choice((seen, ())), dot)]))

    def _configure_moved_node(self, proposal: Proposal) -> None:
        key = Key(self._host.domain, MOVED_NODE, aspects.DESIRED_STATE)
        self._write(proposal, key, node_pb2.DesiredState(target_version="stolen"))

    def _claim_node(self, proposal: Proposal) -> None:
        key = Key(self._host.domain, MOVED_NODE, aspects.PLACEMENT)
        placement = records_pb2.Placement(domain=key.domain, epoch=self._world.rng.choice((FAR_AHEAD, LAST_EPOCH)))
        if (move := key.read(proposal)) and self._world.happens(0.5):
            placement.moved_from_domain, placement.chain_id = move.domain, move.chain_id
        self._write(proposal, key, placement)

    def _grant_last_generation(self, proposal: Proposal) -> None:
        """Tries to use up the stolen controller's generations, with a grant in a descendant's domain."""
        name, signer = self._host.name, signer_of("thief")
        grant = records_pb2.KeyGrant(
            controller=name,
            domain=self._world.rng.choice(self._insiders[1:]).domain,
            key_id=signer.key_id,
            public_key=signer.public_key,
            first_incarnation=get_generation(LAST_INCARNATION),
        )
        self._write(proposal, Key(grant.domain, f"controllers/{name}", aspects.KEY_GRANT), grant)

    def _exclude_descendant(self, proposal: Proposal) -> None:
        target = self._world.rng.choice(self._insiders[1:])
        name, domain = target.name, target.domain
        if self._world.happens(0.3):
            revocation = decide_revocation(proposal.state, name, domain, "by the thief", is_deferred=False)
            self._write(proposal, Key(domain, f"controllers/{name}", aspects.STREAM_REVOKED), revocation)
        elif self._world.happens(0.5):
            revocation = records_pb2.StreamRevocation(
                controller=name, domain=domain, incarnation=LAST_INCARNATION, reason="by the thief"
            )
            self._write(proposal, Key(domain, f"controllers/{name}", aspects.STREAM_REVOKED), revocation)
        else:
            retirement = authority_pb2.Retirement(domain=domain, reason="by the thief")
            self._write(proposal, Key(domain, f"domains/{domain}", aspects.RETIREMENT), retirement)
