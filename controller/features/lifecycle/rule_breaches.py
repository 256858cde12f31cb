"""Measures, in the columns of the read model, for how long nodes have broken the quarantine rules of their domains."""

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

Rules = Mapping[str, domain_pb2.QuarantineRules]


class RuleBreaches:
    """Since when each row of the columns has been in breach, in monotonic seconds; infinite if it is not."""

    def __init__(self) -> None:
        self._since_s = {breach: np.empty(0) for breach in Breach}

    def due(self, columns: NodeColumns, rules: Rules, now_s: float) -> Iterator[tuple[str, Breach]]:
        """Scans all nodes. Yields those ("nodes/{id}") that have been in breach for longer than is tolerated."""
        serving = columns.column("present") & (
            np.isin(columns.column("recorded_phase"), [stage.phase for stage in SERVING_STAGES])
            & np.isin(columns.column("mode"), list(CURRENT_REPORT_MODES))
        )
        score = _by_row(columns, rules, lambda each: each.drift_score or math.inf)
        in_breach = {
            Breach.DRIFT_TOO_HIGH: serving & (columns.column("drift_score") >= score),
            Breach.HEALTH_FAILED: serving
            & (columns.column("health") == node_pb2.RUNTIME_HEALTH_FAILED),
        }
        for breach, mask in in_breach.items():
            since_s = np.full(len(mask), math.inf)
            previous_s = self._since_s[breach]
            since_s[: len(previous_s)] = previous_s
            since_s = np.where(mask, np.minimum(since_s, now_s), math.inf)
            self._since_s[breach] = since_s
            tolerated = _by_row(columns, rules, partial(grace_period_s, breach=breach))
            for subject in columns.subjects(np.flatnonzero(since_s + tolerated <= now_s)):
                yield subject, breach


def _by_row(
    columns: NodeColumns, rules: Rules, value: Callable[[domain_pb2.QuarantineRules], float]
) -> npt.NDArray[np.float64]:
    """Returns a value of the rules for each row: infinite where the node's domain has no rules."""
    domains = columns.values["domain"]
    by_code = np.full(len(domains), math.inf)
    for domain, each in rules.items():
        code = domains.existing_code(domain)
        if code is not None:
            by_code[code] = value(each)
    values: npt.NDArray[np.float64] = by_code[columns.column("domain")]
    return values
