"""Components that change together: all are staged, then changed in their order, and taken back in the reverse order.

A group has no file of its own. Each member decides from the records of the others, so a crash loses nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Protocol

from souverix.node.updates.records import Record, Update
from souverix.node.updates.states import State

_COMING_UP = (State.STAGING, State.APPLYING, State.VERIFYING)
_IN_FORCE = (State.APPLYING, State.VERIFYING, State.SOAKING)


class Member(Protocol):
    """A component, as the others of its group see it."""

    #: What is on the disk.
    record: Record
    #: Whether the verb of its update's state has returned.
    is_verb_done: bool

    @property
    def is_well(self) -> bool:
        """Whether the last inspection of its soak was good."""

    def why_not_now(self) -> str:
        """Asks its application whether it may be changed. Returns why not; empty if it may."""


class Group:
    """The other members of the group of one update, at one moment. An update that is alone has none."""

    def __init__(self, name: str, update: Update, members: Mapping[str, Member]) -> None:
        self._update, self._attempt = update, update.target.attempt
        order = update.target.group if name in update.target.group else (name,)
        self._earlier = order[: order.index(name)]
        self._others = {each: members[each] for each in order if each != name and each in members}
        #: Their newest updates that share an attempt with this one. One that is as it should be has none.
        self._parts = self._newest(lambda each: not {*each.attempts}.isdisjoint(update.attempts))
        soaking = members[name].record.soaking if name in members else None
        #: Whether the component has changed with the group already, and this is a further change.
        self._is_further = soaking is not None and self._attempt in soaking.attempts

    def _newest(self, counts: Callable[[Update], bool]) -> dict[str, Update]:
        return {
            name: part
            for name, member in self._others.items()
            if (part := next(filter(counts, member.record.updates), None))
        }

    @property
    def has_begun(self) -> bool:
        """Whether another member is changed. Then this one must follow, whatever is desired now."""
        is_changed = any(part.state in _IN_FORCE for part in self._parts.values())
        return is_changed and not self._is_further

    @property
    def is_coming_up(self) -> bool:
        """Whether another member is not up yet."""
        return any(part.state in _COMING_UP for part in self._parts.values())

    @property
    def has_soaked(self) -> bool:
        """Whether no other member needs more time to soak."""
        return all(
            part.soaked_s >= part.target.soak_s and self._others[name].is_well
            for name, part in self._parts.items()
            if part.state is State.SOAKING
        )

    @property
    def is_committed(self) -> bool:
        """Whether another member has given up its way back since this one began to soak."""
        return any(
            part.state in (State.COMMITTING, State.SUCCEEDED)
            and part.change_us >= self._update.soak_start_us
            for part in self._parts.values()
        )

    def given_up(self) -> Update | None:
        """Returns the update with the reason why it is given up, if another member has failed."""
        # A member that needed no update in this attempt can still fail the soak of an earlier one.
        watched = self._newest(lambda each: each.target.attempt in self._update.attempts)
        for name, part in (watched | self._parts).items():
            if not (part.has_come_up or part.state in _COMING_UP):
                reason = part.reason if part.fails_with else f"{name} failed: {part.reason}"
                return replace(self._update, reason=reason, fails_with=part.fails_with or name)
        return None

    def awaited_to_change(self, *, open_attempt: str) -> str:
        """Returns a member that is not staged yet, or that comes first and is not up yet; empty if there is none."""
        for name, member in self._others.items():
            part = self._parts.get(name)
            if part is None:
                if open_attempt == self._attempt != member.record.compared_attempt:
                    return name
            elif part.state in _COMING_UP:
                is_staged = part.state is State.STAGING and member.is_verb_done
                if name in self._earlier or not is_staged:
                    return name
        return ""

    def is_at_work(self, name: str) -> bool:
        """Whether a member stages or changes its component, and so waits for no other."""
        part = self._parts.get(name)
        return part is not None and not (
            part.state is State.STAGING and self._others[name].is_verb_done
        )

    def why_not_now(self) -> str:
        """Asks the applications of the members that will be changed. Returns why one of them must not be now."""
        staged = (name for name, part in self._parts.items() if part.state is State.STAGING)
        return next(filter(None, (self._others[name].why_not_now() for name in staged)), "")

    @property
    def may_go_back(self) -> bool:
        """Whether the later members are put back. They need not be up: their old versions may need this one's."""
        return not any(
            part.state in _IN_FORCE
            or (part.state is State.ROLLING_BACK and not self._others[name].is_verb_done)
            for name, part in self._parts.items()
            # Members that do not agree on their order would wait for each other.
            if name not in self._earlier and part.target.group == self._update.target.group
        )
