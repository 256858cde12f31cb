"""Tests which values a new filter may contain."""

import pytest

from controller.readmodel.filter import build_rollout_filter
from controller.readmodel.filter_checks import check_filter_values
from federation.errors import InvalidWrite


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("id != nodes/n1", "position 7: 'nodes/n1' is not a valid ID: must be 1 to 63 lowercase"),
        ('NOT (mode = LIVE OR id = "nodes/n1")', "not a valid ID"),
        ("id != n1,n2", "repeat the field with OR"),
        ("id = GW*", "not a valid ID"),
        ('id != ""', "not a valid ID"),
        ("domain != domains/zone", "not a valid ID"),
        ("relay != nodes/r1", "not a valid ID"),
        ("policy != global/base", "not a valid ID"),
        ("NOT policies:global/base", "not a valid ID"),
        ("NOT policy_names:base", "not a valid policy name"),
        ("NOT tags:radio,lab", "not a valid tag"),
        ('NOT spec.tags:""', "not a valid tag"),
        ("NOT labels:a,b", "not a valid label key"),
        ("labels.site != oslo,bergen", "looks like a list"),
        ("region != north,south", "looks like a list"),
        ("version.sip != 1.0,2.0", "not a valid version"),
        ("version != ^1.2", "not a valid version"),
    ],
)
def test_a_value_that_cannot_match_is_rejected_but_still_compiles_if_it_is_stored(text: str, message: str) -> None:
    with pytest.raises(InvalidWrite, match=message):
        check_filter_values(text)
    build_rollout_filter(text, "global")


@pytest.mark.parametrize(
    "text",
    [
        "",
        "id = edge-* id = *-1 id:* id >= edge-",
        f"id = {'a' * 63}*",
        'policy = "" relay != ""',
        "policy_names:domains/north/policies/base policy_names:*/base",
        "tags:* tags:lab* labels:* labels.site:* version = 418.* version:*",
        'tags:"radio,lab" labels.site = "Oslo, Norway" labels.site = "" firmware = "1,2" version = ""',
        "search:a,b conflicted",
    ],
)
def test_patterns_ranges_and_quoted_values_are_accepted(text: str) -> None:
    check_filter_values(text)
