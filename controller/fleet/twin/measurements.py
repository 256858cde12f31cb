"""Separates the measurements in a node's report from its other fields.

A field is a measurement if the API schema marks it with the `measured` option. A change to any other field, including
an unknown field from a newer release, is treated as a change in the node's state.
"""

import enum
import hashlib
from collections.abc import Callable
from operator import methodcaller
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor

from federation.events.invalid_values import build_field_sanitizer
from souverix.v1 import node_pb2, options_pb2


class NodeChange(enum.Flag):
    """The kinds of change that can affect a node."""

    NOTHING = 0
    #: The node sent a report that differs from the previous report only in its timestamp and measurements.
    MEASUREMENTS = enum.auto()
    #: A policy changed in the node's domain or an ancestor.
    POLICIES = enum.auto()
    #: Anything may have changed.
    RECORDS = enum.auto()
    #: An assignment step advanced without changing a pin. Only rollouts depend on this.
    PROGRESS = enum.auto()


_MEASURED_OPTION: Any = options_pb2.measured


def is_measured(field: FieldDescriptor) -> bool:
    """Returns whether a report field is a measurement."""
    return bool(field.GetOptions().Extensions[_MEASURED_OPTION])


def clear_measurements(report: node_pb2.ActualState) -> None:
    """Removes the measurements from a report."""
    for clear in _CLEARERS:
        clear(report)


def remove_invalid_measurements(report: node_pb2.ActualState) -> None:
    """Removes invalid values from a report's measurement fields, leaving the other fields unchecked."""
    for remove in _REMOVERS:
        remove(report)


def hash_report(report: node_pb2.ActualState, salt: bytes = b"") -> int:
    """Returns a signed 64-bit hash of a report and `salt`."""
    data = salt + report.SerializeToString(deterministic=True)
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), signed=True)


#: A function that modifies one field of a message.
_Action = Callable[[Any], object]


def _build_actions(message: Any, action_for: Callable[[FieldDescriptor], _Action | None]) -> list[_Action]:
    """Builds an action for every measurement field in a message type, including nested fields."""
    actions: list[_Action | None] = []
    for field in message.fields:
        field_type = field.message_type
        if is_measured(field):
            actions.append(action_for(field))
        elif field_type is not None and field_type.file.package == message.file.package:
            nested_actions = [] if field_type.GetOptions().map_entry else _build_actions(field_type, action_for)
            actions.append(_build_nested_action(field, nested_actions) if nested_actions else None)
    return list(filter(None, actions))


def _build_nested_action(field: FieldDescriptor, actions: list[_Action]) -> _Action:
    name, is_repeated = field.name, field.is_repeated

    def act_within(message: Any) -> None:
        if is_repeated or message.HasField(name):
            value = getattr(message, name)
            for inner in value if is_repeated else (value,):
                for action in actions:
                    action(inner)

    return act_within


_REPORT_DESCRIPTOR: Final = node_pb2.ActualState.DESCRIPTOR
_CLEARERS: Final = _build_actions(_REPORT_DESCRIPTOR, lambda field: methodcaller("ClearField", field.name))
_REMOVERS: Final = _build_actions(_REPORT_DESCRIPTOR, build_field_sanitizer)
