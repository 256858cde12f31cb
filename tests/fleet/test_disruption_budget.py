"""A change that becomes due on many running nodes at once still takes a slot for each node."""

from itertools import pairwise

import pytest

from tests.fleet.sites import RESTART_S, Daemon, Sites

STRATEGY = "--max-unavailable 1 --soak-time 5s --yes"


def add_nodes(sites: Sites) -> list[Daemon]:
    return [sites.add_node(name) for name in ("n1", "n2")]


def wait_for_version(sites: Sites, nodes: list[Daemon], version: str) -> None:
    sites.wait_until(lambda: all(node.version == version for node in nodes), timeout_s=120)
    sites.wait(30)


def assert_updated_in_turn(sites: Sites, nodes: list[Daemon], version: str) -> None:
    wait_for_version(sites, nodes, version)
    restart_times_s = sorted(node.restarts[-1][0] for node in nodes)
    assert all(later_s - earlier_s >= RESTART_S for earlier_s, later_s in pairwise(restart_times_s))


def test_untagged_nodes_leave_a_paused_policy_in_turn(sites: Sites) -> None:
    nodes = add_nodes(sites)
    sites.ctl("create policy global/base --version sip=1.0 --yes")
    sites.ctl(f"create policy global/trial --node-tag trial --version sip=2.0 {STRATEGY}")
    for node in nodes:
        sites.ctl(f"set node {node.name} --tag trial")
    wait_for_version(sites, nodes, "2.0")
    sites.ctl("rollout pause global/trial --reason regression")

    for node in nodes:
        sites.ctl(f"set node {node.name} --tag none")

    assert_updated_in_turn(sites, nodes, "1.0")


def test_nodes_that_leave_observe_only_mode_are_updated_in_turn(sites: Sites) -> None:
    first = sites.add_node("n0")
    sites.ctl(f"create policy global/sip --version sip=2.0 {STRATEGY}")
    wait_for_version(sites, [first], "2.0")
    sites.ctl("set domain global --observe-only --yes")
    nodes = add_nodes(sites)

    sites.ctl("set domain global --no-observe-only --yes")

    assert_updated_in_turn(sites, nodes, "2.0")
    assert sites.get_state() == "COMPLETED"


def test_an_unblocked_downgrade_reaches_the_nodes_in_turn(sites: Sites) -> None:
    nodes = add_nodes(sites)
    sites.publish("2.0")
    sites.ctl("set artifact global/sip-2-0 --irreversible-reason migration")
    sites.ctl(f"create policy global/sip --version sip=2.0 {STRATEGY}")
    wait_for_version(sites, nodes, "2.0")
    sites.ctl("set policy global/sip --version sip=1.0 --yes")
    sites.wait(30)
    assert [node.version for node in nodes] == ["2.0", "2.0"]

    sites.ctl("set artifact global/sip-2-0 --irreversible-reason", "")

    assert_updated_in_turn(sites, nodes, "1.0")


def test_nodes_whose_restore_hold_is_lifted_are_updated_in_turn(sites: Sites) -> None:
    nodes, root = add_nodes(sites), sites.fleet.root
    sites.ctl(f"create policy global/sip --version sip=2.0 {STRATEGY}")
    wait_for_version(sites, nodes, "2.0")
    backup = root.back_up()
    sites.ctl("set policy global/sip --version sip=3.0 --yes")
    wait_for_version(sites, nodes, "3.0")
    root.restore(backup)
    sites.wait(120)

    root.ctl("command apply-desired --domain global --lift-hold --yes")

    assert_updated_in_turn(sites, nodes, "2.0")


def test_a_node_is_not_moved_while_its_zone_may_be_updating_it(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    nodes = [sites.add_node(name, zone) for name in ("n1", "n2")]
    sites.ctl("create policy global/sip --version sip=2.0 --max-unavailable 1 --soak-time 60s --yes")
    sites.wait_until(lambda: any(node.restarts for node in nodes))
    (waiting,) = (node for node in nodes if not node.restarts)
    sites.fleet.partition(zone)
    sites.wait_until(lambda: waiting.restarts)

    move = f"set placement {waiting.name} --domain global --reason relocation"
    assert "may be updating it" in sites.ctl(move, code=None).err

    sites.fleet.heal(zone)
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=20)
    sites.ctl(move)


@pytest.mark.parametrize("control", ["rollout abort global/trial", "delete policy global/trial --yes"])
def test_untagged_nodes_leave_a_policy_whose_rollout_has_ended(sites: Sites, control: str) -> None:
    nodes = add_nodes(sites)
    sites.ctl("create policy global/base --version sip=1.0 --yes")
    sites.ctl(f"create policy global/trial --node-tag trial --version sip=2.0 {STRATEGY}")
    for node in nodes:
        sites.ctl(f"set node {node.name} --tag trial")
    wait_for_version(sites, nodes, "2.0")
    sites.ctl("set policy global/trial --version sip=3.0 --yes")

    sites.ctl(control)
    for node in nodes:
        sites.ctl(f"set node {node.name} --tag none")

    wait_for_version(sites, nodes, "1.0")


def test_queued_nodes_get_the_stable_revision_of_an_aborted_rollout(sites: Sites) -> None:
    first = sites.add_node("n0")
    sites.ctl(f"create policy global/sip --version sip=2.0 {STRATEGY}")
    wait_for_version(sites, [first], "2.0")
    sites.ctl("set domain global --observe-only --yes")
    nodes = add_nodes(sites)
    sites.ctl("set policy global/sip --version sip=3.0 --yes")
    sites.ctl("rollout abort global/sip")

    sites.ctl("set domain global --no-observe-only --yes")

    assert_updated_in_turn(sites, nodes, "2.0")


def test_untagged_nodes_of_a_site_leave_a_policy_without_a_bundle(sites: Sites) -> None:
    island = sites.fleet.add_air_gapped_controller("island")
    sites.fleet.root.send_bundle(island)
    nodes = [sites.add_node(name, island) for name in ("n1", "n2")]
    for node in nodes:
        island.ctl(f"set node {node.name} --tag trial")
    sites.ctl("create policy global/base --version sip=1.0 --yes")
    sites.ctl(f"create policy global/trial --node-tag trial --version sip=2.0 {STRATEGY}")
    sites.wait(30)
    sites.fleet.root.send_bundle(island)
    wait_for_version(sites, nodes, "2.0")

    for node in nodes:
        island.ctl(f"set node {node.name} --tag none")

    assert_updated_in_turn(sites, nodes, "1.0")
