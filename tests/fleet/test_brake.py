"""A policy without a rollout strategy stops at a pause, and at the brake that its failures engage."""

import json

import pytest

from souverix.v1 import drift_pb2, node_pb2
from tests.fleet.fleet import Controller
from tests.fleet.sites import RESTART_S, Daemon, Sites
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas


def find_wait(controller: Controller, node: Daemon, reason: drift_pb2.WaitReason) -> drift_pb2.NodeWait:
    [wait] = [wait for wait in controller.node(node.name).waits if wait.reason == reason]
    return wait


def run_remedy(controller: Controller, remedy: str) -> None:
    controller.ctl(remedy.removeprefix("souverixctl "))


def test_an_import_with_paused_rollouts_changes_no_node(sites: Sites) -> None:
    """The second revision leaves the version alone, and must not release the first one's."""
    root, island = sites.fleet.root, sites.fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    node = sites.add_node("n1", island)
    sites.push("2.0", None)
    sites.push("2.0", None, port=1)

    island.ctl("bundle import --pause-rollouts --yes", *root.export_bundle(island))
    sites.wait(30)
    assert not node.versions

    sites.push("2.0", None, port=2)
    root.send_bundle(island)
    sites.wait(30)
    assert not node.versions
    assert "paused in island" in island.ctl("rollout status global/sip").out
    assert "PAUSED" in island.ctl("get rollouts").out

    run_remedy(island, find_wait(island, node, drift_pb2.WAIT_REASON_PAUSE).remedy)
    sites.wait_until(lambda: node.versions == ["2.0"], timeout_s=30)


def test_a_zones_pause_withdraws_a_postponed_edit_and_lets_a_fix_through(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    updated, draining = sites.add_node("n1", zone), sites.add_node("n2", zone)
    draining.has_calls = True
    sites.push("2.0", None)
    sites.wait_until(lambda: updated.versions and draining.hook_calls, timeout_s=30)

    sites.ctl("rollout pause global/sip --in zone")
    sites.wait(10)
    draining.has_calls = False
    sites.wait(60)
    assert (updated.versions, draining.versions) == (["2.0"], [])

    sites.push("2.1", None)
    sites.wait_until(lambda: updated.version == draining.version == "2.1", timeout_s=60)


def test_the_owners_pause_holds_a_staged_rollout_that_would_deliver_the_change(sites: Sites) -> None:
    node = sites.add_node("n1")
    node.host.stop()
    sites.push("2.0", None)
    sites.ctl("rollout pause global/sip")
    sites.ctl("create policy global/routes --config sip:route=new --soak-time 10s --yes")
    node.host.start()
    sites.wait(45)
    assert not node.versions
    assert sites.get_state() == "PAUSED"

    sites.ctl("rollout resume global/sip")

    sites.wait_until(lambda: "route" in json.loads(node.config_file.read_text()), timeout_s=90)
    assert node.version == "2.0"


def test_nodes_that_wait_for_another_policys_pause_do_not_keep_the_only_slot(sites: Sites) -> None:
    first, second, updated = (sites.add_node(name) for name in ("n1", "n2", "n3"))
    first.host.stop()
    second.host.stop()
    sites.push("2.0", None)
    sites.wait_until(lambda: updated.version == "2.0")
    sites.ctl("rollout pause global/sip")
    first.host.start()
    second.host.start()
    sites.wait(20)

    sites.ctl("create policy global/routes --config sip:route=new --max-unavailable 1 --soak-time 10s --yes")

    sites.wait_until(lambda: "route" in json.loads(updated.config_file.read_text()), timeout_s=90)
    assert not first.versions
    assert not second.versions
    [delay] = (delay for delay in sites.fleet.root.node("n1").drift.delays if delay.policy.endswith("/routes"))
    assert delay.message.endswith("global/routes is blocked: domains/global/policies/sip is paused")


def test_a_site_can_resume_a_paused_deletion(sites: Sites) -> None:
    root, island = sites.fleet.root, sites.fleet.add_air_gapped_controller("island")
    root.ctl("create policy global/base --version sip=1.0 --yes")
    root.ctl("create policy global/routes --config sip:route=old --yes")
    root.send_bundle(island)
    node = sites.add_node("n1", island)
    sites.wait(40)
    root.ctl("delete policy global/routes --yes")

    island.ctl("bundle import --pause-rollouts --yes", *root.export_bundle(island))
    sites.wait(30)
    assert "route" in json.loads(node.config_file.read_text())

    run_remedy(island, find_wait(island, node, drift_pb2.WAIT_REASON_PAUSE).remedy)
    sites.wait_until(lambda: "route" not in json.loads(node.config_file.read_text()), timeout_s=30)


def fail_on(sites: Sites, nodes: list[Daemon], version: str) -> None:
    """Waits until the nodes have tried a version and rolled back."""
    sites.wait_until(lambda: all(node.versions[-2:] == [version, "1.0"] for node in nodes), timeout_s=120)
    sites.wait(RESTART_S + 20)


def add_offline_nodes(sites: Sites, controller: Controller, *names: str) -> list[Daemon]:
    nodes = [sites.add_node(name, controller) for name in names]
    for node in nodes:
        node.host.stop()
    return nodes


def test_a_release_that_has_failed_everywhere_does_not_reach_further_nodes(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = sites.fleet.root
    *early, late = (sites.add_node(name) for name in ("n1", "n2", "n3"))
    sites.push("1.0", None)
    for node in (*early, late):
        node.host.stop()
    sites.push("2.0-bad", None)
    share_logs_between_replicas(monkeypatch)
    for node in early:  # Both the count and the brake must survive a failover.
        node.host.start()
        fail_on(sites, [node], "2.0-bad")
        node.host.stop()
        with fail_over_to_standby(root):
            sites.wait(1)

    late.host.start()
    sites.wait(45)

    assert not late.versions
    assert "failed on 2 of the 2 nodes" in find_wait(root, late, drift_pb2.WAIT_REASON_BRAKE).message
    [item] = root.attention("ROLLOUT_BLOCKED")
    assert "braked in global" in root.ctl(item.next_step.removeprefix("souverixctl ")).out

    sites.push("2.1", None)
    for node in early:
        node.host.start()

    sites.wait_until(lambda: all(node.version == "2.1" for node in (*early, late)), timeout_s=60)
    assert not root.attention("ROLLOUT_BLOCKED")


def test_a_disconnected_zone_brakes_and_counts_only_failures_after_a_retry(sites: Sites) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    sites.fleet.use_local_admin(zone)
    nodes = add_offline_nodes(sites, zone, "n1", "n2", "n3", "n4", "n5")
    sites.push("2.0-bad", None)
    sites.wait(5)
    sites.fleet.partition(zone)
    for node in nodes[:2]:
        node.host.start()
    fail_on(sites, nodes[:2], "2.0-bad")
    nodes[2].host.start()
    sites.wait(30)
    assert not nodes[2].versions

    run_remedy(zone, find_wait(zone, nodes[2], drift_pb2.WAIT_REASON_BRAKE).remedy)
    fail_on(sites, nodes[2:3], "2.0-bad")
    assert not zone.attention("ROLLOUT_BLOCKED")
    nodes[3].host.start()
    fail_on(sites, nodes[3:4], "2.0-bad")
    nodes[4].host.start()
    sites.fleet.heal(zone)
    sites.wait_until(lambda: root.attention("ROLLOUT_BLOCKED"), step_s=10)
    sites.wait(20)

    assert not nodes[4].versions
    assert "paused in zone" in root.ctl("rollout status global/sip").err


def test_a_brake_withdraws_a_postponed_edit_only_at_its_own_controller(sites: Sites) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    *early, draining = (sites.add_node(name) for name in ("n1", "n2", "n3"))
    remote = sites.add_node("z1", zone)
    draining.has_calls = remote.has_calls = True
    sites.push("2.0-bad", None)
    fail_on(sites, early, "2.0-bad")

    draining.has_calls = remote.has_calls = False
    fail_on(sites, [remote], "2.0-bad")
    assert not draining.versions

    run_remedy(root, find_wait(root, draining, drift_pb2.WAIT_REASON_BRAKE).remedy)
    fail_on(sites, [draining], "2.0-bad")
    assert not root.attention("ROLLOUT_BLOCKED")


def test_a_zone_brakes_although_its_master_of_record_is_upstream(sites: Sites) -> None:
    """The waiting node is in a subdomain, whose readers must not learn about the failed nodes."""
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    zone.ctl("create domain hall --parent zone")
    *early, late = (sites.add_node(name, zone) for name in ("n1", "n2", "n3"))
    zone.ctl("set placement n3 --domain hall")
    late.has_calls = True
    sites.ctl("federation transfer-authority zone --to global-control --reason 'central operation'")
    sites.push("2.0-bad", None)
    fail_on(sites, early, "2.0-bad")

    wait = find_wait(root, late, drift_pb2.WAIT_REASON_BRAKE)
    assert "n1" not in wait.message
    late.has_calls = False
    run_remedy(root, wait.remedy)
    fail_on(sites, [late], "2.0-bad")


@pytest.mark.parametrize("cause", ["minority", "down before", "override"])
def test_failures_that_say_little_about_a_change_do_not_brake_it(sites: Sites, cause: str) -> None:
    failing = [sites.add_node(name) for name in ("n1", "n2")]
    if cause == "minority":
        for name in ("n3", "n4"):
            sites.add_node(name)
    [late] = add_offline_nodes(sites, sites.fleet.root, "late")
    for node in failing:
        node.is_dead, node.crashes_on = cause == "down before", "2.0"
        node.has_calls = cause == "override"
    sites.wait(70)
    sites.push("2.0", None)
    sites.wait(2)
    for node in failing if cause == "override" else ():
        sites.ctl(f"set desired-state {node.name} --config sip:port=1")
        node.has_calls = False
    fail_on(sites, failing, "2.0")

    late.host.start()

    sites.wait_until(lambda: late.version == "2.0", timeout_s=40)


def test_the_fix_of_another_policy_or_an_override_passes_the_brake(sites: Sites) -> None:
    root = sites.fleet.root
    early = [sites.add_node(name) for name in ("n1", "n2")]
    late, pinned = add_offline_nodes(sites, root, "late", "pinned")
    for node in early:
        node.has_calls = True
    sites.push("2.0-bad", None)
    sites.wait(1)
    root.ctl("create policy global/routes --config sip:route=new --yes")
    sites.wait(5)
    for node in early:
        node.has_calls = False
    fail_on(sites, early, "2.0-bad")
    root.ctl("set desired-state pinned --version sip=1.1 --config sip:route=own")
    late.host.start()
    pinned.host.start()
    sites.wait(30)
    assert (late.versions, pinned.versions) == ([], ["1.1"])

    sites.push("2.1", None)

    sites.wait_until(lambda: late.versions == ["2.1"], timeout_s=40)


def brake_a_release(sites: Sites) -> tuple[list[Daemon], Daemon]:
    """Returns the nodes that have failed, and an offline node."""
    early = [sites.add_node(name) for name in ("n1", "n2")]
    [late] = add_offline_nodes(sites, sites.fleet.root, "late")
    sites.push("2.0-bad", None)
    fail_on(sites, early, "2.0-bad")
    assert sites.fleet.root.attention("ROLLOUT_BLOCKED")
    return early, late


def test_a_fix_with_a_strategy_does_not_release_the_braked_baseline(sites: Sites) -> None:
    _, late = brake_a_release(sites)
    sites.push("2.1", {"maxUnavailable": 1, "soakTime": "120s", "waves": [{"nodeFilter": "id = n1"}]})

    late.host.start()
    sites.wait(45)

    assert "2.0-bad" not in late.versions


def test_the_step_of_another_policy_does_not_deliver_a_braked_change(sites: Sites) -> None:
    _, late = brake_a_release(sites)
    late.host.start()
    sites.wait(20)
    assert not late.versions

    sites.ctl("create policy global/routes --config sip:route=new --max-unavailable 3 --soak-time 10s --yes")
    sites.wait(120)

    assert "2.0-bad" not in late.versions


def test_a_rollout_says_that_its_canary_waits_for_the_brake_of_another_policy(sites: Sites) -> None:
    early, late = brake_a_release(sites)
    for node in early:
        node.host.stop()
    late.host.start()
    sites.wait(20)

    sites.ctl("create policy global/routes --config sip:route=new --max-unavailable 1 --soak-time 10s --yes")
    sites.wait(30)
    rollout = sites.fleet.root.ctl("get rollout global/routes -o json").json["rollout"]
    assert "such as late, because domains/global/policies/sip is braked" in rollout["reason"]

    sites.push("2.1", None)
    sites.wait_until(lambda: "route" in json.loads(late.config_file.read_text()), timeout_s=90)


def test_a_failed_node_gets_no_step_that_the_brake_would_withdraw(sites: Sites) -> None:
    """The step would give the node another spec than the one that has failed, but with the same bad version."""
    root = sites.fleet.root
    early, _ = brake_a_release(sites)

    sites.ctl("create policy global/routes --config sip:route=new --max-unavailable 3 --soak-time 10s --yes")
    sites.wait(30)

    for node in early:
        assert not root.api.ListEvents(node_pb2.ListEventsRequest(node=node.name, aspects=["node_assignment"])).events
        assert find_wait(root, node, drift_pb2.WAIT_REASON_BRAKE)


def test_a_brake_holds_a_node_that_already_has_the_values_of_the_newest_policy(sites: Sites) -> None:
    root = sites.fleet.root
    *early, late = (sites.add_node(name) for name in ("n1", "n2", "n3"))
    root.ctl("create policy global/routes --config sip:route=old --yes")
    sites.wait(40)
    late.host.stop()
    for node in early:
        node.has_calls = True
    sites.push("2.0-bad", None)
    sites.wait(2)
    root.ctl("set policy global/routes --config exporter:port=1 --yes")  # Leaves sip alone.
    sites.wait(2)
    for node in early:
        node.has_calls = False
    fail_on(sites, early, "2.0-bad")
    assert root.attention("ROLLOUT_BLOCKED")

    late.host.start()
    sites.wait(45)

    assert "2.0-bad" not in late.versions
