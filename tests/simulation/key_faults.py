"""Key changes, revoked controllers and forged batches."""

from federation.events.aspects import KEY_GRANT, STREAM_REVOKED
from federation.events.chain import extend_chain, sign_chain
from federation.events.codec import stream_to_message
from federation.events.identifiers import Lane, Origin, StreamId
from federation.state.recovery import Action
from federation.state.state import FederationState
from federation.sync.arrivals import find_positions_before
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import (
    build_planned_grant,
    build_revocation,
    decide_revocation,
    require_downstream_domain,
)
from souverix.internal.v1 import event_pb2
from souverix.v1 import policy_pb2
from tests.simulation.attention import PRINCIPAL, grant_key
from tests.simulation.fleet import Controller, Fleet
from tests.simulation.history import VOID_SINCE
from tests.simulation.keys import signer_of

#: Share of revocations that grant a new key at once.
REPLACED = 0.8


class KeyFaults:
    """Injects key changes, revocations and forged batches."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._world = fleet.world
        self._count = 0

    def revoke(self, max_age_ms: int = 0) -> None:
        """Revokes any controller but the root. With `max_age_ms`, also voids its events since a random time."""
        fleet, world = self._fleet, self._world
        child = world.rng.choice(fleet.controllers[1:])
        masters = [
            controller.leader
            for controller in fleet.controllers
            if controller.leader
            and controller.leader.state.authority.is_master_of_record(controller.name, child.parent_domain)
        ]
        if not masters:
            return
        replica, age_ms = world.rng.choice(masters), world.between(0, max_age_ms)

        def revoke(proposal: Proposal) -> None:
            state, name = proposal.state, child.name
            domain = require_downstream_domain(state, proposal.identity.domain, name)
            if age_ms:
                positions = replica.search(find_positions_before(state, name, domain, proposal.wall_ms - age_ms))
                revocation = build_revocation(state, name, domain, positions, VOID_SINCE)
                revocation.voids_writes = True
            else:
                revocation = decide_revocation(
                    state, name, domain, "stolen", is_deferred=proposal.recovery.forbids_ending_streams(name)
                )
            proposal.write(domain, f"controllers/{name}", STREAM_REVOKED, revocation, principal=PRINCIPAL)
            if world.happens(REPLACED):
                grant_key(proposal, child, is_replacement=True)
            world.trace(f"{replica.name} revokes {name} as of {age_ms} ms ago")

        def done(value: None, error: Exception | None) -> None:
            fleet.history.figures.revocations += error is None

        replica.submit(revoke, done)

    def change_key(self) -> None:
        """Grants the next key to any controller but the root, which then completes the planned change."""
        fleet, world = self._fleet, self._world
        child = world.rng.choice(fleet.controllers[1:])
        masters = [
            controller.leader
            for controller in fleet.controllers
            if controller.leader
            and controller.leader.state.authority.is_master_of_record(controller.name, child.parent_domain)
        ]
        if not masters:
            return

        def grant(proposal: Proposal) -> None:
            state, name = proposal.state, child.name
            proposal.recovery.require(Action.GRANT_SIGNING_KEY)
            domain = require_downstream_domain(state, proposal.identity.domain, name)
            record = build_planned_grant(proposal, name, domain, child.next_signer().public_key)
            proposal.write(domain, f"controllers/{name}", KEY_GRANT, record, principal=PRINCIPAL)
            world.trace(f"{state.controller} grants {name} its next key")

        world.rng.choice(masters).submit(grant, lambda *_: None)

    def forge(self) -> None:
        """Sends a forged batch from a controller to its parent, as an intruder would."""
        fleet, world = self._fleet, self._world
        child = world.rng.choice(fleet.controllers[1:])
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
                fleet.history.faults.add("forgery")

        replica.submit(receive, done)

    def _forged(self, state: FederationState, child: Controller) -> event_pb2.EventBatch | None:
        """Returns a batch that continues a stream, with no key, another controller's key, or an old one."""
        world = self._world
        stream, signer = world.rng.choice(
            [
                (self._own_stream(state, child), None),
                (self._ancestor_stream(state, child), signer_of("intruder")),
                (self._ancestor_stream(state, child), child.signer_for(state)),
                (self._own_stream(state, child), child.signers[0]),
            ]
        )
        if stream is None:
            return None
        at = state.received(stream)
        if signer is child.signers[0] and not (
            state.validity.restrictions.revoked_incarnation(child.name)
            or state.keys.is_retired_before(stream, stream.domain, at + 1, signer.key_id, state.authority)
        ):
            return None  # It is valid.
        self._fleet.history.forged.add(stream)
        self._count += 1
        event = event_pb2.Event(
            hlc=1 << 62,
            subject="policies/p0",
            principal="user:forged",
            policy=policy_pb2.PolicySpec(version=f"forged {self._count}"),
        ).SerializeToString()
        chain_hash = extend_chain(state.chain_hash(stream), [event])
        signature = sign_chain(signer or signer_of("nobody"), stream, at + 1, chain_hash)
        if signer is None:
            signature.key_id = child.signer_for(state).key_id
        if stream.origin.controller == child.name and not state.keys.has_key(child.name, signature.key_id):
            self._fleet.history.unverifiable_forgeries.add(event)
        return event_pb2.EventBatch(
            stream=stream_to_message(stream), first_sequence=at + 1, events=[event], signature=signature
        )

    def _own_stream(self, state: FederationState, child: Controller) -> StreamId | None:
        origin = Origin(child.name, max(state.keys.list_generations(child.name), default="1"))
        stream = StreamId(child.domain, origin, Lane.CONTROL)
        return stream if stream in state.streams else None

    def _ancestor_stream(self, state: FederationState, child: Controller) -> StreamId | None:
        """Returns a stream that an ancestor of the parent wrote in the child's domain."""
        above = [
            stream
            for stream in state.streams
            if stream.domain == child.domain
            and stream.lane is Lane.CONTROL
            and stream.origin.controller not in (child.name, state.controller)
            and not state.authority.is_within(self._fleet.by_name[stream.origin.controller].domain, child.domain)
        ]
        return self._world.rng.choice(sorted(above)) if above else None
