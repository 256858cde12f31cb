"""Guards against an overview that reads every zone. `growth overview` measures the resulting time."""

from collections import Counter

import pytest

from tests.fleet.console import console_page
from tests.fleet.fleet import Fleet
from tests.fleet.wide import add_regions
from tests.fleet.work import count_lines
from tools.benchmarks.growth.simulated_region import SimulatedRegion, build_report

HEALTHY_ZONES = range(20, 50)

#: Enough to look a zone up in caches during each of the page's RPCs, but not to read its records.
MAX_LINES_PER_ZONE = 250


def load_after_writes(fleet: Fleet, region: SimulatedRegion) -> tuple[Counter[str], str]:
    """Returns the root's work for the overview, and the page, after a node has failed and a zone has reconnected."""
    region.write_in(0, [build_report(0)])
    fleet.advance(seconds=5)
    console_page(fleet, "/")
    region.write_in(0, [build_report(0, has_failed=True)])
    region.set_links([1], is_up=True)
    fleet.advance(seconds=5)
    with count_lines(fleet.root) as lines:
        page = console_page(fleet, "/").raise_for_status()
    return lines, page.text


def test_healthy_zones_add_little_work_and_no_markup(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("souverix.console.navigation.MAX_LISTED_DOMAINS", 10)
    (region,) = add_regions(fleet, regions=1, zones=HEALTHY_ZONES.start)
    fleet.root.ctl("create policy global/logs --config gateway:log=info --max-unavailable 1 --yes")
    narrow, narrow_page = load_after_writes(fleet, region)

    region.add_zones(HEALTHY_ZONES, nodes_per_zone=1)
    wide, wide_page = load_after_writes(fleet, region)

    growth = wide - narrow
    assert growth.total() / len(HEALTHY_ZONES) <= MAX_LINES_PER_ZONE, growth.most_common(10)
    assert wide["compose_domain"] == narrow["compose_domain"] > 0
    assert wide["recorded_link"] == narrow["recorded_link"] > 0
    assert len(wide_page) <= 1.02 * len(narrow_page)
