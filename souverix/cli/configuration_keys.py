"""Sets and unsets the configuration keys that options name. See `souverix/field_paths.py` for the syntax of a key."""

from collections.abc import Sequence
from typing import Any

from google.protobuf.struct_pb2 import Struct

from souverix.cli.documents import Encrypt, parse_into, reject_secret, split_assignment
from souverix.cli.output.json_yaml import read_flag_value
from souverix.client.errors import BadInput
from souverix.field_paths import parse_path, quote_segment

Keys = tuple[str, ...]


def parse_key(text: str) -> Keys:
    """Parses the KEY of an option. Raises `BadInput`."""
    try:
        if keys := parse_path(text):
            return keys
    except ValueError:
        pass
    raise BadInput(
        f"invalid configuration key {text!r}",
        """join nested keys with dots, as in log.level, and quote a key that contains one, as in '"vm.swappiness"'""",
    )


def format_key(keys: Keys) -> str:
    """Returns the canonical spelling of a key."""
    return ".".join(map(quote_segment, keys))


def edit_configuration(
    struct: Struct,
    assignments: Sequence[str],
    secrets: Sequence[tuple[str, str]] = (),
    encrypt: Encrypt = reject_secret,
) -> None:
    """Sets the KEY=VALUE `assignments` and the encrypted `secrets`. Raises `BadInput`."""
    values: list[tuple[Keys, Any]] = [
        (parse_key(key), read_flag_value(text, f"the value of {key}"))
        for key, text in map(split_assignment, assignments)
    ]
    values += [(parse_key(key), encrypt(text, parse_key(key))) for key, text in secrets]
    for keys, _ in values:
        _reject_missing_quotes(struct, keys)
    assigned: dict[Keys, str] = {}
    for keys, value in values:
        key = format_key(keys)
        if keys in assigned:
            if assigned[keys] != repr(value):  # In Python, 1 == True.
                raise BadInput(f"{key} is specified more than once", "remove the duplicate")
            continue
        for earlier_keys in assigned:
            if earlier_keys[: len(keys)] == keys:
                raise BadInput(
                    f"setting {key} would discard the value of {format_key(earlier_keys)}",
                    f"set {key} first, or remove one of the two options",
                )
        assigned[keys] = repr(value)
        parent_struct = struct
        for parent in keys[:-1]:
            if parent in parent_struct and parent_struct.fields[parent].WhichOneof("kind") != "struct_value":
                raise BadInput(f"cannot set {key}: {parent} is not a mapping")
            parent_struct = parent_struct.get_or_create_struct(parent)
        parse_into({keys[-1]: value}, parent_struct, f"the value of {key}", merge=True)


def has_key(struct: Struct, key: str) -> bool:
    """Returns whether a configuration has a key. Raises `BadInput` if the key is malformed or lacks its quotes."""
    _reject_missing_quotes(struct, keys := parse_key(key))
    return _contains(struct, keys)


def unset_key(struct: Struct, keys: Keys) -> None:
    """Removes a key, if present, along with any parent objects that become empty."""
    if not _contains(struct, keys):
        return
    if keys[1:]:
        unset_key(nested := struct.fields[keys[0]].struct_value, keys[1:])
        if nested.fields:
            return
    del struct.fields[keys[0]]


def _contains(struct: Struct, keys: Keys) -> bool:
    return keys[0] in struct.fields and (not keys[1:] or _contains(struct.fields[keys[0]].struct_value, keys[1:]))


def _reject_missing_quotes(struct: Struct, keys: Keys) -> None:
    """Raises `BadInput` if `keys` do not exist, but read like an existing key that contains dots."""
    if not _contains(struct, keys) and (existing_keys := _find_dotted_spelling(struct, keys)):
        raise BadInput(
            f"{format_key(keys)} names nested keys, but the configuration has the key {format_key(existing_keys)}",
            f"quote the key, and protect the quotes from the shell: '{format_key(existing_keys)}'",
        )


def _find_dotted_spelling(struct: Struct, keys: Keys) -> Keys:
    """Returns an existing path that results from joining some of `keys` with dots, or an empty path."""
    for count in range(1, len(keys) + 1):
        if (name := ".".join(keys[:count])) not in struct.fields:
            continue
        if not keys[count:]:
            return (name,)
        if remaining_keys := _find_dotted_spelling(struct.fields[name].struct_value, keys[count:]):
            return name, *remaining_keys
    return ()
