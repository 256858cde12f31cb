"""Predicts a resource's fields from its whole history. It has no stamps or siblings, and imports nothing from Souverix.

A value is a flat dictionary from paths to JSON values. A field that is unset has no entry, and is read as None.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

type Path = tuple[str, ...]
type Fields = dict[Path, Any]

#: The value of an object that can be removed as a whole, such as a component.
OBJECT = "object"

ROLE = ("role",)

#: The roles that each role includes.
INCLUDED_ROLES: dict[str | None, set[str | None]] = {
    None: {None},
    "ROLE_VIEWER": {None, "ROLE_VIEWER"},
    "ROLE_OPERATOR": {None, "ROLE_VIEWER", "ROLE_OPERATOR"},
    "ROLE_DOMAIN_ADMIN": {None, "ROLE_VIEWER", "ROLE_OPERATOR", "ROLE_DOMAIN_ADMIN"},
    "ROLE_LOG_READER": {None, "ROLE_LOG_READER"},
}

#: The protections, by the start of their paths.
PROTECTIVE_IF_SET = {
    *("enforced", "strategy.needs_approval", "constraints.requires_online", "freezes", "restricted_data"),
    *("requires_approval", "closed", "requirements", "pinned_registers"),
}
PROTECTIVE_IF_UNSET = {"members", "signers", "allow_unknown_severity"}
STRICTNESS: dict[str, list[Any]] = {
    "enforcement": [None, "ENFORCEMENT_MODE_OFF", "ENFORCEMENT_MODE_WARN", "ENFORCEMENT_MODE_ENFORCE"],
    "on_failure": ["FAILURE_ACTION_NOTHING", None, "FAILURE_ACTION_QUARANTINE"],
    "severity_limit": [None, "VULNERABILITY_SEVERITY_HIGH", "VULNERABILITY_SEVERITY_LOW"],
    "strategy": [None, OBJECT],
}


@dataclass(frozen=True, eq=False)
class Edit:
    """One write."""

    controller: str
    sequence: int
    timestamp: int
    term: int
    is_master: bool
    is_last_write_wins: bool
    fields: Fields
    changes: Fields
    #: The fields that were in conflict for the writer, and that it has neither changed nor decided.
    undecided: Collection[Path]
    #: All edits that the writer had seen.
    past: frozenset[Edit] = field(repr=False)

    def replaces(self, other: Edit, path: Path) -> bool:
        """Returns whether this change to a field replaces another. Confirming a value does not decide its conflict."""
        return other in self.past and (path not in self.undecided or other.changes[path] == self.changes[path])

    def is_concurrent_with(self, other: Edit) -> bool:
        """Returns whether neither writer had seen the other edit."""
        return not (self is other or self in other.past or other in self.past)


class Tenure(NamedTuple):
    """An authority record."""

    term: int
    master: str
    first_term: int


class Cap(NamedTuple):
    """A limit on the timestamps of some of a controller's edits."""

    controller: str
    sequences: range
    timestamp: int


class Outcome(NamedTuple):
    """A field's value, and whether a change to it is overruled."""

    value: Any
    is_contested: bool


def list_changes(old: Fields, new: Fields, contested: set[Path], decided: Collection[Path]) -> tuple[Fields, set[Path]]:
    """Returns the changes of a write that decides the conflicts under `decided`, and the fields that stay contested."""
    changed = {path for path in old | new if old.get(path) != new.get(path)}
    confirmed = {parent for path in changed for parent in _list_parents(path) if new.get(parent) == OBJECT} - contested
    if any(path[0] == "members" for path in changed):
        confirmed.add(ROLE)
    changed |= {path for path in contested for prefix in (*decided, *changed) if _is_within(path, prefix)}
    return {path: new.get(path) for path in changed | confirmed}, contested - changed


@dataclass
class View:
    """What one controller knows."""

    tenure: Tenure
    edits: set[Edit] = field(default_factory=set)
    caps: list[Cap] = field(default_factory=list)

    def list_paths(self) -> list[Path]:
        """Returns the fields that any edit has changed."""
        return sorted({path for edit in self.edits for path in edit.changes})

    def predict(self, path: Path) -> Outcome | None:
        """Returns the outcome for a field, or None if it depends on when the writers had learned of a conflict."""
        parents = [parent for parent in _list_parents(path) if self._list_last_changes(parent)]
        if any((outcome := self.predict(parent)) and outcome.value != OBJECT for parent in parents):
            return Outcome(None, is_contested=False)
        changes = self._list_last_changes(path)
        if any(self._has_overruled_removal(parent, changes) for parent in parents):
            return None
        if "configuration" in path[:-1] and any(change.changes[path] == OBJECT for change in changes):
            # Removing a level of a configuration only removes its keys.
            changes = [change for change in changes if change.changes[path] is not None]
        elif "configuration" in path[:-1] and self._was_removal_ignored(path, changes):
            return None
        values = [change.changes[path] for change in changes]
        if path[0] == "members" and values and all(values):
            if self._is_withheld(path):
                return Outcome(None, is_contested=True)
            if self._was_withheld(path):
                return None
        may_win = _find_protection(path, values)
        winners = [change for change in changes if may_win(change.changes[path])]
        value = max(winners, key=self._rank).changes[path] if winners else None
        return Outcome(value, is_contested=any(other != value for other in values))

    def _list_last_changes(self, path: Path) -> list[Edit]:
        changes = [edit for edit in self.edits if path in edit.changes]
        return [change for change in changes if not any(other.replaces(change, path) for other in changes)]

    def _has_overruled_removal(self, parent: Path, changes: Collection[Edit]) -> bool:
        """Returns whether an object was removed and concurrently edited, and `changes` do not all follow the removal.

        The object then has the fields of those writers that have kept it, as each of them last saw it.
        """
        return any(
            edit.is_concurrent_with(removal) and any(_is_within(path, parent) for path in edit.changes)
            for removal in self.edits
            if removal.changes.get(parent, OBJECT)
            not in ((OBJECT, None) if "configuration" in parent[:-1] else (OBJECT,))
            if not all(removal in change.past for change in changes)
            for edit in self.edits
        )

    def _was_removal_ignored(self, level: Path, changes: Collection[Edit]) -> bool:
        """Returns whether a writer has kept a level of a configuration, although it had seen one of these removals."""
        removals = {change for change in changes if change.changes[level] is None}
        return any(level in edit.fields and removals & edit.past for edit in self.edits)

    def _is_withheld(self, member: Path) -> bool:
        """Returns whether the role is contested, and the last edit of one side in that conflict lacks a member."""
        changes = self._list_last_changes(ROLE)
        return len({change.changes[ROLE] for change in changes}) > 1 and any(
            member not in (*edit.fields, *edit.undecided) and not {edit, *edit.past}.isdisjoint(changes)
            for edit in self.edits.difference(*(edit.past for edit in self.edits))
        )

    def _was_withheld(self, member: Path) -> bool:
        """Returns whether a writer has left a member undecided, which a contested role may have withheld."""
        changes = self._list_last_changes(member)
        return any(
            member in edit.undecided and not all(edit in change.past for change in changes) for edit in self.edits
        )

    def _rank(self, edit: Edit) -> tuple[Any, ...]:
        tenure, term = self.tenure, edit.term
        if term > tenure.term:
            term = 0
        elif term >= tenure.first_term and (
            edit.controller == tenure.master if edit.is_master else edit.is_last_write_wins
        ):
            term = tenure.term
        weight = 0 if edit.is_last_write_wins else 1 if edit.is_master else -1
        caps = (cap for cap in self.caps if cap.controller == edit.controller and edit.sequence in cap.sequences)
        return term, weight, min([edit.timestamp, *(cap.timestamp for cap in caps)]), edit.controller, edit.sequence


def _is_within(path: Path, prefix: Path) -> bool:
    return path[: len(prefix)] == prefix


def _list_parents(path: Path) -> Iterable[Path]:
    return (path[:length] for length in range(1, len(path)))


def _find_protection(path: Path, values: list[Any]) -> Callable[[Any], bool]:
    """Returns whether a value may win against the concurrent `values` of a field."""
    names = {path[0], ".".join(path)}
    if names & PROTECTIVE_IF_SET and any(values):
        return lambda value: value is not None
    if names & PROTECTIVE_IF_UNSET and None in values:
        return lambda value: value is None
    if order := STRICTNESS.get(".".join(path)):
        return lambda value: value == max(values, key=order.index)
    if path == ROLE:
        return lambda value: all(value in INCLUDED_ROLES[other] for other in values)
    if path == ("state",):
        phases = {value["phase"].removeprefix("LIFECYCLE_PHASE_") for value in values}
        if "QUARANTINED" in phases:
            winning = tuple(phases & {"DECOMMISSIONING", "RETIRED"} or {"QUARANTINED"})
            return lambda value: value["phase"].endswith(winning)
    return lambda value: True
