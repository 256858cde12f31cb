"""Decides whether a write by `souverixctl apply` overwrites a manual change.

The CLI uses these rules for its plan, and the controller enforces them when it commits the write.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from souverix.field_paths import unquote_path
from souverix.v1.apply_pb2 import ManualChange

#: The client names with which `apply` identifies its writes, without and with `--take-over`.
APPLY_CLIENT: Final = "apply"
TAKE_OVER_CLIENT: Final = "apply-take-over"

APPLY_CLIENTS = (APPLY_CLIENT, TAKE_OVER_CLIENT)

#: The label that records which owner's files manage a resource.
OWNER_LABEL: Final = "souverix/owner"

#: The owner label is never a manual change. Ownership has its own check, and no file could contain the change.
OWNER_PATH: Final = f"spec.labels.{OWNER_LABEL}"

#: The key in the metadata of a NOT_FOUND error that describes the resource's manual deletion.
MANUAL_DELETION_KEY: Final = "manual_deletion"

_MAX_LISTED_FIELDS: Final = 3


def find_overwritten(changes: Iterable[ManualChange], paths: Collection[str] | None) -> list[ManualChange]:
    """Returns the manual changes that a write overwrites.

    `paths` lists the values that an update changes. None stands for a creation or deletion, which overwrites all.
    """
    if paths is None:
        return list(changes)
    all_paths = {*paths, *map(unquote_path, paths)}
    written = {*all_paths, *(path.partition(".")[0] for path in paths if path != OWNER_PATH)}

    def is_overwritten(change: ManualChange) -> bool:
        if change.conflict:
            return any(paths_overlap(field, path) for field in change.fields for path in all_paths)
        return not written.isdisjoint(change.fields)

    return list(filter(is_overwritten, changes))


def is_field_conflict(change: ManualChange) -> bool:
    """Returns whether a change is one side of a conflict that stays open when other fields are written."""
    return change.conflict and any("." in field for field in change.fields)


def paths_overlap(first: str, second: str) -> bool:
    """Returns whether two dotted paths are equal, or one contains the other."""
    return f"{first}.".startswith(f"{second}.") or second.startswith(f"{first}.")


def describe_changes(changes: Sequence[ManualChange]) -> str:
    """Describes who made manual changes, when and why. Returns an empty string if there are none."""
    descriptions = [_describe_edit(change) for change in changes if not change.conflict]
    if sides := [_describe_author(change) for change in changes if change.conflict]:
        contested = sorted({field for change in filter(is_field_conflict, changes) for field in change.fields})
        place = f" in {_format_fields(contested)}" if contested else ""
        descriptions.append(f"there is an open conflict{place} between changes {' and '.join(sides)}")
    return "; ".join(descriptions)


def _describe_edit(change: ManualChange) -> str:
    if not change.fields:
        return f"the resource was deleted manually {_describe_author(change)}"
    verb = "were" if change.fields[1:] else "was"
    return f"{_format_fields(change.fields)} {verb} changed manually {_describe_author(change)}"


def _format_fields(fields: Sequence[str]) -> str:
    text = ", ".join(fields[:_MAX_LISTED_FIELDS])
    return f"{text} and {len(omitted)} more" if (omitted := fields[_MAX_LISTED_FIELDS:]) else text


def _describe_author(change: ManualChange) -> str:
    text = f"by {change.principal} at {change.change_time.ToDatetime():%Y-%m-%dT%H:%M:%SZ}"
    return f"{text} ({change.reason})" if change.reason else text
