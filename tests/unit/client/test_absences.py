"""Absences follow the controller's verdicts, and omit the domains that their parent explains."""

from typing import Any

from souverix.client.absences import describe_problem, find_absences
from souverix.v1.domain_pb2 import Domain

OPPORTUNISTIC = {"record": {"controller": "c", "sync": {"mode": "SYNC_MODE_OPPORTUNISTIC"}}}


def build_absent(path: str, **fields: Any) -> Domain:
    """Returns the last domain of a path such as "global/zone", which is unreachable."""
    *ancestors, name = path.split("/")
    parent = "".join(ancestors[-1:])
    return Domain(id=name, parent=parent, path=[*ancestors, name], unreachable_since_time={"seconds": 1}, **fields)


def list_ids(*domains: Domain, root: str = "") -> tuple[list[str], list[str]]:
    absences = find_absences(domains, root)
    return [site.id for site in absences.on_schedule], [site.id for site in absences.unexpected]


def test_a_site_on_schedule_explains_only_the_domains_with_the_same_verdict() -> None:
    domains = [
        Domain(id="global"),
        build_absent("global/ship", on_schedule=True, authority=OPPORTUNISTIC),
        build_absent("global/ship/deck", on_schedule=True),
        build_absent("global/ship/lost"),
        build_absent("global/zone"),
    ]
    assert list_ids(*domains) == (["ship"], ["lost", "zone"])
    assert list_ids(*domains, root="deck") == (["deck"], [])


def test_a_failed_link_explains_the_domains_behind_it() -> None:
    domains = build_absent("global/region"), build_absent("global/region/ship", authority=OPPORTUNISTIC)
    assert list_ids(*domains) == ([], ["region"])
    assert list_ids(*domains, root="ship") == ([], ["ship"])


def test_a_scheduled_link_hides_neither_the_age_nor_the_problems_of_sites_behind_it() -> None:
    late = build_absent("region/late", air_gap={"domain": "late", "overdue": True})
    assert list_ids(
        build_absent("region", on_schedule=True),
        build_absent("region/zone", on_schedule=True),
        build_absent("region/ship", on_schedule=True, authority=OPPORTUNISTIC),
        build_absent("region/island", on_schedule=True, air_gap={"domain": "island"}),
        late,
    ) == (["region", "ship", "island"], ["late"])
    assert describe_problem(late) == "the sync with late is overdue"
