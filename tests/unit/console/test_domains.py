"""Highlighting of unusual values on the domain page."""

from souverix.console.pages.domains import describe_anomalies
from souverix.v1 import connectivity_pb2, domain_pb2, drift_pb2


def test_only_values_above_the_normal_range_are_highlighted() -> None:
    modes = [
        domain_pb2.ModeCount(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE, node_count=900),
        domain_pb2.ModeCount(mode=connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS, node_count=1000),
        domain_pb2.ModeCount(mode=connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED, node_count=200),
    ]
    summary = domain_pb2.DomainSummary(modes=modes, drift=drift_pb2.DriftSums(drifting_node_count=12))
    domain = domain_pb2.Domain(summary=summary)
    assert describe_anomalies(domain) == []  # Too little was measured.
    domain.usual_node_counts.drifting_node_count = 12
    domain.usual_node_counts.absent_node_count = 40
    assert describe_anomalies(domain) == ["1,200 nodes are offline (usually at most 40)"]
