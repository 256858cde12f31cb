"""Tells how two values of a fact differ, field by field, as short texts without secrets."""

from __future__ import annotations

import hashlib
import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from itertools import takewhile, zip_longest
from operator import eq
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import MessageToDict

from souverix.formatting import enum_name
from souverix.trust.secret_values import PREFIX

#: The path of a field, its text before, and its text after. An empty text: no value, or the default.
Change = tuple[str, str, str]
_Compare = Callable[[str, Any, Any], Iterator[Change]]

HIDDEN: Final = "(hidden)"

#: Most characters of a value or a path. Digests and addresses fit.
MAX_VALUE_CHARS: Final = 200

#: Characters that a cut value keeps before the first difference.
_LEAD_CHARS: Final = 40

_SECRET: Final = re.compile(rf"{PREFIX}[\w./:=-]*")
_SECRET_FIELDS: Final = frozenset({"secret_hash", "ciphertext"})

#: The fields that are compared, of messages whose other fields are bookkeeping, or repeat who, when and why.
_ONLY: Final = {
    "Existence": "exists",
    "Placement": "domain",
    "LifecycleState": "phase state exit_condition expire_time completed_steps requires_attestation wipe_not_confirmed",
    "NodeAttestation": "state",
    "AgentKey": "key_id certificate",
    "ReconnectIncident": "kind resolve_time",
    "CommandFact": "action nodes expire_time override_constraints",
    "DomainMove": "parent successor phase open_writers",
    "RolloutMarks": "approval stops resumes retries emergency",
    "RolloutApproval": "approver strategy",
    "RolloutStop": "abort reason domain",
    "RolloutRun": "state released_waves",
    "JoinTokenRecord": "spec revoked use_count",
}


def changes_between(path: str, old: Any, new: Any) -> Iterator[Change]:
    """Yields the differences of two messages of one type. None is no message. All paths begin with `path`."""
    before = dict(old.ListFields()) if old is not None else {}
    after = dict(new.ListFields()) if new is not None else {}
    for field in before | after:
        was, now = before.get(field), after.get(field)
        if (was is None or now is None or was != now) and (compare := _comparison(field)):
            yield from compare(f"{path}.{field.name}", was, now)


def cut(text: str, limit: int = MAX_VALUE_CHARS, start: int = 0) -> str:
    """Returns at most `limit` characters of a text from `start` on, and says how many are missing at each end."""
    if len(text) <= limit:
        return text
    rest = len(text) - start - limit
    head = f"({start} characters cut)..." if start else ""
    return head + text[start : start + limit] + (f"...({rest} characters cut)" if rest > 0 else "")


@cache
def _comparison(field: Any) -> _Compare | None:
    """Returns how the values of a field are compared, or None if they are not."""
    if field.name not in _ONLY.get(field.containing_type.name, field.name).split():
        return None
    kind = field.message_type
    if kind is None:
        return partial(_items if field.is_repeated else _texts, _text_of(field))
    if kind.GetOptions().map_entry:
        return partial(_maps, _comparison(kind.fields_by_name["value"]))
    compare = _WELL_KNOWN.get(kind.full_name, _messages)
    return partial(_lists, compare) if field.is_repeated else compare


def _text_of(field: Any) -> Callable[[Any], str]:
    if field.name in _SECRET_FIELDS:
        return lambda value: HIDDEN
    if field.enum_type is not None:
        return partial(enum_name, field.enum_type)
    if field.type == FieldDescriptor.TYPE_BYTES:
        return lambda value: (
            f"({len(value)} bytes, sha256 {hashlib.sha256(value).hexdigest()[:16]})"
        )
    return json.dumps if field.type == FieldDescriptor.TYPE_BOOL else str


def _texts(text: Callable[[Any], str], path: str, old: Any, new: Any) -> Iterator[Change]:
    was = "" if old is None else text(old) or '""'
    now = "" if new is None else text(new) or '""'
    if PREFIX in was or PREFIX in now:
        was, now = _SECRET.sub(HIDDEN, was), _SECRET.sub(HIDDEN, now)
    if len(path) + len(was) + len(now) > MAX_VALUE_CHARS:
        same = sum(takewhile(bool, map(eq, was, now)))
        start = max(0, same - _LEAD_CHARS)
        path, was, now = cut(path), cut(was, start=start), cut(now, start=start)
    yield path, was, now


def _items(text: Callable[[Any], str], path: str, old: Any, new: Any) -> Iterator[Change]:
    """Compares lists of scalars. A long one shows the items that came and went, which a cut would hide."""
    was, now = (each and list(map(text, each)) for each in (old, new))
    if max(len(", ".join(each or ())) for each in (was, now)) > MAX_VALUE_CHARS:
        came, went = Counter(now) - Counter(was), Counter(was) - Counter(now)
        for line in _lines(came.elements()):
            yield from _texts(str, path, None, line)
        for line in _lines(went.elements()):
            yield from _texts(str, path, line, None)
        if came or went:
            return
    yield from _texts(", ".join, path, was, now)


def _lines(items: Iterable[str]) -> list[str]:
    lines: list[str] = []
    for item in items:
        if lines and len(longer := f"{lines[-1]}, {item}") <= MAX_VALUE_CHARS:
            lines[-1] = longer
        else:
            lines.append(item)
    return lines


def _messages(path: str, old: Any, new: Any) -> Iterator[Change]:
    if any(each is not None and each.ByteSize() for each in (old, new)):
        return changes_between(path, old, new)
    # An empty message says something by being there, such as the action of a command.
    return _texts(lambda each: "{}", path, old, new)


def _maps(compare: Any, path: str, old: Any, new: Any) -> Iterator[Change]:
    old, new = old or {}, new or {}
    for key in sorted({*old, *new}):
        was, now = old.get(key), new.get(key)
        if was is None or now is None or was != now:
            yield from compare(f"{path}.{json.dumps(key) if '.' in str(key) else key}", was, now)


def _lists(compare: _Compare, path: str, old: Any, new: Any) -> Iterator[Change]:
    old, new = list(old or ()), list(new or ())
    while old and new and old[-1] == new[-1]:  # These have only moved up or down.
        del old[-1], new[-1]
    for index, (was, now) in enumerate(zip_longest(old, new)):
        if was is None or now is None or was != now:
            yield from compare(f"{path}[{index}]", was, now)


def _documents(path: str, old: Any, new: Any) -> Iterator[Change]:
    if not (old or new):
        return _texts(_json, path, old, new)
    return _maps(_values, path, old and old.fields, new and new.fields)


def _values(path: str, old: Any, new: Any) -> Iterator[Change]:
    if (old is None or old.HasField("struct_value")) and (
        new is None or new.HasField("struct_value")
    ):
        return _documents(path, old and old.struct_value, new and new.struct_value)
    return _texts(_json, path, old, new)


_encode = json.JSONEncoder(ensure_ascii=False, sort_keys=True).encode


def _json(value: Any) -> str:
    return _encode(MessageToDict(value)).removesuffix(".0")


_times = partial(_texts, lambda each: each.ToJsonString())
_WELL_KNOWN: Final[dict[str, _Compare]] = {
    "google.protobuf.Struct": _documents,
    "google.protobuf.Value": _values,
    "google.protobuf.Timestamp": _times,
    "google.protobuf.Duration": _times,
}
