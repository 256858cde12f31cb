"""Collects every threshold with which a controller compares a node's gauges.

A gauge that crosses one of them can change drift, compliance, an attention item or a rollout upstream, so its report is
not held. A feature that adds such a threshold must add it here too.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from controller.fleet.attention.rules import LOW_BATTERY_PCT, AttentionLimits
from controller.fleet.desired.change_rules import get_inherited_constraints
from controller.fleet.drift_waivers import MEASURED_FIELD, Waivers
from controller.fleet.revisions.history import REVISION_ASPECTS, histories_on_path
from controller.fleet.state_view import StateView, exists
from controller.fleet.twin.value_limits import DomainLimits, collect_measured_values
from federation.events.aspects import DESIRED_STATE, DOMAIN_SPEC, DRIFT_WAIVER, EXISTENCE, JOB
from federation.state.state import FederationState
from souverix.v1.node_pb2 import ActualState
from souverix.v1.policy_pb2 import PolicySpec

#: The records of a domain, and of a node, that can change a threshold.
DOMAIN_THRESHOLD_ASPECTS: Final = REVISION_ASPECTS | {DOMAIN_SPEC, EXISTENCE, JOB}
NODE_THRESHOLD_ASPECTS: Final = (DESIRED_STATE, DRIFT_WAIVER)

#: Finds the integer part of the operand in a filter's comparison, such as "battery >= 50". Filters have no other gauge.
_BATTERY_COMPARISON: Final = re.compile(r"battery(?:_pct)?\W+0*([0-9]{1,3})", re.IGNORECASE)


class DomainThresholds(NamedTuple):
    """The thresholds that can apply to a domain's nodes.

    Tags and precedence are ignored. That can publish a report needlessly, but retagging a node cannot hide a crossing.
    """

    value_limits: DomainLimits
    #: Each threshold is the lowest charge on its upper side.
    batteries_pct: frozenset[int]


def read_domain_thresholds(state: FederationState, domain: str) -> DomainThresholds:
    """Reads the thresholds from the policies, jobs and constraints of a domain and its ancestors."""
    histories = histories_on_path(state, domain)
    specs = [history.get_effective_spec(history.current) for history in histories if history.current]
    constraints = [spec.constraints for spec in specs]
    constraints += (level.constraints for level in get_inherited_constraints(state, domain))
    batteries_pct = {constraint.min_battery_pct for constraint in constraints if constraint.min_battery_pct}
    for node_filter in _iter_rollout_filters(state, domain, specs):
        for operand in map(int, _BATTERY_COMPARISON.findall(node_filter)):
            batteries_pct |= {operand, operand + 1}  # These cover every operator.
    return DomainThresholds(DomainLimits(histories), frozenset({LOW_BATTERY_PCT, *batteries_pct}))


def _iter_rollout_filters(state: FederationState, domain: str, policies: Sequence[PolicySpec]) -> Iterator[str]:
    strategies = [policy.strategy for policy in policies]
    for ancestor in state.authority.get_path(domain) or (domain,):
        for subject in state.iter_subjects(ancestor, "jobs"):
            if exists(state, ancestor, subject) and (job := JOB.read(state, ancestor, subject)):
                strategies.append(job.strategy)
                yield job.node_filter
    for strategy in strategies:
        yield strategy.condition
        yield from (wave.node_filter for wave in strategy.waves)


class NodeThresholds:
    """The thresholds of one node ("nodes/{id}") at `now_ms`: those of its domain, its override and its waivers."""

    def __init__(
        self, state_view: StateView, domain: str, subject: str, inherited: DomainThresholds, now_ms: int
    ) -> None:
        self._value_limits, self._batteries_pct = inherited
        if (override := DESIRED_STATE.read(state_view, domain, subject)) is not None:
            self._batteries_pct |= {override.constraints.min_battery_pct}
        self._waivers = Waivers(DRIFT_WAIVER.read(state_view, domain, subject), now_ms)

    def is_crossed(self, earlier: ActualState, later: ActualState) -> bool:
        """Returns whether two reports are on different sides of any threshold."""
        return self._evaluate(earlier) != self._evaluate(later)

    def _evaluate(self, report: ActualState) -> tuple[object, ...]:
        waivers = {
            name: self._waivers.find_matching(f"{MEASURED_FIELD}.{name}", value)
            for name, value in collect_measured_values(report).items()
        }
        is_charged = [report.runtime.battery_pct >= pct for pct in self._batteries_pct]
        return self._value_limits.check(report), waivers, is_charged


def is_clock_skewed(report: ActualState, limits: AttentionLimits) -> bool:
    """Returns whether a stored report's time is too far from the time at which its controller received it."""
    ahead_ms = report.report_time.ToMilliseconds() - report.runtime.last_heartbeat_time.ToMilliseconds()
    return not -limits.node_clock_behind_s <= ahead_ms / 1000 <= limits.node_clock_ahead_s
