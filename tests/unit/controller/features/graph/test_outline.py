"""Tests which of a thousand zones an outline shows."""

from collections.abc import Collection

from controller.features.graph.outline import MAX_ENTRIES, Outline, OutlineChoices
from controller.features.graph.statuses import DomainStatus
from souverix.v1 import graph_pb2

ZONES = [f"z{number:03}" for number in range(1000)]
STATUSES = dict.fromkeys(ZONES[1::10], DomainStatus.DRIFTING) | {"z500": DomainStatus.DISCONNECTED}
HEALTHY = "domain-groups/root/healthy"


def build(**choices: Collection[str]) -> Outline:
    """Returns an outline, after checking that each zone is in exactly one innermost entry."""
    outline = Outline("root", dict.fromkeys(ZONES, "root"), STATUSES, OutlineChoices(**choices))
    innermost = (entry for entry in outline.entries if not entry.contents)
    assert sorted(zone for entry in innermost for zone in entry.domains) == ZONES
    return outline


def test_statuses_match_the_api() -> None:
    names = {f"DOMAIN_STATUS_{status.name}": status for status in DomainStatus}
    assert names == dict(graph_pb2.DomainStatus.items()[1:])


def test_the_worst_exceptions_come_first_and_the_rest_is_grouped() -> None:
    outline = build()
    assert list(outline.listed) == ["root", "z500", "z001", "z011", "z021", "z031", "z041"]
    groups = [(entry.name, len(entry.domains)) for entry in outline.entries[7:]]
    assert groups == [("domain-groups/root/drifting", 95), (HEALTHY, 899)]


def test_any_zone_is_at_most_three_expansions_away() -> None:
    for zone in ZONES[::37]:
        expanded: list[str] = []
        for _ in range(3):
            entry = build(expanded=expanded).find_entry(zone)
            assert entry is not None
            expanded.append(entry.name)
        assert zone in build(expanded=expanded).listed


def test_a_pinned_zone_leaves_its_group_only_if_it_would_be_hidden() -> None:
    path = [HEALTHY, f"{HEALTHY}/7", f"{HEALTHY}/7/4"]
    assert build(pinned=["z742"], expanded=path).listed["z742"].container == path[-1]
    assert build(pinned=["z742"], expanded=path[:2]).listed["z742"].container == "domains/root"


def test_entries_stay_collapsed_beyond_the_limit() -> None:
    ranges = [f"{HEALTHY}/{index}" for index in range(10)]
    outline = build(expanded=[HEALTHY, *ranges, *(f"{name}/{i}" for name in ranges for i in (0, 1))])
    assert outline.is_truncated
    assert len(outline.entries) <= MAX_ENTRIES
