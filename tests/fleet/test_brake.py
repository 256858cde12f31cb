"""A policy without a rollout strategy stops at a pause, and at the brake that its failures engage."""

import json

from souverix.v1 import drift_pb2
from tests.fleet.fleet import Controller
from tests.fleet.sites import Daemon, Sites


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
    assert "paused" in island.ctl("get rollouts").out.lower()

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
