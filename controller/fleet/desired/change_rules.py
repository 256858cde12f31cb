"""Evaluates freezes, maintenance windows and other constraints, for the gate (`controller/fleet/gate/`).

The node's own constraints and the constraints and freezes of every domain on its path must all allow the change, and
the change must be expected to finish in time. An emergency command, or an exception for a policy or job, lifts all
constraints, as well as the freezes of domains in which its author has a role.
"""

import statistics
import sys
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Final, NamedTuple

from controller.fleet.domain_rules import path_to
from controller.fleet.state_view import StateView
from federation.events.aspects import DOMAIN_SPEC
from federation.events.features import is_understood
from souverix.settings.time_windows import parse_windows
from souverix.v1 import connectivity_pb2, domain_pb2, node_pb2

#: Assumed update duration for a node that has no update history.
DEFAULT_UPDATE_S: Final = 600

#: Longer update durations are ignored, because the update was interrupted or the node's clock was adjusted.
MAX_UPDATE_S: Final = 12 * 3600

#: Limits on the search for an allowed period. Windows that do not overlap within these limits are treated as disjoint.
MAX_AHEAD_MS: Final = 366 * 24 * 3600 * 1000
MAX_SEARCH_STEPS: Final = 100

#: The end of a period that does not end.
NEVER_MS: Final = sys.maxsize


class ConstraintLevel(NamedTuple):
    """The constraints and freezes that one resource imposes."""

    name: str
    constraints: node_pb2.Constraints
    freezes: Sequence[domain_pb2.ChangeFreeze] = ()
    #: A message that explains why changes are blocked indefinitely, or empty if they are not.
    blocker: str = ""


class AllowedPeriod(NamedTuple):
    """A period during which changes are allowed, in milliseconds since the epoch."""

    start_ms: int
    end_ms: int


class ChangeVerdict(NamedTuple):
    """Whether a change to a node may start."""

    #: Human-readable reasons why the change must wait. Empty if it may start.
    reasons: tuple[str, ...]
    #: When this verdict may change, in milliseconds since the epoch. None if waiting alone will not change it.
    until_ms: int | None


def get_inherited_constraints(state_view: StateView, domain: str) -> list[ConstraintLevel]:
    """Returns the constraints and freezes of a domain and its ancestors, from the root down."""
    levels = []
    for ancestor in path_to(state_view, domain):
        spec = DOMAIN_SPEC.read(state_view, ancestor, f"domains/{ancestor}")
        if spec is not None and (spec.HasField("constraints") or spec.freezes or spec.observe_only):
            name, blocker = f"domains/{ancestor}", _describe_observe_only(ancestor, spec)
            levels.append(ConstraintLevel(name, spec.constraints, spec.freezes, blocker))
    return levels


def get_inherited_freezes(
    state_view: StateView, domain: str, override_domain: str | None = None
) -> list[ConstraintLevel]:
    """Returns the change freezes of a domain and its ancestors, without their other constraints.

    For an emergency command or an exception, pass `override_domain`. The result then contains only the freezes that are
    set by an ancestor of `override_domain` and that disallow local emergencies.

    Observe-only mode counts as a freeze that nothing overrides.
    """
    levels, is_overridden = [], False
    for ancestor in path_to(state_view, domain):
        is_overridden |= ancestor == override_domain
        name = f"domains/{ancestor}"
        spec = DOMAIN_SPEC.read(state_view, ancestor, name) or domain_pb2.DomainSpec()
        freezes = [
            freeze
            for freeze in spec.freezes
            if override_domain is None or not (is_overridden or freeze.allows_local_emergencies)
        ]
        if freezes or spec.observe_only:
            blocker = _describe_observe_only(ancestor, spec)
            levels.append(ConstraintLevel(name, node_pb2.Constraints(), freezes, blocker))
    return levels


def without_windows(levels: Iterable[ConstraintLevel]) -> list[ConstraintLevel]:
    """Returns `levels` without the maintenance windows, which do not restrict prefetching."""
    return [level._replace(constraints=_without_window(level.constraints)) for level in levels]


def can_delay_changes(levels: Sequence[ConstraintLevel], *, has_groups: bool, is_air_gapped: bool) -> bool:
    """Returns whether a change may wait for a window, a freeze, battery charge, a redundancy group or a bundle.

    `has_groups` is whether the domain has redundancy groups. The result is false for an observe-only domain, which
    allows no changes at all.
    """
    if any(level.blocker for level in levels):
        return False
    return (
        has_groups
        or is_air_gapped
        or any(
            level.freezes or level.constraints.maintenance_window or level.constraints.min_battery_pct
            for level in levels
        )
    )


def check_levels(levels: Iterable[ConstraintLevel], now_ms: int) -> ChangeVerdict:
    """Checks whether `levels` allow changes at `now_ms`, ignoring node conditions and update duration."""
    spans = [period for level in levels for period in _iter_allowed_periods(level, now_ms)]
    reasons = tuple(reason for span, reason in spans if span.start_ms > now_ms)
    boundaries_ms = (span.start_ms if span.start_ms > now_ms else span.end_ms for span, _ in spans)
    until_ms = min(boundaries_ms, default=NEVER_MS)
    return ChangeVerdict(reasons, None if until_ms == NEVER_MS else until_ms)


def describe_unsupported(levels: Iterable[ConstraintLevel]) -> list[str]:
    """Returns a reason to wait for each level that has settings from a newer release, which could forbid a change.

    Time never ends this wait, so it must not apply to rollbacks or to changes in progress.
    """
    return [
        f"{level.name} has constraints or freezes that need a newer controller"
        for level in levels
        if not all(map(is_understood, (level.constraints, *level.freezes)))
    ]


def list_active_freezes(level: ConstraintLevel, now_ms: int) -> list[tuple[domain_pb2.ChangeFreeze, str]]:
    """Returns a level's freezes that are in effect, each with a message."""
    return [
        (freeze, reason)
        for freeze in level.freezes
        for period, reason in _iter_freeze_period(level, freeze, now_ms)
        if period.start_ms > now_ms
    ]


def iter_closed_windows(levels: Iterable[ConstraintLevel], now_ms: int) -> Iterator[tuple[ConstraintLevel, str]]:
    """Yields the levels whose maintenance window is closed, each with a message."""
    for level in levels:
        yield from (
            (level, reason) for period, reason in _iter_window_period(level, now_ms) if period.start_ms > now_ms
        )


def find_allowed_period(levels: Iterable[ConstraintLevel], at_ms: int, needed_ms: int = 1) -> AllowedPeriod | None:
    """Returns the first period, starting at or after `at_ms`, in which all levels allow a change that takes
    `needed_ms`.

    Returns None if there is no such period in the next year. Only time-based constraints are considered.
    """
    search_end_ms = at_ms + MAX_AHEAD_MS
    for _ in range(MAX_SEARCH_STEPS):
        periods = [period for level in levels for period, _ in _iter_allowed_periods(level, at_ms)]
        start_ms = max([at_ms, *(period.start_ms for period in periods)])
        end_ms = min([NEVER_MS, *(period.end_ms for period in periods)])
        if end_ms - start_ms >= needed_ms:
            return AllowedPeriod(start_ms, end_ms)
        at_ms = max(start_ms, end_ms)
        if at_ms > search_end_ms:
            break
    return None


def get_required_battery_pct(levels: Iterable[ConstraintLevel]) -> int:
    """Returns the minimum battery charge required for a change."""
    return max((level.constraints.min_battery_pct for level in levels), default=0)


def estimate_update_s(report: node_pb2.ActualState) -> int:
    """Returns the time that a maintenance window must have left for a node's update."""
    return find_usual_update_s(report) or DEFAULT_UPDATE_S


def find_usual_update_s(report: node_pb2.ActualState) -> int:
    """Returns the median duration of a node's successful updates, excluding soak time, or 0 if it has had none."""
    durations_s = [
        (update.soak_start_time.seconds or update.update_time.seconds) - update.start_time.seconds
        for component in report.components
        for update in component.updates
        if update.state == node_pb2.UPDATE_STATE_SUCCEEDED
    ]
    plausible_s = [seconds for seconds in durations_s if 0 <= seconds <= MAX_UPDATE_S]
    return max(1, statistics.median_high(plausible_s)) if plausible_s else 0


def _describe_observe_only(domain: str, spec: domain_pb2.DomainSpec) -> str:
    return f"domains/{domain} is observe-only" if spec.observe_only else ""


def _without_window(constraints: node_pb2.Constraints) -> node_pb2.Constraints:
    other_constraints = node_pb2.Constraints()
    other_constraints.CopyFrom(constraints)
    other_constraints.ClearField("maintenance_window")
    return other_constraints


def _iter_allowed_periods(level: ConstraintLevel, at_ms: int) -> Iterator[tuple[AllowedPeriod, str]]:
    """Yields the current or next allowed period for each of a level's windows and freezes.

    Each period is paired with a message that explains why a change must wait for it.
    """
    if level.blocker:
        yield AllowedPeriod(NEVER_MS, NEVER_MS), level.blocker
    yield from _iter_window_period(level, at_ms)
    for freeze in level.freezes:
        yield from _iter_freeze_period(level, freeze, at_ms)


def _iter_window_period(level: ConstraintLevel, at_ms: int) -> Iterator[tuple[AllowedPeriod, str]]:
    window_spec = level.constraints.maintenance_window
    if window_spec:
        windows = parse_windows(window_spec)
        if windows is None:
            yield (
                AllowedPeriod(NEVER_MS, NEVER_MS),
                f"{level.name} has an invalid maintenance window: {window_spec!r}",
            )
        else:
            start, end = windows.period(datetime.fromtimestamp(at_ms / 1000, UTC))
            span = AllowedPeriod(int(start.timestamp()) * 1000, int(end.timestamp()) * 1000)
            yield span, f"{level.name} allows changes only during {window_spec}"


def _iter_freeze_period(
    level: ConstraintLevel, freeze: domain_pb2.ChangeFreeze, at_ms: int
) -> Iterator[tuple[AllowedPeriod, str]]:
    start_ms, end_ms = freeze.start_time.ToMilliseconds(), freeze.end_time.ToMilliseconds()
    if at_ms < start_ms:
        yield AllowedPeriod(at_ms, start_ms), ""
    elif at_ms < end_ms:
        yield AllowedPeriod(end_ms, NEVER_MS), f"{level.name} is frozen: {freeze.reason}"


def iter_unmet_conditions(
    levels: Sequence[ConstraintLevel], runtime: node_pb2.RuntimeState, mode: int
) -> Iterator[str]:
    """Yields a message for each battery or connectivity constraint that the node does not meet."""
    min_pct = get_required_battery_pct(levels)
    if runtime.HasField("battery_pct") and runtime.battery_pct < min_pct:
        yield f"the battery is at {runtime.battery_pct}%, but a change requires {min_pct}%"
    is_live = mode == connectivity_pb2.CONNECTIVITY_MODE_LIVE
    if not is_live and any(level.constraints.requires_online for level in levels):
        yield "the node is not LIVE"
