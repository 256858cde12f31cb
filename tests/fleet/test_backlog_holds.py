"""Nodes do not act on a change that the rest of a bundle or of a sync backlog withdraws."""

import asyncio
import re
from typing import Any

import pytest

from controller.fleet.dispatch.deliverer import Deliverer, Effect, SendCommand
from controller.sync.bundle import importer
from controller.sync.driver import SessionDriver
from souverix.v1.command_pb2 import ListDeliveriesRequest
from tests.fleet.backlogs import disconnect, sync_until_withdrawal, use_small_batches
from tests.fleet.fleet import RECONNECT_TIME_S, Controller
from tests.fleet.sites import Daemon, Sites
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    use_small_batches(monkeypatch)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The IDs of the commands that controllers have sent to nodes."""
    command_ids: list[str] = []
    tick = Deliverer.tick

    def record(deliverer: Deliverer, now_ms: int) -> list[Effect]:
        effects = tick(deliverer, now_ms)
        command_ids.extend(effect.target.command_id for effect in effects if isinstance(effect, SendCommand))
        return effects

    monkeypatch.setattr(Deliverer, "tick", record)
    return command_ids


def slow_down(monkeypatch: pytest.MonkeyPatch, owner: type, method: str) -> None:
    """Runs the calls of an asynchronous method one at a time, a second apart."""
    original, lock = getattr(owner, method), asyncio.Lock()

    async def run_slowly(*arguments: Any) -> Any:
        async with lock:
            await asyncio.sleep(1)
            return await original(*arguments)

    monkeypatch.setattr(owner, method, run_slowly)


def restart(at: Controller, node: Daemon) -> str:
    """Issues a restart command, and returns its ID."""
    return str(at.ctl(f"command restart {node.name} --component sip --ttl 1d --yes -o json").json["command"]["id"])


def assert_only_a_new_command_is_sent(sites: Sites, at: Controller, node: Daemon, sent: list[str]) -> None:
    command_id = restart(at, node)
    sites.wait(2)
    assert sent == [command_id]


def test_a_reconnected_zone_skips_a_cancelled_command(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    sites.fleet.partition(zone)
    sites.wait(30)
    root.ctl("command cancel", restart(root, node))
    slow_down(monkeypatch, SessionDriver, "_commit")

    sites.fleet.heal(zone)
    sites.wait(RECONNECT_TIME_S + 10)

    assert_only_a_new_command_is_sent(sites, zone, node, sent)


def interrupt_backlog(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> tuple[Controller, Daemon]:
    """Disconnects a zone that has received a command, but not its cancellation. Returns the zone and its node."""
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    disconnect(sites, zone)
    root.ctl("command cancel --reason mistake", restart(root, node))
    sync_until_withdrawal(sites, zone, monkeypatch)
    return zone, node


def list_reasons(at: Controller) -> list[str]:
    """Returns the reason of each command's only delivery."""
    commands = at.ctl("get commands -o json").json["commands"]
    requests = (ListDeliveriesRequest(name=command["name"]) for command in commands)
    return [at.api.ListDeliveries(request).deliveries[0].reason for request in requests]


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_zone_skips_a_cancelled_command_if_its_link_fails_during_the_backlog(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch, is_restarted: bool
) -> None:
    zone, node = interrupt_backlog(sites, monkeypatch)
    if is_restarted:
        zone.restart()
    sites.wait(400)
    assert list_reasons(zone) == ["WAITS_FOR_BACKLOG"]
    slow_down(monkeypatch, SessionDriver, "_commit")

    sites.fleet.heal(zone)
    sites.wait(RECONNECT_TIME_S + 10)

    assert_only_a_new_command_is_sent(sites, zone, node, sent)


def test_a_zone_runs_its_own_commands_during_a_hold_and_says_what_is_held(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    zone, node = interrupt_backlog(sites, monkeypatch)

    assert_only_a_new_command_is_sent(sites, zone, node, sent)

    sites.wait(35)
    (item,) = zone.attention("BACKLOG_HELD")
    assert re.match(r"zone-control holds 1 command \(commands/\S+\).* lacks \d+ events?\. ", item.cause)
    status = zone.ctl("federation status").out
    assert "holds 1 command" in status
    assert "--lift-hold" in zone.ctl(re.findall("run: souverixctl (.*)", status)[0], "-o", "json").out
    [command] = re.findall(r"commands/(\w+)", item.cause)
    assert "the command is held" in zone.ctl("command results --wait-timeout 1s", command, code=7).err
    sites.fleet.heal(zone)
    sites.wait(RECONNECT_TIME_S + 35)
    assert not zone.attention("BACKLOG_HELD")


def test_the_preview_of_a_lift_names_a_component_that_the_node_has_not_reported(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    sites.add_node("n1", zone)
    disconnect(sites, zone)
    for colour in ("red", "mistake"):
        root.ctl(f"set desired-state n1 --config till:colour={colour}")
    sync_until_withdrawal(sites, zone, monkeypatch)

    assert "the configuration of till" in zone.ctl("command apply-desired n1 --lift-hold --dry-run").err


def test_a_hold_survives_a_failover_and_a_restore(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    zone, _ = interrupt_backlog(sites, monkeypatch)
    share_logs_between_replicas(monkeypatch)
    with fail_over_to_standby(zone):
        sites.wait(40)
    zone.restore(zone.back_up())
    sites.wait(40)

    assert zone.attention("BACKLOG_HELD")
    assert not sent


def test_a_quarantine_in_an_incomplete_backlog_applies_at_once(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    disconnect(sites, zone)
    root.ctl("label node n1 case=17")
    root.ctl("set lifecycle n1 quarantine --reason suspicious --exit-condition inspected")
    root.ctl("set desired-state n1 --version sip=mistake")

    sync_until_withdrawal(sites, zone, monkeypatch)

    assert "holds the changes to nodes/n1" in zone.ctl("federation status").out
    restart(zone, node)
    sites.wait(2)
    assert list_reasons(zone) == ["NODE_ISOLATED"]


@pytest.mark.parametrize("is_staged", [False, True])
def test_a_withdrawn_revision_waits_only_on_its_nodes_until_the_hold_is_lifted(
    sites: Sites, monkeypatch: pytest.MonkeyPatch, is_staged: bool
) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    held, lifted, other = (sites.add_node(name, zone) for name in ("n1", "n2", "n3"))
    zone.ctl("set node n1 --tag voice")
    zone.ctl("set node n2 --tag voice")
    root.ctl("set authority zone --sync opportunistic")
    sites.wait(5)
    disconnect(sites, zone)
    options = "--max-unavailable 2" if is_staged else ""
    root.ctl(f"create policy zone/sip --node-tag voice --version sip=2.0 {options} --yes")
    root.ctl("create policy zone/unused --node-tag none --version sip=3.0 --yes")
    root.ctl("set policy zone/sip --version sip=2.0-mistake --yes")
    sync_until_withdrawal(sites, zone, monkeypatch)
    zone.ctl("set desired-state n3 --version sip=1.5")
    sites.wait(400)
    assert (held.versions, lifted.versions, other.versions) == ([], [], ["1.5"])
    assert "held until the rest" in zone.ctl("rollout status zone/sip" if is_staged else "describe node n1").out

    plan = zone.ctl("command apply-desired --domain zone --lift-hold --dry-run").err
    assert ("the rollout of domains/zone/policies/sip" if is_staged else "sip from version 1.0 to 2.0") in plan
    assert "n3" not in plan
    zone.ctl("command apply-desired n2 --lift-hold --yes")
    sites.wait(60)
    assert (held.versions, lifted.versions) == ([], ["2.0"])
    assert "holds the changes to domains/zone/policies/sip, because" in zone.ctl("federation status").out

    sites.fleet.heal(zone)
    sites.wait_until(lambda: held.versions)
    assert held.versions == ["2.0-mistake"]


def test_a_withdrawn_override_waits(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    disconnect(sites, zone)
    for version in ("2.0", "2.0-mistake"):
        root.ctl(f"set desired-state n1 --version sip={version}")
    sync_until_withdrawal(sites, zone, monkeypatch)
    sites.wait(30)
    assert "held" in zone.ctl("command apply-desired n1 --wait", code=None).out

    sites.fleet.heal(zone)
    sites.wait_until(lambda: node.versions)
    assert node.versions == ["2.0-mistake"]


def test_a_held_edit_is_delivered_if_the_rest_of_the_backlog_does_not_affect_its_node(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    node, _ = (sites.add_node(name, zone) for name in ("n1", "n2"))
    disconnect(sites, zone)
    root.ctl("set desired-state n1 --version sip=2.0")
    root.ctl("set desired-state n2 --version sip=2.0-mistake")
    sync_until_withdrawal(sites, zone, monkeypatch)
    sites.wait(30)
    assert not node.versions

    sites.fleet.heal(zone)
    sites.wait(RECONNECT_TIME_S + 10)

    assert node.versions == ["2.0"]


@pytest.mark.parametrize("resource", ["desired-state n1", "policy zone/sip --yes"])
def test_a_local_edit_does_not_release_the_held_value_that_it_keeps(
    sites: Sites, monkeypatch: pytest.MonkeyPatch, resource: str
) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    root.ctl("create policy zone/sip --version sip=1.0 --yes")
    root.ctl("set authority zone --sync opportunistic")
    sites.wait(5)
    disconnect(sites, zone)
    for version in ("2.0", "2.0-mistake"):
        root.ctl(f"set {resource} --version sip={version}")
    sync_until_withdrawal(sites, zone, monkeypatch)

    zone.ctl(f"set {resource} --config sip:route=new")
    sites.wait(30)

    assert not node.restarts


def test_a_held_job_waits_on_all_members_of_a_redundancy_group(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    root.ctl("set domain global --redundancy-label pair --yes")
    pair = sites.add_pair("oslo", zone)
    root.ctl("set authority zone --sync opportunistic")
    sites.wait(5)
    disconnect(sites, zone)
    root.ctl("create job zone/bounce --action 'restart sip' --max-unavailable 2 --soak-time 10s --yes")
    root.ctl("create policy global/mistake --node-tag none --version sip=1.0 --yes")

    sync_until_withdrawal(sites, zone, monkeypatch)
    sites.wait(30)
    assert not sent

    sites.fleet.heal(zone)
    sites.wait_until(lambda: all(node.restarts for node in pair))


def test_a_node_does_not_roll_back_to_a_held_revision(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    root.ctl("create policy global/sip --version sip=2.0 --soak-time 1h --yes")
    sites.wait_until(lambda: node.restarts and node.is_up)
    node.host.stop()
    disconnect(sites, zone)
    root.ctl("rollout abort global/sip --reason slow")
    sites.add_node("n2")
    sites.wait(120)
    for version in ("3.0", "3.0-mistake"):
        root.ctl(f"set policy global/sip --version sip={version} --soak-time 10s --max-unavailable 5 --yes")
        sites.wait_until(lambda: sites.get_state() == "TAIL", step_s=10)
    sync_until_withdrawal(sites, zone, monkeypatch)
    node.host.start()
    sites.wait(30)
    assert "DRAINING" not in zone.ctl("describe node n1").out, "a step has started"

    sites.fleet.heal(zone)
    sites.wait_until(lambda: node.version == "3.0-mistake")

    assert "3.0" not in node.versions


def test_a_step_in_progress_does_not_time_out_waiting_for_a_held_edit(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    root.ctl("set authority zone --sync opportunistic")
    sites.wait(5)
    disconnect(sites, zone)
    root.ctl("create policy global/routes --config sip:route=new --yes")
    root.ctl("set policy global/routes --config sip:route=mistake --yes")
    monkeypatch.setattr("tests.fleet.sites.RESTART_S", 45)
    zone.ctl("create policy zone/sip --version sip=2.0 --soak-time 10s --yes")
    sites.wait_until(lambda: node.restarts, step_s=1)

    sync_until_withdrawal(sites, zone, monkeypatch)
    assert not node.is_up
    sites.wait(120)

    assert zone.ctl("get rollout zone/sip -o json").json["rollout"]["state"] == "ROLLOUT_STATE_COMPLETED"
    assert node.versions == ["2.0"]


def test_a_hold_passes_down_the_tree_but_spares_the_commands_from_below_the_link(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    root, region = sites.fleet.root, sites.fleet.add_controller("region", level="regional")
    zone = sites.fleet.add_controller("zone", region)
    node = sites.add_node("n1", zone)
    disconnect(sites, region)
    root.ctl("command cancel --reason mistake", restart(root, node))
    sync_until_withdrawal(sites, region, monkeypatch)
    zone.restart()
    sites.wait(RECONNECT_TIME_S + 10)
    assert list_reasons(zone) == ["WAITS_FOR_BACKLOG"]

    assert_only_a_new_command_is_sent(sites, region, node, sent)

    sites.fleet.heal(region)
    sites.wait(RECONNECT_TIME_S + 35)
    assert len(sent) == 1
    assert not zone.attention("BACKLOG_HELD")


def test_a_hold_ends_if_the_parent_has_lost_the_rest(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    disconnect(sites, zone)
    command_id = restart(root, node)
    backup = root.back_up()
    root.ctl("command cancel --reason mistake", command_id)
    sync_until_withdrawal(sites, zone, monkeypatch)
    root.restore(backup)

    sites.fleet.heal(zone)

    sites.wait_until(lambda: sent == [command_id], timeout_s=120)


def test_a_sites_connected_zone_skips_a_cancelled_command(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    root, site = sites.fleet.root, sites.fleet.add_air_gapped_controller("site")
    root.send_bundle(site)
    zone = sites.fleet.add_controller("zone", site)
    node = sites.add_node("n1", zone)
    site.send_bundle(root)
    root.ctl("command cancel", restart(root, node))
    slow_down(monkeypatch, importer.BundleImporter, "_propose")

    root.send_bundle(site)
    sites.wait(10)

    assert_only_a_new_command_is_sent(sites, zone, node, sent)


@pytest.mark.parametrize("is_repeated", [True, False])
def test_an_interrupted_import_holds_commands_until_it_is_repeated_or_lifted(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch, is_repeated: bool
) -> None:
    root, site = sites.fleet.root, sites.fleet.add_air_gapped_controller("site")
    root.send_bundle(site)
    node = sites.add_node("n1", site)
    site.send_bundle(root)
    root.ctl("command cancel --reason mistake", restart(root, node))
    bundle, propose = root.export_bundle(site), importer.BundleImporter._propose  # noqa: SLF001 wrapped below

    async def fail_at_cancellation(self: importer.BundleImporter, *arguments: Any) -> Any:
        if self._dry_run is None and "mistake" in str(arguments[-1]):
            raise OSError("the drive was removed")
        return await propose(self, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(importer.BundleImporter, "_propose", fail_at_cancellation)
        site.ctl("bundle import", *bundle, code=None)
    sites.wait(5)
    site.restart()
    sites.wait(400)
    assert not sent

    if is_repeated:
        site.ctl("bundle import", *bundle)
        assert_only_a_new_command_is_sent(sites, site, node, sent)
    else:
        assert "releases commands/" in site.ctl("command apply-desired n1 --lift-hold --yes").err
        sites.wait_until(lambda: node.restarts, timeout_s=30)
        assert "incomplete sync" not in site.ctl("federation status").out


def test_a_zone_keeps_an_inherited_hold_until_its_restored_region_has_caught_up(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    root, region = sites.fleet.root, sites.fleet.add_controller("region", level="regional")
    zone = sites.fleet.add_controller("zone", region)
    node = sites.add_node("n1", zone)
    disconnect(sites, region)
    backup = region.back_up()
    root.ctl("command cancel --reason mistake", restart(root, node))
    sync_until_withdrawal(sites, region, monkeypatch)

    region.restore(backup)
    sites.wait(RECONNECT_TIME_S + 60)
    assert list_reasons(zone) == ["WAITS_FOR_BACKLOG"]

    sites.fleet.heal(region)
    sites.wait(RECONNECT_TIME_S + 35)
    assert not sent
    assert not zone.attention("BACKLOG_HELD")


def test_held_tags_do_not_add_a_node_to_a_job(sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    sites.add_node("n1", zone)
    sites.add_node("n2", zone, rack="a").host.stop()  # It keeps the job open.
    root.ctl("create job zone/bounce --action 'restart sip' --filter 'labels.rack = a' --soak-time 10s --yes")
    sites.wait(5)
    disconnect(sites, zone)
    sent.clear()
    root.ctl("label node n1 rack=a")
    root.ctl("label node n1 rack=mistake")

    sync_until_withdrawal(sites, zone, monkeypatch)
    sites.wait(60)

    assert zone.node("n1").spec.labels["rack"] == "a"
    assert not sent
