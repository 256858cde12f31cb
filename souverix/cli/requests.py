"""Fills requests from the options of a verb, and sends them.

Each option is named like its field; `constraints__min_battery_pct` is a field of `constraints`. Options without a field
are ignored.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from souverix.cli.documents import read_configuration, refuse_secret, split_assignment
from souverix.cli.session import Session
from souverix.client.client import Unary
from souverix.client.errors import ETAG_MISMATCH, Refused
from souverix.formatting import enum_name

Reply = TypeVar("Reply")

#: Attempts to change what was just read, and the time between them. A controller further up, which reads for us, hears
#: of a change a moment later.
MAX_ATTEMPTS = 5
ATTEMPT_INTERVAL_S = 0.2


def send(session: Session, request: Unary[Reply], given: Mapping[str, Any]) -> Reply:
    """Fills a request like `fill`, sends it, and returns the reply. Raises BadInput and Refused."""
    fill(request, given)
    return session.connection.call(request)


def repeat_if_changed(write: Callable[[], Reply]) -> Reply:
    """Calls `write`, which reads a resource and sends it changed. If others change the resource in between, calls it
    again. Raises Refused.
    """
    for _ in range(MAX_ATTEMPTS - 1):
        try:
            return write()
        except Refused as error:
            if error.reason != ETAG_MISMATCH:
                raise
        time.sleep(ATTEMPT_INTERVAL_S)
    return write()


def fill(message: Any, given: Mapping[str, Any]) -> list[str]:
    """Sets the fields that options name, and returns their paths. Raises BadInput.

    Enums are given by their words, and maps as KEY=VALUE. An option that was not given has the value None or ().
    """
    paths = []
    for name, value in given.items():
        *parents, last = name.split("__")
        holder = message
        for parent in parents:
            holder = getattr(holder, parent, None)
        field = holder.DESCRIPTOR.fields_by_name.get(last) if holder is not None else None
        if field is None or value is None or value == ():
            continue
        if field.enum_type is not None:
            words = [value] if isinstance(value, str) else value
            value = [_number(field.enum_type, word) for word in words]
            value = value if field.is_repeated else value[0]
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            holder.ClearField(last)
            getattr(holder, last).update(split_assignment(each) for each in value)
        elif field.is_repeated:
            holder.ClearField(last)
            getattr(holder, last).extend(value)
        elif field.message_type is not None:
            getattr(holder, last).CopyFrom(value)
        else:
            setattr(holder, last, value)
        paths.append(".".join((*parents, last)))
    return paths


def changes_parts(given: Mapping[str, Any]) -> bool:
    """Returns whether options of a verb change only parts of a configuration, or only some components."""
    assigned = given.get("assignments") or given.get("secrets")
    return bool(given.get("component_versions") or (assigned and not given["config_file"]))


def copy_parts(present: Any, spec: Any) -> None:
    """Copies the fields of which options can change a part."""
    spec.configuration.CopyFrom(present.configuration)
    spec.ClearField("components")
    spec.components.MergeFrom(present.components)


def fill_spec(spec: Any, given: Mapping[str, Any]) -> list[str]:
    """Does the same for a spec. With `config_options`, also changes its configuration. `given["encrypt"]` encrypts its
    secret values. With `component_option`, also changes versions of components.

    If `changes_parts` says so, the spec must hold the present values already (`copy_parts`).
    """
    paths = fill(spec, given)
    if given.get("component_versions"):
        for assignment in given["component_versions"]:
            name, version = split_assignment(assignment)
            spec.components[name].target_version = version
            if not spec.components[name].ByteSize():
                del spec.components[name]
        paths.append("components")
    if "assignments" in given:
        current = spec.configuration if spec.HasField("configuration") else None
        document = read_configuration(
            given["config_file"],
            given["assignments"],
            current,
            given.get("secrets", ()),
            given.get("encrypt", refuse_secret),
        )
        if document is not None:
            spec.configuration.CopyFrom(document)
            paths.append("configuration")
    return paths


def _number(enum: Any, word: str) -> int:
    wanted = word.upper().replace("-", "_")
    return next(int(n) for n in enum.values_by_number if enum_name(enum, n) == wanted)
