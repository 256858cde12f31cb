"""Drift is visible at every level, can be waived, and clears when the node applies its desired state."""

import json
import re
import time
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import attention_pb2, domain_pb2, drift_pb2, node_pb2
from tests.fleet.console import console_page
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.node_config import config_file


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    """A zone with a running node, `edge-1`, and a node that has never reported, `silent-1`."""
    zone = fleet.add_controller("zone")
    zone.ctl("create node silent-1")
    fleet.add_node("edge-1", zone, settings={"software_version": "1.4.7"})
    return zone


def edit_by_hand(fleet: Fleet, document: dict[str, Any]) -> None:
    [node] = (host for host in fleet.hosts if host.name == "edge-1")
    config_file(node).write_text(json.dumps(document))
    fleet.root.ctl("command refresh-inventory edge-1")


def zone_drift(controller: Controller) -> Any:
    request = domain_pb2.GetDomainRequest(name="domains/zone", view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    return controller.api.GetDomain(request).domain.summary.drift


@pytest.mark.smoke("Desired state")
def test_configuration_drift_is_reported_waived_and_fixed(fleet: Fleet, zone: Controller) -> None:
    root = fleet.root
    assert zone.node("edge-1").drift.state == drift_pb2.DRIFT_STATE_IN_SPEC
    assert zone.node("silent-1").drift.state == drift_pb2.DRIFT_STATE_UNKNOWN

    root.ctl("create policy global/base --policy-version v1 --config app:stir.mode=hard --config app:rate.max=2000")
    fleet.advance(seconds=3)
    edit_by_hand(fleet, {"stir": {"mode": "soft"}, "rate": {"max": 1}})
    fleet.advance(seconds=60)
    drift = zone.node("edge-1").drift
    assert drift.state == drift_pb2.DRIFT_STATE_DRIFTING
    assert [detail.field for detail in drift.config_drift.details] == ["rate.max", "stir.mode"]
    assert (drift.policy_drift.violations, drift.policy_drift.compliance_score) == (2, 0.0)
    assert drift.score == 4.0
    assert drift.HasField("stale_by")
    for sums in map(zone_drift, (root, zone)):
        assert (sums.node_count, sums.drifting_node_count, sums.unknown_node_count) == (2, 1, 1)
        assert sums.drifting_object_count == 2

    waived = root.api.WaiveDrift(
        node_pb2.WaiveDriftRequest(
            name="nodes/edge-1",
            field="components.app.configuration.stir",
            any_value=True,
            reason="not before the audit",
            expire_time=datetime.now(UTC) + timedelta(hours=1),
        )
    )
    assert waived.receipt.controller == zone.id
    assert (waived.node.drift.drifting_object_count, waived.node.drift.waived_objects) == (1, 1)
    fleet.advance(seconds=1)
    assert [item.waiver.principal for item in root.node("edge-1").drift.waived] == ["user:alice"]

    zone.ctl("delete waiver edge-1 components.app.configuration.stir")
    assert zone.node("edge-1").drift.drifting_object_count == 2
    zone.ctl("delete waiver edge-1 components.app.configuration.stir", code=ExitCode.NOT_FOUND)

    # A number written as a string and an additional null field are not drift.
    edit_by_hand(fleet, {"stir": {"mode": "hard", "url": None}, "rate": {"max": "2000"}})
    fleet.advance(seconds=60)
    for controller in (zone, root):
        drift = controller.node("edge-1").drift
        assert (drift.state, drift.score) == (drift_pb2.DRIFT_STATE_IN_SPEC, 0)
        assert not drift.HasField("policy_drift")
    assert zone_drift(root).drifting_node_count == 0


def test_a_new_policy_version_is_drift_until_it_is_applied(fleet: Fleet, zone: Controller) -> None:
    root = fleet.root
    root.ctl("create policy global/base --policy-version v1 --config app:port=5060")
    fleet.advance(seconds=3)
    assert root.node("edge-1").actual_state.policy_version == "v1"

    root.ctl("set domain global --observe-only")
    root.ctl("set policy global/base --policy-version v2")
    fleet.advance(seconds=3)
    assert zone.node_ids("drift.state = DRIFTING") == ["edge-1"]
    drift = zone.node("edge-1").drift.policy_drift
    assert (drift.policy_version, drift.actual_version) == ("v2", "v1")
    assert (drift.actual_policy, drift.compliance_score) == ("base", 1.0)
    assert drift.HasField("stale_by")

    root.ctl("set domain global --no-observe-only")
    fleet.advance(seconds=3)
    assert root.node("edge-1").drift.state == drift_pb2.DRIFT_STATE_IN_SPEC
    assert root.node("edge-1").actual_state.policy_version == "v2"


def test_the_cli_shows_waives_and_watches_drift(zone: Controller) -> None:
    zone.ctl("set desired-state edge-1 --version app=9.0.0")
    output = zone.ctl("get drift edge-1").out
    assert "target_version" in output
    assert "missing_major_release" in output
    assert "DRIFTING" in zone.ctl("get drift zone").out
    assert "zone" in [domain["id"] for domain in zone.ctl("get drift -o json").json["domains"]]

    waive = "create waiver edge-1 components.app.target_version --reason 'no parts' --duration 1h"
    zone.ctl(waive)
    assert "no parts" in zone.ctl("get drift edge-1").out
    assert zone.node_ids("score >= 1") == []
    zone.ctl("delete waiver edge-1 components.app.target_version")

    watched = zone.watch("get drift zone -o json", meanwhile=lambda: zone.ctl("set desired-state edge-1 --replace"))
    changes = [json.loads(line) for line in watched.splitlines()]
    assert {change["changed"]["id"] for change in changes[:2]} == {"edge-1", "silent-1"}
    assert any(change.get("deleted") == "nodes/edge-1" for change in changes[2:])

    zone.ctl(waive, code=ExitCode.CONFLICT)
    zone.ctl("get drift nowhere", code=ExitCode.NOT_FOUND)


def test_drift_is_dated_from_its_first_report_and_survives_unrelated_edits(fleet: Fleet, zone: Controller) -> None:
    root, snoozed = fleet.root, [attention_pb2.ATTENTION_STATE_SNOOZED]
    root.ctl("create policy global/base --config app:mode=hard")
    fleet.advance(seconds=120)
    edit_by_hand(fleet, {"mode": "soft"})
    edit_s = int(time.time())
    fleet.advance(seconds=60)
    [item] = root.attention("NODE_DRIFT")
    assert edit_s <= item.since.seconds <= edit_s + 5
    timeline = re.sub(r"(<[^>]*>|\s)+", " ", console_page(fleet, "/nodes/edge-1?kind=drift").text)
    assert "ago drift drifting differs: components.app.configuration.mode" in timeline

    root.ctl(f"set attention {item.id} --state snoozed --duration 4h --reason tonight")
    root.ctl("set policy global/base --priority 1")
    fleet.record_reports(fleet.hosts[-1], count=1)
    fleet.advance(seconds=15)
    root.restart()
    fleet.advance(seconds=RECONNECT_TIME_S)

    for controller in (root, zone):
        assert [found.since for found in controller.attention("NODE_DRIFT", states=snoozed)] == [item.since]


def test_a_snooze_outlasts_edits_while_a_node_has_not_reached_its_desired_state(fleet: Fleet, zone: Controller) -> None:
    zone.ctl("set desired-state edge-1 --version app=9.0.0")
    fleet.advance(seconds=30)
    [item] = zone.attention("NODE_DRIFT")
    zone.ctl(f"set attention {item.id} --state snoozed --duration 4h --reason tonight")

    zone.ctl("set desired-state edge-1 --config other:mode=hard")
    fleet.advance(seconds=15)

    [snoozed] = zone.attention("NODE_DRIFT", states=[attention_pb2.ATTENTION_STATE_SNOOZED])
    assert snoozed.since == item.since
