"""A domain's administrator reads and controls the rollouts that it inherits, and learns nothing about siblings."""

from typing import Any

import pytest

from tests.fleet.console import console_page
from tests.fleet.fleet import Controller
from tests.fleet.sites import Daemon, Sites

STRATEGY = {"maxUnavailable": 10, "soakTime": "10s"}


class Zone:
    """A zone with one node and its own administrator, below a root with the node `root-node`."""

    def __init__(self, sites: Sites, controller: Controller) -> None:
        self.sites, self.controller, self.ctl = sites, controller, controller.ctl
        self.node: Daemon = sites.add_node("zone-node", controller)
        self.root_node: Daemon = sites.add_node("root-node")

    def release(self, version: str, **values: object) -> None:
        """Pushes a revision, and waits until it is stable."""
        self.sites.push(version, STRATEGY, "global/sip", **values)

        def is_stable() -> bool:
            policy = self.sites.ctl("get policy global/sip -o json").json["policy"]
            return bool(policy["latestRevision"] == policy.get("stableRevision"))

        self.sites.wait_until(is_stable, timeout_s=200, step_s=10)

    def deliver(self, version: str) -> None:
        """Sends a bundle to the zone, and waits until its node has soaked on `version`."""
        self.sites.fleet.root.send_bundle(self.controller)
        self.sites.wait_until(lambda: self.node.version == version, timeout_s=120)
        self.sites.wait(40)

    @property
    def share(self) -> dict[str, Any]:
        """The rollout as the zone's administrator sees it."""
        return dict(self.ctl("get rollout global/sip -o json").json["rollout"])

    def count_revisions(self) -> int:
        """Counts the policy's revisions at the root."""
        return len(self.sites.ctl("rollout history global/sip -o json").json["revisions"])


@pytest.fixture
def zone(sites: Sites) -> Zone:
    """A connected zone. Version 1.0 is stable."""
    controller = sites.fleet.add_controller("zone")
    sites.fleet.use_local_admin(controller)
    zone = Zone(sites, controller)
    sites.start(STRATEGY)
    return zone


@pytest.fixture
def island(sites: Sites) -> Zone:
    """An air-gapped zone that runs version 1.0, and has never sent a bundle."""
    controller = sites.fleet.add_air_gapped_controller("island")
    sites.fleet.root.send_bundle(controller)
    island = Zone(sites, controller)
    island.release("1.0")
    island.deliver("1.0")
    return island


def pause_during_release(zone: Zone, version: str, *options: str) -> None:
    """Releases a version while the zone's node postpones it, and pauses it in the zone."""
    zone.node.has_calls = True
    zone.sites.push(version, STRATEGY)
    zone.sites.wait(5)
    zone.ctl("rollout pause global/sip", *options)
    zone.sites.wait(10)
    zone.node.has_calls = False


def test_the_local_administrator_sees_an_inherited_rollout(island: Zone) -> None:
    island.release("2.0")
    island.sites.fleet.root.send_bundle(island.controller)
    island.sites.wait(5)

    status = island.ctl("rollout status global/sip").out

    assert "global/sip in island" in status
    assert "zone-node" in status
    assert "root-node" not in status
    assert "global/sip" in island.ctl("get rollouts").out
    assert "global/sip" in island.ctl("get policies --domain global").out
    denial = island.ctl("set policy global/sip --version sip=3.0 --yes", code=None).err
    assert "valid only in island" in denial
    assert "create role-binding" not in denial


def test_a_site_aborts_to_the_revision_that_it_ran_and_reports_it_upstream(island: Zone) -> None:
    sites = island.sites
    island.release("2.0")
    island.release("3.0")
    island.deliver("3.0")

    island.ctl("rollout abort global/sip --reason 'no dial tone'")
    sites.wait(60)
    island.controller.send_bundle(sites.fleet.root)
    sites.wait(30)

    assert island.node.versions == ["3.0", "1.0"]
    assert island.root_node.version == "3.0"
    upstream = sites.ctl("rollout status global/sip").err
    assert "aborted in island by user:island-admin: no dial tone" in upstream
    assert "abort" in sites.ctl("get audit --domain island").out


def test_a_local_retry_lifts_the_automatic_stop_of_a_site_each_time(island: Zone) -> None:
    island.node.crashes_on = "2.0"
    island.release("2.0")
    island.sites.fleet.root.send_bundle(island.controller)

    for attempt_count in (1, 2):
        island.sites.wait_until(lambda: island.share.get("state") == "ROLLOUT_STATE_PAUSED", timeout_s=200, step_s=10)
        assert island.node.versions.count("2.0") == attempt_count
        island.node.crashes_on = "2.0" if attempt_count == 1 else "bad"
        island.ctl("rollout retry global/sip")
        island.sites.wait(5)

    island.sites.wait_until(lambda: island.node.version == "2.0" and island.node.is_up)


def test_a_local_pause_holds_only_its_subtree_until_a_local_resume(zone: Zone) -> None:
    sites = zone.sites
    pause_during_release(zone, "2.0", "--reason=stocktaking")
    sites.wait_until(lambda: sites.get_state() == "TAIL", timeout_s=120, step_s=5)

    warning = sites.ctl("rollout resume global/sip").err
    sites.ctl("rollout retry global/sip")
    zone.release("2.0", port=5061)
    sites.wait(40)

    assert "still paused in zone by user:zone-admin: stocktaking" in warning
    assert (zone.node.version, zone.root_node.version) == ("1.0", "2.0")
    assert zone.share["reason"] == "paused in zone by user:zone-admin: stocktaking"
    assert "enforced-policy-paused" not in sites.ctl("get attention").out

    zone.ctl("rollout resume global/sip")
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", timeout_s=120, step_s=5)
    assert zone.node.version == "2.0"


def test_a_local_pause_ends_when_its_change_is_replaced(zone: Zone) -> None:
    pause_during_release(zone, "2.0")

    zone.release("2.1")

    assert zone.node.versions == ["2.1"]
    assert "localStops" not in zone.share


def test_a_local_resume_does_not_lift_an_upstream_pause(zone: Zone) -> None:
    pause_during_release(zone, "2.0")
    zone.sites.ctl("rollout pause global/sip --reason 'trouble at root-node'")
    zone.sites.wait(3)

    resume = zone.ctl("rollout resume global/sip")
    assert "resumed" not in resume.out
    assert "still paused upstream" in resume.err
    zone.sites.wait(60)

    assert zone.node.version == "1.0"
    for verb in ("resume", "retry"):
        error = zone.ctl(f"rollout {verb} global/sip", code=None).err
        assert "only an administrator of global" in error
        assert "root-node" not in error


def test_a_local_retry_repeats_failed_nodes_without_a_revision(zone: Zone) -> None:
    sites = zone.sites
    zone.node.crashes_on = "2.0"
    sites.push("2.0", STRATEGY | {"maxFailures": 1})
    sites.wait_until(lambda: zone.node.versions == ["2.0", "1.0"], timeout_s=200)
    sites.wait(40)
    zone.node.crashes_on = "bad"

    zone.ctl("rollout retry global/sip")
    sites.wait(60)

    assert zone.node.versions == ["2.0", "1.0", "2.0"]
    assert zone.share["waves"] == [{"succeeded": 1}]
    assert (zone.count_revisions(), zone.root_node.versions) == (2, ["2.0"])


def test_a_local_abort_rolls_back_a_stable_revision_and_holds_up_nobody(zone: Zone) -> None:
    sites = zone.sites
    zone.release("2.0")

    assert "nodes return to revision 1-" in zone.ctl("rollout abort global/sip").err
    zone.release("2.0", port=5061)
    sites.wait(20)

    assert (zone.node.versions, zone.root_node.version) == (["2.0", "1.0"], "2.0")
    assert zone.share["state"] == "ROLLOUT_STATE_ABORTED"

    zone.ctl("rollout resume global/sip")
    sites.wait_until(lambda: zone.node.version == "2.0", timeout_s=60)


def test_an_enforced_policy_can_be_paused_but_not_aborted(zone: Zone) -> None:
    sites = zone.sites
    sites.ctl("set policy global/sip --enforced --yes")
    sites.wait(5)

    assert "the policy is enforced" in zone.ctl("rollout abort global/sip", code=None).err
    zone.ctl("rollout pause global/sip")
    sites.wait(10)

    assert "enforced-policy-paused" in sites.ctl("get attention").out
    zone.ctl("rollout resume global/sip")
    sites.wait(10)
    assert "enforced-policy-paused" not in sites.ctl("get attention").out


def test_an_unstaged_policy_is_readable_but_cannot_be_aborted(zone: Zone) -> None:
    zone.sites.ctl("create policy global/base --config sip:port=1 --yes")
    zone.sites.wait(5)

    assert "no rollout strategy" in zone.ctl("rollout status global/base").err
    assert "pause it instead" in zone.ctl("rollout abort global/base", code=None).err


def test_an_inherited_job_is_paused_and_resumed_locally(zone: Zone) -> None:
    sites = zone.sites
    zone.node.has_calls = True
    sites.ctl("create job global/bounce --action 'restart sip' --soak-time 10s --yes")
    sites.wait(5)
    zone.ctl("rollout pause --job global/bounce")
    sites.wait(10)
    zone.node.has_calls = False
    sites.wait(90)
    assert (len(zone.node.restarts), len(zone.root_node.restarts)) == (0, 1)

    zone.ctl("rollout resume --job global/bounce")

    sites.wait_until(lambda: zone.node.restarts, timeout_s=60)


def test_a_zone_user_reads_inherited_policies_but_nothing_about_siblings(sites: Sites) -> None:
    fleet = sites.fleet
    for domain in ("east", "west"):
        sites.ctl(f"create domain {domain} --parent global")
    sites.ctl("create node east-1 --domain east")
    sites.ctl("create node west-1 --domain west --tag core")
    sites.ctl("create policy west/of-west --config sip:port=1 --yes")
    sites.ctl("create policy global/for-west --node-tag core --config sip:port=2 --wave 10% --yes")
    sites.ctl("create policy global/sip --version sip=2.0 --wave 'first: domain = west' --yes")
    sites.ctl("rollout retry global/sip --reason 'west is broken'")
    sites.ctl("rollout pause global/sip --in west --reason 'a flood'")
    sites.ctl("rollout abort global/sip --reason 'west is broken'")
    user = fleet.add_user("eva", "viewer", "east")

    outputs = [
        sites.ctl(command, "-o", "json", user=user).out
        for command in (
            "get policy global/sip",
            "get policies --domain global",
            "get advice global/sip",
            "get rollouts",
            "rollout status global/sip",
            "rollout history global/sip",
        )
    ]

    assert not [output for output in outputs if "west" in output or "flood" in output]
    assert '"nodeCount": 2' not in outputs[2]
    assert all("sip" in output for output in outputs[:2] + outputs[3:])
    for command in ("get policy", "rollout status", "rollout history"):
        hidden, missing = (
            sites.ctl(command, f"global/{name}", user=user, code=None).err for name in ("for-west", "for-none")
        )
        assert "not found" in hidden
        assert hidden == missing.replace("for-none", "for-west")
    assert "domain-admin" in sites.ctl("rollout pause global/sip", user=user, code=None).err


def test_the_console_pauses_an_inherited_rollout_in_one_subtree(sites: Sites) -> None:
    fleet = sites.fleet
    sites.ctl("create domain east --parent global")
    sites.ctl("create node east-1 --domain east")
    sites.ctl("create policy global/sip --version sip=2.0 --wave 10% --yes")
    user = fleet.add_user("eva", "domain-admin", "east")
    form = "/do/pause-rollout?name=global/sip&in=east"

    page = console_page(fleet, "/domains/east/rollouts/global.sip", user=user).text
    console_page(fleet, form, {"reason": "stocktaking"}, {}, user=user)

    assert "/do/pause-rollout?" in page
    assert "in=east" in page
    assert "View full rollout" not in page
    assert sites.get_state() != "PAUSED"
    assert "user:eva paused this rollout in" in console_page(fleet, "/domains/global/rollouts/sip").text
    assert "/do/resume-rollout?" in console_page(fleet, "/domains/global/rollouts/sip", user=user).text


def test_a_node_that_joins_during_a_local_pause_gets_the_revision_that_the_site_runs(island: Zone) -> None:
    sites = island.sites
    island.release("2.0")
    island.deliver("2.0")
    island.release("3.0")
    island.ctl("bundle import --pause-rollouts", *sites.fleet.root.export_bundle(island.controller))

    late_node = sites.add_node("late-node", island.controller)
    sites.wait(60)

    assert late_node.versions == ["2.0"]


def test_an_abort_returns_late_nodes_to_the_revision_that_they_joined_with(sites: Sites) -> None:
    controller = sites.fleet.add_controller("zone")
    sites.fleet.use_local_admin(controller)
    sites.start(STRATEGY)
    zone = Zone(sites, controller)
    zone.release("2.0")

    zone.ctl("rollout abort global/sip")
    sites.wait(40)

    assert zone.node.versions == ["2.0", "1.0"]


def test_a_revision_that_was_paused_after_its_rollout_remains_the_rollback_target(zone: Zone) -> None:
    zone.release("2.0")
    zone.ctl("rollout pause global/sip")
    zone.release("3.0")

    zone.ctl("rollout abort global/sip")
    zone.sites.wait(40)

    assert zone.node.versions == ["2.0", "3.0", "2.0"]


def test_a_late_rollback_does_not_install_a_paused_revision(island: Zone) -> None:
    sites = island.sites
    island.release("2.0")
    island.deliver("2.0")
    island.node.host.stop()
    sites.wait(60)
    island.ctl("rollout abort global/sip")
    island.release("3.0")
    island.ctl("bundle import --pause-rollouts", *sites.fleet.root.export_bundle(island.controller))

    island.node.host.start()
    sites.wait(60)

    assert island.node.versions == ["2.0", "1.0"]


def test_a_pause_during_a_rollback_does_not_change_its_target(zone: Zone) -> None:
    zone.release("2.0")
    zone.release("3.0")
    zone.node.host.stop()
    zone.sites.wait(60)
    zone.ctl("rollout abort global/sip")
    zone.sites.wait(5)

    zone.ctl("rollout pause global/sip")
    zone.node.host.start()
    zone.sites.wait(40)

    assert zone.node.versions == ["2.0", "3.0", "2.0"]


@pytest.mark.parametrize("scope", ["", "--in zone"])
def test_a_later_abort_does_not_turn_a_local_pause_into_a_rollback(zone: Zone, scope: str) -> None:
    sites = zone.sites
    late_node = sites.add_node("late-node", zone.controller)
    late_node.host.stop()
    sites.wait(60)
    zone.release("2.0")
    zone.ctl("rollout pause global/sip")
    late_node.host.start()

    sites.push("2.0", STRATEGY, port=5061)
    sites.wait(3)
    sites.ctl(f"rollout abort global/sip {scope}")
    sites.wait(40)

    assert (zone.node.versions, late_node.versions) == (["2.0"], [])


def test_a_replaced_abort_does_not_return_when_the_history_is_pruned(zone: Zone) -> None:
    zone.release("2.0")
    zone.ctl("rollout abort global/sip")
    zone.release("1.0")
    zone.release("2.0")
    assert zone.node.versions == ["2.0", "1.0", "2.0"]

    for _ in range(12):
        zone.sites.ctl("rollout retry global/sip")
        zone.sites.wait(3)
    zone.sites.wait(40)

    assert zone.node.versions == ["2.0", "1.0", "2.0"]
    assert "localStops" not in zone.share


def test_an_import_does_not_pause_a_job_that_the_site_has_completed(sites: Sites) -> None:
    root, island = sites.fleet.root, sites.fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    sites.add_node("i1", island)
    sites.ctl("create job global/bounce --action 'restart sip' --soak-time 10s --yes")
    sites.wait(5)
    root.send_bundle(island)
    sites.wait(60)
    island.send_bundle(root)
    sites.wait(5)

    island.ctl("bundle import --pause-rollouts", *root.export_bundle(island))

    assert "COMPLETED" in island.ctl("get rollouts").out


def test_the_local_pause_of_a_job_does_not_outlast_the_job(zone: Zone) -> None:
    sites = zone.sites
    for name, node in (("completes", zone.root_node), ("expires", zone.node)):
        node.has_calls = True
        sites.ctl(f"create job global/{name} --action 'restart sip' --soak-time 10s --ttl 150s -y")
        sites.wait(40)
        zone.ctl(f"rollout pause --job global/{name}")
        sites.wait(10)
        node.has_calls = False
        sites.wait(80)
        if name == "completes":
            assert "COMPLETED" in sites.ctl("get job global/completes").out
            zone.ctl("rollout resume --job global/completes")
    sites.wait(30)

    assert "PAUSED" not in zone.ctl("get rollouts").out


def test_a_paused_import_warns_about_a_rollback_that_it_cannot_hold(sites: Sites) -> None:
    root, island = sites.fleet.root, sites.fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    node = sites.add_node("i1", island)
    for version in ("1.0", "2.0"):
        sites.push(version, STRATEGY)
        sites.wait(5)
        root.send_bundle(island)
        sites.wait(40)
    sites.ctl("rollout abort global/sip")

    text = island.ctl("bundle import --pause-rollouts", *root.export_bundle(island)).out
    sites.wait(90)

    assert node.versions == ["2.0", "1.0"]
    assert "policy global/sip takes effect without a pause" in text


def test_a_site_applies_the_failure_action_of_an_enforced_policy(island: Zone) -> None:
    sites = island.sites
    failing_node = sites.add_node("zz-node", island.controller)
    failing_node.crashes_on = "2.0"
    sites.ctl("set policy global/sip --version sip=2.0 --enforced --on-failure abort --yes")
    sites.wait_until(lambda: sites.get_state() == "TAIL", timeout_s=120, step_s=5)

    sites.fleet.root.send_bundle(island.controller)
    sites.wait(150)

    assert island.node.versions == ["2.0", "1.0"]
    assert island.share["state"] == "ROLLOUT_STATE_ABORTED"


def test_a_rollout_without_a_canary_names_the_zone_that_aborted_it(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    sites.add_node("zone-node", zone).has_calls = True
    sites.push("2.0", STRATEGY)
    sites.wait(5)

    sites.ctl("rollout abort global/sip --in zone")
    sites.wait(15)

    assert "zone aborted it locally" in sites.ctl("get rollouts").out


def test_a_stable_rollout_names_the_domain_whose_abort_keeps_it_from_completing(sites: Sites) -> None:
    sites.add_node("n1")
    sites.ctl("create domain annex --parent global")
    sites.start(STRATEGY)
    sites.push("2.0", STRATEGY)
    sites.ctl("rollout abort global/sip --in annex")

    sites.wait_until(lambda: sites.get_state() == "TAIL", step_s=10)

    assert "annex aborted it locally" in sites.ctl("get rollout global/sip -o json").json["rollout"].get("reason", "")
    sites.ctl("rollout resume global/sip --in annex")
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)


def test_the_advice_counts_the_nodes_that_a_site_has_updated(island: Zone) -> None:
    def get_advice() -> str:
        island.controller.send_bundle(island.sites.fleet.root)
        island.sites.wait(15)
        return island.sites.ctl("rollout status global/sip", code=None).out

    island.release("2.0")
    assert "updated in air-gapped sites" not in get_advice()
    island.deliver("2.0")
    assert "SAFE  1 node updated; 1 node updated in air-gapped sites (last known)" in get_advice()

    island.sites.ctl("delete node root-node --reason unused")
    assert "SAFE  1 node updated in air-gapped sites (last known)" in get_advice()


def test_an_export_lists_only_the_commands_for_the_site(island: Zone) -> None:
    ctl, directory = island.sites.ctl, island.sites.fleet.directory
    ctl("command ping root-node --wait")
    assert "command" not in ctl("bundle export --to island --out", directory / "first").err

    island.controller.send_bundle(island.sites.fleet.root)
    ctl("command ping zone-node")
    assert "1 command: " in ctl("bundle export --to island --out", directory / "second").err
