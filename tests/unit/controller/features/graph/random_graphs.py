"""Hypothesis strategies for small graphs."""

from hypothesis import strategies as st

from tests.unit.controller.features.graph.graphs import edge

VERTICES = "abcdefgh"
EDGES = st.sets(
    st.builds(edge, st.sampled_from(VERTICES), st.sampled_from(VERTICES)).filter(lambda e: e.start != e.end),
    max_size=24,
)
