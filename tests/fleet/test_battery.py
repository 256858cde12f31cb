"""The battery charge that an agent reports reaches filters, tables, attention items and rollouts."""

import csv

from tests.fleet.fleet import Fleet


def test_a_rollout_waits_for_a_battery_to_charge(fleet: Fleet) -> None:
    root = fleet.root
    charged, empty, _ = (fleet.add_node(name) for name in ("charged", "empty", "mains"))
    for node, battery_pct in ((charged, 90), (empty, 0)):
        node.hardware.battery_pct = battery_pct
        node.restart()
    fleet.advance(seconds=3)

    rows = csv.DictReader(root.ctl("get nodes --order-by battery -o csv").out.splitlines())
    batteries = [(row["ID"], row["BATTERY"]) for row in rows]
    assert batteries == [("empty", "0"), ("charged", "90"), ("mains", "")]
    assert root.node_ids("battery < 30") == ["empty"]
    assert root.node_ids("battery:*") == ["charged", "empty"]
    assert [item.resource for item in root.attention("NODE_BATTERY_LOW")] == ["nodes/empty"]

    root.ctl("set domain global --min-battery 30")
    root.ctl("create policy global/v2 --config app:port=1 --soak-time 1s")
    fleet.advance(seconds=10)
    assert root.node_ids("config_hash.app:*") == ["charged", "mains"]
    assert "the battery is at 0%, but a change requires 30%" in root.ctl("rollout status global/v2").out

    empty.hardware.battery_pct = 35
    empty.restart()
    fleet.advance(seconds=10)
    assert "empty" in root.node_ids("config_hash.app:*")
