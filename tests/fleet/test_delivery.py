"""Edits of policies and node overrides are delivered, and drift correction governs only repairs."""

import json

import pytest

from federation.events.aspects import NODE_ASSIGNMENT
from souverix.v1 import node_pb2
from tests.fleet.sites import Sites, format_window


@pytest.mark.smoke("Desired state")
def test_a_policy_without_a_strategy_updates_all_its_nodes_at_once(sites: Sites) -> None:
    pair = sites.add_pair("ams")
    plan = sites.ctl("create policy global/sip --version sip=2.0 --dry-run").out
    assert "plan: updates 2 nodes at once" in plan

    sites.ctl("create policy global/sip --version sip=2.0 --yes")
    sites.wait(60)

    assert [daemon.versions for daemon in pair] == [["2.0"], ["2.0"]]
    assert sites.get_state() == "COMPLETED"
    assignments = node_pb2.ListEventsRequest(node="ams-a", aspects=[NODE_ASSIGNMENT])
    assert not sites.fleet.root.api.ListEvents(assignments).events


def test_an_override_is_delivered_and_so_is_its_removal(sites: Sites) -> None:
    daemon = sites.add_node("a")
    sites.push("1.0", None, port=1)
    sites.ctl("set desired-state a --config sip:port=2")
    sites.wait(60)
    assert json.loads(daemon.config_file.read_text()) == {"port": 2}

    sites.ctl("set desired-state a --replace")
    sites.wait(60)
    assert json.loads(daemon.config_file.read_text()) == {"port": 1}


def test_drift_is_left_alone_until_the_next_edit_or_drift_correction(sites: Sites) -> None:
    daemon = sites.add_node("a")
    sites.push("1.0", None)
    sites.wait(60)
    daemon.version = "0.9"
    daemon.host.stop()
    daemon.host.start()
    sites.wait(120)
    assert daemon.versions == []
    assert sites.fleet.root.node_ids("drift.state = DRIFTING") == ["a"]

    sites.push("2.0", None)
    sites.wait(60)
    assert daemon.versions == ["2.0"]

    daemon.version = "0.9"
    sites.ctl("set domain global --drift-correction correct --yes")
    sites.wait(60)
    assert daemon.versions == ["2.0", "2.0"]


def test_a_failed_edit_is_not_repeated(sites: Sites) -> None:
    daemon = sites.add_node("a")
    sites.push("2.0-bad", None)
    sites.wait(240)
    assert daemon.versions == ["2.0-bad", "1.0"]


def test_a_disconnected_zone_delivers_an_edit_in_its_window(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    daemon = sites.add_node("a", zone)
    zone.ctl("set domain zone --maintenance-window", format_window(3, 60))
    sites.push("2.0", None)
    sites.wait(60)
    assert daemon.versions == []

    sites.fleet.root.stop()
    sites.wait(180)
    assert daemon.versions == ["2.0"]


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("set domain global --maintenance-window '{window}'", "allows changes only during"),
        ("set desired-state a --maintenance-window '{window}'", "allows changes only during"),
        ("set domain global --freeze '2000-01-01/2100-01-01 holidays'", "is frozen: holidays"),
    ],
)
def test_an_edit_that_waits_is_not_drift(sites: Sites, command: str, reason: str) -> None:
    root, daemon = sites.fleet.root, sites.add_node("a")
    sites.push("1.0", None)
    sites.wait(60)
    sites.ctl(command.format(window=format_window(60, 120)))
    sites.push("2.0", None)
    sites.wait(30)
    assert root.node_ids("drift.state = OUT_OF_DATE") == ["a"]
    assert not root.attention("NODE_DRIFT")
    assert reason in sites.ctl("get drift a").out

    daemon.version = "0.9"
    sites.wait(90)
    assert root.node_ids("drift.state = DRIFTING") == ["a"]
    assert root.attention("NODE_DRIFT")


def test_a_first_spec_is_drift_only_if_it_is_merely_observed_or_has_failed(sites: Sites) -> None:
    root, daemon = sites.fleet.root, sites.add_node("a")
    sites.ctl("set domain global --observe-only --maintenance-window", format_window(3, 60))
    sites.push("2.0-bad", None)
    sites.wait(5)
    assert root.node_ids("drift.state = DRIFTING") == ["a"]

    sites.ctl("set domain global --no-observe-only")
    sites.wait(5)
    assert root.node_ids("drift.state = OUT_OF_DATE") == ["a"]
    assert not root.attention("NODE_DRIFT")

    sites.wait_until(lambda: daemon.versions == ["2.0-bad", "1.0"], step_s=10)
    sites.wait(30)
    assert root.node_ids("drift.state = DRIFTING") == ["a"]


def test_plans_in_an_observe_only_domain_show_what_really_changes(sites: Sites) -> None:
    sites.add_node("a")
    create = "create policy global/sip --version sip=2.0"
    assert "restart" in sites.ctl(create, "--dry-run").out
    sites.ctl("set domain global --observe-only")
    assert "restart" not in sites.ctl(create, "--dry-run").out

    sites.ctl(create)
    sites.wait(5)
    plan = sites.ctl("set domain global --no-observe-only --dry-run").out
    assert "plan: releases the waiting changes of up to 1 node" in plan
    assert "plan:" not in sites.ctl("set domain global --display-name all --dry-run").out


def test_an_observe_only_domain_changes_no_node_and_completes_no_rollout(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    daemon = sites.add_node("a", zone)
    zone.ctl("set domain zone --observe-only --drift-correction correct --yes")
    sites.wait(3)
    plan = sites.ctl("create policy global/sip --version sip=2.0 --dry-run")
    assert "but updates none" in plan.out
    assert "observe-only" in plan.out + plan.err

    sites.push("2.0", None)
    sites.ctl("create policy global/port --config sip:port=1 --soak-time 10s --yes")
    for policy in ("sip", "port"):
        sites.ctl(f"rollout override global/{policy} --reason urgent")
    sites.wait(90)
    assert daemon.versions == []
    assert zone.node_ids("drift.state = DRIFTING") == ["a"]
    assert (sites.get_state(), sites.get_state("global/port")) == ("TAIL", "RUNNING")
    assert "observe-only" in sites.ctl("rollout status global/sip").out
    assert "observe-only" in sites.ctl("rollout status global/port").out

    zone.ctl("set domain zone --no-observe-only --yes")
    sites.wait_until(lambda: sites.get_state("global/port") == "COMPLETED", step_s=10)
    assert (daemon.version, sites.get_state()) == ("2.0", "COMPLETED")


def test_apply_desired_repairs_drift_once(sites: Sites) -> None:
    daemon = sites.add_node("a")
    sites.push("1.0", None)
    sites.wait(60)
    daemon.version = "0.9"
    sites.ctl("command apply-desired a --wait")
    assert daemon.versions == ["1.0"]

    daemon.version = "0.9"
    sites.wait(120)
    assert daemon.versions == ["1.0"]


def test_apply_desired_repeats_a_failed_edit(sites: Sites) -> None:
    daemon = sites.add_node("a")
    daemon.crashes_on = "2.0"
    sites.push("2.0", None)
    sites.wait(120)
    assert "ROLLED_BACK" in sites.ctl("command apply-desired a --wait", code=1).out
    assert daemon.versions == ["2.0", "1.0"] * 2

    daemon.crashes_on = "never"
    sites.ctl("command apply-desired a --wait")
    assert daemon.version == "2.0"

    # The earlier failures do not keep drift correction from installing the version.
    sites.ctl("set domain global --drift-correction correct --yes")
    daemon.version = "0.9"
    sites.wait(120)
    assert daemon.version == "2.0"


@pytest.mark.parametrize("is_grouped", [False, True])
def test_apply_desired_leaves_a_failed_rollout_to_retry(sites: Sites, is_grouped: bool) -> None:
    daemon = sites.add_node("a", pair="oslo")
    if is_grouped:
        sites.ctl("set domain global --redundancy-label pair --yes")
    sites.push("2.0-bad", {"soakTime": "10s"})
    sites.wait_until(lambda: sites.get_state() == "PAUSED", step_s=10)
    assert "retry the rollout" in sites.ctl("command apply-desired a --wait", code=1).out
    assert daemon.versions == ["2.0-bad", "1.0"]
    assert [wait.remedy for wait in sites.fleet.root.node("a").waits] == ["souverixctl rollout retry global/sip"]


def test_a_blocked_version_does_not_expose_another_policys_version(sites: Sites) -> None:
    daemon = sites.add_node("a")
    sites.ctl("create policy global/pin --priority 1 --version sip=1.0 --yes")
    sites.ctl("create policy global/old --version sip=0.9 --yes")
    sites.wait(60)
    sites.ctl("set supply-policy global --gate enforce")
    sites.ctl("set policy global/pin --config sip:port=1 --yes")
    sites.wait(60)

    desired = sites.fleet.root.node("a").effective_desired_state
    assert desired.desired_state.components["sip"].target_version == "1.0"
    assert [held_back.version for held_back in desired.held_back] == ["1.0"]
    assert daemon.versions == ["1.0"]
    assert json.loads(daemon.config_file.read_text()) == {"port": 1}

    daemon.version = "0.8"
    sites.ctl("set domain global --drift-correction correct --yes")
    sites.wait(60)
    assert daemon.version == "0.8"
    assert "requires a verified artifact" in sites.ctl("get drift a").out


def test_a_policy_without_a_strategy_completes_only_when_its_nodes_have_applied_it(sites: Sites) -> None:
    daemon = sites.add_node("n1")
    sites.push("2.0-bad", None)
    assert sites.get_state() == "TAIL"
    sites.wait_until(lambda: daemon.versions == ["2.0-bad", "1.0"])
    sites.wait(30)
    assert "TAIL  not applied yet on 1 node, such as n1" in sites.ctl("rollout status global/sip").out

    sites.push("2.1", None)
    sites.ctl("wait rollout global/sip --for state=COMPLETED")
    assert daemon.version == "2.1"

    sites.wait(90)
    daemon.version = "1.5"
    sites.wait(90)
    assert sites.get_state() == "COMPLETED", "later drift does not reopen the rollout"


def test_a_node_that_a_rollout_is_updating_needs_attention_only_for_other_drift(sites: Sites) -> None:
    root, plain, drifted = sites.fleet.root, sites.add_node("a"), sites.add_node("b")
    sites.add_exporter(drifted)
    strategy = {"maxUnavailable": "2", "soakTime": "10s"}
    sites.start(strategy)
    sites.ctl("set desired-state b --version exporter=2.0-bad")
    sites.wait_until(lambda: root.attention("UPDATE_FAILED"), step_s=10)

    plain.has_calls = drifted.has_calls = True
    sites.push("2.0", strategy)
    sites.wait(10)
    assert root.node_ids("drift.state = DRIFTING") == ["a", "b"]
    [item] = root.attention("NODE_DRIFT")
    assert item.resource == "nodes/b"
    assert "drifted fields: components.exporter.target_version;" in str(item)

    plain.crashes_on, plain.has_calls = "2.0", False
    sites.wait_until(lambda: len(root.attention("UPDATE_FAILED")) == 2, step_s=10)
    sites.wait(5)
    assert "nodes/a" in {item.resource for item in root.attention("NODE_DRIFT")}
