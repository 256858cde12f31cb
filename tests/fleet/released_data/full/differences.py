"""Compares a controller's answers with those that a release gave for the same data, field by field."""

import re
from collections.abc import Iterator
from copy import deepcopy
from datetime import datetime
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

from tests.fleet.released_data.full.answers import Answers

#: Fields that differ between two starts of the same build, as `RPC:FIELD` patterns, with the reason. A field has the
#: prefix `own ` if it belongs to a resource that is named after the answering controller. See also `_is_same`.
VOLATILE = {
    "own ListStreams:streams*": "each start appends events; ListLogEvents compares the earlier ones",
    "List*:read_model.next_offset": "each start appends commits",
    "ListPeers:peers.lag.backlog.messages": "each start appends events, which the peer has not received",
    "ListNodes:nodes.observations.last_event_ref": "each start publishes the held gauges, in any order",
    "ListAttentionItems:items.score": "it grows with the item's age, which may count from a check after the start",
    "ListAttentionItems:items.score_parts.age": "it may count from a check after the start",
    "ListReplicas:etcd_endpoints.address": "etcd listens on a free port",
}

#: Derived answers that later releases change on purpose, in the same form. Never list a stored value here. See also
#: `_align`.
CHANGED_ON_PURPOSE = {
    "own ListControllers:controllers.build.version": "a controller reports the running build",
    "own ListControllers:controllers.build.feature_level": "a controller reports the running build",
    "own ListDomains:domains.controller_build.version": "a controller reports the running build",
    "own ListDomains:domains.controller_build.feature_level": "a controller reports the running build",
    "ListDomains:domains.on_schedule": "release 0.1.0 left this verdict to its clients",
    "ListReplicas:replicas.build.version": "a replica reports the running build",
    "ListReplicas:replicas.build.feature_level": "a replica reports the running build",
}

_NEW_CAUSE = re.compile("keeps concurrent edits from merging|the node has no updater for")
_HIGH_CONFLICT = ("ATTENTION_KIND_CONFLICT_OPEN", "ATTENTION_SEVERITY_HIGH")

#: Fields that identify a resource in a list, in order of preference.
_IDENTIFIERS = ("name", "id", "stream")
_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z")
_DURATION = re.compile(r"[\d.]+s")
#: The part of an attention item's cause that depends on when the first check ran.
_DETECTION_DELAY = re.compile(r"no sync session for [\d.]+ s")

#: Fields that derive from the time at which a controller last observed its nodes. It computes that time from a file's
#: age, so the result depends on how long the file took to read.
_OBSERVATION_FIELD = re.compile(r"^\.nodes\[.*\.(last_(seen|heartbeat|sync|known)_(time|age)|behind|stale_by)$")
_OBSERVATION_TOLERANCE_S = 0.1


class Difference(NamedTuple):
    """A field whose value differs. A missing value is None."""

    call: str
    #: The field's path, with the name or position of each enclosing resource in brackets.
    path: str
    recorded: Any
    current: Any

    def __str__(self) -> str:
        return f"{self.call}: {self.path}: was {self.recorded!r:.300}, is {self.current!r:.300}"

    def is_expected(self, own_domain: str) -> bool:
        field = f"{self.call.split()[0]}:{re.sub(r'\[.*?\]', '', self.path)}"
        is_own = f"{own_domain}-control" in self.path or f"[domains/{own_domain}]" in self.path
        fields = (field, f"own {field}") if is_own else (field,)
        return any(fnmatchcase(field, pattern) for field in fields for pattern in VOLATILE | CHANGED_ON_PURPOSE)


def find_differences(recorded: Answers, current: Answers, own_domain: str, resume_time_s: float) -> list[Difference]:
    """Returns the differences that neither table explains, between the answers of the controller of `own_domain`."""
    differences = (
        Difference(call, path.removeprefix("."), before, after)
        for call in recorded | current
        for path, before, after in _compare("", *_align(call, recorded.get(call), current.get(call)))
        if not _is_same(path, before, after, resume_time_s)
    )
    return [difference for difference in differences if not difference.is_expected(own_domain)]


def _align(call: str, recorded: Any, current: Any) -> tuple[Any, Any]:
    """Removes the purposeful changes to single attention items, for which a pattern would excuse all items.

    - A controller that cannot merge by field has a new `version-skew` item.
    - A node that ignores a component has a new `component-ignored` item.
    - A conflict that affects a node or a protection is now `HIGH`, which also moves its item up.
    - Drift is now dated from the node's report instead of a policy's write, which also moves its item.
    """
    if not (call.startswith("ListAttentionItems") and recorded and current):
        return recorded, current
    recorded, current = deepcopy((recorded, current))
    items = [item for item in current.get("items", ()) if not _NEW_CAUSE.search(item["cause"])]
    current["total_size"] -= len(current.get("items", ())) - len(items)
    raised = {item["name"] for item in items if (item["kind"], item["severity"]) == _HIGH_CONFLICT}
    redated = {item["name"] for item in items if item["kind"] == "ATTENTION_KIND_NODE_DRIFT"}
    for answer, listed in ((recorded, recorded.get("items", ())), (current, items)):
        answer["items"] = sorted(listed, key=lambda item: item["name"] if item["name"] in raised | redated else "")
        for item in listed:
            if item["name"] in raised:
                del item["severity"], item["score_parts"]["severity"]
            if item["name"] in redated:
                del item["since"]
    return recorded, current


def _is_same(path: str, recorded: Any, current: Any, resume_time_s: float) -> bool:
    """Returns whether two strings differ only in a time that the controller has measured since its start."""
    if not (isinstance(recorded, str) and isinstance(current, str)):
        return False
    tolerance_s = _OBSERVATION_TOLERANCE_S if _OBSERVATION_FIELD.search(path) else 0
    if _TIMESTAMP.fullmatch(recorded) and _TIMESTAMP.fullmatch(current):
        earlier_s, later_s = sorted(datetime.fromisoformat(value).timestamp() for value in (recorded, current))
        return earlier_s >= resume_time_s or later_s - earlier_s <= tolerance_s
    if _DURATION.fullmatch(recorded) and _DURATION.fullmatch(current):
        return abs(float(recorded[:-1]) - float(current[:-1])) <= tolerance_s
    return _DETECTION_DELAY.sub("", recorded) == _DETECTION_DELAY.sub("", current)


def _compare(path: str, recorded: Any, current: Any) -> Iterator[tuple[str, Any, Any]]:
    if recorded == current:
        return
    if isinstance(recorded, list) and isinstance(current, list):
        before, after = _index(recorded), _index(current)
        for key in before | after:
            yield from _compare(f"{path}[{key}]", before.get(key), after.get(key))
        if [key for key in before if key in after] != [key for key in after if key in before]:
            yield f"{path}.(order)", list(before), list(after)
    elif isinstance(recorded, dict) and isinstance(current, dict):
        for field in recorded | current:
            yield from _compare(f"{path}.{field}", recorded.get(field), current.get(field))
    else:
        yield path, recorded, current


def _index(items: list[Any]) -> dict[str, Any]:
    """Returns a list's items by their identifier, or by position if they have no unique one."""
    for field in _IDENTIFIERS:
        index = {str(item[field]): item for item in items if isinstance(item, dict) and field in item}
        if len(index) == len(items):
            return index
    return {str(position): item for position, item in enumerate(items)}
