"""Summarizes nodes, sharing one drift comparison between equivalent nodes."""

from __future__ import annotations

import sys

from controller.fleet.state_view import (
    Bodies,
    StateView,
)
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import LocatedNode
from controller.fleet.twin.value_limits import LimitResults
from controller.readmodel.drift_cache import (
    UNCACHEABLE,
    ComparisonCache,
    DomainInputsCache,
    DriftComparison,
    RowInputs,
    digest_node_inputs,
    summarize_drift,
)
from controller.readmodel.node_summary import NodeSummary, summarize_node
from federation.events.aspects import (
    NODE_SPEC,
)
from federation.state.state import FederationState


class Summarizer:
    """Summarizes nodes in their current state. Equivalent nodes share one cached drift comparison."""

    def __init__(self, state: FederationState) -> None:
        self.domain_inputs = DomainInputsCache(state)
        self.comparisons = ComparisonCache()

    def summarize(
        self, state_view: StateView, analyzer: DriftAnalyzer, located_node: LocatedNode
    ) -> tuple[NodeSummary, RowInputs]:
        """Returns the summary of an existing node, and the inputs from which it was computed."""
        domain_inputs = self.domain_inputs.get(located_node.placement.domain)
        inputs = UNCACHEABLE

        def compare(bodies: Bodies, limit_results: LimitResults) -> tuple[DriftComparison, int]:
            nonlocal inputs
            inputs = digest_node_inputs(
                located_node.placement.domain,
                located_node.subject,
                bodies,
                limit_results,
                lambda: analyzer.assignments(located_node.placement.domain).read_node(
                    located_node.subject
                ),
            )
            spec = bodies.get(NODE_SPEC)
            cache_key = self.domain_inputs.cache_key(
                domain_inputs, inputs, sorted(set(spec.tags)) if spec is not None else ()
            )
            comparison = self.comparisons.get(cache_key)
            if comparison is not None:
                return comparison, sys.maxsize
            drift = analyzer.compute_drift(located_node)
            comparison = summarize_drift(drift)
            self.comparisons.put(cache_key, comparison)
            return comparison, drift.valid_until_ms

        limits = self.domain_inputs.get_limits(located_node.placement.domain)
        summary = summarize_node(state_view, analyzer, located_node, compare, limits)
        return summary, RowInputs(domain_inputs, inputs)
