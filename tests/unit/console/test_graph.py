"""Graph layout: elements do not overlap, and collapsing a domain does not hide failures."""

from __future__ import annotations

import re
from itertools import combinations
from typing import Any

import pytest

from souverix.console.pages.graph.fleet import FleetGraph
from souverix.console.pages.graph.layout import (
    SCREEN_HEIGHT,
    SCREEN_WIDTH,
    GraphLayout,
    Shape,
    get_default_expanded_domains,
)
from souverix.v1 import domain_pb2, graph_pb2


def replies(regions: int, zones: int) -> tuple[list[domain_pb2.Domain], Any]:
    """Each domain has a controller, and each zone a relay and three groups. The first two zones have traffic."""
    domains, graph = [], graph_pb2.GetGroupedGraphResponse()

    def edge(start: str, end: str, type_: str, health: str = "OK") -> None:
        state = {"state": f"EDGE_HEALTH_STATE_{health}"}
        fields = {"from": start, "to": end, "type": f"EDGE_TYPE_{type_}", "health": state}
        graph.edges.add(**fields, counts=[{**state, "edge_count": 1}], declared=type_ != "CONTROL")

    def vertex(name: str, domain: str, above: str) -> None:
        graph.vertices.add(name=name, domain=domain)
        if above:
            edge(name, above, "CONTROL")

    def domain(name: str, parent: str) -> None:
        domains.append(domain_pb2.Domain(name=f"domains/{name}", id=name, parent=parent))
        domains[-1].authority.record.controller = name
        vertex(f"controllers/{name}", name, parent and f"controllers/{parent}")

    domain("global", "")
    for region in range(regions):
        domain(f"region-{region}", "global")
        for zone in (f"zone-{region * zones + number}" for number in range(zones)):
            domain(zone, f"region-{region}")
            vertex(f"nodes/{zone}-r", zone, f"controllers/{zone}")
            vertex(f"groups/{zone}//core", zone, f"controllers/{zone}")
            for kind in ("gateway", "sensor"):
                vertex(f"groups/{zone}/r/{kind}", zone, f"nodes/{zone}-r")
    edge("groups/zone-0/r/gateway", "groups/zone-0//core", "SIGNALING")
    edge("groups/zone-0/r/gateway", "groups/zone-1//core", "MEDIA", "DOWN")
    edge("groups/zone-0//core", "groups/zone-1//core", "MEDIA")
    edge("nodes/zone-1-r", "groups/zone-0//core", "BYPASS", "UNKNOWN")
    return domains, graph


def covers(shape: Shape, left: int, top: int, right: int, bottom: int) -> bool:
    return (
        left < shape.right and shape.x < right and top < shape.y + shape.height and shape.y < bottom
    )


@pytest.mark.parametrize(("regions", "zones"), [(1, 2), (2, 50), (10, 9), (1, 100)])
def test_every_domain_is_shown_and_nothing_overlaps_text(regions: int, zones: int) -> None:
    fleet = FleetGraph(*replies(regions, zones))
    layout = GraphLayout(fleet, get_default_expanded_domains(fleet) | {"zone-1"})
    assert {shape.name for shape in layout.shapes} >= {each.name for each in fleet.domains.values()}
    for one, other in combinations(layout.shapes, 2):
        assert not covers(one, other.x, other.y, other.right, other.y + other.height), (one, other)
    assert layout.flows
    for flow in layout.flows:
        x, y = map(int, re.findall(r"\d+", flow.path)[:2])
        assert not any(covers(shape, x, y, flow.x, y) for shape in layout.shapes), flow


def test_seven_domains_fit_on_one_screen_with_children_right_of_their_parents() -> None:
    fleet = FleetGraph(*replies(2, 2))
    assert get_default_expanded_domains(fleet) == fleet.domains.keys()
    layout = GraphLayout(fleet, fleet.domains)
    assert layout.width <= SCREEN_WIDTH
    assert layout.height <= SCREEN_HEIGHT
    assert len(layout.lines) == len(layout.shapes) - 1
    shapes = {shape.name: shape for shape in layout.shapes}
    for child, edge in fleet.uplinks.items():
        assert shapes[layout.visible_vertex(edge.to)].right < shapes[layout.visible_vertex(child)].x


def test_regions_start_collapsed_with_a_thousand_domains() -> None:
    assert get_default_expanded_domains(FleetGraph(*replies(20, 50))) == {"global"}


def test_collapsed_domains_have_one_edge_per_type_with_aggregate_health() -> None:
    layout = GraphLayout(FleetGraph(*replies(1, 2)), {"global", "region-0"})
    assert [(flow.start, flow.end, flow.health) for flow in layout.flows] == [
        ("domains/zone-0", "domains/zone-1", "degraded"),
        ("domains/zone-1", "domains/zone-0", "unknown"),
    ]
    assert layout.flows[0].x != layout.flows[1].x


def test_controller_that_never_connected_is_not_shown_as_syncing() -> None:
    domains, graph = replies(1, 2)
    domains[-1].as_of_time.seconds = 1
    syncs = FleetGraph(domains, graph).syncs
    assert (syncs["zone-0"].label, syncs["zone-1"].label) == ("never synced", "syncing")
