"""Summarises many nodes, with one comparison for those that are equal."""

from __future__ import annotations

import sys

from controller.fleet.facts import (
    Bodies,
    Facts,
)
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import NodeAt
from controller.readmodel.drift_cache import (
    UNSHARED,
    Basis,
    Comparison,
    Comparisons,
    DomainInputsCache,
    comparison_of,
    inputs_of,
)
from controller.readmodel.node_summary import NodeSummary, summarise
from federation.events.aspects import (
    NODE_SPEC,
)
from federation.state.state import FederationState


class Summariser:
    """Summarises nodes in their current state. Equal nodes share one comparison."""

    def __init__(self, state: FederationState) -> None:
        self.domain_inputs = DomainInputsCache(state)
        self.comparisons = Comparisons()

    def summarise(
        self, facts: Facts, analyzer: DriftAnalyzer, node_at: NodeAt
    ) -> tuple[NodeSummary, Basis]:
        """Returns the summary of an existing node, and what it was computed from."""
        domain_inputs = self.domain_inputs.of(node_at.home.domain)
        inputs = UNSHARED

        def compare(bodies: Bodies) -> tuple[Comparison, int]:
            nonlocal inputs
            if not domain_inputs.has_supply_policy:
                inputs = inputs_of(
                    bodies, lambda: analyzer.assignments(node_at.home.domain).of(node_at.subject)
                )
            spec = bodies.get(NODE_SPEC)
            cache_key = self.domain_inputs.cache_key(
                domain_inputs, inputs, sorted(set(spec.tags)) if spec is not None else ()
            )
            comparison = self.comparisons.get(cache_key)
            if comparison is not None:
                return comparison, sys.maxsize
            drift = analyzer.drift_of(node_at)
            comparison = comparison_of(drift)
            if drift.has_limits:
                inputs = UNSHARED
            else:
                self.comparisons.put(cache_key, comparison)
            return comparison, drift.valid_until_ms

        summary = summarise(facts, analyzer, node_at, compare)
        return summary, Basis(domain_inputs, inputs)
