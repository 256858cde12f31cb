"""A relay forwards the streams of its nodes, and buffers their reports while the controller is unreachable."""

import pytest

from souverix.v1 import node_pb2
from tests.fleet.fleet import Fleet
from tests.support.stored_reports import last_buffered_report, last_logged_report


@pytest.mark.smoke("Commands")
def test_nodes_behind_a_relay_are_live_and_run_commands(fleet: Fleet) -> None:
    root, relay = fleet.root, fleet.add_relay("relay-1")
    fleet.add_node("edge-1", relay=relay)
    fleet.add_node("edge-2", relay=relay)
    root.ctl("command refresh-inventory relay-1")  # Makes the relay report its state.
    fleet.advance(seconds=10)

    relays = {node: root.node(node).connectivity.link.relay for node in root.node_ids("mode = LIVE")}
    assert relays == {"edge-1": "relay-1", "edge-2": "relay-1", "relay-1": ""}
    assert root.node("relay-1").spec.kind == node_pb2.NODE_KIND_RELAY
    assert root.node("relay-1").actual_state.relay.nodes == 3
    assert root.node("edge-1").connectivity.quality.rtt.ToMicroseconds() > 0

    delivery = root.ctl("command ping edge-1 --text hello --wait -o json").json
    assert (delivery["output"]["payload"], delivery["attempts"]) == ("hello", 1)


def test_buffered_reports_arrive_once_and_in_order(fleet: Fleet) -> None:
    root, relay = fleet.root, fleet.add_relay("relay-1")
    stopped, running = (fleet.add_node(name, relay=relay) for name in ("stopped", "running"))

    fleet.partition(relay)
    fleet.record_reports(stopped, running, count=5)
    fleet.advance(seconds=15)
    stopped.stop()
    buffered = {node: last_buffered_report(relay.data_dir, node) for node in ("stopped", "running")}
    for node, last in buffered.items():
        assert last >= last_logged_report(root.data_dir, node) + 5

    fleet.heal(relay)
    fleet.advance(seconds=30)
    for node, last in buffered.items():
        assert last_logged_report(root.data_dir, node) >= last
        assert last_buffered_report(relay.data_dir, node) == 0
    assert root.node_ids("mode = LIVE") == ["relay-1", "running"]
    root.ctl("command ping running --wait")
