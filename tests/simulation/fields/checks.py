"""Checks I46 against the values that a controller reads, and the roles that it grants."""

from collections.abc import Collection

from controller.auth.bindings import Grants, Principal, read_bindings
from controller.auth.roles import Role
from controller.fleet.state_view import exists
from federation.events.identifiers import Key
from federation.fields.join import merge_fields
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from souverix.v1 import options_pb2
from tests.simulation.fields.edits import MEMBERS, ROLES
from tests.simulation.fields.ledger import (
    MERGED_ASPECTS,
    PRESENT,
    FieldEdit,
    FieldLedger,
    Path,
    explain_undone_change,
    flatten,
    list_last_changes,
)
from tests.simulation.history import History
from tests.simulation.world import InvariantViolated, count_examination

ROLE = ("role",)


def check_commit(history: History, state: FederationState, applied: AppliedCommit) -> None:
    """Raises `InvariantViolated` if a value that a commit has touched lacks a change.

    After an undetected rollback, one ID stands for two events until the fork is repaired. The keys of such a stream are
    checked only at rest.
    """
    for key in applied.select_keys(*MERGED_ASPECTS):
        if not any((stream.domain, stream.lane) == (key.domain, key.aspect.lane) for stream, _ in history.rewritten):
            _check_key(history.fields, state, key)


def check_state(history: History, state: FederationState) -> None:
    """Raises `InvariantViolated` if any value of a controller at rest lacks a change."""
    for key in (key for key, siblings in state.table.items() if siblings and key.aspect in MERGED_ASPECTS):
        _check_key(history.fields, state, key)


def _check_key(ledger: FieldLedger, state: FederationState, key: Key) -> None:
    siblings, value = state.siblings(key), state.winner(key)
    if value is None or not ledger.can_merge(key, siblings):
        return
    edits = ledger.list_known(key, siblings)
    if key.aspect == "role_binding":
        if exists(state, key.domain, key.subject):
            _check_grants(state, key, edits)
    elif (edits, value.raw) not in ledger.checked_values:
        ledger.checked_values.add((edits, value.raw))
        fields, conflicts = flatten(value.body()), _list_conflicts(state, key)
        for path in sorted(set(fields).union(*(edit.fields for edit in edits))):
            count_examination("I46")
            if expected := explain_undone_change(edits, path, fields.get(path), conflicts=conflicts):
                raise InvariantViolated(
                    "I46", f"{state.controller} reads {fields.get(path)} in {path} of {key}, not {expected}"
                )


def _list_conflicts(state: FederationState, key: Key) -> list[Path]:
    merge = merge_fields(key, state.siblings(key), state.rank)
    return [conflict.path for conflict in merge.conflicts] if merge else []


def _check_grants(state: FederationState, key: Key, edits: Collection[FieldEdit]) -> None:
    """Only a concurrent change of the role can give a member less than it was granted, and nothing gives it more."""
    name = f"domains/{key.domain}/{key.subject}"
    grants = Grants((entry for entry in read_bindings(state) if entry[1].binding == name), state.authority, "")
    role_changes = list_last_changes(edits, ROLE)
    granted_roles = {change.fields[ROLE] for change in role_changes}
    lowest = min(ROLES.index(options_pb2.Role.Value(str(role))) for role in granted_roles)
    may_be_less = any(
        any(change.sets(ROLE) for change in (edit, *edit.repeats)) and edit.is_concurrent_in(edits) for edit in edits
    )
    for member in MEMBERS:
        level = sum(grants.has_role(Principal(member), Role(role), key.domain) for role in ROLES) - 1
        is_member = level >= 0
        value = PRESENT if is_member else None
        expected = explain_undone_change(edits, ("members", member), value, conflicts=_list_conflicts(state, key))
        if expected and (is_member or not may_be_less):
            raise InvariantViolated("I46", f"{state.controller} grants {member} level {level} in {name}: {expected}")
        is_whole = any(change.changed is None for change in role_changes) and len(role_changes) > 1
        if is_member and not is_whole and (level > lowest or (level < lowest and not may_be_less)):
            raise InvariantViolated("I46", f"{state.controller} grants {member} level {level} in {name}, not {lowest}")
