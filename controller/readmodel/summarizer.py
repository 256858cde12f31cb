"""Summarizes nodes, sharing one drift comparison between equivalent nodes."""

import sys
from collections.abc import Sequence

from controller.fleet.state_view import StateView
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import LocatedNode
from controller.readmodel.drift_cache import (
    ComparisonCache,
    DomainInputsCache,
    RowInputs,
    digest_node_inputs,
    summarize_drift,
)
from controller.readmodel.node_summary import NodeSummary, SummaryDraft, draft_summaries
from federation.state.state import FederationState


class Summarizer:
    """Summarizes nodes in their current state. Equivalent nodes share one cached drift comparison."""

    def __init__(self, state: FederationState) -> None:
        self.domain_inputs = DomainInputsCache(state)
        self.comparisons = ComparisonCache()

    def summarize(
        self, state_view: StateView, located_nodes: Sequence[LocatedNode]
    ) -> list[tuple[NodeSummary, RowInputs]]:
        """Returns the summary of each existing node, and the inputs from which it was computed."""
        analyzer = DriftAnalyzer(state_view, self.domain_inputs.now_ms)
        drafts = draft_summaries(state_view, located_nodes, self.domain_inputs.get_limits)
        inputs = [self._digest_inputs(analyzer, draft) for draft in drafts]
        return [
            (self._finish(analyzer, draft, row_inputs), row_inputs)
            for draft, row_inputs in zip(drafts, inputs, strict=True)
        ]

    def _digest_inputs(self, analyzer: DriftAnalyzer, draft: SummaryDraft) -> RowInputs:
        digest = digest_node_inputs(
            draft.domain,
            draft.subject,
            draft.bodies,
            draft.limit_results,
            lambda: analyzer.assignments(draft.domain).read_node(draft.subject),
        )
        return RowInputs(self.domain_inputs.get(draft.domain), digest)

    def _finish(self, analyzer: DriftAnalyzer, draft: SummaryDraft, row_inputs: RowInputs) -> NodeSummary:
        cache_key = self.domain_inputs.cache_key(*row_inputs, draft.fields["tags"])
        if (comparison := self.comparisons.get(cache_key)) is not None:
            return draft.finish(comparison, sys.maxsize)
        drift = analyzer.compute_drift(draft.located_node)
        comparison = summarize_drift(drift)
        self.comparisons.put(cache_key, comparison)
        return draft.finish(comparison, drift.valid_until_ms)
