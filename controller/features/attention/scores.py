"""Computes the score of an item.

score  = kind x severity x age x nodes x extent x domain
age    = 1 + age / age_doubles_after, at most age_cap
nodes  = 1 + log10(nodes)
extent = 1 + log10(extent)
"""

from __future__ import annotations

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


def weight_of(weights: AttentionWeights, kind: AttentionKind) -> float:
    """Returns the configured weight of a kind, or else its default. A kind with weight 0 produces no items."""
    return weights.kinds.get(kind.name, kind.weight)


def score_of(
    weights: AttentionWeights,
    kind: AttentionKind,
    severity: Severity,
    age_s: float,
    nodes: int,
    extent: float,
    path: Sequence[str],
) -> Score:
    """Returns the score of an item. `path` lists the domains from the root to the item's own."""
    of_domain = 1.0
    for domain in path:
        of_domain = weights.domains.get(domain, of_domain)
    return Score(
        weight_of(weights, kind),
        weights.severities[severity],
        min(weights.age_cap, 1.0 + max(0.0, age_s) / weights.age_doubles_after_s),
        1.0 + math.log10(max(1, nodes)),
        1.0 + math.log10(max(1.0, extent)),
        of_domain,
    )
