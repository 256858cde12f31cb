"""Whether a change of a node may begin: by the constraints and freezes of its domains, and by its own constraints.

All of them must allow it, and the change must be expected to end in time. An emergency overrides all constraints, and
the freezes of the domains in which its author has a role.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import takewhile
from typing import Final, NamedTuple

from controller.fleet.desired.effective import EffectiveState
from controller.fleet.domain_rules import path_to
from controller.fleet.facts import Facts
from federation.events.aspects import ACTUAL_STATE, DOMAIN_SPEC, LINK_STATE
from souverix.settings.time_windows import read_windows
from souverix.v1 import connectivity_pb2, domain_pb2, node_pb2

#: Expected duration of an update of a node that has made none.
DEFAULT_UPDATE_S: Final = 600

#: An update that took longer was interrupted, or the node's clock was set.
MAX_UPDATE_S: Final = 12 * 3600

#: Limits of the search for an allowed period. Windows that do not overlap within them count as disjoint.
MAX_AHEAD_MS: Final = 366 * 24 * 3600 * 1000
MAX_STEPS: Final = 100

_NEVER_MS: Final = sys.maxsize


class Level(NamedTuple):
    """The constraints and freezes that one resource imposes."""

    name: str
    constraints: node_pb2.Constraints
    freezes: Sequence[domain_pb2.ChangeFreeze] = ()
    #: Why no change is allowed at any time, as a message. Empty if there is no such blocker.
    blocker: str = ""


class Span(NamedTuple):
    """A time in which changes are allowed, in milliseconds since the epoch."""

    begin_ms: int
    end_ms: int


class Verdict(NamedTuple):
    """Whether a change of a node may begin."""

    #: Why the change must wait, as messages. Empty if it may begin.
    reasons: tuple[str, ...]
    #: Until when this holds, in milliseconds since the epoch. None: time alone does not change it.
    until_ms: int | None


def levels_above(facts: Facts, domain: str) -> list[Level]:
    """Returns the constraints and freezes of the domains on a path, from the root down."""
    levels = []
    for ancestor in path_to(facts, domain):
        spec = DOMAIN_SPEC.read(facts, ancestor, f"domains/{ancestor}")
        if spec is not None and (spec.HasField("constraints") or spec.freezes):
            levels.append(Level(f"domains/{ancestor}", spec.constraints, spec.freezes))
    return levels


def freezes_above(facts: Facts, domain: str, override_domain: str | None = None) -> list[Level]:
    """Returns the freezes of the domains on a path, without their other constraints.

    An emergency has an `override_domain`. It obeys only the freezes above that domain that allow no local emergencies.
    """
    levels = []
    for ancestor in takewhile(lambda ancestor: ancestor != override_domain, path_to(facts, domain)):
        spec = DOMAIN_SPEC.read(facts, ancestor, f"domains/{ancestor}") or domain_pb2.DomainSpec()
        freezes = [
            each
            for each in spec.freezes
            if override_domain is None or not each.allows_local_emergencies
        ]
        if freezes:
            levels.append(Level(f"domains/{ancestor}", node_pb2.Constraints(), freezes))
    return levels


def without_windows(levels: Iterable[Level]) -> list[Level]:
    """Returns what some levels demand besides their maintenance windows. Content is fetched when that is met."""
    return [level._replace(constraints=_without_window(level.constraints)) for level in levels]


def check_levels(levels: Iterable[Level], now_ms: int) -> Verdict:
    """Returns whether some levels allow changes at this moment, whatever the node and however long they take."""
    spans = [each for level in levels for each in _spans(level, now_ms)]
    reasons = tuple(reason for span, reason in spans if span.begin_ms > now_ms)
    boundaries_ms = (span.begin_ms if span.begin_ms > now_ms else span.end_ms for span, _ in spans)
    until_ms = min(boundaries_ms, default=_NEVER_MS)
    return Verdict(reasons, None if until_ms == _NEVER_MS else until_ms)


def check_change_allowed(
    facts: Facts,
    domain: str,
    subject: str,
    effective: EffectiveState,
    now_ms: int,
    above: Iterable[Level] | None = None,
    *,
    has_begun: bool = False,
    obeys_windows: bool = True,
) -> Verdict:
    """Returns whether a change of a node may begin. `above` is the result of `levels_above`, if the caller has it.

    A change that `has_begun` can use a window up to its end.
    """
    own = Level(effective.decided_by.get("constraints", ""), effective.desired.constraints)
    levels = [*(levels_above(facts, domain) if above is None else above), own]
    levels = levels if obeys_windows else without_windows(levels)
    report = ACTUAL_STATE.read(facts, domain, subject) or node_pb2.ActualState()
    update_s = 1 if has_begun else usual_update_s(report)
    reasons = [
        reason
        for level in levels
        for span, reason in _spans(level, now_ms)
        if span.begin_ms > now_ms
    ]
    next_span = allowed_span(levels, now_ms, update_s * 1000)
    if not reasons and (next_span is None or next_span.begin_ms > now_ms):
        reasons.append(f"an update takes {update_s / 60:.0f} minutes, and could not end in time")
    until_ms = None
    if reasons and next_span is not None:
        until_ms = next_span.begin_ms
    elif next_span is not None and next_span.end_ms != _NEVER_MS:
        until_ms = next_span.end_ms - update_s * 1000
    link = LINK_STATE.read(facts, domain, subject) or connectivity_pb2.LinkState()
    unmet = [*_unmet(levels, report.runtime, link.mode)]
    return Verdict((*reasons, *unmet), None if unmet else until_ms)


def allowed_span(levels: Iterable[Level], at_ms: int, needed_ms: int = 1) -> Span | None:
    """Returns the period in which all levels allow a change that takes `needed_ms`: the one that includes `at_ms`, or
    else the next one.

    Returns None if there is none in the next year. Conditions that do not depend on the time are ignored.
    """
    last_ms = at_ms + MAX_AHEAD_MS
    for _ in range(MAX_STEPS):
        spans = [span for level in levels for span, _ in _spans(level, at_ms)]
        begin_ms = max([at_ms, *(span.begin_ms for span in spans)])
        end_ms = min([_NEVER_MS, *(span.end_ms for span in spans)])
        if end_ms - begin_ms >= needed_ms:
            return Span(begin_ms, end_ms)
        at_ms = max(begin_ms, end_ms)
        if at_ms > last_ms:
            break
    return None


def required_battery_pct(levels: Iterable[Level]) -> int:
    """Returns the battery charge that a change needs."""
    return max((level.constraints.min_battery_pct for level in levels), default=0)


def usual_update_s(report: node_pb2.ActualState) -> int:
    """Returns how long the updates of a node usually take: the median of those that it reports, without their soak."""
    durations_s = [
        (update.soak_start_time.seconds or update.update_time.seconds) - update.start_time.seconds
        for component in report.components
        for update in component.updates
        if update.state == node_pb2.UPDATE_STATE_SUCCEEDED
    ]
    plausible_s = [seconds for seconds in durations_s if 0 <= seconds <= MAX_UPDATE_S]
    return max(1, statistics.median_high(plausible_s)) if plausible_s else DEFAULT_UPDATE_S


def _without_window(constraints: node_pb2.Constraints) -> node_pb2.Constraints:
    rest = node_pb2.Constraints()
    rest.CopyFrom(constraints)
    rest.ClearField("maintenance_window")
    return rest


def _spans(level: Level, at_ms: int) -> Iterator[tuple[Span, str]]:
    """Yields when each window and freeze of a level allows changes: the time that includes `at_ms`, or the next one.

    The text says why a change must wait until then.
    """
    if level.blocker:
        yield Span(_NEVER_MS, _NEVER_MS), level.blocker
    text = level.constraints.maintenance_window
    if text:
        windows = read_windows(text)
        if windows is None:
            yield (
                Span(_NEVER_MS, _NEVER_MS),
                f"{level.name} has no valid maintenance window: {text!r}",
            )
        else:
            begin, end = windows.period(datetime.fromtimestamp(at_ms / 1000, UTC))
            span = Span(int(begin.timestamp()) * 1000, int(end.timestamp()) * 1000)
            yield span, f"{level.name} allows changes only at {text}"
    for freeze in level.freezes:
        begin_ms, end_ms = freeze.start_time.ToMilliseconds(), freeze.end_time.ToMilliseconds()
        if at_ms < begin_ms:
            yield Span(at_ms, begin_ms), ""
        elif at_ms < end_ms:
            yield Span(end_ms, _NEVER_MS), f"{level.name} is frozen: {freeze.reason}"


def _unmet(
    levels: Sequence[Level], runtime: node_pb2.RuntimeState, mode: connectivity_pb2.ConnectivityMode
) -> Iterator[str]:
    """Yields the conditions that a node does not meet, apart from times."""
    min_pct = required_battery_pct(levels)
    if runtime.HasField("battery_pct") and runtime.battery_pct < min_pct:
        yield f"its battery has {runtime.battery_pct} %, and a change needs {min_pct} %"
    is_live = mode == connectivity_pb2.CONNECTIVITY_MODE_LIVE
    if not is_live and any(level.constraints.requires_online for level in levels):
        yield "it is not LIVE"
