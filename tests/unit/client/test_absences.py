"""A site is on schedule only while its sync mode explains its absence."""

from typing import Any

import pytest

from souverix.client.absences import describe_problem, find_absences, is_on_schedule, select_on_schedule
from souverix.v1.domain_pb2 import Domain

NOW_S = 1_000_000
HOUR_S = 3600
NEXT_SYNC = {"seconds": NOW_S + 60}


def build_domain(path: str, absent_s: int | None = None, **fields: Any) -> Domain:
    """Returns the last domain of a path such as "global/zone". It is reachable unless `absent_s` is given."""
    *ancestors, name = path.split("/")
    domain = Domain(id=name, parent="".join(ancestors[-1:]), path=[*ancestors, name], **fields)
    if absent_s is not None:
        domain.unreachable_since_time.seconds = NOW_S - absent_s
    return domain


def build_link(mode: str, frequency_s: int = 0) -> dict[str, Any]:
    return {"record": {"controller": "c", "sync": {"mode": f"SYNC_MODE_{mode}", "frequency": {"seconds": frequency_s}}}}


def list_ids(*domains: Domain, root: str = "") -> tuple[list[str], list[str]]:
    absences = find_absences(domains, root, NOW_S)
    return [site.id for site in absences.on_schedule], [site.id for site in absences.unexpected]


@pytest.mark.parametrize(
    ("absent_s", "fields", "expected"),
    [
        (1, {}, False),
        (None, {"air_gap": {"domain": "zone"}}, False),
        (HOUR_S, {"air_gap": {"domain": "zone"}}, True),
        (HOUR_S, {"air_gap": {"domain": "zone", "overdue": True}}, False),
        (HOUR_S, {"next_sync_time": NEXT_SYNC}, True),
        (1, {"authority": build_link("PERIODIC", HOUR_S)}, False),
        (2 * HOUR_S - 1, {"authority": build_link("OPPORTUNISTIC", HOUR_S)}, True),
        (2 * HOUR_S, {"authority": build_link("OPPORTUNISTIC", HOUR_S)}, False),
        (1799, {"authority": build_link("OPPORTUNISTIC")}, True),
        (1800, {"authority": build_link("OPPORTUNISTIC")}, False),
        (1, {"authority": build_link("OPPORTUNISTIC"), "controller_revoked": True}, False),
    ],
)
def test_each_sync_mode_has_its_own_limit(absent_s: int | None, fields: dict[str, Any], expected: bool) -> None:
    assert is_on_schedule(build_domain("global/zone", absent_s, **fields), now_s=NOW_S) is expected


def test_an_opportunistic_link_excuses_only_the_domains_behind_it() -> None:
    domains = [
        build_domain("global"),
        build_domain("global/ship", 60, authority=build_link("OPPORTUNISTIC")),
        build_domain("global/ship/deck", 60),
        build_domain("global/ship/lost", HOUR_S),
        build_domain("global/zone", 60),
    ]
    assert list_ids(*domains) == (["ship"], ["lost", "zone"])
    assert list_ids(*domains, root="deck") == (["deck"], [])


def test_an_opportunistic_site_sees_its_ancestors_as_on_schedule() -> None:
    ship = build_domain("global/region/ship", authority=build_link("OPPORTUNISTIC"))
    for absent_s, expected in ((60, (["global"], [])), (HOUR_S, ([], ["global"]))):
        assert list_ids(build_domain("global", absent_s), build_domain("global/region", absent_s), ship) == expected


def test_a_failed_link_explains_the_domains_behind_it() -> None:
    ship = build_domain("global/region/ship", 60, authority=build_link("OPPORTUNISTIC"))
    domains = build_domain("global"), build_domain("global/region", 60), ship
    assert list_ids(*domains) == ([], ["region"])
    assert list_ids(*domains, root="ship") == ([], ["ship"])


def test_a_scheduled_link_hides_neither_the_age_nor_the_problems_of_sites_behind_it() -> None:
    late = build_domain("region/late", HOUR_S, air_gap={"domain": "late", "overdue": True})
    assert list_ids(
        build_domain("region", 60, next_sync_time=NEXT_SYNC),
        build_domain("region/zone", 60, next_sync_time=NEXT_SYNC),
        build_domain("region/island", HOUR_S, air_gap={"domain": "island"}),
        late,
    ) == (["region", "island"], ["late"])
    assert describe_problem(late) == "the sync with late is overdue"


@pytest.mark.parametrize("region_absent_s", [None, 60], ids=["the parent's link failed", "the own link failed"])
def test_an_opportunistic_link_that_is_up_excuses_no_other_link(region_absent_s: int | None) -> None:
    domains = [
        build_domain("global", 60),
        build_domain("global/region", region_absent_s),
        build_domain("global/region/zone"),
        build_domain("global/region/zone/ship", authority=build_link("OPPORTUNISTIC")),
    ]
    assert list_ids(*domains) == ([], ["global"])


@pytest.mark.parametrize(
    ("mode", "allowance_h"), [("CONTINUOUS", 2), ("PERIODIC", 26), ("OPPORTUNISTIC", 50), ("MANUAL", 50)]
)
def test_allowances_add_up_behind_an_opportunistic_link(mode: str, allowance_h: int) -> None:
    ship = build_domain("global/ship", 60, authority=build_link("OPPORTUNISTIC", HOUR_S))
    for absent_s, expected in ((allowance_h * HOUR_S - 1, {"ship", "deck"}), (allowance_h * HOUR_S, {"ship"})):
        deck = build_domain("global/ship/deck", absent_s, authority=build_link(mode, 24 * HOUR_S))
        assert select_on_schedule([ship, deck], NOW_S) == expected


def test_a_site_with_its_own_schedule_is_listed_with_its_own_age() -> None:
    assert list_ids(
        build_domain("region", 60, next_sync_time=NEXT_SYNC),
        build_domain("region/daily", 20 * HOUR_S, next_sync_time=NEXT_SYNC, authority=build_link("PERIODIC")),
    ) == (["region", "daily"], [])
