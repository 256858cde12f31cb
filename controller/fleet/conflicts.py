"""Explains conflicts in the same terms for the API, the audit log, the attention queue and bundle reviews."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from federation.events.merge import Rank, find_win_reason
from federation.fields.documents import Document, Path, format_path, is_object, is_within, to_document
from federation.fields.join import FieldConflict, FieldMerge
from federation.state.conflicts import MAX_RECORDED_FIELDS
from souverix.v1 import conflict_pb2

#: Maximum length of a field's name. Users choose the keys in a path.
_MAX_FIELD_CHARS = 200

#: Number of fields that a message names.
_SUMMARIZED_FIELDS = 3


def format_field(aspect: Aspect, path: Path) -> str:
    """Formats a field's path as the audit log does, such as `policy.components.app.configuration.port`."""
    return f"{aspect}.{format_path(path)}"[:_MAX_FIELD_CHARS]


def format_fields(aspect: Aspect, paths: Iterable[Path]) -> list[str]:
    """Formats as many fields as a conflict record names."""
    return [format_field(aspect, path) for path in islice(paths, MAX_RECORDED_FIELDS)]


def summarize_fields(aspect: Aspect, paths: Sequence[Path]) -> str:
    """Names the first few fields, and counts the others."""
    names = ", ".join(format_fields(aspect, paths[:_SUMMARIZED_FIELDS]))
    return f"{names} and {len(paths) - _SUMMARIZED_FIELDS} more" if paths[_SUMMARIZED_FIELDS:] else names


def flatten_fields(body: Any, selection: Path = ()) -> Document:
    """Returns the fields of a resource that make up the value at `selection`, by their full paths.

    The value of an object is an empty document, because the fields within it have their own entries.
    """
    return dict(_iter_fields(to_document(body), (), selection))


def _iter_fields(document: Document, prefix: Path, selection: Path) -> Iterator[tuple[Path, Any]]:
    for name, value in document.items():
        path = prefix + name
        if not (is_within(path, selection) or is_within(selection, path)):
            continue
        if not is_object(value):
            yield path, value
            continue
        if is_within(path, selection):
            yield path, {}
        yield from _iter_fields(value, path, selection)


def list_controllers(writes: Iterable[Write]) -> list[str]:
    """Returns the sorted IDs of the controllers that made the writes."""
    return sorted({write.origin.controller for write in writes})


def find_field_win_reason(key: Key, conflict: FieldConflict, rank: Rank) -> conflict_pb2.WinReason:
    """Returns why a contested field has its value."""
    if conflict.is_protection or conflict.winner is None:
        return conflict_pb2.WIN_REASON_PROTECTION
    return find_win_reason(rank(key, conflict.winner), rank(key, conflict.overruled[0]))


def find_merge_win_reason(key: Key, merge: FieldMerge, rank: Rank) -> conflict_pb2.WinReason:
    """Returns why the first side of a merge won the first of its fields, or UNSPECIFIED if no change is overruled."""
    for conflict in merge.conflicts:
        if conflict.winner is None or conflict.winner.origin == merge.sides[0].origin:
            return find_field_win_reason(key, conflict, rank)
    return conflict_pb2.WIN_REASON_UNSPECIFIED
