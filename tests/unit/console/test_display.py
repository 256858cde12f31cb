"""Human-readable formatting of text, times and percentages."""

import pytest

from souverix.console.display import format_percent, humanize_message
from souverix.console.pages.heat_map import count_drifting, shade
from souverix.v1 import domain_pb2


@pytest.mark.parametrize(
    ("part", "shown"), [(0, "0"), (1, "< 0.1"), (995_000, "99.5"), (999_999, "> 99.9"), (1_000_000, "100")]
)
def test_percentage_is_never_rounded_to_0_or_100(part: int, shown: str) -> None:
    assert format_percent(part, 1_000_000) == f"{shown} %"


def test_api_messages_are_humanized() -> None:
    message = "nodes/n1 is EDGE_CACHED since 2026-01-01T10:00:00+02:00."
    assert humanize_message(message) == "n1 is edge cached since 1 Jan 2026, 08:00 UTC."


@pytest.mark.parametrize("text", ['"LIVE"', "stage=LIVE", "/srv/nodes/n1", "HTTP_PROXY", "2026-13-45T10:00"])
def test_data_values_in_messages_are_preserved(text: str) -> None:
    assert humanize_message(text) == text


def test_different_percentages_have_distinct_shades() -> None:
    assert [shade(value, 100) for value in (1, 5, 15, 30, 53, 100)] == [1, 2, 3, 4, 5, 6]


def test_kinds_of_drift_are_unknown_at_a_controller_that_does_not_count_them() -> None:
    domain = domain_pb2.Domain(summary={"drift": {"node_count": 5, "drifting_node_count": 2}})
    assert (count_drifting(domain, "any"), count_drifting(domain, "software")) == (2, None)


def test_only_node_counts_get_thousands_separators() -> None:
    shown = humanize_message("82754 of 100000 nodes, port 8443, zone-1000 nodes")
    assert shown == "82,754 of 100,000 nodes, port 8443, zone-1000 nodes"
