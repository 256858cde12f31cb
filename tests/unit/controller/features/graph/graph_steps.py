"""Builds a small fleet, and relationships within it."""

from typing import Any

from federation.events.aspects import ACTUAL_STATE, LINK_STATE
from federation.events.identifiers import Key
from souverix.v1 import connectivity_pb2, domain_pb2, graph_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller

SIGNALING = graph_pb2.EDGE_TYPE_SIGNALING
MEDIA = graph_pb2.EDGE_TYPE_MEDIA
MEMBER = graph_pb2.EDGE_TYPE_MEMBER
CLUSTER = domain_pb2.DOMAIN_KIND_CLUSTER


async def add_domain(controller: Controller, domain: str, parent: str = ROOT, **spec: Any) -> None:
    await controller.stub.CreateDomain(
        domain_pb2.CreateDomainRequest(domain_id=domain, spec=domain_pb2.DomainSpec(parent=parent, **spec))
    )


async def add_node(controller: Controller, node: str, domain: str, **spec: Any) -> None:
    await controller.stub.CreateNode(
        node_pb2.CreateNodeRequest(node_id=node, domain=domain, spec=node_pb2.NodeSpec(**spec))
    )


async def create_sample_fleet(controller: Controller) -> None:
    """global ── region-a ── zone-1 (n1, n2), zone-2 (n3); cluster-x (no nodes)."""
    await add_domain(controller, "region-a")
    for zone in ("zone-1", "zone-2"):
        await add_domain(controller, zone, "region-a")
    await add_domain(controller, "cluster-x", "region-a", kind=CLUSTER)
    for node, zone in (("n1", "zone-1"), ("n2", "zone-1"), ("n3", "zone-2")):
        await add_node(controller, node, zone)


def relationship_spec(start: str, end: str, type_: int = SIGNALING, **more: Any) -> graph_pb2.RelationshipSpec:
    return graph_pb2.RelationshipSpec(from_node=start, to_node=end, type=type_, **more)


async def create_relationship(
    controller: Controller, spec: graph_pb2.RelationshipSpec, **fields: Any
) -> graph_pb2.Relationship:
    request = graph_pb2.CreateRelationshipRequest(spec=spec, **fields)
    created: graph_pb2.Relationship = (await controller.stub.CreateRelationship(request)).relationship
    return created


async def write_link_state(controller: Controller, node: str, domain: str, mode: str, relay: str = "") -> None:
    """Records a node's link state, after a report that the node is healthy."""
    report = node_pb2.ActualState(runtime={"health": node_pb2.RUNTIME_HEALTH_OK})
    await controller.write(Key(domain, f"nodes/{node}", ACTUAL_STATE), report)
    state = connectivity_pb2.LinkState(mode=f"CONNECTIVITY_MODE_{mode}", relay=relay)
    state.since.FromMilliseconds(1_700_000_000_000)
    await controller.replica.journal().submit(
        lambda p: p.write(domain, f"nodes/{node}", LINK_STATE, state, principal="controller:x")
    )
