"""Both sides of a partition keep working, converge afterwards, and report what happened in between."""

import re
from typing import Any

import pytest

from souverix.v1 import conflict_pb2, domain_pb2, policy_pb2
from tests.fleet.console import console_page
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replication import (
    assert_log_verifies,
    audit_entries,
    count_unacknowledged,
    create_nodes,
    create_policy,
    open_conflicts,
    policy_versions,
    stream_heads,
    update_policy,
)
from tests.process.console.consoles import visible_text
from tests.support.fakes.slow_memory_link import SlowMemoryLink


@pytest.mark.smoke("Federation")
def test_conflicting_writes_converge_and_the_losing_value_can_be_restored(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    create_policy(zone, "zone/sip", durable_at="global")

    fleet.partition(zone)
    assert not update_policy(zone, "zone/sip", "by-zone").receipt.unconfirmed
    fleet.advance(seconds=1)
    assert update_policy(root, "zone/sip", "by-root").receipt.unconfirmed
    fleet.heal(zone)
    fleet.advance(seconds=10)

    assert policy_versions(root, "zone") == policy_versions(zone, "zone") == {"sip": "by-root"}
    assert open_conflicts(root)
    assert audit_entries(zone, "conflict.recorded")
    [conflict] = open_conflicts(zone)
    winner, loser = conflict.values
    assert (winner.value["version"], winner.winner) == ("by-root", True)
    assert (loser.value["version"], loser.winner) == ("by-zone", False)
    assert conflict.win_reason == conflict_pb2.WIN_REASON_LATER_WRITE

    restore = conflict_pb2.RestoreConflictValueRequest(
        name=conflict.name, controller=loser.controller, sequence=loser.sequence
    )
    assert zone.api.RestoreConflictValue(restore).conflict.state == conflict_pb2.CONFLICT_STATE_RESOLVED
    fleet.advance(seconds=3)
    assert policy_versions(root, "zone") == policy_versions(zone, "zone") == {"sip": "by-zone"}
    assert not open_conflicts(root)


def test_a_write_for_a_partitioned_zone_is_unconfirmed_until_the_zone_has_it(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    request = policy_pb2.GetPolicyRequest(name="domains/zone/policies/by-root")

    fleet.partition(zone)
    fleet.advance(seconds=1)
    create_policy(zone, "zone/by-zone")
    create_policy(root, "zone/by-root")
    assert root.api.GetPolicy(request).policy.unconfirmed

    fleet.heal(zone)
    fleet.advance(seconds=10)
    for controller in (root, zone):
        assert policy_versions(controller, "zone") == {"by-root": "v1", "by-zone": "v1"}
        assert not controller.api.GetPolicy(request).policy.unconfirmed


def test_streams_converge_after_repeated_interruptions(fleet: Fleet) -> None:
    root = fleet.root
    link = SlowMemoryLink(root.address, bytes_per_s=1e6, round_trip_s=0.1)
    zone = fleet.add_controller("zone", settings={"parent.addresses": [link.address]})

    for attempt in range(2):
        create_nodes(zone, f"in-flight-{attempt}", 100)
        fleet.advance(seconds=link.round_trip_s / 4)
        link.reset()
        assert stream_heads(root, "zone") != stream_heads(zone, "zone")
        fleet.advance(seconds=15)

        create_nodes(zone, f"unacknowledged-{attempt}", 50)
        before = stream_heads(root, "zone")
        fleet.advance(seconds=link.round_trip_s * 0.9)
        link.reset()
        assert stream_heads(root, "zone") != before
        assert count_unacknowledged(zone) >= 50
        fleet.advance(seconds=15)

    assert stream_heads(root, "zone") == stream_heads(zone, "zone")
    assert len(root.node_ids(domain="zone")) == 300
    assert_log_verifies(root)


def test_lag_grows_during_a_partition_and_its_history_survives_a_restart(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")

    def current_lag() -> Any:
        request = domain_pb2.GetDomainRequest(name="domains/zone", view=domain_pb2.DOMAIN_VIEW_SUMMARY)
        domain = root.api.GetDomain(request).domain
        assert domain.HasField("lag")
        return domain.lag

    def peak_lag() -> tuple[int, int]:
        points = root.api.GetDomainLag(domain_pb2.GetDomainLagRequest(domain="zone")).points
        return max(point.behind.seconds for point in points), max(point.waiting_events for point in points)

    fleet.advance(seconds=10)
    fleet.partition(zone)
    for batch in ("first", "second"):
        before = current_lag()
        create_policy(root, f"global/{batch}")
        fleet.advance(seconds=20)
        lag = current_lag()
        assert lag.behind.seconds > before.behind.seconds
        assert lag.waiting_events > before.waiting_events
        assert peak_lag() == (lag.behind.seconds, lag.waiting_events)

    overview = re.sub(r"<[^>]+>", "", console_page(fleet, "/").text)
    assert re.search(r"unreachable for [^\n]+\s+\d+ events pending", overview)
    page = console_page(fleet, "/domains/zone?window=hour").text
    assert "Events waiting to be sent to the domain" in page
    assert re.search(r"<title>[^<]+ UTC: \d+s</title>", page)
    assert "UTC: no data</title>" in page  # The time before the federation existed.
    assert console_page(fleet, "/domains/zone?window=century").status_code == 400

    root.restart()
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S + 10)
    assert current_lag().waiting_events == 0
    assert peak_lag() >= (lag.behind.seconds, lag.waiting_events)


def test_both_sides_report_the_decisions_of_an_outage_despite_clock_skew(fleet: Fleet) -> None:
    root, zone = fleet.root, Controller(fleet, "zone", fleet.root)
    zone.install("join", root.create_token("--child", "zone"))
    # The zone's clock is an hour behind, so its certificates must be an hour old.
    fleet.clock.block(seconds=3600)
    zone.clock_skew_s = -3600
    fleet.launch(zone)
    zone.ctl("create node edge-1")
    fleet.advance(seconds=10)

    fleet.partition(zone)
    fleet.advance(seconds=20)
    zone.ctl("create policy zone/radio --version app=2.0")
    justification = ("--reason", "odd traffic", "--exit-condition", "checked")
    zone.ctl("set lifecycle edge-1 quarantine", *justification)
    root.ctl("create policy global/base --version app=3.0")
    assert "zone-control and its downstream controllers: none known" in root.ctl("describe outage zone").out
    page = "/domains/zone/outages"
    assert "Incomplete: the outage is ongoing" in visible_text(console_page(fleet, page))

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S + 10)
    assert "odd traffic" in visible_text(console_page(fleet, page)).partition("quarantine node edge-1")[2]
    assert "no outage found for zone" in visible_text(console_page(fleet, f"{page}?by=1"))

    for controller in (root, zone):
        report = controller.ctl("describe outage zone").out
        downstream, _, upstream = report.partition("global-control and its upstream controllers")
        assert "incomplete" not in report
        assert "target_version: (none) -> 2.0" in downstream
        assert "reason: odd traffic" in downstream
        assert "target_version: (none) -> 3.0" in upstream
        assert "Conflicts: none\n" in upstream
        assert zone.id in controller.ctl("get outages zone").out
