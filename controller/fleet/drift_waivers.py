"""Waivers: differences of a node that an operator accepts, for a reason and until a given time.

This module checks new waivers and decides which differences a waiver covers. Drift itself is computed in `drift.py`.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping

from controller.fleet.configuration_drift import (
    Leaf,
    are_values_equal,
    leaf_to_value,
    value_to_leaf,
)
from controller.fleet.facts import timestamp
from federation.errors import InvalidWrite, NotFound, WrongState
from souverix.internal.v1 import facts_pb2
from souverix.v1 import drift_pb2

#: Parts of the field names that waivers use, as in "components.sip.configuration.stir.mode" or "measured.sip.peers".
VERSION_FIELD = "target_version"
POLICY_FIELD = "policy_version"
CONFIGURATION_FIELD = "configuration"
MEASURED_FIELD = "measured"
COMPONENTS_FIELD = "components"
UPDATER_FIELD = "updater"

#: Most waivers of one node. If more differences are acceptable, the desired state should be changed instead.
MAX_WAIVERS = 64

#: Longest duration of a waiver. A difference that is accepted for longer belongs in the desired state.
MAX_WAIVER_DAYS = 366

_DAY_MS = 24 * 3600 * 1000


class Waivers:
    """The waivers of one node that are in force at a given time."""

    def __init__(self, drift_waivers: facts_pb2.DriftWaivers | None, now_ms: int) -> None:
        self._active = [
            waiver
            for waiver in (drift_waivers.waivers if drift_waivers is not None else ())
            if waiver.expire_time.ToMilliseconds() > now_ms
        ]

    def accepting(self, field: str, actual: Leaf) -> drift_pb2.DriftWaiver | None:
        """Returns the waiver that accepts a field's actual value, or None if there is none."""
        for waiver in self._active:
            if waiver.any_value:
                if covers(waiver.field, field):
                    return waiver
            elif waiver.field == field and are_values_equal(
                value_to_leaf(waiver.accepted_value), actual
            ):
                return waiver
        return None

    def next_end_ms(self) -> int:
        """Returns when the next waiver ends, in milliseconds since the epoch; `sys.maxsize` if there is none."""
        if not self._active:
            return sys.maxsize
        return min(waiver.expire_time.ToMilliseconds() for waiver in self._active)

    def active(self) -> list[drift_pb2.DriftWaiver]:
        """Returns all waivers that are in force."""
        return list(self._active)


def check_waiver(field: str, reason: str, expire_ms: int | None, now_ms: int) -> None:
    """Checks a new waiver. Raises `InvalidWrite`."""
    if field != POLICY_FIELD and field.partition(".")[0] not in (MEASURED_FIELD, COMPONENTS_FIELD):
        raise InvalidWrite(
            f"field {field[:80]!r} cannot drift; use components.NAME.target_version, "
            "components.NAME.configuration.KEY, measured.NAME.VALUE or policy_version",
            field="field",
        )
    if not reason:
        raise InvalidWrite("reason is required: say why this drift is accepted", field="reason")
    if expire_ms is None:
        raise InvalidWrite(
            "expire_time is required: no drift is accepted for good", field="expire_time"
        )
    if expire_ms <= now_ms:
        raise InvalidWrite("expire_time has passed already", field="expire_time")
    if expire_ms > now_ms + MAX_WAIVER_DAYS * _DAY_MS:
        raise InvalidWrite(
            f"expire_time is more than {MAX_WAIVER_DAYS} days ahead; change the desired state instead",
            field="expire_time",
        )


def with_waiver(
    drift_waivers: facts_pb2.DriftWaivers | None,
    waiver: drift_pb2.DriftWaiver,
    actual_values: Mapping[str, Leaf],
    now_ms: int,
) -> facts_pb2.DriftWaivers:
    """Returns the waivers with `waiver` added. It replaces an earlier waiver of the same field. Expired waivers are
    removed.

    `actual_values` holds the actual values of all fields that differ now, also of those that are already waived. The
    new waiver accepts the present value of its field, unless it accepts any value. Raises `WrongState` if the field
    does not differ, or if there are too many waivers.
    """
    others = [
        each for each in Waivers(drift_waivers, now_ms).active() if each.field != waiver.field
    ]
    if len(others) >= MAX_WAIVERS:
        raise WrongState(
            f"the node has {MAX_WAIVERS} waivers; revoke one, or change what is desired of it"
        )
    accepted = drift_pb2.DriftWaiver()
    accepted.CopyFrom(waiver)
    accepted.time.CopyFrom(timestamp(now_ms))
    if not waiver.any_value:
        if waiver.field not in actual_values:
            drifting_fields = ", ".join(sorted(actual_values)[:8]) or "none"
            raise WrongState(
                f"{waiver.field} does not drift as far as known here (what does: {drifting_fields}); name one of "
                "these, or accept any value",
                field=waiver.field,
            )
        value = leaf_to_value(actual_values[waiver.field])
        if value is not None:
            accepted.accepted_value.CopyFrom(value)
    return facts_pb2.DriftWaivers(waivers=[*others, accepted])


def without_waiver(
    drift_waivers: facts_pb2.DriftWaivers | None, field: str, now_ms: int
) -> facts_pb2.DriftWaivers:
    """Returns the waivers without the one for `field`. Expired waivers are removed. Raises `NotFound`."""
    active = Waivers(drift_waivers, now_ms).active()
    others = [each for each in active if each.field != field]
    if len(others) == len(active):
        waived_fields = ", ".join(each.field for each in active) or "none"
        raise NotFound(
            f"there is no waiver of {field[:80]!r}; waived are: {waived_fields}", field="field"
        )
    return facts_pb2.DriftWaivers(waivers=others)


def covers(scope: str, field: str) -> bool:
    """Returns whether a field is the named one, or below it."""
    return field == scope or field.startswith(f"{scope}.")
