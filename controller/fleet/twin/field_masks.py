"""Validates and applies field masks for reads (AIP-157) and updates (AIP-134)."""

from typing import Any

from google.protobuf.field_mask_pb2 import FieldMask
from google.protobuf.message import Message

from federation.errors import InvalidField, InvalidWrite

#: Maximum number of paths in a mask. No API message has more fields than this.
MAX_PATHS = 128


def check_mask(mask: FieldMask, message: type[Message], field: str) -> None:
    """Raises `InvalidWrite` unless every path in `mask` is a field of `message`. `field` is the mask's name in
    errors.
    """
    if len(mask.paths) > MAX_PATHS:
        raise InvalidWrite(f"{field} has more than {MAX_PATHS} paths", field=field)
    for path in mask.paths:
        if path != "*":
            _check_path(path, message, field)


def apply_read_mask[M: Message](mask: FieldMask, message: M) -> M:
    """Returns the part of `message` that a validated mask selects. An empty mask selects all fields."""
    if not mask.paths or "*" in mask.paths:
        return message
    masked_message = type(message)()
    mask.MergeMessage(message, masked_message)
    return masked_message


def apply_read_mask_in_place(mask: FieldMask, message: Message) -> None:
    """Applies a read mask to `message` in place."""
    masked_message = apply_read_mask(mask, message)
    if masked_message is not message:
        message.CopyFrom(masked_message)


def apply_update_mask[M: Message](mask: FieldMask, old: M, new: M) -> M:
    """Returns a copy of `old` with the fields in a validated mask taken from `new`. Masked fields unset in `new` are
    cleared.

    The path "*" replaces the whole message. An empty mask selects the fields that are set in `new`, and recurses into
    maps of messages. For example, setting one component's version preserves its configuration and the other components.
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
                    updated_entry = apply_update_mask(mask, entry, entries[key]) if key in entries else entry
                    getattr(merged, descriptor.name)[key].CopyFrom(updated_entry)
        return merged
    if "*" in mask.paths:
        return new
    mask.MergeMessage(new, merged, replace_message_field=True, replace_repeated_field=True)
    return merged


def _is_map_of_messages(field: Any) -> bool:
    entry = field.message_type
    return bool(entry and entry.GetOptions().map_entry and entry.fields_by_name["value"].message_type)


def split_update_mask(request: Any, resource: Message, *fields: str) -> dict[str, FieldMask]:
    """Splits a request's update mask into one relative mask for each updated top-level field, such as "spec".

    Raises:
        InvalidWrite: If the update changes nothing, or changes anything outside `fields`.
    """
    check_mask(request.update_mask, type(resource), "update_mask")
    masks: dict[str, FieldMask] = {}
    for path in request.update_mask.paths:
        first_segment, dot, subpath = path.partition(".")
        if path != "*" and first_segment not in fields:
            raise InvalidWrite(
                f"update_mask path {path[:80]!r} cannot be changed; paths must start with {' or '.join(fields)}",
                field="update_mask",
            )
        for field in fields if path == "*" else (first_segment,):
            masks.setdefault(field, FieldMask()).paths.append(subpath if dot else "*")
    masks = masks or {field: FieldMask() for field in fields if resource.HasField(field)}
    if not masks:
        raise InvalidWrite(
            f"{' or '.join(fields)} is required: set the fields to change, or list the fields to clear in update_mask",
            field=fields[0],
        )
    return masks


def _check_path(path: str, message: type[Message], mask: str) -> None:
    """Raises `InvalidWrite` if `path` is not a field of `message`. The error lists the valid field names."""
    descriptor: Any = message.DESCRIPTOR
    parent_name = "the message"
    for name in path.split("."):
        field = descriptor.fields_by_name.get(name) if descriptor is not None else None
        if field is None:
            field_names = ", ".join(descriptor.fields_by_name) if descriptor is not None else "none"
            raise InvalidField(
                mask, f"contains unknown field {path[:80]!r}; the fields of {parent_name} are: {field_names}"
            )
        descriptor, parent_name = None if field.is_repeated else field.message_type, name
