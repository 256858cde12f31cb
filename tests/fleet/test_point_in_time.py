"""Point-in-time queries return a controller's historical state."""

import re
from datetime import UTC, datetime
from typing import Any

import pytest

from tests.fleet.console import console_page
from tests.fleet.fleet import RECONNECT_TIME_S, Fleet
from tests.fleet.replication import create_nodes, create_policy, update_policy
from tests.process.console.consoles import visible_text


def mark_time(fleet: Fleet) -> str:
    """Returns a timestamp between the previous change and the next one."""
    fleet.advance(seconds=1)
    timestamp = datetime.now(UTC).isoformat(timespec="milliseconds").removesuffix("+00:00")
    fleet.advance(seconds=1)
    return timestamp


def test_a_partition_and_its_conflict_can_be_inspected_afterwards(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge-1", zone)
    create_policy(zone, "zone/sip", durable_at="global")

    def get(*arguments: str) -> list[Any]:
        response = root.ctl("get", *arguments, "--domain=global", "--subtree", "-o", "json").json
        return next((field for field in response.values() if isinstance(field, list)), [])

    def modes(*options: str) -> list[str]:
        return [group.get("value", "") for group in get("nodes", "--count-by=mode", *options)]

    def attention(*options: str) -> set[str]:
        return {item["kind"].removeprefix("ATTENTION_KIND_") for item in get("attention", *options)}

    fleet.partition(zone)
    update_policy(zone, "zone/sip", "by-zone")
    fleet.advance(seconds=20)
    update_policy(root, "zone/sip", "by-root")
    assert (modes(), attention()) == ([""], {"CONTROLLER_DISCONNECTED"})
    during = mark_time(fleet)

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S + 10)
    assert (modes(), attention()) == (["LIVE"], {"CONFLICT_OPEN"})
    [conflict] = get("conflicts", "--open")
    after = mark_time(fleet)
    root.ctl("set conflict", conflict["name"], "--winner", root.id)
    assert get("conflicts", "--open") == []

    assert modes("--as-of", during) == [""]
    assert attention("--as-of", during) == {"CONTROLLER_DISCONNECTED"}
    assert get("conflicts", "--open", "--as-of", during) == []
    assert modes("--as-of", after) == ["LIVE"]
    assert attention("--as-of", after) == {"CONFLICT_OPEN"}
    assert get("conflicts", "--open", "--as-of", after) == [conflict]
    for timestamp, link in ((during, "down"), (after, "healthy")):
        graph = console_page(fleet, f"/domains/global?at={timestamp}").text
        assert re.findall(r'"edge sync is-([a-z]+)"', graph) == [link]


def test_console_suggests_subdomains_when_a_historical_query_is_too_large(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.rpc.history.MAX_HISTORICAL_NODES", 20)
    fleet.root.ctl("create domain small --parent global")
    create_nodes(fleet.root, "edge", 21)
    timestamp = mark_time(fleet)

    for path in ("/", "/domains/global/nodes"):
        page = console_page(fleet, f"{path}?at={timestamp}").text
        assert "more than 20 nodes" in page
        assert '<a href="/domains/small?at=' in page
    assert "No nodes were registered" in visible_text(console_page(fleet, f"/domains/small?at={timestamp}"))
