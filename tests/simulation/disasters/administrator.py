"""An administrator who decides about the victim's zones, and remembers those decisions when the victim forgets them."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from federation.events.aspects import KEY_GRANT, RETIREMENT, REVOCATION, STREAM_REVOKED
from federation.events.codec import Write
from federation.events.identifiers import Key, StreamId
from federation.state.recovery import Action
from federation.state.retirement import retirement_key
from federation.state.state import FederationState
from federation.sync import grants
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import (
    Position,
    build_revocation,
    decide_revocation,
    last_valid_position,
    streams_in_subtree,
)
from souverix.v1 import authority_pb2, revocation_pb2
from tests.simulation import duties
from tests.simulation.attention import confirm_membership, grant_key, require_rejoin_item
from tests.simulation.disasters.fleet import DisasterFleet
from tests.simulation.fleet import Controller, leader_of
from tests.simulation.losses import iter_writes
from tests.simulation.observed_state import has_joined
from tests.support.fakes.memory_controller import continue_fork_search

PRINCIPAL = "user:administrator"


def reason_for(zone: Controller) -> str:
    """Returns the reason of all decisions about a zone. Its siblings must never see this string."""
    return f"something was stolen from {zone.domain}"


@dataclass(eq=False)
class Withdrawal:
    """An acknowledged retirement, controller revocation or certificate revocation."""

    zone: Controller
    key: Key
    write: Write
    #: The peers that were in sync with the victim at a time when it knew this decision.
    witnesses: set[Controller] = field(default_factory=set)
    #: The former witnesses that had to drop their copy, and must report that instead of returning it.
    reporters: set[Controller] = field(default_factory=set)
    #: The victim's incarnation when it last gained witnesses.
    witnessed_in: str = ""
    #: Whether a restore since this decision may have lost it.
    predates_restore: bool = False

    def is_void(self, state: FederationState) -> bool:
        """Returns whether the revocation of its author has voided this decision. I16 then requires a report."""
        limit = state.limit(StreamId(self.key.domain, self.write.origin, self.key.aspect.lane))
        return limit is not None and self.write.sequence > limit.last

    def is_effective(self, state: FederationState) -> bool:
        """Returns whether a state enforces this decision."""
        if self.key.aspect == RETIREMENT:
            return self.zone.domain in state.authority.retired
        if self.key.aspect == STREAM_REVOKED:
            revoked = state.validity.restrictions.revoked_incarnation(self.zone.name)
            return bool(revoked >= self.write.body().incarnation)
        return bool(state.siblings(self.key))

    def is_undone(self, state: FederationState) -> bool:
        """Returns whether a state trusts the controller that this decision has locked out."""
        is_member = has_joined(state, self.zone.domain)
        return is_member and self.key.aspect != REVOCATION and not self.is_effective(state)


class Administrator:
    """Each method stands for a command. A command that fails during a fault is not repeated."""

    def __init__(self, fleet: DisasterFleet) -> None:
        self._fleet = fleet
        self._world = fleet.world
        self._figures = fleet.history.figures
        self.withdrawals: list[Withdrawal] = []
        #: The decisions that a revocation of their author has voided, and that have not been repeated.
        self.voided: list[Withdrawal] = []
        #: The members that the last confirmation has listed. None: there was none since the restore.
        self.reviewed: set[str] | None = None
        #: The victim's incarnation at that confirmation, whose revocation can void it.
        self.reviewed_incarnation = ""
        fleet.backups.on_disk_replaced = self._forget_witness

    def join(self, zone: Controller) -> None:
        """Lets a zone join the victim."""
        if self._fleet.declared is not None and zone in self._fleet.declared.children:
            self._fleet.declared.register(zone)
            return

        def declare(proposal: Proposal) -> None:
            if proposal.state.authority.get_record(zone.domain) is None:
                proposal.recovery.require(Action.ADMIT_CONTROLLER)
                self._world.trace(f"{zone.name} joins")
                duties.write_declaration(proposal, zone)

        self._submit(self._fleet.victim, declare)

    def rejoin(self, zone: Controller) -> None:
        """Lets a zone that could not be admitted join again. Raises `InvariantViolated`."""
        state = leader_of(self._fleet.victim).state
        # No item invites a revoked controller to join. The attempt fails, and its error names the remedy.
        is_revoked = state.validity.restrictions.revoked_incarnation(zone.name)
        if not (is_revoked and state.authority.find_awaiting_domain(zone.domain)):
            require_rejoin_item(zone)
        self.join(zone)

    def withdraw_trust(self) -> None:
        """Retires a zone, revokes its controller, or revokes one of its certificates."""
        fleet, rng = self._fleet, self._world.rng
        zone = rng.choice(fleet.zones)
        draft = rng.choice([self._retire, self._revoke_controller, self._revoke_certificate])
        if self._world.happens(0.7):
            fleet.disconnect(zone)

        def decide(proposal: Proposal) -> None:
            if has_joined(proposal.state, zone.domain):
                draft(proposal, zone)

        self._submit(fleet.by_name[fleet.victim.first_master], decide)

    def revoke_certificate(self, zone: Controller) -> None:
        """Revokes one of a zone's certificates at the victim."""
        self._submit(self._fleet.victim, partial(self._revoke_certificate, zone=zone))

    def repeat(self, lost: Withdrawal) -> None:
        """Makes a lost decision again, as the procedure after a restore asks."""
        drafts = {
            RETIREMENT: self._retire,
            STREAM_REVOKED: self._revoke_controller,
            REVOCATION: self._revoke_certificate,
        }
        self._world.trace(f"the lost {lost.key.aspect} of {lost.zone.name} is repeated")
        self._submit(self._fleet.victim, partial(drafts[lost.key.aspect], zone=lost.zone))

    def confirm(self, restored: dict[StreamId, Position]) -> None:
        """Confirms the victim's membership if it is in recovery mode, and excludes every zone that is trusted again.

        `restored` has the stream positions of the backup, after which an excluded zone's writes may be voided.
        """

        def decide(proposal: Proposal) -> None:
            state = proposal.state
            if not proposal.recovery.is_recovery_mode:
                return
            undone = {withdrawal.zone for withdrawal in self.withdrawals if withdrawal.is_undone(state)}
            members = {domain for domain in state.authority.records if has_joined(state, domain)}
            for zone in self._fleet.zones:
                if zone in undone | self._fleet.stolen and zone.domain in members:
                    self._retire(proposal, zone)
                    if self._world.happens(0.5):
                        self._write_revocation(proposal, zone, restored)
            self._world.trace("the membership is confirmed")
            confirm_membership(proposal)
            self.reviewed, self.reviewed_incarnation = members, proposal.identity.incarnation

        self._submit(self._fleet.victim, decide)

    def admit(self, zone: Controller) -> None:
        """Admits a zone that the victim does not know, unless it was revoked or has no grant to present."""
        if any(withdrawal.zone is zone and withdrawal.key.aspect == STREAM_REVOKED for withdrawal in self.withdrawals):
            self._fleet.stolen.add(zone)
            return
        victim, child = self._fleet.victim, leader_of(zone)
        reading = grants.read_grant(child.state, zone.domain, victim.name)
        signed = continue_fork_search(reading, lambda offset: child.commits(offset, 1)[0])
        if not signed.batches:
            return
        parent = leader_of(victim)
        try:
            grant = grants.verify_grant(parent.state, victim.domain, signed)
        except grants.GrantRejected:
            # A revoked or forgotten key proves nothing, so the product does not offer this admission.
            if victim.signers[1:] or parent.state.validity.restrictions.revoked_incarnation(victim.name):
                return
            if self._is_registered_upstream(zone):
                return  # The victim can verify only its own events.
            raise
        if (lost := grants.lost_incarnation(parent.state, grant)) >= parent.identity.incarnation:
            parent.forgot(lost)
            self._fleet.settle()
        self._world.trace(f"{zone.name} is admitted")
        self._figures.admissions += 1
        self._submit(victim, partial(grants.admit, grant=grant))

    def _is_registered_upstream(self, zone: Controller) -> bool:
        """Returns whether the victim's parent has written a zone's first key grant, as `register-child` lets it."""
        return any(
            (stream.domain, write.aspect) == (zone.domain, KEY_GRANT)
            and write.body().key_id == zone.signers[0].key_id
            and write.origin.controller != self._fleet.victim.name
            for stream, write in iter_writes(zone.log.commits)
        )

    def _forget_witness(self, controller: Controller) -> None:
        for withdrawal in (*self.withdrawals, *self.voided):
            withdrawal.witnesses.discard(controller)
            withdrawal.reporters.discard(controller)

    def _retire(self, proposal: Proposal, zone: Controller) -> None:
        self._fleet.stolen.add(zone)
        zone.joins_at_start = False  # Otherwise, a rebuilt victim would declare the zone again.
        retirement = authority_pb2.Retirement(domain=zone.domain, reason=reason_for(zone))
        proposal.write(*retirement_key(zone.domain), retirement, principal=PRINCIPAL)

    def _revoke_controller(self, proposal: Proposal, zone: Controller) -> None:
        state, subject = proposal.state, f"controllers/{zone.name}"
        is_deferred = proposal.recovery.forbids_ending_streams(zone.name)
        revocation = decide_revocation(state, zone.name, zone.domain, reason_for(zone), is_deferred=is_deferred)
        proposal.write(zone.domain, subject, STREAM_REVOKED, revocation, principal=PRINCIPAL)
        if self._world.happens(0.5):
            grant_key(proposal, zone, is_replacement=True)

    def _revoke_certificate(self, proposal: Proposal, zone: Controller) -> None:
        subject = f"revocations/serial-{self._world.events:x}"
        spec = revocation_pb2.RevocationSpec(reason=reason_for(zone))
        proposal.write(zone.domain, subject, REVOCATION, spec, principal=PRINCIPAL)

    def _write_revocation(self, proposal: Proposal, zone: Controller, valid: dict[StreamId, Position]) -> None:
        streams = streams_in_subtree(proposal.state, zone.name, zone.domain)
        positions = {stream: valid[stream] for stream in streams if stream in valid}
        revocation = build_revocation(proposal.state, zone.name, zone.domain, positions, reason_for(zone))
        subject = f"controllers/{zone.name}"
        proposal.write(zone.domain, subject, STREAM_REVOKED, revocation, principal=PRINCIPAL)

    def _submit(self, at: Controller, draft: Callable[[Proposal], None]) -> None:
        """Submits a command, and remembers its withdrawals of trust once it is acknowledged."""

        def decide(proposal: Proposal) -> list[Withdrawal]:
            mark = proposal.mark()
            draft(proposal)
            return [
                Withdrawal(self._fleet.controller_of_domain[key.domain], key, proposal.siblings(key)[-1])
                for key in proposal.replaced_since(mark)
                if key.aspect in (RETIREMENT, STREAM_REVOKED, REVOCATION)
            ]

        def remember(withdrawals: list[Withdrawal] | None, error: Exception | None) -> None:
            for withdrawal in withdrawals or ():
                self._world.trace(f"{at.name} writes a {withdrawal.key.aspect} for {withdrawal.zone.name}")
                self._figures.retirements += withdrawal.key.aspect == RETIREMENT
                self._figures.revocations += withdrawal.key.aspect == STREAM_REVOKED
                self.withdrawals.append(withdrawal)

        if at.leader is not None:
            at.leader.submit(decide, remember)


def positions_of(state: FederationState) -> dict[StreamId, Position]:
    """Returns how far each stream is valid in a state."""
    return {stream: last_valid_position(stream_state) for stream, stream_state in state.streams.items()}
