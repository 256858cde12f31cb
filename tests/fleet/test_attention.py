"""Attention items have the same ID at every level, can be acknowledged upstream, and clear when resolved."""

import json

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import attention_pb2
from tests.fleet.fleet import RECONNECT_TIME_S, Fleet


def test_drift_item_is_acknowledged_upstream_and_clears_when_fixed(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge-1", zone, settings={"software_version": "1.0.0"})

    zone.ctl("set desired-state edge-1 --version app=9.0.0")
    fleet.advance(seconds=3)
    [local], [upstream] = zone.attention("NODE_DRIFT"), root.attention("NODE_DRIFT")
    assert (local.id, local.since) == (upstream.id, upstream.since)
    assert "target_version" in local.cause

    acknowledged = attention_pb2.ATTENTION_STATE_ACKNOWLEDGED
    marked = root.api.MarkAttentionItem(
        attention_pb2.MarkAttentionItemRequest(name=upstream.name, state=acknowledged, reason="upgrade tonight")
    )
    assert marked.receipt.controller == zone.id
    assert marked.item.mark_principal == "user:alice"
    assert not zone.attention("NODE_DRIFT")
    fleet.advance(seconds=3)
    assert not root.attention("NODE_DRIFT")
    assert root.attention("NODE_DRIFT", states=[acknowledged])

    zone.ctl("set desired-state edge-1 --replace")
    fleet.advance(seconds=3)
    for controller in (zone, root):
        assert not controller.attention("NODE_DRIFT")
        assert not controller.attention("NODE_DRIFT", states=[acknowledged])


def test_offline_nodes_are_grouped_into_one_attention_item(fleet: Fleet) -> None:
    root, settings = fleet.root, {"attention.group_threshold": 2}
    root.configure(settings)
    root.restart()
    zone = fleet.add_controller("zone", settings=settings)
    nodes = [fleet.add_node(f"edge-{number}", zone) for number in range(3)]

    for node in nodes:
        fleet.partition(node)
    fleet.advance(seconds=15)
    [group] = root.attention("NODE_AUTONOMOUS")
    assert (group.resource, group.node_count) == ("domains/zone", 3)
    assert [item.id for item in zone.attention("NODE_AUTONOMOUS")] == [group.id]

    for node in nodes:
        fleet.heal(node)
    fleet.advance(seconds=15)
    assert not root.attention("NODE_AUTONOMOUS")


def test_snoozing_a_partition_does_not_hide_the_next_one(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge-1", zone)

    fleet.partition(zone)
    fleet.advance(seconds=15)
    [child], [parent] = (root.attention("CONTROLLER_DISCONNECTED"), zone.attention("CONTROLLER_DISCONNECTED"))
    assert (child.domain, child.resource) == ("global", "controllers/zone-control")
    assert child.node_count == 1
    assert (parent.domain, parent.resource) == ("zone", "controllers/global-control")

    root.ctl(f"set attention {child.id} --state snoozed --duration 1h --reason roadworks")
    assert not root.attention("CONTROLLER_DISCONNECTED")

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert not zone.attention("CONTROLLER_DISCONNECTED")
    assert not root.attention("CONTROLLER_DISCONNECTED")

    fleet.partition(zone)
    fleet.advance(seconds=15)
    assert len(root.attention("CONTROLLER_DISCONNECTED")) == 1


def test_the_cli_lists_watches_and_marks_items(fleet: Fleet) -> None:
    root = fleet.root
    fleet.add_node("edge-1", fleet.add_controller("zone"), settings={"software_version": "1.0.0"})
    root.ctl("set desired-state edge-1 --version app=9.0.0")
    fleet.advance(seconds=3)
    assert "node-drift" in root.ctl("get attention --domain zone").out
    [item] = root.ctl("get attention --kind node-drift -o json").json["items"]
    assert item["nextStep"] == "souverixctl get drift nodes/edge-1"

    mark = f"set attention {item['id']} --state"
    watched = root.watch(
        "get attention -o json", meanwhile=lambda: root.ctl(f"{mark} snoozed --duration 2h --reason tonight")
    )
    changes = [json.loads(line) for line in watched.splitlines()]
    assert any(change.get("changed", {}).get("id") == item["id"] for change in changes)
    assert any(change.get("deleted") == item["name"] for change in changes)
    assert "user:alice" in root.ctl("get attention --state snoozed").out
    assert "tonight" in root.ctl("describe attention", item["id"]).out

    root.ctl(f"{mark} open")
    root.ctl(f"{mark} open", code=ExitCode.CONFLICT)
    root.ctl(f"{mark} acknowledged --reason seen")
    for unknown in ("0" * 16, "nothing"):
        root.ctl(f"set attention {unknown} --state acknowledged --reason seen", code=ExitCode.NOT_FOUND)


def test_a_disconnected_controller_counts_only_its_current_nodes(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    for node in ("stays", "deleted", "moved", "moved-later"):
        root.ctl(f"create node {node} --domain zone")
    root.ctl("set placement moved --domain global")
    root.ctl("delete node deleted")
    fleet.advance(seconds=5)

    fleet.partition(zone)
    fleet.advance(seconds=70)
    assert [item.node_count for item in root.attention("CONTROLLER_DISCONNECTED")] == [2]
    root.restart()
    fleet.advance(seconds=5)
    assert [item.node_count for item in root.attention("CONTROLLER_DISCONNECTED")] == [2]

    root.ctl("federation transfer-authority zone --reason outage --force --to", root.id)
    fleet.advance(seconds=5)
    root.ctl("set placement moved-later --domain global")
    fleet.advance(seconds=70)
    assert [item.node_count for item in root.attention("CONTROLLER_DISCONNECTED")] == [1]
    past_items = root.ctl("get attention --as-of 80s -o json").json["items"]
    assert [item["nodeCount"] for item in past_items if "DISCONNECTED" in item["kind"]] == [2]
