"""Filters, summaries, history and explanations of what agents report."""

from datetime import UTC, datetime

import grpc
import pytest

from souverix.v1 import domain_pb2, history_pb2, node_pb2
from souverix.v1.connectivity_pb2 import CONNECTIVITY_MODE_LIVE
from tests.fleet.fleet import Fleet


def test_the_root_filters_and_counts_the_nodes_of_a_zone(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    for name in ("edge-1", "edge-2"):
        fleet.add_node(name, zone, settings={"software_version": "1.0"})

    assert root.node_ids("mode = LIVE AND config_hash:* OR version:*") == ["edge-1", "edge-2"]
    assert root.node_ids("domain = zone AND phase:*") == ["edge-1", "edge-2"]
    assert root.node_ids("id = edge-*", order_by="id desc") == ["edge-2", "edge-1"]
    assert root.node_ids("mode = DISCONNECTED") == []
    assert root.api.ListNodes(node_pb2.ListNodesRequest(filter="id = edge-2")).total_size == 1
    with pytest.raises(grpc.RpcError) as rejected:
        root.node_ids("colour = red")
    assert rejected.value.code() is grpc.StatusCode.INVALID_ARGUMENT

    request = domain_pb2.ListDomainsRequest(view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    parent, child = root.api.ListDomains(request).domains
    assert (parent.id, child.id) == ("global", "zone")
    assert (parent.summary.node_count, parent.summary.subtree_node_count) == (0, 2)
    [count] = child.summary.modes
    assert (count.mode, count.node_count, child.summary.node_count) == (CONNECTIVITY_MODE_LIVE, 2, 2)
    assert child.summary.HasField("oldest_report_time")


def test_past_values_are_readable_and_current_ones_are_explained(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.add_node("edge-1", zone)
    then, before = datetime.now(UTC), zone.node("edge-1")
    fleet.advance(seconds=1)

    zone.ctl("set node edge-1 --zone north")

    past = zone.node("edge-1", as_of_time=then)
    assert (past.spec, past.etag, past.authority) == (before.spec, before.etag, before.authority)
    assert zone.node_ids("zone = north") == ["edge-1"]
    assert zone.node_ids("zone = north", as_of_time=then) == []
    summary = domain_pb2.GetDomainRequest(name="domains/zone", as_of_time=then, view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    [count] = zone.api.GetDomain(summary).domain.summary.modes
    assert (count.mode, count.node_count) == (CONNECTIVITY_MODE_LIVE, 1)

    history = node_pb2.ListEventsRequest(node="edge-1", aspects=["node_spec"])
    latest = zone.api.ListEvents(history).events[0].record
    assert latest.document["zone"] == "north"
    assert latest.status == history_pb2.EVENT_STATUS_CURRENT

    why = fleet.root.api.ExplainNode(node_pb2.ExplainNodeRequest(name="nodes/edge-1", field="mode"))
    assert why.value.string_value == "CONNECTIVITY_MODE_LIVE"
    assert why.chain[0].role == history_pb2.EXPLANATION_ROLE_DECIDES
    assert why.chain[0].event.controller == zone.id
