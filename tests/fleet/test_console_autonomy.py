"""The console shows a partition as a state, on both sides, from its start to the end of the replay."""

import re
from datetime import UTC, datetime
from itertools import groupby

import pytest

from souverix.console.display import enum_label
from souverix.v1 import connectivity_pb2, controller_pb2, domain_pb2, graph_pb2
from tests.fleet.console import console_page
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replication import create_nodes, create_policy
from tests.process.console.consoles import visible_text
from tests.support.fakes.slow_memory_link import SlowMemoryLink


def read_zone(fleet: Fleet, at: Controller | None = None, query: str = "") -> str:
    return visible_text(console_page(fleet, f"/domains/zone{query}", at=at))


def test_both_sides_show_a_partitioned_zone_as_autonomous(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.add_node("n1", zone)
    fleet.advance(seconds=15)
    fleet.partition(zone)
    create_policy(zone, "zone/local")
    create_policy(fleet.root, "global/base")
    fleet.advance(seconds=130)
    during = f"?at={datetime.now(UTC):%Y-%m-%dT%H:%M:%S}"

    upstream, local = read_zone(fleet), read_zone(fleet, zone)
    assert "◆ autonomous unreachable for 2m" in upstream
    assert "Last known state 2m ago 1 node was ● live" in upstream
    assert "◆ autonomous zone is disconnected from global" in local
    for page, peer in ((upstream, "zone"), (local, "global")):
        assert "Sync debt 2m behind" in page
        assert re.search(rf"\d+ events? pending for {peer}", page)
        assert "Expected return unknown" in page
        assert "may set versions" in page
    assert 'class="alert"' not in console_page(fleet, "/domains/zone").text
    assert "? unknown unreachable for" in visible_text(console_page(fleet, "/domains/global", at=zone))
    assert "global is out of sync" in visible_text(console_page(fleet, "/domains/global/policies", at=zone))
    nodes = console_page(fleet, "/domains/zone/nodes?filter=last_known_mode=LIVE")
    assert "n1 was ● live 2m ago" in visible_text(nodes)
    assert re.findall(r"sign mode-live[^\"]*", nodes.text) == ["sign mode-live muted"]

    fleet.heal(zone)
    fleet.advance(seconds=70)
    assert "Expected return" not in read_zone(fleet) + read_zone(fleet, zone)
    assert "Sync debt 2m behind" in read_zone(fleet, query=during)


def test_both_sides_show_when_a_periodic_zone_returns(fleet: Fleet) -> None:
    zone = Controller(fleet, "zone", fleet.root)
    zone.install("join", fleet.root.create_token("--child", "zone"))
    fleet.root.ctl("set authority zone --sync=periodic --sync-frequency=10m")
    fleet.launch(zone)
    fleet.advance(seconds=30)

    for page in (read_zone(fleet), read_zone(fleet, zone)):
        assert "▣ edge cached" in page
        assert re.search(r"Expected return in \dm", page)


def test_both_sides_show_the_replay_and_estimate_its_end(fleet: Fleet) -> None:
    link = SlowMemoryLink(fleet.root.address, bytes_per_s=1e6, round_trip_s=0.1)
    zone = fleet.add_controller("zone", settings={"parent.addresses": [link.address]})
    fleet.advance(seconds=5)
    link.bytes_per_s = 1000
    link.reset()
    for batch in range(20):
        create_nodes(zone, f"batch-{batch}", 40)
    request = domain_pb2.GetDomainRequest(name="domains/zone", view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    for _ in range(120):
        fleet.advance(seconds=1)
        replay = fleet.root.api.GetDomain(request).domain.replay
        if replay.replayed_events > replay.total_events / 3:
            break
    fleet.advance(seconds=1)

    assert replay.total_events >= 800
    for page in (read_zone(fleet), read_zone(fleet, zone)):
        assert "↻ replaying" in page
        assert re.search(r"Replay done in [<\d ]+m [\d,]+ of [\d,]+ events", page)
    overview = visible_text(console_page(fleet, "/")).partition("Legend")[0]
    assert "1 site is catching up" in overview
    assert re.search("catching up .*zone local authority", overview.partition("Fleet state")[2])
    assert not re.search("disconnected domains|unreachable|out of contact", overview)
    replaying, api = connectivity_pb2.CONNECTIVITY_MODE_REPLAYING, fleet.root.api
    basic = api.GetDomain(domain_pb2.GetDomainRequest(name="domains/zone")).domain
    assert basic.controller_mode == replaying
    graph = api.GetGraph(graph_pb2.GetGraphRequest(root="controllers/zone-control"))
    assert {vertex.name: vertex.mode for vertex in graph.vertices}["controllers/zone-control"] == replaying
    outline = graph_pb2.GetGroupedGraphRequest(domain="zone", include_subtree=True, outline=graph_pb2.GraphOutline())
    assert api.GetGroupedGraph(outline).entries[0].status == graph_pb2.DOMAIN_STATUS_LAGGING

    fleet.advance(seconds=replay.estimated_end_time.seconds - datetime.now(UTC).timestamp() + 15)
    assert not fleet.root.api.GetDomain(request).domain.HasField("replay")
    assert not zone.api.GetSite(controller_pb2.GetSiteRequest()).HasField("replay")
    assert len(fleet.root.node_ids(domain="zone")) == 800


def test_a_busy_zone_replays_until_it_is_live(fleet: Fleet) -> None:
    link = SlowMemoryLink(fleet.root.address, bytes_per_s=1e6, round_trip_s=0.1)
    zone = fleet.add_controller("zone", settings={"parent.addresses": [link.address]})
    fleet.advance(seconds=5)
    link.bytes_per_s = 1000
    link.reset()
    for batch in range(8):
        create_nodes(zone, f"batch-{batch}", 40)
    request, modes = domain_pb2.GetDomainRequest(name="domains/zone"), []

    for step in range(120):
        fleet.advance(seconds=0.2)
        if step % 10 == 0:
            create_nodes(zone, f"late-{step}", 2)
        modes.append(enum_label(fleet.root.api.GetDomain(request).domain, "controller_mode"))

    assert [mode for mode, _ in groupby(modes)] == ["autonomous", "returning", "replaying", "live"]


def test_a_rollout_shows_a_zone_as_returning_and_then_replaying(fleet: Fleet) -> None:
    link = SlowMemoryLink(fleet.root.address, bytes_per_s=1e6, round_trip_s=0.1)
    zone = fleet.add_controller("zone", settings={"parent.addresses": [link.address]})
    fleet.add_node("n1", zone)
    fleet.root.ctl("create policy global/sip --config app:port=1 --soak-time 1h --yes")
    fleet.advance(seconds=15)
    link.bytes_per_s = 1000
    link.reset()
    for batch in range(20):
        create_nodes(zone, f"batch-{batch}", 40)
    request = domain_pb2.GetDomainRequest(name="domains/zone", view=domain_pb2.DOMAIN_VIEW_SUMMARY)

    for mode, field in (("returning", "total_events"), ("replaying", "replayed_events")):
        for _ in range(600):
            fleet.advance(seconds=0.1)
            if getattr(fleet.root.api.GetDomain(request).domain.replay, field):
                break
        page = visible_text(console_page(fleet, "/domains/global/rollouts/sip"))
        page = page.partition("Rollout status")[2]
        assert re.search(f"zone . {mode} Last known", page)
        assert not re.search("autonomous|unreachable|disconnected|cannot be reached", page)


def test_an_air_gapped_site_is_warned_before_it_is_restricted(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.sync.strategy.DEFAULT_MANUAL_FREQUENCY_S", 80)  # Restricted after 160 s.
    site = fleet.add_air_gapped_controller("site")

    def get_warning_after(seconds: float) -> str:
        fleet.advance(seconds=seconds)
        return "".join(item.cause for item in site.attention("CONTROLLER_SYNC_DEBT"))

    fleet.root.ctl("set authority site --autonomy isolated")
    fleet.root.send_bundle(site)
    site.admin = fleet.root.admin
    assert not get_warning_after(110)
    assert "restrictions of site will apply from" in get_warning_after(45)
    assert "restrictions of site now apply" in get_warning_after(40)
    fleet.root.send_bundle(site)
    assert not get_warning_after(35)
