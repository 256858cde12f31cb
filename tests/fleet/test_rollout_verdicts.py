"""A rollout is COMPLETED, and a wait succeeds, only if the nodes' reports show it."""

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import rollout_pb2
from tests.fleet.backlogs import lose_frames
from tests.fleet.console import console_page
from tests.fleet.fleet import RECONNECT_TIME_S
from tests.fleet.sites import Sites, Strategy

ONE = {"maxUnavailable": 1, "soakTime": "10s"}
WAIT = "wait rollout global/sip --for state=COMPLETED --wait-timeout 60s"

with_and_without_strategy = pytest.mark.parametrize("strategy", [ONE, None], ids=["rollout", "edit"])


def release_irreversibly(sites: Sites, strategy: Strategy | None) -> None:
    sites.push("1.0", strategy)
    sites.ctl(WAIT)
    sites.publish("2.0")
    sites.ctl("set artifact global/sip-2-0 --irreversible-reason 'migrates the database'")
    sites.push("2.0", strategy)
    sites.ctl(WAIT)


@with_and_without_strategy
def test_an_undo_past_an_irreversible_release_is_blocked(sites: Sites, strategy: Strategy | None) -> None:
    node = sites.add_node("n1")
    release_irreversibly(sites, strategy)

    undo = sites.ctl("rollout undo global/sip --yes -o json").json

    assert undo["rollout"].get("state") != "ROLLOUT_STATE_COMPLETED"
    sites.ctl(WAIT, code=ExitCode.STOPPED)
    sites.wait_until(lambda: sites.get_state() == "BLOCKED", timeout_s=60)
    assert "BLOCKED: a safety check blocks sip on 1 node" in sites.ctl(WAIT, code=ExitCode.STOPPED).err
    assert "SAFE" not in sites.ctl("rollout status global/sip --watch", code=ExitCode.STOPPED).out
    assert "COMPLETED" not in sites.ctl("get rollouts").out
    assert "The rollout is blocked" in console_page(sites.fleet, "/domains/global/rollouts/sip").text
    assert node.version == "2.0"

    sites.ctl("set artifact global/sip-2-0 --irreversible-reason ''")
    sites.wait_until(lambda: sites.get_state() == "COMPLETED")
    assert node.version == "1.0"


def test_a_wait_fails_for_a_blocked_node_although_another_is_offline(sites: Sites) -> None:
    sites.add_node("n1").version = "2.0"
    sites.add_node("n2")
    sites.add_node("n3").host.stop()
    sites.publish("2.0")
    sites.ctl("set artifact global/sip-2-0 --irreversible-reason 'migrates the database'")
    sites.wait(90)

    sites.push("1.5", ONE)

    assert "a safety check blocks 1 node" in sites.ctl(WAIT, code=ExitCode.STOPPED).err


def test_a_wait_fails_for_a_blocked_node_while_the_canary_soaks(sites: Sites) -> None:
    sites.add_node("n1", side="a").version = "2.0"
    sites.add_node("n2", side="a")
    sites.publish("2.0")
    sites.ctl("set artifact global/sip-2-0 --irreversible-reason 'migrates the database'")
    sites.wait(90)

    sites.push("1.5", {"maxUnavailable": 2, "soakTime": "100s", "waves": [{"nodeFilter": "labels.side = a"}]})

    assert "RUNNING: a safety check blocks 1 node" in sites.ctl(WAIT, code=ExitCode.STOPPED).err
    sites.ctl("wait rollout global/sip --for state=BLOCKED")


def test_a_wait_for_the_tail_outlasts_a_blocked_node(sites: Sites) -> None:
    sites.add_node("n1").version = "2.0"
    sites.add_node("n2").host.stop()
    sites.publish("2.0")
    sites.ctl("set artifact global/sip-2-0 --irreversible-reason 'migrates the database'")
    sites.add_node("n3")
    sites.wait(90)

    sites.push("1.5", ONE)

    sites.ctl("wait rollout global/sip --for state=TAIL")
    sites.ctl("wait rollout global/sip --for state=PAUSED --wait-timeout 1s", code=ExitCode.TIMEOUT)


@pytest.mark.parametrize("withdrawal", ["delete policy global/sip", "set policy global/sip --node-tag lab"])
def test_withdrawing_a_value_without_a_strategy_awaits_the_nodes_that_run_it(sites: Sites, withdrawal: str) -> None:
    node = sites.add_node("n1")
    sites.ctl("create policy global/base --version sip=1.0 --yes")
    sites.ctl("create policy global/sip --version sip=2.0 --priority 1 --yes")
    sites.ctl(WAIT)
    sites.ctl("create node never-connected")
    sites.wait(30)
    node.host.stop()

    sites.ctl(f"{withdrawal} --yes")

    assert "state is TAIL" in sites.ctl(WAIT.replace("60s", "5s"), code=ExitCode.TIMEOUT).err
    node.host.start()
    sites.ctl(WAIT)
    assert node.version == "1.0"


@with_and_without_strategy
def test_a_deletion_that_would_revert_an_irreversible_release_is_blocked(
    sites: Sites, strategy: Strategy | None
) -> None:
    node = sites.add_node("n1")
    sites.ctl("create policy global/base --version sip=1.0 --priority -1 --yes")
    release_irreversibly(sites, strategy)

    sites.ctl("delete policy global/sip --yes")

    assert "a safety check blocks" in sites.ctl(WAIT, code=ExitCode.STOPPED).err
    assert node.version == "2.0"


def test_a_blocked_rollout_does_not_delay_a_prune(sites: Sites) -> None:
    sites.add_node("n1")
    release_irreversibly(sites, ONE)
    sites.push("1.0", ONE, "global/voice")
    sites.wait_until(lambda: sites.ctl("get rollout global/voice -o json").json["rollout"].get("complete"))

    sites.run_ci()

    sites.ctl("get policy global/sip", code=ExitCode.NOT_FOUND)
    sites.wait_until(lambda: sites.get_state("global/voice") == "BLOCKED", timeout_s=60)


def test_a_node_that_is_blocked_in_a_site_blocks_the_rollout(sites: Sites) -> None:
    island, zone = sites.fleet.add_air_gapped_controller("island"), sites.fleet.add_controller("zone")
    sites.fleet.root.send_bundle(island)
    sites.add_node("i1", island)
    sites.publish("1.0")
    sites.ctl("set artifact global/sip-1-0 --irreversible-reason 'migrates the database'")
    sites.push("0.9", ONE)

    def exchange_bundles() -> None:
        for _ in range(2):
            sites.wait(5)
            sites.fleet.root.send_bundle(island)
            sites.wait(30)
            island.send_bundle(sites.fleet.root)

    exchange_bundles()

    sites.ctl(WAIT, code=ExitCode.STOPPED)
    assert "COMPLETED" not in sites.ctl("rollout status global/sip").out
    sites.wait(10)
    assert "TAIL" in zone.ctl("get rollout global/sip", user=sites.fleet.root.admin).out

    sites.ctl("set artifact global/sip-1-0 --irreversible-reason ''")
    exchange_bundles()
    sites.wait(10)
    assert "COMPLETED" in zone.ctl("get rollout global/sip", user=sites.fleet.root.admin).out


@pytest.mark.parametrize("options", ["--max-unavailable 1 --soak-time 10s", ""], ids=["rollout", "edit"])
def test_every_component_needs_one_node_that_runs_it(sites: Sites, options: str) -> None:
    node = sites.add_node("n1")
    sites.add_node("n2")

    sites.ctl(f"create policy global/sip --version sip=2.0 --version exporter=1.0 --yes {options}")

    failure = sites.ctl(WAIT.replace("60s", "5m"), code=ExitCode.STOPPED)
    assert "all selected nodes ignore the component exporter" in failure.err
    sites.add_exporter(node)
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", timeout_s=120)


def test_a_zone_may_lack_a_component_that_another_domain_runs(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    sites.add_node("n1", zone)
    sites.add_exporter(sites.add_node("n2"))
    sites.wait(10)

    sites.ctl("create policy global/sip --version sip=2.0 --version exporter=1.0 --soak-time 5s --yes")

    sites.ctl(WAIT.replace("60s", "5m"))
    zone.ctl("wait rollout zone/global.sip --for state=COMPLETED", user=sites.fleet.root.admin)


def test_a_node_that_joins_during_the_tail_must_report_too(sites: Sites) -> None:
    sites.add_node("n1")
    late = sites.add_node("n2")
    late.host.stop()
    sites.wait(45)
    sites.push("2.0", ONE)
    sites.wait_until(lambda: sites.get_state() == "TAIL")
    sites.ctl("create node n3")

    late.host.start()
    sites.wait_until(lambda: late.version == "2.0")
    sites.wait(40)

    assert "TAIL" in sites.ctl("get rollouts").out
    assert "not applied yet on 1 node, such as n3" in sites.ctl("rollout status global/sip").out
    sites.add_node("n3")
    sites.ctl(WAIT)


def test_a_watch_shows_the_completion_that_only_a_report_causes(sites: Sites) -> None:
    node, root = sites.add_node("n1"), sites.fleet.root
    sites.ctl("create policy global/sip --version exporter=1.0 --max-unavailable 1 --yes")
    sites.ctl(WAIT, code=ExitCode.STOPPED)
    states = (reply.changed.state for reply in root.api.WatchRollouts(rollout_pb2.WatchRolloutsRequest(), timeout=120))
    assert next(states) == rollout_pb2.ROLLOUT_STATE_BLOCKED

    sites.add_exporter(node)

    assert rollout_pb2.ROLLOUT_STATE_COMPLETED in states


def test_a_zone_does_not_vouch_for_the_nodes_of_other_domains(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    sites.fleet.add_controller("sibling").ctl("create node absent")
    sites.push("2.0", None)
    sites.wait_until(lambda: node.version == "2.0" and node.is_up)
    sites.wait(20)

    status = zone.ctl("get rollout global/sip -o json", user=sites.fleet.root.admin).json["rollout"]

    assert status["state"] == "ROLLOUT_STATE_TAIL"
    assert "zone/global.sip" in status["reason"]
    zone.ctl("wait rollout zone/global.sip --for state=COMPLETED", user=sites.fleet.root.admin)


def test_a_wait_at_another_controller_does_not_accept_the_previous_revision(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    zone = sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    sites.start(ONE)
    sites.wait(30)
    zone.ctl(WAIT)

    with lose_frames(monkeypatch, zone, "2.0-new"):
        sites.push("2.0-new", ONE)
        zone.ctl(WAIT.replace("60s", "1s"), code=ExitCode.TIMEOUT)
        sites.fleet.partition(zone)
    sites.fleet.heal(zone)
    sites.wait(RECONNECT_TIME_S)

    zone.ctl(WAIT)
    assert node.version == "2.0-new"


def test_a_wait_works_if_the_master_of_record_cannot_tell_its_position(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    zone = sites.fleet.add_controller("zone")
    sites.add_node("n1", zone)
    sites.start(ONE)
    monkeypatch.setattr("controller.sync.forwarded_writes.READ_POSITION", "unknown to release 0.1.0")

    zone.ctl(WAIT)


def test_a_disconnected_zone_can_wait_for_its_own_node(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    sites.add_node("n1", zone)
    sites.push("2.0", None)
    sites.ctl(WAIT)
    sites.fleet.partition(zone)
    sites.wait(30)
    wait = "wait node n1 --for drift.state=IN_SPEC --wait-timeout 1s"

    assert "last known policies" in zone.ctl(wait).err
    assert "stale reads" not in sites.ctl(wait, code=ExitCode.TIMEOUT).err


def test_an_ignored_component_raises_an_attention_item(sites: Sites) -> None:
    node = sites.add_node("n1")
    sites.ctl("create policy global/metrics --config exporter:port=9100 --yes")
    sites.wait(70)

    (item,) = sites.fleet.root.attention("COMPONENT_IGNORED")
    assert "exporter" in item.cause

    sites.add_exporter(node)
    sites.wait_until(lambda: not sites.fleet.root.attention("COMPONENT_IGNORED"), timeout_s=180, step_s=10)


def test_a_wait_at_the_root_follows_the_policy_of_a_zone(sites: Sites) -> None:
    node = sites.add_node("n1", sites.fleet.add_controller("zone"))
    sites.push("2.0", ONE, "zone/sip")

    sites.ctl(WAIT.replace("global", "zone"))

    assert node.version == "2.0"


def test_a_blocked_node_that_joins_after_the_completion_blocks_the_rollout(sites: Sites) -> None:
    zone, admin = sites.fleet.add_controller("zone"), sites.fleet.root.admin
    sites.ctl("create policy global/sip --config sip:port=2 --max-unavailable 1 --soak-time 3s --yes")
    sites.ctl(WAIT)
    sites.wait(60)

    sites.add_node("n1", zone, configuration={"keep": "me"})
    sites.wait(40)

    assert "a safety check blocks sip on 1 node" in sites.ctl(WAIT, code=ExitCode.STOPPED).err
    zone.ctl(WAIT, user=admin, code=ExitCode.STOPPED)
    sites.ctl(WAIT.replace("global/sip", "zone/global.sip"), code=ExitCode.STOPPED)
    assert "SAFE" not in sites.ctl("rollout status global/sip").out
    assert "BLOCKED" in sites.ctl("get rollouts").out


def test_a_node_that_is_created_after_the_completion_must_report_too(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    sites.add_node("n1", zone)
    sites.push("2.0", ONE)
    sites.ctl(WAIT)

    sites.ctl("create node never --domain zone")
    sites.wait(5)

    assert sites.get_state() == "TAIL"
    assert "TAIL" in zone.ctl("get rollout global/sip", user=sites.fleet.root.admin).out
    sites.ctl("delete node never")
    sites.ctl(WAIT)
