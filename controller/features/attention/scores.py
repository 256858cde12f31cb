"""Computes the score of an item.

score  = kind x severity x age x nodes x extent x domain
age    = 1 + age / age_doubles_after, at most age_cap
nodes  = 1 + log10(nodes)
extent = 1 + log10(extent)
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from controller.features.attention.conditions import AttentionKind
from controller.fleet.attention.rules import AttentionWeights, Severity


class Score(NamedTuple):
    """The factors of a score."""

    kind: float
    severity: float
    age: float
    nodes: float
    extent: float
    domain: float

    @property
    def value(self) -> float:
        """The product of the factors."""
        return math.prod(self)


def kind_weight(weights: AttentionWeights, kind: AttentionKind) -> float:
    """Returns a kind's configured or default weight. A weight of 0 disables the kind."""
    return weights.kinds.get(kind.name, kind.weight)


def compute_score(
    weights: AttentionWeights,
    kind: AttentionKind,
    severity: Severity,
    age_s: float,
    nodes: int,
    extent: float,
    path: Sequence[str],
) -> Score:
    """Computes the factors of an item's score.

    Args:
        weights: The configured weights.
        kind: The item's kind.
        severity: The item's severity.
        age_s: Seconds since the problem started.
        nodes: The number of affected nodes.
        extent: The factor by which a threshold is exceeded.
        path: The domains from the root to the item's domain. The most specific configured weight applies.
    """
    domain_weight = 1.0
    for domain in path:
        domain_weight = weights.domains.get(domain, domain_weight)
    return Score(
        kind_weight(weights, kind),
        weights.severities[severity],
        min(weights.age_cap, 1.0 + max(0.0, age_s) / weights.age_doubles_after_s),
        1.0 + math.log10(max(1, nodes)),
        1.0 + math.log10(max(1.0, extent)),
        domain_weight,
    )
