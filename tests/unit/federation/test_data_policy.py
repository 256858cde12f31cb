"""Tests access to a domain's restricted data, and its exclusion from sessions and bundles."""

import pytest

from federation.events import aspects
from federation.events.aspects import DOMAIN_SPEC, NODE_SPEC, POLICY
from federation.events.identifiers import Key, Lane
from federation.state.data_policy import BLOBS, OBSERVATIONS, PAYLOADS, restricting_domain
from federation.sync.bundles import BundleSelection
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from souverix.v1 import data_policy_pb2, domain_pb2, observation_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller
from tests.unit.federation.session_wire import connect_and_sync, exchange_frames, write_node

INVENTORY = Key("region-a", "nodes/n1", aspects.INVENTORY)


def keep(controller: MemoryController, *kinds: data_policy_pb2.DataKind) -> None:
    """Declares which data stays in the controller's domain."""
    domain = controller.identity.domain
    spec = domain_pb2.DomainSpec(parent=ROOT, restricted_data=kinds)
    controller.submit(lambda p: p.write(domain, f"domains/{domain}", DOMAIN_SPEC, spec, principal="user:a"))


def observe(controller: MemoryController, firmware: str) -> None:
    """Writes an inventory of a node, as its agent reports it."""
    inventory = observation_pb2.Inventory(firmware_version=firmware)
    controller.submit(lambda p: p.write(*INVENTORY, inventory, principal="node:n1"))


def firmware_at(controller: MemoryController) -> set[str]:
    return {write.body().firmware_version for write in controller.state.siblings(INVENTORY)}


@pytest.fixture
def region(root: MemoryController) -> MemoryController:
    return child_controller(root, "region-a-control", "region-a")


@pytest.mark.parametrize("kind", [BLOBS, OBSERVATIONS, PAYLOADS])
def test_data_is_restricted_only_outside_the_subtree(
    root: MemoryController, region: MemoryController, kind: data_policy_pb2.DataKind
) -> None:
    region.declare("edge-a1", "region-a")
    assert restricting_domain(region.state, kind, "edge-a1", ROOT) == ""
    keep(region, kind)
    assert restricting_domain(region.state, kind, "edge-a1", ROOT) == "region-a"
    assert restricting_domain(region.state, kind, "region-a", ROOT) == "region-a"
    assert restricting_domain(region.state, kind, "edge-a1", "region-a") == ""
    assert restricting_domain(region.state, kind, "region-a", "edge-a1") == ""
    assert restricting_domain(region.state, kind, ROOT, "region-a") == ""


def test_restricting_observations_also_restricts_their_blobs(region: MemoryController) -> None:
    keep(region, OBSERVATIONS)
    assert restricting_domain(region.state, BLOBS, "region-a", ROOT) == "region-a"
    assert restricting_domain(region.state, PAYLOADS, "region-a", ROOT) == ""


def test_link_carries_everything_except_restricted_observations(
    root: MemoryController, region: MemoryController
) -> None:
    keep(region, OBSERVATIONS)
    observe(region, "1.0")
    write_node(region, "region-a")
    child_end, parent_end = connect_and_sync(region, root)
    observe(region, "1.1")
    region.write_policy("region-a", "v1")
    child_end.wake()
    exchange_frames(child_end, parent_end)
    assert firmware_at(root) == set()
    assert root.state.winner(Key("region-a", "nodes/n1", NODE_SPEC)) is not None
    assert root.state.winner(Key("region-a", "policies/p1", POLICY)) is not None
    assert child_end.session.is_in_sync
    assert child_end.session.debt(region.now_ms).events == 0


def test_observations_are_withheld_while_restricted_and_sent_afterwards(
    root: MemoryController, region: MemoryController
) -> None:
    observe(region, "1.0")
    child_end, parent_end = connect_and_sync(region, root)
    assert firmware_at(root) == {"1.0"}
    keep(region, OBSERVATIONS)
    observe(region, "1.1")
    child_end.wake()
    exchange_frames(child_end, parent_end)
    assert firmware_at(root) == {"1.0"}
    assert restricting_domain(root.state, OBSERVATIONS, "region-a", ROOT) == "region-a"
    keep(region)
    child_end.wake()
    exchange_frames(child_end, parent_end)
    assert firmware_at(root) == {"1.1"}


def test_bundle_omits_the_same_data_as_a_link(root: MemoryController, region: MemoryController) -> None:
    keep(region, OBSERVATIONS)
    observe(region, "1.0")
    write_node(region, "region-a")
    scope = LinkScope(region.state, "region-a", region.name, PeerRole.PARENT)
    scope.peer, scope.peer_domain = root.name, ROOT
    selection = BundleSelection(region.state, scope.is_sent, {})
    lanes = set()
    while (reading := selection.next_read()) is not None:
        selection.add_commits(reading, region.commits[reading.first_offset :])
        lanes |= {batch.stream.lane for batch in selection.batches()}
    assert int(Lane.STATE) in lanes
    assert int(Lane.TELEMETRY) not in lanes
