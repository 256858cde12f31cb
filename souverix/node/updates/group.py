"""Update groups: components that are updated and rolled back together.

Invariant: no member is changed until all members are staged. Members are then applied in order, and rolled back in
reverse order if any of them fails.

Example: for the group (db, app), both are staged, db is applied and becomes healthy, and then app is applied. If app
fails its health check, app is rolled back first and db second.

A group has no state of its own. Each member decides from the other members' records, so a crash loses nothing. The
design is specific to Souverix.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Protocol

from souverix.node.updates.records import ComponentRecord, Update
from souverix.node.updates.states import UpdateState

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

    def run_before_change_hook(self) -> str:
        """Runs the before-change hook. Returns its reason for postponing, or an empty string to proceed."""


class UpdateGroup:
    """A snapshot of the other members of an update's group. An ungrouped update has no other members."""

    def __init__(self, name: str, update: Update, members: Mapping[str, GroupMember]) -> None:
        self._name, self._update, self._attempt = name, update, update.target.attempt
        order = update.target.group if name in update.target.group else (name,)
        self._earlier_members = order[: order.index(name)]
        self._other_members = {peer: members[peer] for peer in order if peer != name and peer in members}
        #: Each other member's latest update that shares a rollout attempt with this update. Members that needed no
        #: update are absent.
        self._member_updates = self._find_latest_updates(
            lambda other: not {*other.attempts}.isdisjoint(update.attempts)
        )
        soaking = members[name].record.soaking if name in members else None
        #: Whether this is a follow-up change to a component that was already updated with the group.
        self._is_follow_up = soaking is not None and self._attempt in soaking.attempts

    def _find_latest_updates(self, predicate: Callable[[Update], bool]) -> dict[str, Update]:
        return {
            name: update
            for name, member in self._other_members.items()
            if (update := next(filter(predicate, member.record.updates), None))
        }

    @property
    def has_started(self) -> bool:
        """Whether another group member has applied its update. If so, this member must finish its own update too."""
        is_changed = any(update.state in _ACTIVE_STATES for update in self._member_updates.values())
        return is_changed and not self._is_follow_up

    @property
    def has_member_starting(self) -> bool:
        """Whether another member is still staging, applying or verifying."""
        return any(update.state in _STARTING_STATES for update in self._member_updates.values())

    @property
    def is_superseded(self) -> bool:
        """Whether a soaking member has an update from a later attempt, which has to wait for this update."""
        return any(
            update.state is UpdateState.SOAKING
            and (next_update := self._other_members[name].record.update) is not None
            and self._name in next_update.target.group
            for name, update in self._member_updates.items()
        )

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
        """If another member has failed, returns this update annotated with that failure. Otherwise returns None."""
        # A member that needed no update in this attempt can still fail the soak of an earlier one.
        related_updates = self._find_latest_updates(lambda other: other.target.attempt in self._update.attempts)
        for name, update in (related_updates | self._member_updates).items():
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
        """Returns whether a member is staging or changing its component, rather than waiting for another member."""
        update = self._member_updates.get(name)
        return update is not None and not (
            update.state is UpdateState.STAGING and self._other_members[name].is_verb_done
        )

    def run_before_change_hooks(self) -> str:
        """Runs the before-change hooks of the other staged members. Returns the first reason to postpone, if any."""
        staged_names = (name for name, update in self._member_updates.items() if update.state is UpdateState.STAGING)
        return next(filter(None, (self._other_members[name].run_before_change_hook() for name in staged_names)), "")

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
