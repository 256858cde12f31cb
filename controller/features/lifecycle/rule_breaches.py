"""Tracks how long nodes have been in breach of their domain's quarantine rules, using the read model's columns."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from functools import partial

import numpy as np
import numpy.typing as npt

from controller.fleet.lifecycle.evidence import CURRENT_REPORT_MODES
from controller.fleet.lifecycle.quarantine import SERVING_STAGES, Breach, grace_period_s
from controller.readmodel.columns import NodeColumns
from souverix.v1 import domain_pb2, node_pb2

RulesByDomain = Mapping[str, domain_pb2.QuarantineRules]


class RuleBreaches:
    """The start time of each kind of breach per node row, in monotonic seconds. Infinity means no breach."""

    def __init__(self) -> None:
        self._since_s = {breach: np.empty(0) for breach in Breach}

    def due(
        self, columns: NodeColumns, rules: RulesByDomain, now_s: float
    ) -> Iterator[tuple[str, Breach]]:
        """Updates the timers, and yields the subject and breach of each node whose grace period has expired."""
        is_serving = columns.column("present") & (
            np.isin(columns.column("recorded_phase"), [stage.phase for stage in SERVING_STAGES])
            & np.isin(columns.column("mode"), list(CURRENT_REPORT_MODES))
        )
        score_limit = _rule_values_by_row(columns, rules, lambda rule: rule.drift_score or math.inf)
        in_breach = {
            Breach.DRIFT_TOO_HIGH: is_serving & (columns.column("drift_score") >= score_limit),
            Breach.HEALTH_FAILED: is_serving
            & (columns.column("health") == node_pb2.RUNTIME_HEALTH_FAILED),
        }
        for breach, mask in in_breach.items():
            since_s = np.full(len(mask), math.inf)
            previous_s = self._since_s[breach]
            since_s[: len(previous_s)] = previous_s
            since_s = np.where(mask, np.minimum(since_s, now_s), math.inf)
            self._since_s[breach] = since_s
            grace_s = _rule_values_by_row(columns, rules, partial(grace_period_s, breach=breach))
            for subject in columns.subjects(np.flatnonzero(since_s + grace_s <= now_s)):
                yield subject, breach


def _rule_values_by_row(
    columns: NodeColumns, rules: RulesByDomain, value: Callable[[domain_pb2.QuarantineRules], float]
) -> npt.NDArray[np.float64]:
    """Maps each node row to a value from its domain's rules, or to infinity if the domain has no rules."""
    domains = columns.values["domain"]
    by_code = np.full(len(domains), math.inf)
    for domain, domain_rules in rules.items():
        code = domains.existing_code(domain)
        if code is not None:
            by_code[code] = value(domain_rules)
    values: npt.NDArray[np.float64] = by_code[columns.column("domain")]
    return values
