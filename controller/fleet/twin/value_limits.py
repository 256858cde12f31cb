"""Policy limits on the values that a node's components measure and report (docs/use/applications.md).

This module selects the limit for each value, and computes how long a value stays within its limit.
Drift is computed in `drift.py`.
"""

import hashlib
import math
import sys
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import NamedTuple

from controller.fleet.desired.effective import PolicyAtRevision
from controller.fleet.revisions.history import PolicyHistory
from souverix.formatting import format_exact_duration
from souverix.v1 import node_pb2, policy_pb2

#: A node's effective limits. Maps each value name to the policy that sets its limit, and the limit itself.
ValueLimits = dict[str, tuple[PolicyAtRevision, policy_pb2.ValueLimit]]


#: Sentinel time for a value that is never within its limit.
NEVER_MS = 0

#: Sentinel time for a value that stays within its limit indefinitely.
FOREVER_MS = sys.maxsize


class LimitResults(NamedTuple):
    """The outcome of checking a report against `DomainLimits`.

    Measured values affect a node's drift state, score and compliance only through these results, unless a waiver
    names a value. For example, under the limit "at most 70", reports of 40 and 65 have equal results.
    """

    #: Identifies the limits, so that results for different limits are never equal.
    limits_digest: bytes = b""
    #: The `limit_deadline_ms` of each limit.
    deadlines_ms: tuple[int, ...] = ()

    @property
    def depends_on_time(self) -> bool:
        """Whether a measured date crosses its limit at some time."""
        return any(NEVER_MS < deadline_ms < FOREVER_MS for deadline_ms in self.deadlines_ms)

    def serialize(self) -> bytes:
        """Serializes the results for hashing."""
        return b"%b%a" % self


class DomainLimits:
    """All value limits of a domain's own and inherited policies, regardless of which nodes the policies select."""

    def __init__(self, histories: Iterable[PolicyHistory]) -> None:
        limits = {
            limit.SerializeToString(deterministic=True): limit
            for history in histories
            if history.current is not None
            for limit in history.get_effective_spec(history.current).value_limits
        }
        self._limits = [limits[key] for key in sorted(limits)]
        self._digest = hashlib.blake2b(b"%a" % sorted(limits), digest_size=16).digest()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, DomainLimits) and self._digest == other._digest

    def __hash__(self) -> int:
        return hash(self._digest)

    @property
    def digest(self) -> bytes:
        """Identifies the limits. Empty if there are none."""
        return self._digest if self._limits else b""

    def check(self, report: node_pb2.ActualState) -> LimitResults:
        """Checks a report's measured values against every limit."""
        if not self._limits:
            return LimitResults()
        deadlines_ms = [limit_deadline_ms(limit, find_measured_value(report, limit.value)) for limit in self._limits]
        return LimitResults(self._digest, tuple(deadlines_ms))


def merge_value_limits(policies: Iterable[PolicyAtRevision]) -> ValueLimits:
    """Merges the value limits of a node's policies, which must be ordered from the root down.

    For each value, the most specific policy wins unless an earlier policy that limits the value is enforced.
    """
    limits: ValueLimits = {}
    for policy in policies:
        for limit in policy.spec.value_limits:
            existing_limit = limits.get(limit.value)
            if existing_limit is None or not existing_limit[0].spec.enforced:
                limits[limit.value] = policy, limit
    return limits


def collect_measured_values(actual: node_pb2.ActualState) -> dict[str, str]:
    """Returns the measured values of all components, keyed by "COMPONENT.VALUE"."""
    return {
        f"{component.name}.{name}": value for component in actual.components for name, value in component.values.items()
    }


def find_measured_value(actual: node_pb2.ActualState, name: str) -> str | None:
    """Returns the measured value "COMPONENT.VALUE", or None if it is not reported."""
    value = None
    for component in actual.components:
        if name.startswith(prefix := f"{component.name}."):
            value = component.values.get(name.removeprefix(prefix), value)
    return value


def limit_deadline_ms(limit: policy_pb2.ValueLimit, value: str | None) -> int:
    """Returns when a value will stop satisfying its limit, as milliseconds since the epoch, `NEVER_MS` or `FOREVER_MS`.

    `value` is None if the node did not report it.
    """
    if value is None:
        return NEVER_MS
    if limit.allowed:
        return FOREVER_MS if value in limit.allowed else NEVER_MS
    if limit.HasField("min_time_left") or limit.HasField("max_age"):
        date_ms = _parse_date_ms(value)
        if date_ms is None:
            return NEVER_MS
        deadlines_ms = []
        if limit.HasField("min_time_left"):
            deadlines_ms.append(date_ms - limit.min_time_left.seconds * 1000)
        if limit.HasField("max_age"):
            deadlines_ms.append(date_ms + limit.max_age.seconds * 1000)
        return max(NEVER_MS, min(deadlines_ms))
    try:
        number = float(value)
    except ValueError:
        return NEVER_MS
    minimum = limit.min if limit.HasField("min") else -math.inf
    maximum = limit.max if limit.HasField("max") else math.inf
    return FOREVER_MS if minimum <= number <= maximum else NEVER_MS


def format_limit(limit: policy_pb2.ValueLimit) -> str:
    """Formats a limit for display, for example "at least 1 and at most 5"."""
    parts = []
    if limit.HasField("min"):
        parts.append(f"at least {limit.min:g}")
    if limit.HasField("max"):
        parts.append(f"at most {limit.max:g}")
    if limit.allowed:
        parts.append(" or ".join(limit.allowed))
    if limit.HasField("min_time_left"):
        parts.append(f"at least {format_exact_duration(limit.min_time_left.seconds)} in the future")
    if limit.HasField("max_age"):
        parts.append(f"at most {format_exact_duration(limit.max_age.seconds)} old")
    return " and ".join(parts)


def _parse_date_ms(text: str) -> int | None:
    """Parses an ISO 8601 date or time, assuming UTC if it has no time zone. Returns None if it is invalid."""
    try:
        moment = datetime.fromisoformat(text.strip())
        return int((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp() * 1000)
    except ValueError, OverflowError:
        return None
