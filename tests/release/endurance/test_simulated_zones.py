"""The growth benchmark's simulated zones are compatible with the current sync protocol."""

from tools.benchmarks.growth import overview, storm
from tools.benchmarks.growth.million import costs, synced


def test_simulated_zones_reconnect_deliver_reports_and_receive_a_policy() -> None:
    figures = dict(storm.measure(zones=3, duration_s=0.1))

    assert figures["storm_zones_reached"] == 3


def test_the_overview_part_loads_the_page_in_both_layouts() -> None:
    figures = dict(overview.measure(zones=[4], nodes_per_zone=1, loads=1))

    assert figures.keys() >= {"overview_flat_ratio", "overview_regions_ratio"}


def test_the_million_part_measures_every_figure_with_a_small_fleet() -> None:
    figures = dict(
        costs.measure(
            zones=2,
            recovery_nodes=20,
            report_nodes=40,
            stored_zones=2,
            stored_nodes=100,
            rollout_nodes=10,
            load_s=1,
            steady_s=1,
            rest_s=1,
        )
    )

    assert figures.keys() >= set(costs.FIGURES)


def test_a_synced_fleet_stays_visible_during_a_policy_edit_and_a_failover() -> None:
    figures = dict(synced.measure(zones=2, nodes=40, steady_s=1, rest_s=1))

    assert (figures["nodes"], figures["failover_failed_pages"]) == (40, 0)
