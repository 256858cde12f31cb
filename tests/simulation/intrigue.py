"""Key changes, revoked controllers, and forged runs. These are not faults: honest controllers must handle them."""

from __future__ import annotations

from collections.abc import Callable

from federation.events.chain import extend_chain, seal
from federation.events.codec import ASPECTS, stream_to_message
from federation.events.identifiers import Lane, Origin, StreamId
from federation.rules.authority import WriteRoute
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import (
    Position,
    build_key_grant,
    build_revocation,
    last_valid_position,
    require_downstream_domain,
    streams_in_subtree,
)
from souverix.internal.v1 import event_pb2
from souverix.v1 import policy_pb2
from tests.simulation.fleet import Controller, Fleet
from tests.simulation.keys import KeyedHashSigner, signer_of
from tests.simulation.replica import Replica

#: Probability that a revocation names a lower position than the last received event.
CUTS_BACK = 0.5


class Intrigue:
    """What operators do with keys, and intruders with runs."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._world = fleet.world
        self._count = 0

    def rotate(self, controller: Controller | None = None) -> None:
        """A controller, by default a random one, changes its signing key, unless a repair may be under way."""
        controller = controller or self._world.chance.choice(self._fleet.controllers)
        leader, backups = controller.leader, self._fleet.backups
        if leader is None or (backups is not None and backups.was_restored(controller)):
            return
        signer = controller.next_signer()

        def succeed(proposal: Proposal) -> None:
            if controller.signer_for(proposal.state) is not signer:
                proposal.rotate_signing_key(signer.public_key, principal="user:operator")

        def done(value: None, error: Exception | None) -> None:
            if error is None:
                self._fleet.history.figures.rotations += 1
                self._world.trace(f"{controller.name} goes on under key {signer.key_id}")

        leader.submit(succeed, done)

    def expel(self) -> None:
        """The master of a parent revokes a controller without children, and grants it a new key."""
        fleet, world = self._fleet, self._world
        leaves = [c for c in fleet.controllers[1:] if c.number not in fleet.parents[1:]]
        child = world.chance.choice(leaves)
        actor = fleet.by_name[world.chance.choice([c.name for c in fleet.controllers])]
        for controller in fleet.controllers:
            leader = controller.leader
            record = leader.state.authority.records.get(child.parent_domain) if leader else None
            if record is not None and record.master_of_record == controller.name:
                actor = controller
        replica = actor.leader
        if replica is None or actor is child:
            return
        signer = child.next_signer()
        expel = self._decision(replica, actor, child, signer)

        def done(expelled: bool | None, error: Exception | None) -> None:
            if expelled:
                fleet.history.figures.expulsions += 1
                world.trace(f"{actor.name} expels {child.name}")

        replica.submit(expel, done)

    def forge(self) -> None:
        """An intruder sends a forged run from a controller to its parent."""
        fleet, world = self._fleet, self._world
        child = world.chance.choice(fleet.controllers[1:])
        assert child.parent is not None
        replica = fleet.controllers[child.parent].leader
        if replica is None or not replica.state.keys.list_granted_domains(child.name):
            return
        forged = self._forged(replica.state, child)
        if forged is None:
            return

        def receive(proposal: Proposal) -> None:
            proposal.receive(child.name, forged)

        def done(value: None, error: Exception | None) -> None:
            if error is None:
                fleet.history.figures.forgeries += 1

        replica.submit(receive, done)

    def _decision(
        self, replica: Replica, actor: Controller, child: Controller, signer: KeyedHashSigner
    ) -> Callable[[Proposal], bool]:
        def expel(proposal: Proposal) -> bool:
            state = proposal.state
            decision = state.authority.decide_write(
                actor.name, actor.domain, child.parent_domain, link_up=False
            )
            if decision.route is not WriteRoute.LOCAL:
                return False
            domain = require_downstream_domain(state, self._fleet.root.domain, child.name)
            positions = {
                stream: self._position(replica, state, stream)
                for stream in streams_in_subtree(state, child.name, domain)
            }
            sealed = build_revocation(state, child.name, domain, positions, "taken over")
            grant = build_key_grant(
                state, child.name, domain, signer.public_key, proposal.wall_ms, is_replacement=True
            )
            if child.signers[-1] is not signer:
                # Another request overtook this one, whose key is now the newest.
                child.signers.append(signer)
            subject = f"controllers/{child.name}"
            for aspect, body in (("stream_sealed", sealed), ("key_grant", grant)):
                proposal.write(domain, subject, ASPECTS[aspect], body, principal="user:operator")
            return True

        return expel

    def _position(self, replica: Replica, state: FederationState, stream: StreamId) -> Position:
        """Returns the last valid event here. For other lanes than control, sometimes an earlier one."""
        last, chain_hash = last_valid_position(state.streams[stream])
        if stream.lane is Lane.CONTROL or not self._world.happens(CUTS_BACK):
            return last, chain_hash
        ends = [(0, b"")]
        name = stream_to_message(stream)
        ends += [
            (run.seal.sequence, run.seal.chain_hash)
            for commit in replica.controller.log.commits
            for run in commit.runs
            if run.stream == name and run.seal.sequence <= last
        ]
        return self._world.chance.choice(ends)

    def _forged(self, state: FederationState, child: Controller) -> event_pb2.Run | None:
        """Returns a run that continues a stream, with no key, another controller's key, or an old one."""
        world = self._world
        stream, signer = world.chance.choice(
            [
                (self._own(state, child), None),
                (self._of_parent(state, child), signer_of("intruder")),
                (self._of_parent(state, child), child.signer_for(state)),
                (self._own(state, child), child.signers[0]),
            ]
        )
        if stream is None:
            return None
        at = state.received(stream)
        if signer is child.signers[0] and child.signer_for(state) is signer:
            return None  # It is valid.
        self._fleet.history.forged.add(stream)
        self._count += 1
        event = event_pb2.Event(
            stamp=1 << 62,
            subject="policies/p0",
            principal="user:forged",
            policy=policy_pb2.PolicySpec(version=f"forged {self._count}"),
        ).SerializeToString()
        chain_hash = extend_chain(state.chain_hash(stream), [event])
        made = seal(signer or signer_of("nobody"), stream, at + 1, chain_hash)
        if signer is None:
            made.key_id = child.signer_for(state).key_id
        return event_pb2.Run(
            stream=stream_to_message(stream), first_sequence=at + 1, events=[event], seal=made
        )

    def _own(self, state: FederationState, child: Controller) -> StreamId | None:
        origin = Origin(child.name, max(state.keys.list_generations(child.name), default="1"))
        stream = StreamId(child.domain, origin, Lane.CONTROL)
        return stream if stream in state.streams else None

    def _of_parent(self, state: FederationState, child: Controller) -> StreamId | None:
        """Returns a stream that a controller above the parent wrote in the child's domain."""
        above = [
            stream
            for stream in state.streams
            if stream.domain == child.domain
            and stream.lane is Lane.CONTROL
            and stream.origin.controller not in (child.name, state.controller)
            and not state.authority.is_within(
                self._fleet.by_name[stream.origin.controller].domain, child.domain
            )
        ]
        return self._world.chance.choice(sorted(above)) if above else None
