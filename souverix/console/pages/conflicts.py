"""Conflicts: their values side by side, and how one is settled."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from google.protobuf.json_format import MessageToDict

from souverix.client import AsyncClient
from souverix.console.display import label, parse_time
from souverix.console.forms.action import Action, Field, Outcome, Panel, denial_reasons
from souverix.console.lists import Columns, paged, sliced
from souverix.console.pages.audit import resource_parts
from souverix.console.view import View
from souverix.v1 import aspect_names, conflict_pb2

#: Number of conflicts on a page whose changes are shown inline. Each costs a call; the others get a link.
MAX_COMPARED = 10


class Row(NamedTuple):
    """One field in all values of a conflict."""

    path: str
    #: For each value. None: it is not set there.
    texts: tuple[str | None, ...]
    differs: bool


def compare(conflict: conflict_pb2.Conflict) -> list[Row]:
    """Returns all fields of the values of a conflict, first those that differ."""
    # JSON leaves out what is false, and a deletion is just that.
    default = {"exists": False} if conflict.aspect == aspect_names.EXISTENCE else {}
    values = [dict(_leaves(default | MessageToDict(each.value))) for each in conflict.values]
    rows = []
    for path in sorted({path for value in values for path in value}):
        found = [value.get(path) for value in values]
        exact = [None if each is None else json.dumps(each, sort_keys=True) for each in found]
        texts = [None if each is None else _text(each) for each in found]
        # Values that differ must not look alike, as 1 and "1" would.
        shown = texts if len(set(texts)) == len(set(exact)) else exact
        rows.append(Row(".".join(path), tuple(shown), len(set(exact)) > 1))
    return sorted(rows, key=lambda row: not row.differs)


def _leaves(value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    if isinstance(value, list) and any(isinstance(each, dict) for each in value):
        value = {str(number): each for number, each in enumerate(value, 1)}
    if isinstance(value, dict) and (value or not path):
        for name, each in value.items():
            yield from _leaves(each, (*path, name))
    else:
        yield path, "null" if value is None else value


def _text(value: Any) -> str:
    if isinstance(value, list):
        return ", ".join(map(_text, value)) or "empty"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(value).removesuffix(".0") if isinstance(value, float) else str(value or "empty")


COLUMNS: Columns = {
    "Conflict": lambda conflict: conflict.name,
    "Domain": lambda conflict: conflict.domain,
    "Resource": lambda conflict: conflict.resource,
    "Part": lambda conflict: conflict.aspect,
    "State": lambda conflict: label(conflict, "state"),
    "Recorded": lambda conflict: conflict.record_time,
    "Writers, winner first": lambda conflict: " | ".join(
        f"{each.principal} at {each.controller}" for each in conflict.values
    ),
    "Differences": lambda conflict: "\n".join(
        f"{row.path}: {' | '.join(each or '(none)' for each in row.texts)}"
        for row in compare(conflict)
        if row.differs
    ),
    "Why it won": lambda conflict: conflict.win_explanation,
}


async def list_conflicts(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the open or the settled conflicts of a domain and below, newest first; or the one with an `id`."""
    domain, past = path["domain"], parse_time(query.get("at", ""))
    state, only = query.get("state", ""), "" if past else query.get("id", "")
    comparisons = {}
    if only:
        one = await client.call(conflict_pb2.GetConflictRequest(name=f"conflicts/{only}"))
        found = sliced([one.conflict], query, COLUMNS)
        comparisons[one.conflict.name] = one.comparison
    else:
        wanted = conflict_pb2.CONFLICT_STATE_RESOLVED if state else conflict_pb2.CONFLICT_STATE_OPEN
        request = conflict_pb2.ListConflictsRequest(
            domain=domain, include_subtree=True, states=[wanted], as_of_time=past
        )
        found = await paged(client, request, query, COLUMNS)
        for each in () if past else found.rows[:MAX_COMPARED]:
            reply = await client.call(conflict_pb2.GetConflictRequest(name=each.name))
            comparisons[each.name] = reply.comparison
    denied = await denial_reasons(
        client, "ConflictService/RestoreConflictValue", domain, {each.domain for each in found.rows}
    )
    values = {
        "domain": domain,
        "found": found,
        "state": state,
        "only": only,
        "denied": denied,
        "compare": compare,
        "comparisons": comparisons,
        "past": past,
    }
    return View("conflicts", "Conflicts", values, (domain,))


async def _preview(client: AsyncClient, outcome: Outcome) -> Mapping[str, Any]:
    request, conflict = outcome.request, outcome.reply.conflict
    chosen = next(
        each
        for each in conflict.values
        if each.controller == request.controller and request.sequence in (0, each.sequence)
    )
    return {"conflict": conflict, "rows": compare(conflict), "chosen": chosen}


async def _notice(client: AsyncClient, outcome: Outcome) -> str:
    kind, id_ = resource_parts(outcome.reply.conflict.resource)
    return f"The conflict is settled: {kind} {id_} has the value of {outcome.request.controller}."


async def _merge_notice(client: AsyncClient, outcome: Outcome) -> str:
    kind, id_ = resource_parts(outcome.reply.conflict.resource)
    return f"The conflict is resolved: {kind} {id_} has the changes of all sides."


_RESTORE = Action(
    "Restore this value",
    "This value replaces all others, and the conflict is settled. Nodes get it like any other change.",
    "set conflict {name}",
    (Field("winner", is_required=True), Field("sequence")),
    preview=Panel("conflict-preview", _preview),
    notice=_notice,
)

ACTIONS = {
    "keep-both": Action(
        "Keep both",
        "One value with the changes of all sides is written, and the conflict is resolved.",
        "set conflict {name} --keep-both",
        (),
        preview=Panel("conflict-merge-preview"),
        notice=_merge_notice,
    ),
    "restore-value": _RESTORE,
    "keep-value": _RESTORE._replace(
        title="Keep this value",
        description="The other values are dropped, and the conflict is settled.",
    ),
}
