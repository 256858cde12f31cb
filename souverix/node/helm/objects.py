"""Accessors for Kubernetes objects in their JSON form."""

from collections.abc import Iterable, Iterator
from typing import Any

Object = dict[str, Any]

HOOK = "helm.sh/hook"
"""The annotation that lists the events at which Helm runs a hook."""


def dig(value: Any, *path: str, default: Any = None) -> Any:
    """Returns a nested field, or `default` if the field is missing or null."""
    for key in path:
        value = value.get(key) if isinstance(value, dict) else None
    return default if value is None else value


def name_of(item: Object) -> str:
    """Returns the object's name, which is empty if the server is to generate it."""
    return str(dig(item, "metadata", "name", default=""))


def namespace_of(item: Object) -> str:
    """Returns the object's namespace, or an empty string if it states none."""
    return str(dig(item, "metadata", "namespace", default=""))


def kind_of(item: Object) -> str:
    """Returns the kind with its API group, such as `Deployment.apps`. Custom resources can reuse built-in kinds."""
    group = item.get("apiVersion", "").rpartition("/")[0]
    return f"{item['kind']}.{group}".removesuffix(".")


def title_of(item: Object) -> str:
    """Returns the object's name for messages, such as `Deployment web`."""
    return f"{item['kind']} {name_of(item)}"


def annotation_of(item: Object, key: str) -> str:
    """Returns an annotation, or an empty string if it is not set."""
    return str(dig(item, "metadata", "annotations", key, default=""))


def managers_of(item: Object) -> list[Object]:
    """Returns the `managedFields` entries, which record the fields that each client has set."""
    return list(dig(item, "metadata", "managedFields", default=()))


def find_condition(item: Object, condition_type: str) -> Object:
    """Returns a status condition, or an empty object."""
    conditions = dig(item, "status", "conditions", default=())
    return next((entry for entry in conditions if dig(entry, "type") == condition_type), {})


def has_condition(item: Object, condition_type: str) -> bool:
    """Returns whether a status condition is true."""
    return find_condition(item, condition_type).get("status") == "True"


def with_metadata(item: Object, **fields: object) -> Object:
    """Returns a shallow copy with different metadata fields."""
    return {**item, "metadata": {**dig(item, "metadata", default={}), **fields}}


class Snapshot:
    """Objects that the API server returned, indexed by identity."""

    def __init__(self, items: Iterable[Object], default_namespace: str) -> None:
        self._default_namespace = default_namespace
        self._items = {(kind_of(item), name_of(item), namespace_of(item)): item for item in items}

    def __iter__(self) -> Iterator[Object]:
        return iter(self._items.values())

    def find(self, item: Object) -> Object | None:
        """Returns the counterpart of a chart's object, whose namespace may be omitted or superfluous."""
        kind, name = kind_of(item), name_of(item)
        namespace = namespace_of(item) or self._default_namespace
        return self._items.get((kind, name, namespace)) or self._items.get((kind, name, ""))
