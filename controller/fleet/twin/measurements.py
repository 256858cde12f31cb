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


_MEASURED_OPTION: Any = options_pb2.measured


def is_measured(field: FieldDescriptor) -> bool:
    """Tells whether a field of a report is a measurement."""
    return bool(field.GetOptions().Extensions[_MEASURED_OPTION])


def clear_measurements(report: node_pb2.ActualState) -> None:
    """Removes the measurements from a report."""
    for clear in _CLEARERS:
        clear(report)


def digest_of_report(report: node_pb2.ActualState) -> int:
    """Returns a signed 64-bit hash of a report."""
    data = report.SerializeToString(deterministic=True)
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), signed=True)


_Clearer = Callable[[Any], None]


def _clearers(message: Any) -> list[_Clearer]:
    clearers: list[_Clearer] = []
    for field in message.fields:
        inner = field.message_type
        if is_measured(field):
            clearers.append(methodcaller("ClearField", field.name))
        elif inner is not None and inner.file.package == message.file.package:
            below = [] if inner.GetOptions().map_entry else _clearers(inner)
            clearers += [_within(field, below)] if below else []
    return clearers


def _within(field: FieldDescriptor, clearers: list[_Clearer]) -> _Clearer:
    name, is_repeated = field.name, field.is_repeated

    def clear_within(message: Any) -> None:
        if is_repeated or message.HasField(name):
            value = getattr(message, name)
            for inner in value if is_repeated else (value,):
                for clear in clearers:
                    clear(inner)

    return clear_within


_CLEARERS: Final = _clearers(node_pb2.ActualState.DESCRIPTOR)
