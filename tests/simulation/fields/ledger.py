"""Records which fields each write has changed, and what its writer had seen. It reads no stamps."""

from collections.abc import Collection, Hashable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from google.protobuf.json_format import MessageToDict

from federation.events import aspects
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Dot, Key, Origin
from souverix.v1.lifecycle_pb2 import LifecycleState

#: The aspects that merge by field.
MERGED_ASPECTS: frozenset[Aspect] = frozenset(
    {
        *(aspects.POLICY, aspects.NODE_SPEC, aspects.DESIRED_STATE, aspects.DOMAIN_SPEC),
        *(aspects.ROLE_BINDING, aspects.SUPPLY_POLICY, aspects.ATTESTATION_POLICY, aspects.LIFECYCLE),
    }
)

#: The lists that merge by element.
SETS = frozenset({"tags", "members", "signers", "freezes", "restricted_data", "pinned_registers"})

#: The value of a set's element, and of a component or another object that can be removed as a whole.
PRESENT = "present"

ENFORCEMENT_MODES = (None, "ENFORCEMENT_MODE_OFF", "ENFORCEMENT_MODE_WARN", "ENFORCEMENT_MODE_ENFORCE")

type Path = tuple[str, ...]
type Fields = dict[Path, Hashable]


@dataclass(frozen=True, eq=False)
class FieldEdit:
    """One write."""

    dot: Dot
    description: str
    fields: Fields
    #: The fields that differ from the value that the writer had read. None: the write replaces the whole value.
    changed: frozenset[Path] | None
    is_stamped: bool
    #: The writes that the writer had seen, directly or indirectly.
    past: frozenset[FieldEdit]
    #: For a reappended copy: the earlier writes of its stream, whose changes it repeats if the repair dropped them.
    repeats: tuple[FieldEdit, ...] = ()

    def sets(self, path: Path) -> bool:
        """Returns whether the write has changed a field or a part of it, or removed an object that contains it."""
        if self.changed is None:
            return True
        return any(changed[: len(path)] == path for changed in self.changed) or self.removes_parent(path)

    def removes_parent(self, path: Path) -> bool:
        """Returns whether the write has removed an object that contains a field."""
        parents = (path[:length] for length in range(1, len(path)))
        return any(parent in (self.changed or ()) and parent not in self.fields for parent in parents)

    def is_concurrent_in(self, edits: Collection[FieldEdit]) -> bool:
        """Returns whether one of `edits` neither precedes nor follows this write."""
        return any(not (other is self or other in self.past or self in other.past) for other in edits)


class FieldLedger:
    """The writes of one fleet. No crash or restore changes it."""

    def __init__(self) -> None:
        #: The values that have passed the check, each with the writes that it results from.
        self.checked_values: set[tuple[frozenset[FieldEdit], bytes]] = set()
        self._edits: dict[tuple, FieldEdit] = {}
        self._edits_by_event: dict[tuple[Key, Dot, bytes], FieldEdit] = {}

    def record(self, key: Key, write: Write, read: Write | None, seen: Collection[Write], *, is_stamped: bool) -> None:
        """Records a write whose writer has `read` the value of the concurrent writes `seen`."""
        fields, before = flatten(write.body()), flatten(read.body()) if read else {}
        changed = frozenset(path for path in fields | before if fields.get(path) != before.get(path))
        self._edits[_identify(key, write)] = FieldEdit(
            write.dot,
            f"{write.request_id or write.hlc} at {write.origin.controller}",
            fields,
            changed if is_stamped and self.can_merge(key, seen) else None,
            is_stamped,
            self.list_known(key, seen),
        )

    def record_copy(self, key: Key, original: Write, origin: Origin) -> None:
        """Records that `origin` repeats a write, which can be another controller's, and can omit the request ID."""
        author = (key, original.origin.controller, original.hlc)
        edit = next(edit for identity, edit in self._edits.items() if identity[:3] == author)
        self._edits.setdefault(_identify(key, original._replace(origin=origin)), edit)

    def can_merge(self, key: Key, siblings: Collection[Write]) -> bool:
        """Returns False if one whole value wins, because a concurrent write is unstamped."""
        return len(siblings) < 2 or all(self._find(key, write).is_stamped for write in siblings)

    def list_known(self, key: Key, siblings: Iterable[Write]) -> frozenset[FieldEdit]:
        """Returns a key's current writes, and all writes that they have superseded."""
        edits = [self._find(key, write) for write in siblings]
        # A writer may have seen only the reappended copy of a write, whose original another controller still has.
        edits = [_reappend(e, e.dot) if any(e in other.past for other in edits) else e for e in edits]
        return frozenset(edits).union(*(edit.past for edit in edits))

    def _find(self, key: Key, write: Write) -> FieldEdit:
        event = (key, write.dot, write.raw)
        if event not in self._edits_by_event:
            edit = self._edits[_identify(key, write)]
            self._edits_by_event[event] = edit if edit.dot == write.dot else _reappend(edit, write.dot)
        return self._edits_by_event[event]


def _reappend(original: FieldEdit, dot: Dot) -> FieldEdit:
    """Returns the copy that a repair has appended. A writer that had seen only the original has not seen the copy."""
    repeats = tuple(edit for edit in original.past if edit.dot.origin == original.dot.origin)
    return replace(original, dot=dot, past=original.past | {original}, repeats=repeats)


def _identify(key: Key, write: Write) -> tuple:
    """Identifies a write, even after a repair has reappended it under another sequence number."""
    return key, write.origin.controller, write.hlc, write.request_id, write.body().SerializeToString(deterministic=True)


def flatten(body: Any) -> Fields:
    """Returns the fields of a value. A lifecycle state is one field."""
    document = MessageToDict(body, preserving_proto_field_name=True)
    if isinstance(body, LifecycleState):
        return {("state",): (document.get("phase"), str(document))}
    return dict(_iter_fields((), document))


def _iter_fields(path: Path, value: Any) -> Iterator[tuple[Path, Hashable]]:
    if isinstance(value, dict):
        if path[:1] in (("components",), ("strategy",), ("quarantine",)) and path != ("components",):
            yield path, PRESENT
        for name, child in value.items():
            yield from _iter_fields((*path, name), child)
    elif len(path) == 1 and path[0] in SETS:
        yield from (((*path, str(element)), PRESENT) for element in value)
    else:
        yield path, str(value) if isinstance(value, list) else value


def list_last_changes(edits: Collection[FieldEdit], path: Path) -> list[FieldEdit]:
    """Returns the changes to a field that no other change to that field has replaced."""
    changes = [edit for edit in edits if edit.sets(path)]
    return [change for change in changes if not any(change in other.past for other in changes)]


def _list_protective(name: str, values: list[Any]) -> list[Any]:
    """Returns the concurrent `values` that may win in a field whose path starts with `name`. None is no value."""
    if name in ("freezes", "restricted_data", "pinned_registers") and PRESENT in values:
        return [PRESENT]
    if name in ("members", "signers") and None in values:
        return [None]
    if name == "enforcement":
        return sorted(values, key=ENFORCEMENT_MODES.index)[-1:]
    if name == "state" and (quarantines := [state for state in values if state[0].endswith("QUARANTINED")]):
        return [state for state in values if state[0].endswith(("DECOMMISSIONING", "RETIRED"))] or quarantines
    return values


def _iter_carried_originals(edits: Collection[FieldEdit], copy: FieldEdit, path: Path) -> Iterator[FieldEdit]:
    """Yields the earlier changes of a reappended write's stream that a concurrent write still carries.

    Their IDs belong to the surviving fork now, so the copy cannot cite them, and conflicts with them instead.
    """
    concurrent = [other for other in edits if not (other is copy or other in copy.past or copy in other.past)]
    return (each for each in copy.repeats if each.sets(path) and any(each in other.past for other in concurrent))


def _is_contested(path: Path, conflicts: Iterable[Path]) -> bool:
    """Returns whether a conflict covers a field or an object around it. The product names set elements differently."""
    field = path[:1] if path[0] in SETS else path
    return any(conflict[: len(field)] == field[: len(conflict)] for conflict in conflicts)


def explain_undone_change(
    edits: Collection[FieldEdit], path: Path, value: Hashable, *, conflicts: Iterable[Path] = ()
) -> str:
    """Returns the changes that a field's `value` undoes, or an empty string if `edits` allow that value.

    `conflicts` are the fields of the key's open conflict, which reports their overruled changes.
    """
    changes = list_last_changes(edits, path)
    originals = (original for change in changes for original in _iter_carried_originals(edits, change, path))
    if (
        _is_contested(path, conflicts)
        and any(original.fields.get(path) == value for original in originals)
        and value in _list_protective(path[0], [*(change.fields.get(path) for change in changes), value])
    ):
        return ""
    copies = [
        edit
        for edit in edits
        if any(earlier.sets(path) for earlier in edit.repeats) and not any(edit in change.past for change in changes)
    ]
    if value in [copy.fields.get(path) for copy in copies]:
        return ""
    if any(change.removes_parent(path) and change.is_concurrent_in(edits) for change in changes):
        return ""  # An edit can overrule the removal, and then keeps the whole object.
    if all(change.changed is not None for change in changes):
        winning = _list_protective(path[0], [change.fields.get(path) for change in changes])
        changes = [change for change in changes if change.fields.get(path) in winning]
    if value in ([change.fields.get(path) for change in changes] or [None]):
        return ""
    return " or ".join(sorted(f"{change.fields.get(path)} by {change.description}" for change in changes)) or "nothing"
