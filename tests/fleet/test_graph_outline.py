"""The graph's outline agrees with the rest of the API, and follows partitions at once."""

import time
from typing import Any

from souverix.v1 import authority_pb2, domain_pb2, graph_pb2
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.wide import add_regions
from tools.benchmarks.growth.simulated_region import build_report
from tools.lab.stubs import Stub

HEALTHY = "domain-groups/region-0/healthy"


def get_outline(controller: Controller, user: str = "", **fields: Any) -> Any:
    request = graph_pb2.GetGroupedGraphRequest(include_subtree=True, **fields)
    request.outline.SetInParent()
    return Stub(controller.channel(user)).GetGroupedGraph(request)


def entries(reply: Any) -> dict[str, Any]:
    return {entry.vertex.removeprefix("domains/"): entry for entry in reply.entries}


def vertices(reply: Any) -> dict[str, Any]:
    return {vertex.name: vertex for vertex in reply.vertices}


def statuses(reply: Any) -> list[tuple[str, str]]:
    return [
        (name, graph_pb2.DomainStatus.Name(entry.status).removeprefix("DOMAIN_STATUS_"))
        for name, entry in entries(reply).items()
    ]


def test_exceptions_are_listed_and_healthy_zones_are_summed(fleet: Fleet) -> None:
    (region,) = add_regions(fleet, regions=1, zones=20)
    before, before_s = get_outline(fleet.root, match_filter="version = 1.4.8"), int(time.time())

    assert statuses(before) == [
        ("global", "DISCONNECTED"),
        ("region-0", "DISCONNECTED"),
        ("z0003", "DISCONNECTED"),
        ("z0005", "UNHEALTHY"),
        ("z0007", "DRIFTING"),
        (HEALTHY, "HEALTHY"),
    ]
    versions = entries(before)[HEALTHY].group.summary.versions.values
    assert {version.value: version.node_count for version in versions} == {"1.4.7": 10, "1.4.8": 7}
    assert vertices(before)[HEALTHY].matching_node_count == 7
    request = domain_pb2.ListDomainsRequest(domain="z0003", view="DOMAIN_VIEW_SUMMARY")
    assert entries(before)["z0003"].domain == fleet.root.api.ListDomains(request).domains[0]
    remote_link = entries(before)["z0005"].link
    assert remote_link.direction == graph_pb2.SYNC_DIRECTION_BOTH
    assert not remote_link.HasField("lag")
    assert not remote_link.HasField("downstream_event_count")

    fleet.advance(seconds=1)
    region.set_links([3], is_up=True)
    region.set_links([11], is_up=False)
    region.write_in(12, [build_report(12, has_failed=True)])
    fleet.advance(seconds=2)

    assert statuses(get_outline(fleet.root, outline={"revealed": ["domains/z0003"]}))[2:] == [
        ("z0011", "DISCONNECTED"),
        ("z0005", "UNHEALTHY"),
        ("z0012", "UNHEALTHY"),
        ("z0007", "DRIFTING"),
        ("z0003", "HEALTHY"),
        (HEALTHY, "HEALTHY"),
    ]
    assert statuses(get_outline(fleet.root, as_of_time={"seconds": before_s})) == statuses(before)

    fleet.partition(fleet.hosts[-1])
    fleet.advance(seconds=30)

    partitioned = get_outline(fleet.root)
    assert {status for _, status in statuses(partitioned)} == {"DISCONNECTED"}
    assert partitioned.entries[-1].group.summary.unknown_node_count == 14
    assert not entries(partitioned)["z0000"].link.direction


def test_each_end_of_a_link_knows_its_own_backlog(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    site = fleet.add_air_gapped_controller("site")
    fleet.root.send_bundle(site)
    site.send_bundle(fleet.root)
    link = entries(get_outline(fleet.root))["zone"].link
    assert (link.direction, link.HasField("lag")) == (graph_pb2.SYNC_DIRECTION_BOTH, True)

    fleet.partition(zone)
    fleet.root.ctl("create policy global/a --config app:port=1 --yes")
    zone.ctl("create policy zone/b --config app:port=2 --yes")
    fleet.advance(seconds=30)

    at_root, at_zone = (entries(get_outline(controller))["zone"].link for controller in (fleet.root, zone))
    assert at_root.direction == at_zone.direction == graph_pb2.SYNC_DIRECTION_NONE
    assert min(at_root.lag.seconds, at_zone.lag.seconds) >= 30
    assert min(at_root.downstream_event_count, at_zone.upstream_event_count) > 0
    assert not at_root.HasField("upstream_event_count")
    assert not at_zone.HasField("downstream_event_count")
    air_gapped = entries(get_outline(fleet.root))["site"]
    assert air_gapped.status == graph_pb2.DOMAIN_STATUS_BETWEEN_SYNCS
    assert air_gapped.link.mode == authority_pb2.SYNC_MODE_MANUAL
    assert air_gapped.link.health.state == graph_pb2.EDGE_HEALTH_STATE_OK


def test_rollout_counts_include_partitioned_zones_and_respect_permissions(fleet: Fleet) -> None:
    add_regions(fleet, regions=1, zones=4)
    fleet.root.ctl("create policy global/logs --config gateway:log=info --max-unavailable 1 --yes")
    rollout = "domains/global/policies/logs"

    counts = vertices(get_outline(fleet.root, rollout=rollout))["domains/global"].rollout
    assert (counts.ready, counts.deferred) == (3, 1)

    fleet.hosts[-1].stop()
    fleet.advance(seconds=30)
    user = fleet.add_user("bob", "viewer", "z0003")
    outline = {"revealed": ["nodes/z0001-gw-0"], "expanded": ["domains/z0001"]}
    reply = get_outline(fleet.root, user, domain="z0003", rollout=rollout, outline=outline)
    assert "z0001" not in str(reply)
    (member,) = vertices(reply)["groups/z0003//gateway"].group.members
    assert member.rollout.deferred == 1
    assert member.node.healths == entries(reply)["z0003"].domain.summary.healths
    assert member.node.modes == entries(reply)["z0003"].domain.summary.modes
    for unknown in ("domains/global/policies/other", "domains/z0001/policies/logs", "logs"):
        reply = get_outline(fleet.root, user, domain="z0003", rollout=unknown)
        assert not any(vertex.HasField("rollout") for vertex in reply.vertices)


def test_a_link_record_from_before_a_restart_is_not_evidence(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    fleet.advance(seconds=30)
    assert entries(get_outline(fleet.root))["zone"].link.health.state == graph_pb2.EDGE_HEALTH_STATE_OK

    region.stop()
    zone.stop()
    region.start()
    fleet.advance(seconds=2)

    links = {name: entry.link for name, entry in entries(get_outline(fleet.root)).items()}
    assert links["region"].health.state == graph_pb2.EDGE_HEALTH_STATE_OK
    assert links["zone"].health.state == graph_pb2.EDGE_HEALTH_STATE_UNKNOWN
    assert not links["zone"].direction


def test_a_controller_failure_affects_the_grouped_zones_too(fleet: Fleet) -> None:
    add_regions(fleet, regions=1, zones=14)

    def find_affected(domain: str) -> list[str]:
        reply = get_outline(fleet.root, failing_vertex=f"controllers/{domain}-control")
        return [impact.vertex for impact in reply.impacts]

    assert find_affected("region-0")[-2:] == ["controllers/z0007-control", HEALTHY]
    assert find_affected("global") == ["controllers/region-0-control"]


def test_a_past_outline_includes_domains_without_nodes(fleet: Fleet) -> None:
    fleet.add_controller("zone")
    before_s = int(time.time())
    fleet.advance(seconds=1)
    fleet.root.ctl("create domain later --parent global")

    past = get_outline(fleet.root, as_of_time={"seconds": before_s})

    assert list(entries(past)) == ["global", "zone"]
