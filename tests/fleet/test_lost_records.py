"""Controllers converge although a restore or revocation has removed a record that other events depend on."""

import pytest

from controller.nodelink.stray_agents import GRACE_PERIOD_S, RETENTION_S
from souverix.cli.exit_codes import ExitCode
from souverix.node.main import main as souverix_node
from souverix.v1.node_pb2 import MoveNodeRequest
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replacement import rebuild
from tests.fleet.replication import create_nodes, create_policy, policy_versions
from tests.fleet.runtime import run_command

SETTLE_S = 70


def test_a_voided_transfer_does_not_hide_the_writes_of_an_honest_zone(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    fleet.advance(seconds=30)
    for master in (region, zone):
        region.ctl("federation transfer-authority zone --reason drill --wait --to", master.id)
    fleet.advance(seconds=3)
    create_policy(zone, "zone/before", durable_at="global")

    root.ctl("federation revoke-controller region-control --reason drill --void-since 20s")
    rebuild(fleet, region)
    fleet.advance(seconds=SETTLE_S)
    create_policy(zone, "zone/after", durable_at="global")

    assert [sorted(policy_versions(controller, "zone")) for controller in (root, region, zone)] == [
        ["after", "before"]
    ] * 3


def test_bundles_return_root_events_that_only_a_grandchild_has(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_air_gapped_controller("zone", region)
    region.send_bundle(zone)
    zone.admin = root.admin
    backups = root.back_up(), region.back_up()
    create_policy(root, "global/sip")
    fleet.advance(seconds=3)
    region.send_bundle(zone)

    region.stop()
    root.restore(backups[0])
    region.restore(backups[1])
    fleet.advance(seconds=10)
    root.confirm_membership()
    for source, target in ((zone, region), (region, zone)) * 3:
        source.send_bundle(target, "--full", code=None)
        fleet.advance(seconds=10)

    assert [policy_versions(controller, "global") for controller in (root, zone)] == [{"sip": "v1"}] * 2


def test_a_node_survives_a_restore_that_recovers_half_of_its_move(fleet: Fleet) -> None:
    root, source, target = fleet.root, fleet.add_controller("a"), fleet.add_controller("b")
    create_nodes(source, "n", 1)
    fleet.advance(seconds=3)
    backup = root.back_up()
    fleet.partition(target)
    fleet.advance(seconds=20)
    root.api.MoveNode(MoveNodeRequest(name="nodes/n-0", domain="b", reason="relocated"))
    fleet.advance(seconds=3)

    root.restore(backup)
    fleet.heal(target)
    fleet.advance(seconds=SETTLE_S)
    root.confirm_membership()
    fleet.advance(seconds=10)

    assert root.node_ids() == ["n-0"]
    assert target.node_ids() == ["n-0"]


@pytest.mark.parametrize(("origin", "remedy"), [("sibling", "repeat the move"), ("parent", "join the old domain")])
def test_an_agent_that_followed_a_wholly_lost_move_is_reported_and_recovers(
    fleet: Fleet, origin: str, remedy: str
) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    source = fleet.add_controller("source") if origin == "sibling" else root
    node = fleet.add_node("n1", source)
    fleet.advance(seconds=5)

    def join(controller: Controller) -> None:
        node.stop()
        node.upstream = controller
        node.configure({"controllers": [controller.address], "enrollment": [controller.enrollment_address]})
        files = ("--config", node.settings_file, "--state-dir", node.data_dir)
        run_command(souverix_node, ("join", controller.create_token("--node", "n1"), "--replace", *files))
        node.start()
        fleet.advance(seconds=10)

    backups = {
        other_controller.name: (other_controller, other_controller.back_up())
        for other_controller in (root, source, zone)
    }.values()
    root.ctl("set placement n1 --domain zone")
    fleet.advance(seconds=3 * GRACE_PERIOD_S)
    [item] = source.attention("STRAY_AGENT")
    assert item.next_step == "souverixctl create token zone --node n1"
    join(zone)
    assert zone.node_ids("mode = LIVE") == ["n1"]

    for controller, _ in backups:
        controller.stop()
    for controller, backup in backups:
        controller.restore(backup)
    fleet.advance(seconds=3 * GRACE_PERIOD_S)
    root.confirm_membership()
    [item] = zone.attention("STRAY_AGENT")
    assert "repeat the move" in item.cause

    if remedy == "repeat the move":
        root.ctl("set placement n1 --domain zone")
        fleet.advance(seconds=SETTLE_S)
    else:
        join(source)
        fleet.advance(seconds=RETENTION_S + SETTLE_S)

    assert "SUCCEEDED" in root.ctl("command ping n1 --wait --ttl 10s -o json").out
    assert not zone.attention("STRAY_AGENT")


def test_a_site_asks_for_a_full_bundle_after_losing_acknowledged_events(fleet: Fleet) -> None:
    root, site = fleet.root, fleet.add_air_gapped_controller("site")
    root.send_bundle(site)
    site.admin = root.admin
    backup = site.back_up()
    create_policy(root, "global/first")
    root.send_bundle(site)
    site.send_bundle(root)
    site.restore(backup)
    create_policy(root, "global/second")

    assert root.send_bundle(site, code=None).code
    site.restart()
    fleet.advance(seconds=10)
    [item] = site.attention("BUNDLE_INCOMPLETE")
    assert item.next_step == f"souverixctl bundle export --to {site.id} --full --out DIR"

    root.send_bundle(site, "--full")
    fleet.advance(seconds=SETTLE_S)
    assert sorted(policy_versions(site, "global")) == ["first", "second"]
    assert not site.attention("BUNDLE_INCOMPLETE")


def test_a_move_that_stalls_is_reported_until_it_is_cancelled(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.features.attention.probes.moves.FINISH_WITHIN_MS", 10_000)
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    fleet.add_controller("zone", region)
    root.restore(root.back_up())  # In recovery mode, the root accepts no new child.
    fleet.advance(seconds=30)
    root.ctl("federation move zone --new-parent global --as moved --wait-timeout=1s", code=ExitCode.TIMEOUT)
    fleet.advance(seconds=15)

    [item] = root.attention("MOVE_STALLED")
    root.ctl(item.next_step.removeprefix("souverixctl "))
    fleet.advance(seconds=10)

    assert not root.attention("MOVE_STALLED")
