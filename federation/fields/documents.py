"""Splits a resource into the fields that merge independently.

A *document* maps each field's path to its value. An unset field, or one with its default value, has no entry.

    kind of field                 path                      value
    scalar, list or secret        ("priority",)             the whole value
    entry of a map                ("labels", "rack")        the entry's value
    element of a set              ("members", "user:bob")   the element
    object                        ("components", "sip")     a nested document, with paths relative to the object

An *object* is a message whose presence matters, even if it is empty: a component, a rollout strategy, quarantine rules,
and each level of a configuration. A node's lifecycle state is a single field.
"""

import hashlib
from collections.abc import Callable, Iterator
from functools import cache, lru_cache
from typing import Any, Final, TypeIs

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.struct_pb2 import Struct

from federation.events import aspects
from federation.events.identifiers import Aspect
from souverix.field_paths import quote_segment
from souverix.v1.domain_pb2 import ChangeFreeze
from souverix.v1.lifecycle_pb2 import LifecycleState

type Path = tuple[str, ...]
type Document = dict[Path, Any]


class Settings(dict[Path, Any]):
    """A nested level of a configuration. Unlike other objects, it is removed by removing each of its fields.

    Clients drop a level together with its last key, which must not overrule a key that another side has added. The top
    level is different: without it, a component's configuration is not managed at all.
    """


#: The aspects whose writes carry stamps. All other values are replaced as a whole.
STAMPED_ASPECTS: Final[frozenset[Aspect]] = frozenset(
    {
        aspects.POLICY,
        aspects.NODE_SPEC,
        aspects.DESIRED_STATE,
        aspects.DOMAIN_SPEC,
        aspects.ROLE_BINDING,
        aspects.SUPPLY_POLICY,
        aspects.ATTESTATION_POLICY,
        aspects.LIFECYCLE,
    }
)

#: The only field of a lifecycle state.
LIFECYCLE_PATH: Final[Path] = ("state",)

#: A list of paths that covers all fields.
EVERY_FIELD: Final[tuple[Path, ...]] = ((),)

#: Number of cached path digests. Fleets use the same few label names and configuration keys everywhere.
_DIGEST_CACHE_SIZE: Final = 8192


def _name_freeze(freeze: ChangeFreeze) -> str:
    start = freeze.start_time.ToJsonString() if freeze.HasField("start_time") else ""
    return f"{start}/{freeze.end_time.ToJsonString()} {freeze.reason}"


def _name_enum(aspect: Aspect, field_name: str) -> Callable[[int], str]:
    enum = aspect.message.DESCRIPTOR.fields_by_name[field_name].enum_type
    names = {value.number: value.name for value in enum.values}
    return lambda number: names.get(number) or str(number)


#: The repeated fields that are sets, with the function that names an element. Stamps contain digests of these names, so
#: the names are part of the sync protocol.
_SETS: Final[dict[str, Callable[[Any], str]]] = {
    "tags": str,
    "members": str,
    "pinned_registers": str,
    "signers": lambda signer: str(signer.name),
    "freezes": _name_freeze,
    "restricted_data": _name_enum(aspects.DOMAIN_SPEC, "restricted_data"),
    "requirements": _name_enum(aspects.SUPPLY_POLICY, "requirements"),
}

_OBJECTS: Final = frozenset({"ComponentSpec", "RolloutStrategy", "QuarantineRules", "Struct"})

#: Messages that only group fields. Such a message is itself a field only while it is set and empty, which can matter:
#: empty constraints replace the inherited ones.
_GROUPS: Final = frozenset({"Constraints", "DriftRules", "HardwareIdentity", "RedundancyGroups"})

#: The name of that field. It sorts after the group's other fields, whose removal would otherwise unset the group again.
_EMPTY: Final = "~empty"


def to_document(message: Any) -> Document:
    """Returns the fields of a resource or an object. The result refers to parts of `message`."""
    if isinstance(message, Struct):
        return {
            (name,): Settings(to_document(value.struct_value)) if value.HasField("struct_value") else value
            for name, value in message.fields.items()
        }
    if isinstance(message, LifecycleState):
        return {LIFECYCLE_PATH: message}
    document: Document = {}
    for field, value in message.ListFields():
        document.update(_get_splitter(field)(value))
    return document


@cache
def _get_splitter(field: FieldDescriptor) -> Callable[[Any], Document]:
    """Returns the function that converts the value of a protobuf field to entries of a document."""
    name = field.name
    message_type: Any = field.message_type
    if _is_map(field):
        if _is_one_of(_OBJECTS, message_type.fields_by_name["value"].message_type):
            return lambda entries: {(name, key): to_document(entries[key]) for key in entries}
        return lambda entries: {(name, key): entries[key] for key in entries}
    if field.is_repeated:
        if name_element := _SETS.get(name):
            return lambda elements: {(name, name_element(element)): element for element in elements}
        return lambda elements: {(name,): list(elements)}
    if _is_one_of(_GROUPS, message_type):
        return lambda group: (
            {(name, *path): value for path, value in to_document(group).items()} or {(name, _EMPTY): True}
        )
    if _is_one_of(_OBJECTS, message_type):
        return lambda value: {(name,): to_document(value)}
    return lambda value: {(name,): value}


def is_object(value: Any) -> TypeIs[Document]:
    """Returns whether a value in a document is a nested document."""
    return isinstance(value, dict)


def iter_paths(path: Path, value: Any) -> Iterator[Path]:
    """Yields the path of a field, followed by the paths of all fields within its value."""
    yield path
    if is_object(value):
        for name, child in value.items():
            yield from iter_paths(path + name, child)


def iter_differences(old: Document, new: Document, prefix: Path = ()) -> Iterator[tuple[Path, Any, Any]]:
    """Yields the path and both values of each field that differs. A missing value is None.

    An object that both documents have is yielded too, followed by the fields that differ within it.
    """
    for name in old | new:
        old_value, new_value = old.get(name), new.get(name)
        if old_value != new_value:
            yield prefix + name, old_value, new_value
            if is_object(old_value) and is_object(new_value):
                yield from iter_differences(old_value, new_value, prefix + name)


def is_within(path: Path, prefix: Path) -> bool:
    """Returns whether `path` is `prefix`, or a field within it."""
    return path[: len(prefix)] == prefix


def copy_field(target: Any, source: Any, path: Path) -> None:
    """Gives a field of `target` the value that it has in `source`, or removes the field if `source` lacks it."""
    name, rest = path[0], path[1:]
    if isinstance(target, LifecycleState):
        target.CopyFrom(source)
    elif isinstance(target, Struct) and rest:
        nested = source.fields[name].struct_value if name in source.fields else Struct()
        copy_field(target.fields[name].struct_value, nested, rest)
    elif isinstance(target, Struct):
        _copy_entry(target.fields, source.fields, name)
    elif _is_one_of(_GROUPS, target.DESCRIPTOR.fields_by_name[name].message_type):
        _copy_grouped_field(target, source, name, rest)
    elif not rest:
        target.ClearField(name)
        if not target.DESCRIPTOR.fields_by_name[name].has_presence or source.HasField(name):
            target.MergeFrom(type(target)(**{name: getattr(source, name)}))
    else:
        _copy_part(target.DESCRIPTOR.fields_by_name[name], getattr(target, name), getattr(source, name), rest)


def _copy_grouped_field(target: Any, source: Any, name: str, path: Path) -> None:
    """Like `copy_field`, within the group `name`. An emptied group is unset, unless it is empty in `source`."""
    if path != (_EMPTY,):
        copy_field(getattr(target, name), getattr(source, name), path)
    if source.HasField(name) and not getattr(source, name).ListFields():
        getattr(target, name).SetInParent()
    elif not getattr(target, name).ListFields():
        target.ClearField(name)


def _copy_part(field: FieldDescriptor, target: Any, source: Any, path: Path) -> None:
    """Like `copy_field`, within the value of a map, a set or a message field."""
    name, rest = path[0], path[1:]
    if _is_map(field) and rest:
        copy_field(target[name], source[name] if name in source else type(target[name])(), rest)
    elif _is_map(field):
        _copy_entry(target, source, name)
    elif field.is_repeated:
        name_element = _SETS[field.name]
        for index in reversed(range(len(target))):
            if name_element(target[index]) == name:
                del target[index]
        target.extend(element for element in source if name_element(element) == name)
    else:
        copy_field(target, source, path)


def _copy_entry(target: Any, source: Any, key: str) -> None:
    if key not in source:
        target.pop(key, None)
    elif isinstance(value := source[key], str | int):
        target[key] = value
    else:
        target[key].CopyFrom(value)


def _is_map(field: FieldDescriptor) -> bool:
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def _is_one_of(names: frozenset[str], message_type: Descriptor | None) -> bool:
    return message_type is not None and message_type.name in names


@lru_cache(_DIGEST_CACHE_SIZE)
def digest_path(path: Path) -> int:
    """Returns the number by which stamps refer to a field."""
    segments = [segment.encode() for segment in path]
    data = b"".join(len(segment).to_bytes(4) + segment for segment in segments)
    return int.from_bytes(hashlib.sha256(data).digest()[:8])


def format_path(path: Path) -> str:
    """Formats a path for users, such as `components.sip.configuration.ttl`."""
    return ".".join(map(quote_segment, path))
