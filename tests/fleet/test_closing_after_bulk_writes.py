"""A controller delivers its batched bulk writes before it deliberately closes the link to its parent."""

import time

import pytest

from controller.sync.scheduler import TICK_S
from federation.sync.pacing import BURST
from souverix.v1.node_pb2 import CreateNodeRequest
from tests.fleet.fleet import Controller, Fleet

NODE_IDS = [f"n{number:02}" for number in range(2 * BURST + 1)]


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    """A zone that is still batching the creation of its last nodes."""
    zone = fleet.add_controller("zone")
    fleet.advance(seconds=5)
    for node_id in NODE_IDS:
        zone.api.CreateNode(CreateNodeRequest(node_id=node_id))
    assert NODE_IDS[-2] not in fleet.root.node_ids()
    return zone


def test_a_controller_delivers_its_writes_before_it_stops(fleet: Fleet, zone: Controller) -> None:
    started_s = time.monotonic()
    zone.stop()

    assert time.monotonic() - started_s < TICK_S
    assert fleet.root.node_ids() == NODE_IDS


def test_a_silent_parent_delays_a_shutdown_only_briefly(fleet: Fleet, zone: Controller) -> None:
    with zone.gap():
        started_s = time.monotonic()
        zone.stop()
        assert time.monotonic() - started_s < 2 * TICK_S

    zone.start()
    fleet.advance(seconds=30)
    assert fleet.root.node_ids() == NODE_IDS


def test_a_zone_delivers_its_writes_before_its_link_becomes_manual(fleet: Fleet, zone: Controller) -> None:
    fleet.root.ctl("set authority zone --sync=manual")
    fleet.advance(seconds=TICK_S / 2)
    zone.api.CreateNode(CreateNodeRequest(node_id="later"))
    fleet.advance(seconds=10)

    assert fleet.root.node_ids() == NODE_IDS
