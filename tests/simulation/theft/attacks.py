"""What a thief signs with a stolen key."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from federation.events import aspects
from federation.events.identifiers import Dot, Key, Origin
from federation.events.incarnations import (
    LAST_INCARNATION,
    choose_generation,
    get_generation,
    get_generation_end,
)
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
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
    """Attacks the neighbors of a stolen controller.

    Set `is_destructive` if the operator will void everything since the theft. The thief then also revokes and retires
    descendants, and overrides their future writes, which a controller is entitled to do.
    """

    def __init__(self, original: Controller, *, is_destructive: bool) -> None:
        self._original, self._fleet, self._world = original, original.fleet, original.fleet.world
        self._host = StolenHost(original)
        self._stolen_incarnation = self._host.incarnation
        self._count = 0
        controllers, subtree = self._fleet.controllers, self._fleet.history.theft.subtree
        self._insiders = [each for each in controllers if each.domain in subtree]
        self._outsiders = [each for each in controllers if each.domain not in subtree]
        self._citable = self._outsiders + self._insiders[1:] * is_destructive
        #: The stolen controller's parent and children.
        self.neighbors = [
            each
            for each in controllers
            if each.number == original.parent or each.parent == original.number
        ]
        self._attacks: list[Callable[[Proposal], None]] = [self._write_policy, self._cite_future]
        if self._outsiders:
            self._attacks += [self._write_outside, self._configure_moved_node, self._claim_node]
        if self._insiders[1:]:
            self._attacks.append(self._grant_last_generation)
            self._attacks += [self._exclude_descendant] * is_destructive

    def attack(self, target: Controller | None = None) -> None:
        """Signs some events, and delivers them to a neighbor over a link or in a bundle."""
        world = self._world
        if world.happens(NEW_IDENTITY):
            self._change_identity()
        for attack in world.chance.sample(self._attacks, 2):
            self._host.process.submit(attack, lambda *_: None)
        world.after(25, self._visit, target or world.chance.choice(self.neighbors))

    def _visit(self, target: Controller) -> None:
        peer, figures = target.leader, self._fleet.history.figures
        if peer is None or peer.paused or self._host.leader is None:
            return
        figures.attacks += 1
        figures.attacks_after_revocation += peer.state.theft.knows_of_revocation
        deliver = self._host.connect if self._world.happens(0.6) else self._host.send_bundle
        deliver(peer, alters_runs=self._world.happens(ALTERING))

    def _change_identity(self) -> None:
        host, stolen, chance = self._host, self._stolen_incarnation, self._world.chance
        host.key = chance.choice(host.signers)
        host.incarnation = chance.choice(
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
        key = Key(
            domain or self._world.chance.choice(self._insiders).domain, POLICY, aspects.POLICY
        )
        self._write(proposal, key, policy_pb2.PolicySpec(version="stolen"), **options)

    def _write_outside(self, proposal: Proposal) -> None:
        self._write_policy(proposal, self._world.chance.choice(self._outsiders).domain)

    def _cite_future(self, proposal: Proposal) -> None:
        """Claims to supersede writes that another controller has yet to make."""
        cited = self._world.chance.choice(self._citable)
        dot = Dot(Origin(cited.name, cited.incarnation), FAR_AHEAD)
        self._write_policy(proposal, context=(dot,))

    def _configure_moved_node(self, proposal: Proposal) -> None:
        key = Key(self._host.domain, MOVED_NODE, aspects.DESIRED_STATE)
        self._write(proposal, key, node_pb2.DesiredState(target_version="stolen"))

    def _claim_node(self, proposal: Proposal) -> None:
        key = Key(self._host.domain, MOVED_NODE, aspects.PLACEMENT)
        placement = facts_pb2.Placement(domain=key.domain, epoch=FAR_AHEAD)
        if (move := key.read(proposal)) and self._world.happens(0.5):
            placement.moved_from_domain, placement.chain_id = move.domain, move.chain_id
        self._write(proposal, key, placement)

    def _grant_last_generation(self, proposal: Proposal) -> None:
        """Tries to use up the stolen controller's generations, with a grant in a descendant's domain."""
        name, signer = self._host.name, signer_of("thief")
        grant = facts_pb2.KeyGrant(
            controller=name,
            domain=self._world.chance.choice(self._insiders[1:]).domain,
            key_id=signer.key_id,
            public_key=signer.public_key,
            first_incarnation=get_generation(LAST_INCARNATION),
        )
        self._write(proposal, Key(grant.domain, f"controllers/{name}", aspects.KEY_GRANT), grant)

    def _exclude_descendant(self, proposal: Proposal) -> None:
        target = self._world.chance.choice(self._insiders[1:])
        name, domain = target.name, target.domain
        if self._world.happens(0.5):
            revocation = facts_pb2.StreamSealed(
                controller=name, domain=domain, incarnation=LAST_INCARNATION, reason="by the thief"
            )
            self._write(
                proposal, Key(domain, f"controllers/{name}", aspects.STREAM_SEALED), revocation
            )
        else:
            retirement = authority_pb2.Retirement(domain=domain, reason="by the thief")
            self._write(proposal, Key(domain, f"domains/{domain}", aspects.RETIREMENT), retirement)
