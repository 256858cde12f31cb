"""Checks and applies field masks of reads (AIP-157) and updates (AIP-134)."""

from __future__ import annotations

from typing import Any, TypeVar

from google.protobuf.field_mask_pb2 import FieldMask
from google.protobuf.message import Message

from federation.errors import InvalidField, InvalidWrite

M = TypeVar("M", bound=Message)

#: Most paths in one mask. No message here has more fields.
MAX_PATHS = 128


def check_mask(mask: FieldMask, message: type[Message], field: str) -> None:
    """Checks that the message has all fields that the mask names. Raises `InvalidWrite`."""
    if len(mask.paths) > MAX_PATHS:
        raise InvalidWrite(f"{field} holds more than {MAX_PATHS} paths", field=field)
    for path in mask.paths:
        if path != "*":
            _check_path(path, message, field)


def apply_read_mask(mask: FieldMask, message: M) -> M:
    """Returns the fields of the message that a checked mask names, or all fields if the mask is empty."""
    if not mask.paths or "*" in mask.paths:
        return message
    part = type(message)()
    mask.MergeMessage(message, part)
    return part


def keep_masked(mask: FieldMask, message: Message) -> None:
    """Removes the fields that `apply_read_mask` would leave out, in place."""
    part = apply_read_mask(mask, message)
    if part is not message:
        message.CopyFrom(part)


def apply_update_mask(mask: FieldMask, old: M, new: M) -> M:
    """Returns the old message with the fields in a checked mask set to their new values. Fields without a new value are
    cleared.

    The path "*" replaces the whole message. An empty mask selects the fields that are set in `new`, also within the
    entries of a map of messages: setting one component's version keeps its configuration, and the other components.
    """
    merged = type(old)()
    merged.CopyFrom(old)
    if not mask.paths:
        for descriptor, _ in new.ListFields():
            merged.ClearField(descriptor.name)
        merged.MergeFrom(new)
        for descriptor, entries in new.ListFields():
            if _is_map_of_messages(descriptor):
                for key, entry in getattr(old, descriptor.name).items():
                    updated = (
                        apply_update_mask(mask, entry, entries[key]) if key in entries else entry
                    )
                    getattr(merged, descriptor.name)[key].CopyFrom(updated)
        return merged
    if "*" in mask.paths:
        return new
    mask.MergeMessage(new, merged, replace_message_field=True, replace_repeated_field=True)
    return merged


def _is_map_of_messages(field: Any) -> bool:
    entry = field.message_type
    return bool(
        entry and entry.GetOptions().map_entry and entry.fields_by_name["value"].message_type
    )


def masks_below(request: Any, resource: Message, *fields: str) -> dict[str, FieldMask]:
    """Returns an update mask for each field of the resource that an update changes, such as "spec". Its paths begin
    below the field. Raises `InvalidWrite` if the update changes nothing, or anything else than these fields.
    """
    check_mask(request.update_mask, type(resource), "update_mask")
    masks: dict[str, FieldMask] = {}
    for path in request.update_mask.paths:
        first, dot, subpath = path.partition(".")
        if path != "*" and first not in fields:
            raise InvalidWrite(
                f"update_mask names {path[:80]!r}, which cannot be changed; what can begins with {' or '.join(fields)}",
                field="update_mask",
            )
        for field in fields if path == "*" else (first,):
            masks.setdefault(field, FieldMask()).paths.append(subpath if dot else "*")
    masks = masks or {field: FieldMask() for field in fields if resource.HasField(field)}
    if not masks:
        raise InvalidWrite(
            f"{' or '.join(fields)} is required: the fields to change, with their new values; the update_mask "
            "names those to clear",
            field=fields[0],
        )
    return masks


def _check_path(path: str, message: type[Message], mask: str) -> None:
    """Raises `InvalidWrite` if the message has no such field. The error names the fields that exist in its place."""
    descriptor: Any = message.DESCRIPTOR
    parent_name = "the message"
    for name in path.split("."):
        field = descriptor.fields_by_name.get(name) if descriptor is not None else None
        if field is None:
            field_names = ", ".join(descriptor.fields_by_name) if descriptor is not None else "none"
            raise InvalidField(
                mask,
                f"names {path[:80]!r}, which is not a field; the fields of {parent_name} are: {field_names}",
            )
        descriptor, parent_name = None if field.is_repeated else field.message_type, name
