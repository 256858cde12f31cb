"""The conflicts page, which compares conflicting values side by side, and the forms that resolve a conflict."""

import json
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from google.protobuf.json_format import MessageToDict

from souverix.client import AsyncClient
from souverix.console.display import enum_label, parse_time
from souverix.console.forms.action import Field, FormAction, FormOutcome, Panel, get_denial_reasons
from souverix.console.lists import Columns, fetch_page, paginate
from souverix.console.pages.audit import resource_parts
from souverix.console.view import PageView
from souverix.v1 import aspect_names, conflict_pb2

#: Number of conflicts per page whose changes are shown inline. Each needs an RPC, so the others only get a link.
MAX_COMPARED = 10


class ConflictRow(NamedTuple):
    """One field, compared across all sides of a conflict."""

    path: str
    #: The field's formatted value on each side, or None where it is not set.
    texts: tuple[str | None, ...]
    differs: bool


def compare(conflict: conflict_pb2.Conflict) -> list[ConflictRow]:
    """Returns a row for every field in a conflict's values, with the differing fields first."""
    # Protobuf JSON omits false values, so a deletion (exists=false) would otherwise have no fields.
    default_fields = {"exists": False} if conflict.aspect == aspect_names.EXISTENCE else {}
    values = [dict(_iter_leaves(default_fields | MessageToDict(side.value))) for side in conflict.values]
    rows = []
    for path in sorted({path for value in values for path in value}):
        field_values = [value.get(path) for value in values]
        json_texts = [
            None if field_value is None else json.dumps(field_value, sort_keys=True) for field_value in field_values
        ]
        texts = [None if field_value is None else _format_value(field_value) for field_value in field_values]
        # Fall back to JSON if different values, such as 1 and "1", would look the same.
        cells = texts if len(set(texts)) == len(set(json_texts)) else json_texts
        rows.append(ConflictRow(".".join(path), tuple(cells), len(set(json_texts)) > 1))
    return sorted(rows, key=lambda row: not row.differs)


def describe_outcome(conflict: conflict_pb2.Conflict, value: conflict_pb2.ConflictValue) -> str:
    """Returns whether one side of an open conflict is "active", "partly active" or "overruled"."""
    winners = {field.winning_controller for field in conflict.fields if field.winning_controller}
    if len(winners) > 1:
        return "partly active" if value.controller in winners else "overruled"
    if conflict.violation and not winners:  # The invalid value combines the changes of all sides.
        return "partly active"
    return "active" if value.winner else "overruled"


def _iter_leaves(value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    if isinstance(value, list) and any(isinstance(item, dict) for item in value):
        value = {str(number): item for number, item in enumerate(value, 1)}
    if isinstance(value, dict) and (value or not path):
        for name, child in value.items():
            yield from _iter_leaves(child, (*path, name))
    else:
        yield path, "null" if value is None else value


def _format_value(value: Any) -> str:
    if isinstance(value, list):
        return ", ".join(map(_format_value, value)) or "empty"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(value).removesuffix(".0") if isinstance(value, float) else str(value or "empty")


COLUMNS: Columns = {
    "Conflict": lambda conflict: conflict.name,
    "Domain": lambda conflict: conflict.domain,
    "Resource": lambda conflict: conflict.resource,
    "Aspect": lambda conflict: conflict.aspect,
    "State": lambda conflict: "merged" if conflict.merged else enum_label(conflict, "state"),
    "Recorded": lambda conflict: conflict.record_time,
    "Authors (winner first)": lambda conflict: " | ".join(
        f"{side.principal} at {side.controller}" for side in conflict.values
    ),
    "Differences": lambda conflict: "\n".join(
        f"{row.path}: {' | '.join(text or '(none)' for text in row.texts)}" for row in compare(conflict) if row.differs
    ),
    "Win reason": lambda conflict: conflict.win_explanation,
    "Contested fields": lambda conflict: "\n".join(field.field for field in conflict.fields),
}


async def list_conflicts(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Lists the open or resolved conflicts in a domain's subtree, newest first, or only the conflict given by `id`."""
    domain, as_of_time = path["domain"], parse_time(query.get("at", ""))
    state, conflict_id = query.get("state", ""), "" if as_of_time else query.get("id", "")
    comparisons = {}
    if conflict_id:
        conflict_reply = await client.call(conflict_pb2.GetConflictRequest(name=f"conflicts/{conflict_id}"))
        listing = paginate([conflict_reply.conflict], query, COLUMNS)
        comparisons[conflict_reply.conflict.name] = conflict_reply.comparison
    else:
        state_filter = conflict_pb2.CONFLICT_STATE_RESOLVED if state else conflict_pb2.CONFLICT_STATE_OPEN
        request = conflict_pb2.ListConflictsRequest(
            domain=domain, include_subtree=True, states=[state_filter], as_of_time=as_of_time
        )
        listing = await fetch_page(client, request, query, COLUMNS)
        for conflict in () if as_of_time else listing.rows[:MAX_COMPARED]:
            reply = await client.call(conflict_pb2.GetConflictRequest(name=conflict.name))
            comparisons[conflict.name] = reply.comparison
    denials = await get_denial_reasons(
        client, "ConflictService/RestoreConflictValue", domain, {conflict.domain for conflict in listing.rows}
    )
    values = {
        "domain": domain,
        "listing": listing,
        "state": state,
        "conflict_id": conflict_id,
        "denials": denials,
        "compare": compare,
        "describe_outcome": describe_outcome,
        "comparisons": comparisons,
        "as_of_time": as_of_time,
    }
    return PageView("conflicts", "Conflicts", values, domain)


async def _load_preview(client: AsyncClient, outcome: FormOutcome) -> Mapping[str, Any]:
    request, conflict = outcome.request, outcome.reply.conflict
    selected_value = next(
        side
        for side in conflict.values
        if side.controller == request.controller and request.sequence in (0, side.sequence)
    )
    return {
        "conflict": conflict,
        "rows": compare(conflict),
        "selected_value": selected_value,
        "is_in_effect": describe_outcome(conflict, selected_value) == "active",
        "describe_outcome": describe_outcome,
    }


async def _build_restore_notice(client: AsyncClient, outcome: FormOutcome) -> str:
    kind, resource_id = resource_parts(outcome.reply.conflict.resource)
    return f"The conflict is resolved: {kind} {resource_id} has the value from {outcome.request.controller}."


async def _build_merge_notice(client: AsyncClient, outcome: FormOutcome) -> str:
    kind, resource_id = resource_parts(outcome.reply.conflict.resource)
    return f"The conflict is resolved: all changes were merged into {kind} {resource_id}."


_RESTORE = FormAction(
    "Restore this value",
    "Resolves the conflict by setting the fields that differ to this value. Nodes receive it like any other change.",
    "set conflict {name}",
    (Field("winner", is_required=True), Field("sequence")),
    preview=Panel("conflict-preview", _load_preview),
    notice=_build_restore_notice,
)

ACTIONS = {
    "keep-both": FormAction(
        "Keep both",
        "Resolves the conflict by merging the changes from all sides.",
        "set conflict {name} --keep-both",
        (),
        preview=Panel("conflict-merge-preview"),
        notice=_build_merge_notice,
    ),
    "restore-value": _RESTORE,
    "keep-value": _RESTORE._replace(
        title="Keep this value", description="Resolves the conflict by discarding the other values."
    ),
}
