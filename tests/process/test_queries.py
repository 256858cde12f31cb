"""Queries from end to end: real controllers and real agents. A filter finds them, an overview counts them, their past
is told, and so is why their values are what they are.
"""

from __future__ import annotations

import time
from collections.abc import Iterator

import grpc
import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.v1 import connectivity_pb2, domain_pb2, history_pb2, node_pb2
from tools.benchmarks import queries
from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

ZONE = "edge-zone-a1"
AGENTS = 2
LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFederation]:
    plans = [
        DomainPlan("global", kind="global", level="global", log="sqlite"),
        DomainPlan(ZONE, "global", log="sqlite"),
    ]
    with LocalFederation(tmp_path_factory.mktemp("federation"), plans) as running:
        running.start_all()
        running.start_simulated_agents(ZONE, AGENTS)
        yield running


@pytest.fixture(scope="module")
def top(federation: LocalFederation) -> Iterator[Clients]:
    with Clients(federation.address("global")) as clients:
        wait_until(
            lambda: len(found(clients, "mode = LIVE AND config_hash:* OR version:*")) == AGENTS,
            "the agents are live and have reported",
        )
        # Until then, their etags change by themselves.
        wait_until(lambda: len(found(clients, "phase = ACTIVE")) == AGENTS, "the nodes are active")
        yield clients


def found(clients: Clients, text: str, order_by: str = "") -> list[str]:
    request = node_pb2.ListNodesRequest(
        domain="global", include_subtree=True, filter=text, order_by=order_by
    )
    reply = clients.stub.ListNodes(request, timeout=DEADLINE_S)
    assert reply.total_size == len(reply.nodes)
    return [node.id for node in reply.nodes]


def test_filters_find_nodes_that_agents_report_at_every_level(top: Clients) -> None:
    names = [f"{ZONE}-n{number}" for number in range(1, AGENTS + 1)]
    assert found(top, f"domain = {ZONE} AND phase:*") == names
    assert found(top, f"id = {ZONE}-*", "id desc") == names[::-1]
    assert found(top, "mode = DISCONNECTED") == []
    with pytest.raises(grpc.RpcError) as caught:
        found(top, "colour = red")
    assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT


def test_an_overview_counts_them_at_the_root(top: Clients) -> None:
    request = domain_pb2.ListDomainsRequest(view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    found = top.stub.ListDomains(request, timeout=DEADLINE_S).domains
    assert [domain.id for domain in found] == ["global", ZONE]
    root, zone = (domain.summary for domain in found)
    assert (root.node_count, root.subtree_node_count) == (0, AGENTS)
    assert zone.node_count == AGENTS
    assert {each.mode: each.node_count for each in zone.modes} == {LIVE: AGENTS}
    assert zone.HasField("oldest_report_time")


def unchanged_at(client: Clients, name: str) -> tuple[Timestamp, node_pb2.Node]:
    """A time at which no report of a node was under way, and the node as it was then."""
    request, then = node_pb2.GetNodeRequest(name=name), Timestamp()
    while True:
        before = client.stub.GetNode(request, timeout=DEADLINE_S).node
        then.FromNanoseconds(time.time_ns())
        if client.stub.GetNode(request, timeout=DEADLINE_S).node.etag == before.etag:
            return then, before


def test_the_past_is_told_and_explained(federation: LocalFederation, top: Clients) -> None:
    name = f"nodes/{ZONE}-n1"
    with Clients(federation.address(ZONE)) as zone:
        then, before = unchanged_at(zone, name)
        change = node_pb2.UpdateNodeRequest(
            node=node_pb2.Node(name=name, spec=node_pb2.NodeSpec(zone="north"))
        )
        zone.stub.UpdateNode(change, timeout=DEADLINE_S)
        past = zone.stub.GetNode(
            node_pb2.GetNodeRequest(name=name, as_of_time=then), timeout=DEADLINE_S
        ).node
        assert (past.spec.zone, past.etag) == (before.spec.zone, before.etag)
        assert past.authority == before.authority
        by_zone = node_pb2.ListNodesRequest(filter="zone = north")
        assert [n.name for n in zone.stub.ListNodes(by_zone, timeout=DEADLINE_S).nodes] == [name]
        by_zone.as_of_time.CopyFrom(then)
        assert not zone.stub.ListNodes(by_zone, timeout=DEADLINE_S).nodes
        counted = domain_pb2.GetDomainRequest(
            name=f"domains/{ZONE}", as_of_time=then, view=domain_pb2.DOMAIN_VIEW_SUMMARY
        )
        summary = zone.stub.GetDomain(counted, timeout=DEADLINE_S).domain.summary
        assert {each.mode: each.node_count for each in summary.modes} == {LIVE: AGENTS}
        request = node_pb2.ListNodeEventsRequest(name=name, aspects=["node_spec"])
        events = zone.stub.ListNodeEvents(request, timeout=DEADLINE_S).events
        assert events[0].document["zone"] == "north"
        assert events[0].standing == history_pb2.EVENT_STANDING_CURRENT
    why = top.stub.ExplainNode(
        node_pb2.ExplainNodeRequest(name=name, field="mode"), timeout=DEADLINE_S
    )
    assert why.value.string_value == "CONNECTIVITY_MODE_LIVE"
    assert why.chain[0].role == history_pb2.EXPLANATION_ROLE_DECIDES
    assert why.chain[0].event.controller == f"{ZONE}-control"


def test_latencies_of_queries_are_measured_one_by_one(
    federation: LocalFederation, top: Clients
) -> None:
    address = federation.address("global")
    assert len(queries.overview_latencies(address, 3)) == 3
    assert all(taken > 0 for taken in queries.filtered_page_latencies(address, 6))
    assert len(queries.node_latencies(address, [f"{ZONE}-n1"], 2)) == 2
