"""Limits that policies set for measured values: those that the components of a node report
(docs/how-to/manage-components.md).

This module checks new limits, and decides which limit applies to a value and for how long the value is within it. Drift
itself is computed in `drift.py`.
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime

from controller.fleet.desired.effective import PolicyAtRevision
from federation.errors import InvalidWrite
from souverix.formatting import format_exact_duration
from souverix.v1 import node_pb2, policy_pb2

#: The limits that apply to a node: by value, the policy that sets it, and the limit.
Limits = dict[str, tuple[PolicyAtRevision, policy_pb2.ValueLimit]]

#: Most limits of one policy: as many as a component can report values.
MAX_VALUE_LIMITS = 64

#: Instead of a time: the value is outside of its limit at any time.
NEVER_MS = 0

#: Instead of a time: the passing of time does not change the result.
FOREVER_MS = sys.maxsize

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]*(\.[A-Za-z0-9_-]+)+")

#: The fields of a limit for each kind of value.
_KINDS = (("min", "max"), ("allowed",), ("min_time_left", "max_age"))


def limits_for(policies: Iterable[PolicyAtRevision]) -> Limits:
    """Returns the limits that the policies of a node set. `policies` goes from the root down. For each value, the
    nearer policy wins, unless one above it is enforced.
    """
    limits: Limits = {}
    for policy in policies:
        for limit in policy.spec.value_limits:
            earlier = limits.get(limit.value)
            if earlier is None or not earlier[0].spec.enforced:
                limits[limit.value] = policy, limit
    return limits


def values_in(actual: node_pb2.ActualState) -> dict[str, str]:
    """Returns the measured values of all components, with names as in limits."""
    return {
        f"{component.name}.{name}": value
        for component in actual.components
        for name, value in component.values.items()
    }


def within_until_ms(limit: policy_pb2.ValueLimit, value: str | None) -> int:
    """Returns the time until which a value is within its limit, in milliseconds since the epoch, or `NEVER_MS` or
    `FOREVER_MS`. `value` is None if the node did not report it.
    """
    if value is None:
        return NEVER_MS
    if limit.allowed:
        return FOREVER_MS if value in limit.allowed else NEVER_MS
    if limit.HasField("min_time_left") or limit.HasField("max_age"):
        date_ms = _date_ms(value)
        if date_ms is None:
            return NEVER_MS
        ends_ms = []
        if limit.HasField("min_time_left"):
            ends_ms.append(date_ms - limit.min_time_left.seconds * 1000)
        if limit.HasField("max_age"):
            ends_ms.append(date_ms + limit.max_age.seconds * 1000)
        return max(NEVER_MS, min(ends_ms))
    try:
        number = float(value)
    except ValueError:
        return NEVER_MS
    smallest = limit.min if limit.HasField("min") else -math.inf
    largest = limit.max if limit.HasField("max") else math.inf
    return FOREVER_MS if smallest <= number <= largest else NEVER_MS


def format_limit(limit: policy_pb2.ValueLimit) -> str:
    """Describes a limit for people, such as "at least 1 and at most 5"."""
    parts = []
    if limit.HasField("min"):
        parts.append(f"at least {limit.min:g}")
    if limit.HasField("max"):
        parts.append(f"at most {limit.max:g}")
    if limit.allowed:
        parts.append(" or ".join(limit.allowed))
    if limit.HasField("min_time_left"):
        parts.append(f"at least {format_exact_duration(limit.min_time_left.seconds)} ahead")
    if limit.HasField("max_age"):
        parts.append(f"at most {format_exact_duration(limit.max_age.seconds)} old")
    return " and ".join(parts)


def check_value_limits(limits: Sequence[policy_pb2.ValueLimit]) -> None:
    """Checks the limits of a policy. Raises `InvalidWrite`, which names the field."""
    if len(limits) > MAX_VALUE_LIMITS:
        raise InvalidWrite(
            f"spec.value_limits holds more than {MAX_VALUE_LIMITS} limits",
            field="spec.value_limits",
        )
    seen = set()
    for number, limit in enumerate(limits):
        problem = "is set twice" if limit.value in seen else _problem_with(limit)
        if problem:
            field = f"spec.value_limits[{number}]"
            raise InvalidWrite(f"{field}: the limit of {limit.value[:80]!r} {problem}", field=field)
        seen.add(limit.value)


def _problem_with(limit: policy_pb2.ValueLimit) -> str:
    """Returns what is wrong with a limit, or an empty text."""
    if not _NAME.fullmatch(limit.value):
        return "names no value; write COMPONENT.VALUE, such as interconnect.certificate_end"
    set_fields = {field.name for field, _ in limit.ListFields()}
    kinds = [fields for fields in _KINDS if set_fields & set(fields)]
    if len(kinds) != 1:
        return "must be for a number (min, max), for words (allowed) or for a date (min_time_left, max_age)"
    if set_fields >= {"min", "max"} and limit.min > limit.max:
        return "allows nothing, since min is larger than max"
    if math.isnan(limit.min) or math.isnan(limit.max):
        return "is not a number"
    if limit.min_time_left.seconds < 0 or limit.max_age.seconds < 0:
        return "has a negative duration"
    return ""


def _date_ms(text: str) -> int | None:
    """Reads a date or time of ISO 8601, which is UTC if it names no zone. Returns None if it is invalid."""
    try:
        moment = datetime.fromisoformat(text.strip())
        return int((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp() * 1000)
    except (ValueError, OverflowError):
        return None
