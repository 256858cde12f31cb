"""Tells the measurements in a node's report from the rest of it.

A field is a measurement if the contract marks it with the option `measured`. A change of any other field, also of one
that only a later release knows, changes the node's facts.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Callable
from operator import methodcaller
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor

from federation.events.invalid_values import build_field_sanitizer
from souverix.v1 import node_pb2, options_pb2


class Change(enum.Flag):
    """What has changed for a node."""

    NOTHING = 0
    #: It has a new report, which differs from the last one only in its time and its measurements.
    MEASUREMENTS = enum.auto()
    #: A policy of its domain, or of a domain above.
    POLICIES = enum.auto()
    #: Anything may have changed.
    FACTS = enum.auto()
    #: A step has advanced, and no pin has changed. Only rollouts depend on this.
    PROGRESS = enum.auto()


_MEASURED_OPTION: Any = options_pb2.measured


def is_measured(field: FieldDescriptor) -> bool:
    """Tells whether a field of a report is a measurement."""
    return bool(field.GetOptions().Extensions[_MEASURED_OPTION])


def clear_measurements(report: node_pb2.ActualState) -> None:
    """Removes the measurements from a report."""
    for clear in _CLEARERS:
        clear(report)


def remove_invalid_measurements(report: node_pb2.ActualState) -> None:
    """Does for the measurements of a report what `remove_invalid` does for all of it."""
    for remove in _REMOVERS:
        remove(report)


def digest_of_report(report: node_pb2.ActualState) -> int:
    """Returns a signed 64-bit hash of a report."""
    data = report.SerializeToString(deterministic=True)
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), signed=True)


#: Changes one field of a message.
_Action = Callable[[Any], object]


def _actions(
    message: Any, action_for: Callable[[FieldDescriptor], _Action | None]
) -> list[_Action]:
    """Returns the actions for all measurements in a type of message, at any depth."""
    actions: list[_Action | None] = []
    for field in message.fields:
        inner = field.message_type
        if is_measured(field):
            actions.append(action_for(field))
        elif inner is not None and inner.file.package == message.file.package:
            below = [] if inner.GetOptions().map_entry else _actions(inner, action_for)
            actions.append(_within(field, below) if below else None)
    return list(filter(None, actions))


def _within(field: FieldDescriptor, actions: list[_Action]) -> _Action:
    name, is_repeated = field.name, field.is_repeated

    def act_within(message: Any) -> None:
        if is_repeated or message.HasField(name):
            value = getattr(message, name)
            for inner in value if is_repeated else (value,):
                for action in actions:
                    action(inner)

    return act_within


_REPORT: Final = node_pb2.ActualState.DESCRIPTOR
_CLEARERS: Final = _actions(_REPORT, lambda field: methodcaller("ClearField", field.name))
_REMOVERS: Final = _actions(_REPORT, build_field_sanitizer)
