"""The invariants behind the rule that a restore never silently restores trust.

I30: once a controller has detected its restore, it never extends trust while a retired or revoked zone counts as a
member. A region believes its parent, so there are two exceptions once it has reached the parent: a decision that the
parent does not have, and a zone that the parent returns only after the administrator's confirmation.

I31: a controller that is in sync with any witness of a decision enforces that decision again, without an
administrator, and has no link with a retired zone. A witness is a peer that was in sync after the decision,
unless it has quarantined the decision because its author was revoked, or has since been restored or rebuilt.

The recovery promise allows a witnessed decision to stay lost in two cases. Either the controller was also revoked,
which is an overlapping disaster. Or it retired the decision's signing key during an undetected rollback, so that the
copy is indistinguishable from a forgery with the old key. The controller must then have a report of the decision.

I32: recovery ends. A region needs no administrator if its parent is healthy. In the end, no controller is in recovery
mode, every zone that was not stolen is a member, and every decision is effective, if necessary because the
administrator has repeated it. A revoked zone that cannot prove its lost join to a declared domain may be retired
instead, as the error of its join asks.

I33: no zone's log reveals a decision about a sibling.
"""

from collections.abc import Iterable, Iterator

from controller.pki.storage_cipher import StorageCipher
from federation.events.aspects import DROPPED_EVENTS, MEMBERSHIP_COPY, RETIREMENT
from federation.events.causality import covers
from federation.events.codec import Write, stream_from_message
from federation.events.identifiers import Lane, StreamId
from federation.events.incarnations import FIRST_INCARNATION, get_generation, get_restore_number
from federation.rules.keys import KEY_UNKNOWN
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2
from tests.simulation.disasters.administrator import Administrator, Withdrawal, reason_for
from tests.simulation.disasters.fleet import DisasterFleet
from tests.simulation.fleet import Controller, leader_of
from tests.simulation.losses import is_reported, iter_writes
from tests.simulation.observed_state import has_joined
from tests.simulation.recovery import Leader
from tests.simulation.world import InvariantViolated, count_examination


class Checks:
    """Compares the victim with what the administrator remembers. Each check raises `InvariantViolated`."""

    def __init__(self, fleet: DisasterFleet, administrator: Administrator) -> None:
        self._fleet = fleet
        self._administrator = administrator
        #: The incarnation of the restored backup.
        self.restored_incarnation: str | None = None

    def check_trust(self, state: FederationState, leader: Leader) -> None:
        """Checks I30 after a commit of the victim."""
        victim = self._fleet.victim
        if not self._has_detected_restore(state) or self._is_awaiting_replacement_grant():
            return
        for withdrawal in self._list_valid(state):
            count_examination("I30")
            if withdrawal.is_undone(state) and leader.extends_trust and not self._believes_parent(withdrawal):
                raise InvariantViolated(
                    "I30", f"{victim.name} trusts {withdrawal.zone.name} despite its {withdrawal.key.aspect}"
                )

    def _has_detected_restore(self, state: FederationState) -> bool:
        """A revocation or a key grant also raises the incarnation, but tells a controller nothing about its disk."""
        victim, restored = self._fleet.victim, self.restored_incarnation
        if restored is None:
            return False
        own = {victim.incarnation, victim.origin(state).incarnation}
        own.update(stream.origin.incarnation for stream in state.own_streams())
        return any(
            incarnation > restored and get_restore_number(incarnation) not in ("", get_restore_number(restored))
            for incarnation in own
        )

    def _is_awaiting_replacement_grant(self) -> bool:
        """A rebuilt controller receives its earlier restored incarnations, but writes nothing before its grant."""
        victim = self._fleet.victim
        is_replacement = victim.incarnation == get_generation(victim.incarnation) != FIRST_INCARNATION
        return is_replacement and leader_of(victim).proposal().signing_blocked == KEY_UNKNOWN

    def _list_valid(self, state: FederationState) -> list[Withdrawal]:
        withdrawals = self._administrator.withdrawals
        for withdrawal in [withdrawal for withdrawal in withdrawals if withdrawal.is_void(state)]:
            withdrawals.remove(withdrawal)
            self._administrator.voided.append(withdrawal)
        return withdrawals

    def _believes_parent(self, withdrawal: Withdrawal) -> bool:
        fleet, reviewed = self._fleet, self._administrator.reviewed
        if fleet.root is fleet.victim or fleet.root in fleet.offline:
            return False
        revoked = leader_of(fleet.victim).state.validity.restrictions.revoked_incarnation(fleet.victim.name)
        if reviewed is not None and self._administrator.reviewed_incarnation > revoked:
            return withdrawal.zone.domain not in reviewed
        return fleet.root not in withdrawal.witnesses

    def check_at_rest(self) -> None:
        """Checks I31 and the first half of I32, and records the peers that are witnesses from now on."""
        fleet, victim = self._fleet, self._fleet.victim
        state, in_sync = leader_of(victim).state, set(filter(self._is_in_sync, fleet.peers))
        revoked = state.validity.restrictions.revoked_incarnation(victim.name)
        deferred = state.validity.restrictions.list_deferred()
        is_revocation_deferred = any(revocation.controller == victim.name for revocation in deferred)
        for withdrawal in self._list_valid(state):
            count_examination("I31")
            is_linked = withdrawal.zone in fleet.zones and withdrawal.zone.is_linked
            if is_linked and withdrawal.zone.domain in state.authority.retired:
                raise InvariantViolated("I31", f"{withdrawal.zone.name} is retired, and still linked")
            # A revocation waits until its domain is admitted. Nothing of that domain is accepted meanwhile.
            is_due = withdrawal.key.aspect == RETIREMENT or has_joined(state, withdrawal.zone.domain)
            if withdrawal.predates_restore and not self._has_detected_restore(state):
                dropped = {zone for zone in fleet.zones if self._has_dropped_with_key(zone, withdrawal)}
                withdrawal.witnesses -= dropped
                withdrawal.reporters |= dropped
            if withdrawal.is_effective(state):
                if self._is_only_repeated(withdrawal, state):
                    continue
                withdrawal.witnesses |= in_sync - self._find_rejecting_peers(withdrawal)
                # The copies keep their old signature until a deferred revocation of the victim has ended its streams.
                if not (withdrawal.witnessed_in and is_revocation_deferred):
                    withdrawal.witnessed_in = victim.origin(state).incarnation
            elif withdrawal.witnessed_in <= revoked and fleet.root not in withdrawal.witnesses & in_sync:
                continue  # The zones' copies have a revoked signature, so only the parent can vouch for them.
            elif is_due and withdrawal.witnesses & in_sync and not leader_of(victim).proposal().signing_blocked:
                raise InvariantViolated("I31", f"{victim.name} has not recovered {withdrawal.key}")
        has_healthy_parent = fleet.root in in_sync and not self._is_recovering(fleet.root)
        can_write = not leader_of(victim).proposal().signing_blocked
        if has_healthy_parent and can_write and self._is_recovering(victim):
            raise InvariantViolated("I32", f"{victim.name} does not catch up with its parent")

    def _has_dropped_with_key(self, zone: Controller, withdrawal: Withdrawal) -> bool:
        """Returns whether a zone had a decision, and has truncated every copy, each signed with a retired key."""
        state, truncations = leader_of(self._fleet.victim).state, leader_of(zone).state.validity.truncations
        if not truncations:
            return False
        are_dropped = [
            dropped_by is not None
            and state.keys.is_replaced(stream_from_message(batch.stream), batch.signature.key_id, state.authority)
            for commit in zone.log.commits
            for batch, dropped_by in truncations.batches(commit)
            if any(self._iter_decision_writes([event_pb2.Commit(batches=[batch])], withdrawal))
        ]
        return bool(are_dropped) and all(are_dropped)

    def _iter_decision_writes(
        self, commits: Iterable[event_pb2.Commit], withdrawal: Withdrawal
    ) -> Iterator[tuple[StreamId, Write]]:
        """Yields a decision and the victim's encrypted copies of it, even if they were reappended."""
        cipher, decision = StorageCipher(self._fleet.victim.name.encode()), withdrawal.write
        for stream, write in iter_writes(commits, Lane.CONTROL):
            raw = write.raw
            if write.aspect == MEMBERSHIP_COPY:
                raw = event_pb2.MembershipCopy.Content.FromString(cipher.decrypt(write.body().ciphertext) or b"").event
            event = event_pb2.Event.FromString(raw)
            if (event.subject, event.hlc) == (decision.subject, decision.hlc):
                yield stream, write

    def take_lost_decisions(self) -> list[Withdrawal]:
        """Checks I31's reports, and returns the lost decisions, which the administrator must now repeat."""
        fleet, administrator = self._fleet, self._administrator
        state = leader_of(fleet.victim).state
        lost = [
            withdrawal
            for withdrawal in (*self._list_valid(state), *administrator.voided)
            if has_joined(state, withdrawal.zone.domain) and not withdrawal.is_effective(state)
        ]
        reports = [key.require(state) for key, _ in state.table.items() if key.aspect == DROPPED_EVENTS]
        for withdrawal in lost:
            if not (withdrawal.predates_restore or withdrawal.is_void(state)):
                raise InvariantViolated("I32", f"{withdrawal.key} is lost without a disaster")
            survivors = [peer for peer in withdrawal.witnesses | withdrawal.reporters if peer in fleet.members]
            copies = [copy for peer in survivors for copy in self._iter_decision_writes(peer.log.commits, withdrawal)]
            count_examination("I31")
            if copies and not any(is_reported(reports, stream.domain, write) for stream, write in copies):
                raise InvariantViolated("I31", f"{fleet.victim.name} has no report of the lost {withdrawal.key}")
        administrator.withdrawals[:] = [each for each in administrator.withdrawals if each not in lost]
        administrator.voided.clear()
        return lost

    def _is_only_repeated(self, withdrawal: Withdrawal, state: FederationState) -> bool:
        """Returns whether a lost decision is effective only because the administrator has made it again.

        Peers then witness the repetition, which is checked separately, and which a revocation can void.
        """
        others = {withdrawal.write.hlc for withdrawal in self._administrator.withdrawals}
        others.discard(withdrawal.write.hlc)
        return withdrawal.predates_restore and all(
            write.hlc in others and not covers(write.context, withdrawal.write.dot)
            for write in state.siblings(withdrawal.key)
        )

    def _find_rejecting_peers(self, withdrawal: Withdrawal) -> set[Controller]:
        """Returns the parent if it has quarantined a decision because it had revoked the decision's authors."""
        fleet = self._fleet
        parent_state = leader_of(fleet.root).state
        restrictions = parent_state.validity.restrictions
        writes = leader_of(fleet.victim).state.siblings(withdrawal.key)
        is_revoked = bool(writes) and all(
            write.origin.incarnation <= restrictions.revoked_incarnation(write.origin.controller) for write in writes
        )
        return {fleet.root} if is_revoked and not withdrawal.is_effective(parent_state) else set()

    def _is_in_sync(self, peer: Controller) -> bool:
        fleet, state = self._fleet, leader_of(self._fleet.victim).state
        # The bundles of a revoked zone are rejected, so it cannot return anything.
        child = fleet.victim if peer is fleet.root else peer
        is_mute = child.courier.error if child.courier else not child.is_linked
        return peer not in fleet.offline and has_joined(state, peer.domain) and not is_mute

    def _is_recovering(self, controller: Controller) -> bool:
        return self._fleet.leaders[leader_of(controller)].is_recovering

    def check_recovered(self) -> None:
        """Checks the second half of I32, and I33."""
        fleet = self._fleet
        for controller in filter(self._is_recovering, fleet.members):
            raise InvariantViolated("I32", f"{controller.name} is still in recovery mode")
        state = leader_of(fleet.victim).state
        for withdrawal in self._list_valid(state):
            if has_joined(state, withdrawal.zone.domain) and not withdrawal.is_effective(state):
                raise InvariantViolated("I32", f"{withdrawal.key} has no effect")
        if self._administrator.voided:
            raise InvariantViolated("I32", f"the repeated {self._administrator.voided[0].key} is void")
        for zone in fleet.zones:
            is_rejected = fleet.declared is not None and zone in fleet.declared.rejected
            is_excluded = zone in fleet.stolen or (is_rejected and zone.domain in state.authority.retired)
            count_examination("I32")
            if not is_excluded and not has_joined(state, zone.domain):
                raise InvariantViolated("I32", f"{zone.name} is locked out")
            log = b"".join(zone.log.data)
            for sibling in fleet.zones:
                count_examination("I33")
                if sibling is not zone and reason_for(sibling).encode() in log:
                    raise InvariantViolated("I33", f"{zone.name} knows about {sibling.name}")
