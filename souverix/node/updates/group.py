"""Update groups: components that are updated and rolled back together.

Invariant: no member is changed until all members are staged. Members are then applied in order, and rolled back in
reverse order if any of them fails.

Example: for the group (db, app), both are staged, db is applied and becomes healthy, and then app is applied. If app
fails its health check, app is rolled back first and db second.

A group has no state of its own. Each member decides from the other members' records, so a crash loses nothing. The
design is specific to Souverix.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Protocol

from souverix.node.updates.comparison import find_rollback_blocker
from souverix.node.updates.records import ComponentRecord, Update
from souverix.node.updates.states import FINAL_STATES, UpdateState

_STARTING_STATES = (UpdateState.STAGING, UpdateState.APPLYING, UpdateState.VERIFYING)
_ACTIVE_STATES = (UpdateState.APPLYING, UpdateState.VERIFYING, UpdateState.SOAKING)


class GroupMember(Protocol):
    """The interface that a component exposes to the other members of its group."""

    #: The component's persisted record.
    record: ComponentRecord
    #: Whether the verb for the current update state has finished.
    is_verb_done: bool

    @property
    def is_healthy(self) -> bool:
        """Whether the last soak inspection passed."""

    @property
    def is_interrupting(self) -> bool:
        """Whether the component's target interrupts its soak."""

    def run_before_change_hook(self) -> str:
        """Runs the before-change hook. Returns its reason for postponing, or an empty string to proceed."""


class UpdateGroup:
    """A snapshot of the other members of an update's group. An ungrouped update has no other members."""

    def __init__(self, name: str, update: Update, members: Mapping[str, GroupMember]) -> None:
        self._name, self._update, self._attempt = name, update, update.target.attempt
        order = update.target.group if name in update.target.group else (name,)
        self._earlier_members = order[: order.index(name)]
        self._other_members = {peer: members[peer] for peer in order if peer != name and peer in members}
        #: Each other member's latest update in the same rollout attempt. Members that needed no update are absent.
        self._member_updates = {
            peer: member_update
            for peer, member in self._other_members.items()
            if (member_update := self._find_update(member))
        }

    def _find_update(self, member: GroupMember) -> Update | None:
        """Returns a member's latest update in this attempt, unless that update ended with an earlier target's."""
        update = next((other for other in member.record.updates if other.target.attempt == self._attempt), None)
        if update is None or not (update.is_interrupted or update.fails_with == self._name):
            return update
        return None if update.state in FINAL_STATES or self._update.state is UpdateState.STAGING else update

    @property
    def has_started(self) -> bool:
        """Whether another group member has applied its update. If so, this member must finish its own update too."""
        return any(update.state in _ACTIVE_STATES for update in self._member_updates.values())

    @property
    def has_member_starting(self) -> bool:
        """Whether another member is still staging, applying or verifying."""
        return any(update.state in _STARTING_STATES for update in self._member_updates.values())

    @property
    def is_interrupting(self) -> bool:
        """Whether another member is about to interrupt the group's soak, or has done so."""
        return any(
            update.is_interrupted or self._other_members[name].is_interrupting
            for name, update in self._member_updates.items()
        )

    @property
    def is_reversible(self) -> bool:
        """Whether all members' updates, including this one, can be rolled back to a state that worked."""
        updates = (self._update, *self._member_updates.values())
        return not any(update.was_failed or find_rollback_blocker(update) for update in updates)

    @property
    def has_soaked(self) -> bool:
        """Whether all other soaking members are healthy and have completed their soak time."""
        return all(
            update.soaked_s >= update.target.soak_s and self._other_members[name].is_healthy
            for name, update in self._member_updates.items()
            if update.state is UpdateState.SOAKING
        )

    @property
    def is_committed(self) -> bool:
        """Whether another group member has committed its update, and can no longer roll back, since this soak began."""
        return any(
            update.state in (UpdateState.COMMITTING, UpdateState.SUCCEEDED)
            and update.change_us >= self._update.soak_start_us
            for update in self._member_updates.values()
        )

    def find_member_failure(self) -> Update | None:
        """If another member has failed or was interrupted, returns this update annotated with the cause, or None."""
        for name, update in self._member_updates.items():
            if update.is_interrupted:
                return replace(self._update, reason=update.reason, is_interrupted=True)
            if not (update.has_passed_verification or update.state in _STARTING_STATES):
                reason = update.reason if update.fails_with else f"{name} failed: {update.reason}"
                return replace(self._update, reason=reason, fails_with=update.fails_with or name)
        return None

    def find_blocking_member(self, *, open_attempt: str) -> str:
        """Returns the name of a group member that this update must wait for, or an empty string.

        All members must be staged, and members earlier in the update order must also be healthy.
        """
        for name, member in self._other_members.items():
            update = self._member_updates.get(name)
            if update is None:
                if open_attempt == self._attempt != member.record.compared_attempt:
                    return name
            elif update.state in _STARTING_STATES:
                is_staged = update.state is UpdateState.STAGING and member.is_verb_done
                if name in self._earlier_members or not is_staged:
                    return name
        return ""

    def is_busy(self, name: str) -> bool:
        """Returns whether a member is staging, changing or soaking, rather than waiting for another member."""
        member = self._other_members[name]
        if (update := member.record.update) is None:
            return member.record.soaking is not None
        return not (update.state is UpdateState.STAGING and member.is_verb_done)

    def run_before_change_hooks(self) -> str:
        """Runs the before-change hooks of the other members that are staged, or soaking, like this one.

        Returns the first reason to postpone, if any.
        """
        names = (name for name, update in self._member_updates.items() if update.state is self._update.state)
        return next(filter(None, (self._other_members[name].run_before_change_hook() for name in names)), "")

    @property
    def can_roll_back(self) -> bool:
        """Whether all later members have run `rollback`.

        They do not have to be healthy yet, because their old versions may depend on this member's old version.
        """
        return not any(
            update.state in _ACTIVE_STATES
            or (update.state is UpdateState.ROLLING_BACK and not self._other_members[name].is_verb_done)
            for name, update in self._member_updates.items()
            # Ignore members with a different group order, which could otherwise deadlock.
            if name not in self._earlier_members and update.target.group == self._update.target.group
        )
