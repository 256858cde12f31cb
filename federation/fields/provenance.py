"""Reads the manual changes in a value that `souverixctl apply` manages, also if that value is merged from siblings.

Each event's `Provenance` describes only that event's own value. In a merged value, a field is a manual change if the
siblings that supplied the field say so, whichever sibling ranks first. For example, a site sets `trunk` by hand while
`apply` sets `ttl`: the merged value has the site's record for `trunk`, so the next `apply` does not revert it.

Provenance identifies fields by JSON paths, such as "spec.components.sip.targetVersion", in which a list is one field.
These paths are not quoted, because release 0.1.0 reads and writes them too. The key "log.level" therefore has the same
path as the key `level` in `log`, and a manual change to either protects both.
"""

import hashlib
import re
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any, Final

from google.protobuf.json_format import MessageToDict
from google.protobuf.struct_pb2 import Struct

from federation.events import aspects
from federation.events.aliases import supersedes
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Aspect, Dot, Key
from federation.events.merge import Rank, Siblings, pick_winner
from federation.fields.documents import Path, digest_path, is_object, iter_differences, to_document
from federation.fields.join import Join, merge_fields
from federation.fields.stamps import StampedValue
from souverix.field_paths import changed_fields, encode_fields, unquote_path
from souverix.internal.v1.event_pb2 import Provenance
from souverix.manual_changes import OWNER_PATH, paths_overlap
from souverix.v1.authority_pb2 import ControllerSettings

#: The JSON name of the resource field that an aspect stores, unless that is "spec".
_ROOTS: Final[dict[Aspect, str]] = {aspects.DESIRED_STATE: "desiredState", aspects.AUTHORITY: "controller"}

#: A larger provenance is summarized, so that it never makes a manual edit exceed the event size limit.
MAX_PROVENANCE_BYTES: Final = 16 * 1024
_SUMMARY_CHANGES: Final = 3


def read_provenance(key: Key, siblings: Siblings, rank: Rank) -> Provenance | None:
    """Returns the manual changes in a key's current value, or None if no sibling is managed."""
    managed = tuple(write for write in siblings if write.event().HasField("provenance"))
    if not managed:
        return None
    if len(siblings) == 1 or (merge := merge_fields(key, siblings, rank)) is None:
        return pick_winner(key, siblings, rank).event().provenance
    managed = tuple(sorted(managed, key=lambda write: (write.hlc, write.dot), reverse=True))
    merged = merge.value.body()
    join = Join.start(key, siblings, rank, keeps_stamps=True) if len(managed) < len(siblings) else None
    changes = _list_untracked_changes(key, managed, join.value) if join else []
    for records in _iter_effective_records(key, managed, merged):
        changes += without_fields(records, set(iter_fields(changes)))
    return build_provenance(key, sorted(changes, key=lambda change: change.time_ms))


def _iter_effective_records(key: Key, managed: Siblings, merged: Any) -> Iterator[list[Provenance.Change]]:
    """Yields each sibling's manual changes, without the fields that are no manual change in the `merged` value.

    If no sibling has a field's merged value, as in a list that both sides have extended, every record for it counts.
    """
    merged_fields = read_fields(key, merged)
    versions = [(read_fields(key, write.body()), write.event().provenance.changes) for write in managed]
    recorded_paths = [set(iter_fields(records)) for _, records in versions]
    for index, (_, records) in enumerate(versions):
        obsolete = set()
        for path in recorded_paths[index] - {get_root(key)}:
            suppliers = [at for at, (fields, _) in enumerate(versions) if fields.get(path) == merged_fields.get(path)]
            is_replaced = bool(suppliers) and index not in suppliers
            is_declared = any(path not in recorded_paths[supplier] for supplier in suppliers)
            if is_replaced or is_declared:
                obsolete.add(path)
        yield without_fields(records, obsolete)


def _list_untracked_changes(key: Key, managed: Siblings, merged: StampedValue) -> list[Provenance.Change]:
    """Returns the changes that were concurrent with the first `apply`, whose writers could not record them."""
    applied = managed[0].body()
    applied_fields = read_fields(key, applied)
    differing = changed_fields(applied_fields, read_fields(key, merged.body))
    changes: dict[Dot, Provenance.Change] = {}
    for path, old, new in iter_differences(to_document(applied), merged.document):
        if is_object(old) and is_object(new):
            continue
        json_path = to_json_path(key, path)
        for change in merged.changes.get(digest_path(path), ()):
            if any(change.dot == write.dot or supersedes(write.context, change) for write in managed):
                continue
            record = changes.setdefault(
                change.dot, Provenance.Change(principal=change.principal, time_ms=hlc_to_ms(change.hlc))
            )
            for field in differing:
                if paths_overlap(field, json_path):
                    record.applied_digests[field] = digest_value(applied_fields.get(field))
    return [record for record in changes.values() if record.applied_digests]


def build_provenance(key: Key, changes: Iterable[Provenance.Change]) -> Provenance:
    """Builds a provenance. If it would be too large, the latest changes stand for the key's whole value."""
    provenance = Provenance(changes=changes)
    if provenance.ByteSize() > MAX_PROVENANCE_BYTES:
        del provenance.changes[:-_SUMMARY_CHANGES]
        for summary in provenance.changes:
            summary.applied_digests.clear()
            summary.applied_digests[get_root(key)] = 0
    return provenance


def get_root(key: Key) -> str:
    """Returns the JSON name of the resource field that a key stores."""
    return _ROOTS.get(key.aspect, "spec")


def to_json_path(key: Key, path: Path) -> str:
    """Converts the path of a stamped field to a JSON path. An element of a set becomes the whole list."""
    segments, message = [get_root(key)], key.aspect.message.DESCRIPTOR
    for index, name in enumerate(path):
        if message is Struct.DESCRIPTOR:
            segments += path[index:]
            break
        is_map_key = message.GetOptions().map_entry
        if not (is_map_key or name in message.fields_by_name):  # The path stands for an empty message.
            break
        field = message.fields_by_name["value" if is_map_key else name]
        segments.append(name if is_map_key else field.json_name)
        message = field.message_type
        if field.is_repeated and not (message and message.GetOptions().map_entry):
            break
    return ".".join(segments)


def read_fields(key: Key, body: Any) -> dict[str, str]:
    """Returns the JSON value of each field in a key's `body` that can be changed manually, by JSON path.

    If the path is ambiguous, a tab and the quoted path follow, so that nesting a dotted key is a change. Fields with
    the same path take one line each.
    """
    if key.aspect == aspects.AUTHORITY and body is not None:
        body = ControllerSettings(autonomy=body.autonomy, sync=body.sync)
        body.sync.overrides_settings = False  # Output only.
    document = MessageToDict(body) if body is not None else {}
    fields: dict[str, str] = {}
    for quoted_path, value in sorted(encode_fields(document, get_root(key)).items()) if document else ():
        path = unquote_path(quoted_path)
        text = value if path == quoted_path or value == "{}" else f"{value}\t{quoted_path}"
        fields[path] = f"{fields[path]}\n{text}" if path in fields else text
    fields.pop(OWNER_PATH, None)
    return fields


def iter_fields(changes: Iterable[Provenance.Change]) -> Iterator[str]:
    """Yields the JSON paths of the fields that `changes` have changed."""
    return (path for change in changes for path in change.applied_digests)


def without_fields(changes: Iterable[Provenance.Change], paths: Container[str]) -> list[Provenance.Change]:
    """Returns copies of `changes` without the given paths, omitting changes that have no other paths."""
    remaining = []
    for change in changes:
        digests: Mapping[str, int] = change.applied_digests
        if kept := {path: digest for path, digest in digests.items() if path not in paths}:
            remaining.append(
                Provenance.Change(
                    principal=change.principal, reason=change.reason, time_ms=change.time_ms, applied_digests=kept
                )
            )
    return remaining


def digest_value(value: str | None) -> int:
    """Returns the digest of the JSON in a value from `read_fields`, or zero for an unset field."""
    return 0 if value is None else int.from_bytes(hashlib.sha256(re.sub(r"\t.*", "", value).encode()).digest()[:8])
