"""The headline says what is known about a fleet, and warns only about sites that are not on schedule."""

from typing import Any

import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client.headline import build_headline, format_sentences
from souverix.v1.controller_pb2 import GetSiteResponse
from souverix.v1.domain_pb2 import Domain

NOW_S = 1_800_000_000
ROOT_SITE = GetSiteResponse(domain="global")


@pytest.fixture(autouse=True)
def _stop_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time", lambda: NOW_S)


def ago(minutes: float) -> Timestamp:
    return Timestamp(seconds=int(NOW_S - 60 * minutes))


def site(path: str, mode: str = "AUTONOMOUS", minutes: float = 1, **fields: Any) -> Domain:
    """Returns a domain below `global` whose own controller has been unreachable for `minutes`."""
    ids = ["global", *path.split("/")]
    values: dict[str, Any] = {
        "controller_mode": f"CONNECTIVITY_MODE_{mode}",
        "unreachable_since_time": ago(minutes),
        "as_of_time": ago(minutes),
        "authority": {"record": {"controller": f"{ids[-1]}-control"}},
    }
    return Domain(id=ids[-1], parent=ids[-2], path=ids, **(values | fields))


def root(total: int, was_healthy: int = 0, oldest: float = 1, unreachable: int = 0, **counts: int) -> Domain:
    """Returns `global` with a summary. Each of `counts` is named after a connectivity mode or a health."""
    summary: dict[str, Any] = {
        "subtree_node_count": total,
        "last_known_healthy_node_count": was_healthy,
        "oldest_report_time": ago(oldest),
        "unreachable_domain_count": unreachable,
        "modes": [],
        "healths": [],
    }
    for name, count in counts.items():
        if name in ("ok", "degraded", "failed"):
            summary["healths"].append({"health": f"RUNTIME_HEALTH_{name.upper()}", "node_count": count})
        else:
            summary["modes"].append({"mode": f"CONNECTIVITY_MODE_{name.upper()}", "node_count": count})
    return Domain(id="global", path=["global"], summary=summary)


def read(*domains: Domain, at: GetSiteResponse = ROOT_SITE, as_of_time: Timestamp | None = None) -> list[str]:
    """Returns the status, followed by the warnings."""
    headline = build_headline(domains, at, as_of_time)
    return [format_sentences(*headline.status), *map(format_sentences, headline.warnings.values())]


@pytest.mark.parametrize(
    ("domain", "expected"),
    [
        (root(0), "No nodes are registered."),
        (root(1, live=1, ok=1), "1 node is live."),
        (root(1200, live=1200, ok=1200), "All 1,200 nodes are live."),
        (root(3, live=2, delayed=1, ok=3), "2 nodes are live, and 1 is delayed."),
        (root(1, edge_cached=1, ok=1), "1 node is healthy."),
        (root(3, live=3, ok=1, failed=1, degraded=1), "All 3 nodes are live. 2 nodes are unhealthy."),
        (root(2, live=1, autonomous=1, ok=1, failed=1), "1 node is live. 1 node was last reported unhealthy."),
        (root(2), "The health of 2 nodes is unknown."),
        (root(3, autonomous=2, failed=2), "2 nodes were last reported unhealthy, and the health of 1 node is unknown."),
        (root(1, 1, 0.5, autonomous=1), "1 node was healthy less than a minute ago."),
        (
            root(5, 2, 180, live=2, delayed=1, disconnected=2, ok=3),
            "2 nodes are live, 1 is delayed, and 2 were healthy up to 3 hours ago.",
        ),
    ],
)
def test_nodes_are_described_by_what_is_known(domain: Domain, expected: str) -> None:
    assert read(domain) == [expected]


@pytest.mark.parametrize(("island_minutes", "age"), [(1.5, "1 minute"), (3 * 1440, "up to 3 days")])
def test_an_age_is_exact_only_if_all_sites_share_it(island_minutes: float, age: str) -> None:
    island = site("island", minutes=island_minutes, air_gap={"domain": "island"}, on_schedule=True)
    assert read(root(36, 12, island_minutes, 2, live=24, ok=24), island, site("zone")) == [
        f"2 sites are autonomous. 24 nodes are live, and 12 were healthy {age} ago.",
        "zone has been disconnected for 1 minute.",
    ]


def test_an_offline_node_of_a_connected_site_may_have_a_newer_report() -> None:
    assert "up to 5 minutes ago" in read(root(2, 2, 5, 1, autonomous=1), site("zone", minutes=5))[0]


_DISCONNECTED = "zone has been disconnected for 1 minute."


@pytest.mark.parametrize(
    ("sites", "status", "warnings"),
    [
        ([site("zone", air_gap={"domain": "zone"}, on_schedule=True)], "1 site is autonomous.", []),
        ([site("zone", on_schedule=True)], "1 site is autonomous.", []),
        ([site("zone", "EDGE_CACHED", next_sync_time=ago(-5), on_schedule=True)], "1 site is between syncs.", []),
        ([site("zone", "UNSPECIFIED", as_of_time=None)], "1 site is awaiting a first sync.", []),
        ([site("zone"), site("b", "REPLAYING")], "1 site is autonomous, and 1 is catching up.", [_DISCONNECTED]),
        ([site("zone"), site("zone/rack", authority=None)], "1 site is autonomous.", [_DISCONNECTED]),
        ([site("zone"), site("zone/ship")], "2 sites are autonomous.", [_DISCONNECTED]),
        ([*map(site, "abcd")], "4 sites are autonomous.", ["4 sites are disconnected or overdue."]),
        (
            [site("zone", air_gap={"domain": "zone", "overdue": True, "overdue_time": ago(120)})],
            "1 site is autonomous.",
            ["The sync with zone is overdue by 2 hours."],
        ),
        ([site("zone", "DISCONNECTED", controller_revoked=True)], "", ["The controller of zone is revoked."]),
    ],
)
def test_only_a_site_off_its_schedule_causes_a_warning(sites: list[Domain], status: str, warnings: list[str]) -> None:
    top = root(1, unreachable=len(sites), live=1, ok=1)
    assert read(top, *sites) == [f"{status} 1 node is live.".strip(), *warnings]


def test_a_partial_list_claims_no_more_than_it_shows() -> None:
    assert read(root(20, 20, unreachable=20), *map(site, "abcd")) == [
        "20 domains are not connected. 20 nodes were healthy up to 1 minute ago.",
        "At least 4 sites are disconnected or overdue.",
    ]


def test_several_subtrees_are_added_up() -> None:
    zones = [Domain(id=name, path=["global", name], summary=root(2, live=2, ok=2).summary) for name in "ab"]
    assert read(*zones) == ["All 4 nodes are live."]


@pytest.mark.parametrize(
    ("between_syncs", "warnings"), [(True, []), (False, ["zone has been disconnected from global for 5 minutes."])]
)
def test_a_site_that_has_lost_its_parent_is_the_autonomous_side(between_syncs: bool, warnings: list[str]) -> None:
    at = GetSiteResponse(domain="zone", parent="global", unreachable_since_time=ago(5), between_syncs=between_syncs)
    top = root(2, unreachable=1, live=2, ok=2)
    zone = Domain(id="zone", path=["global", "zone"], summary=root(2, live=2, ok=2).summary)
    top.MergeFrom(Domain(unreachable_since_time=ago(5), authority={"record": {"controller": "global-control"}}))

    assert read(zone, at=at) == ["zone is autonomous. All 2 nodes are live.", *warnings]
    assert read(top, zone, at=at) == ["zone is autonomous. 2 known nodes are live.", *warnings]
    assert read(zone, at=at, as_of_time=ago(60)) == ["All 2 nodes were live."]


def test_a_past_state_is_dated_from_its_own_time() -> None:
    assert read(root(3, 2, 62, 1, live=1, ok=1), site("zone", minutes=62), as_of_time=ago(60)) == [
        "1 site was autonomous. 1 node was live, and 2 had been healthy 2 minutes earlier.",
        "zone had been disconnected for 2 minutes.",
    ]
