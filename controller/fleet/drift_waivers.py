"""Drift waivers, with which an operator accepts a specific difference on a node for a limited time.

This module validates new waivers and decides which differences they cover. Drift is computed in `twin/drift.py`.
"""

import sys
from collections.abc import Mapping

from controller.fleet.configuration_drift import Leaf, are_values_equal, leaf_to_value, value_to_leaf
from controller.fleet.state_view import timestamp
from federation.errors import InvalidWrite, NotFound, WrongState
from souverix.internal.v1 import records_pb2
from souverix.v1 import drift_pb2

#: Segments of the field paths in waivers, as in "components.sip.configuration.stir.mode" or "measured.sip.peers".
VERSION_FIELD = "target_version"
POLICY_FIELD = "policy_version"
CONFIGURATION_FIELD = "configuration"
MEASURED_FIELD = "measured"
COMPONENTS_FIELD = "components"
UPDATER_FIELD = "updater"

#: Maximum number of waivers per node. Beyond this, the desired state should be changed instead.
MAX_WAIVERS = 64

#: Maximum waiver duration. A difference that is acceptable for longer belongs in the desired state.
MAX_WAIVER_DAYS = 366

_DAY_MS = 24 * 3600 * 1000


class Waivers:
    """A node's active waivers at a given time."""

    def __init__(self, drift_waivers: records_pb2.DriftWaivers | None, now_ms: int) -> None:
        self._active = [
            waiver
            for waiver in (drift_waivers.waivers if drift_waivers is not None else ())
            if waiver.expire_time.ToMilliseconds() > now_ms
        ]

    def find_matching(self, field: str, actual: Leaf) -> drift_pb2.DriftWaiver | None:
        """Returns the waiver that accepts a field's actual value, or None if there is none."""
        for waiver in self._active:
            if waiver.any_value:
                if covers(waiver.field, field):
                    return waiver
            elif waiver.field == field and are_values_equal(value_to_leaf(waiver.accepted_value), actual):
                return waiver
        return None

    def next_expiry_ms(self) -> int:
        """Returns the earliest expiry in milliseconds since the epoch, or `sys.maxsize` if there are no waivers."""
        if not self._active:
            return sys.maxsize
        return min(waiver.expire_time.ToMilliseconds() for waiver in self._active)

    def active(self) -> list[drift_pb2.DriftWaiver]:
        """Returns all active waivers."""
        return list(self._active)


def check_waiver(field: str, reason: str, expire_ms: int | None, now_ms: int) -> None:
    """Validates a new waiver.

    Args:
        field: The dotted path of the field to waive.
        reason: The operator's justification, which is required.
        expire_ms: The expiry in milliseconds since the epoch, or None if the request omitted it.

    Raises:
        InvalidWrite: If the field cannot drift, or the reason or expiry is missing or invalid.
    """
    if field != POLICY_FIELD and field.partition(".")[0] not in (MEASURED_FIELD, COMPONENTS_FIELD):
        raise InvalidWrite(
            f"cannot waive field {field[:80]!r}: expected components.NAME.target_version, "
            "components.NAME.configuration.KEY, measured.NAME.VALUE or policy_version",
            field="field",
        )
    if not reason:
        raise InvalidWrite("reason is required: explain why this drift is acceptable", field="reason")
    if expire_ms is None:
        raise InvalidWrite("expire_time is required: waivers cannot be permanent", field="expire_time")
    if expire_ms <= now_ms:
        raise InvalidWrite("expire_time is in the past", field="expire_time")
    if expire_ms > now_ms + MAX_WAIVER_DAYS * _DAY_MS:
        raise InvalidWrite(
            f"expire_time is more than {MAX_WAIVER_DAYS} days in the future; change the desired state instead",
            field="expire_time",
        )


def with_waiver(
    drift_waivers: records_pb2.DriftWaivers | None,
    waiver: drift_pb2.DriftWaiver,
    actual_values: Mapping[str, Leaf],
    now_ms: int,
) -> records_pb2.DriftWaivers:
    """Returns a node's waivers with `waiver` added and expired waivers removed.

    Args:
        drift_waivers: The node's stored waivers, if any.
        waiver: The new waiver, which replaces any waiver for the same field. Unless `any_value` is set, it accepts only
            the field's current value.
        actual_values: The actual value of every drifting field, including fields that are already waived.

    Raises:
        WrongState: If the field has not drifted, or the node has too many waivers.
    """
    other_waivers = [
        existing_waiver
        for existing_waiver in Waivers(drift_waivers, now_ms).active()
        if existing_waiver.field != waiver.field
    ]
    if len(other_waivers) >= MAX_WAIVERS:
        raise WrongState(
            f"the node has too many waivers (limit {MAX_WAIVERS}); revoke a waiver or change the node's desired state"
        )
    new_waiver = drift_pb2.DriftWaiver()
    new_waiver.CopyFrom(waiver)
    new_waiver.time.CopyFrom(timestamp(now_ms))
    if not waiver.any_value:
        if waiver.field not in actual_values:
            drifting_fields = ", ".join(sorted(actual_values)[:8]) or "none"
            raise WrongState(
                f"no drift is known for {waiver.field} (drifting fields: {drifting_fields}); specify "
                "a drifting field, or accept any value",
                field=waiver.field,
            )
        value = leaf_to_value(actual_values[waiver.field])
        if value is not None:
            new_waiver.accepted_value.CopyFrom(value)
    return records_pb2.DriftWaivers(waivers=[*other_waivers, new_waiver])


def without_waiver(drift_waivers: records_pb2.DriftWaivers | None, field: str, now_ms: int) -> records_pb2.DriftWaivers:
    """Returns a node's active waivers without the waiver for `field`. Raises `NotFound` if there is no such waiver."""
    active_waivers = Waivers(drift_waivers, now_ms).active()
    remaining_waivers = [waiver for waiver in active_waivers if waiver.field != field]
    if len(remaining_waivers) == len(active_waivers):
        waived_fields = ", ".join(waiver.field for waiver in active_waivers) or "none"
        raise NotFound(f"no waiver found for {field[:80]!r} (waived fields: {waived_fields})", field="field")
    return records_pb2.DriftWaivers(waivers=remaining_waivers)


def covers(scope: str, field: str) -> bool:
    """Returns whether `field` equals `scope` or is nested inside it."""
    return field == scope or field.startswith(f"{scope}.")
