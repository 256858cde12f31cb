"""A zone moves to another region, and its nodes follow."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import pytest

from controller.features.moves.switch import SuccessorSwitch
from souverix.cli.exit_codes import ExitCode
from souverix.node.main import main as souverix_node
from souverix.trust.files import TrustFiles
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replacement import destroy, rebuild
from tests.fleet.replication import create_policy, policy_versions
from tests.fleet.runtime import run_command

MOVE = ("federation", "move", "zone", "--new-parent", "region-b", "--as", "zone-b")


def test_an_offline_node_follows_a_move_but_a_revoked_node_does_not(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    zone = fleet.add_controller("zone", fleet.add_controller("region-a", level="regional"))
    fleet.add_controller("region-b", level="regional")
    offline, revoked = fleet.add_node("offline", zone), fleet.add_node("revoked", zone)
    offline.stop()
    revoked.stop()
    ctl("pki revoke node:revoked --domain zone --reason stolen")
    fleet.advance(seconds=3)

    ctl(*MOVE, "--dry-run")
    assert "zone moved under region-b as" in ctl(*MOVE).out
    assert "1 node to migrate: offline" in ctl("get move zone").out

    offline.start()
    ctl(*MOVE, "--wait-for-nodes", "--wait-timeout", "2m")
    credentials = TrustFiles.in_directory(offline.data_dir / "tls").read()
    assert credentials.path == ("global", "region-b", "zone-b")
    assert "SUCCEEDED" in ctl("command ping", offline.name, "--wait").out
    recovery = run_command(souverix_node, ("recover", "--config", revoked.settings_file), code=2)
    assert "was revoked" in recovery.err
    assert "node.enrolled" in ctl("get audit --domain zone").out


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    """A zone under a region, with a policy and a node."""
    zone = fleet.add_controller("zone", fleet.add_controller("region", level="regional"))
    create_policy(zone, "zone/sip", durable_at="global")
    fleet.add_node("edge", zone)
    fleet.advance(seconds=30)
    return zone


@contextmanager
def copied_move(root: Controller) -> Iterator[None]:
    """Moves the zone under the root, but keeps its controller from becoming the successor."""
    with mock.patch.object(SuccessorSwitch, "_process_moves", side_effect=OSError("disk full")):
        root.ctl("federation move zone --new-parent global --as moved --yes --wait-timeout=5s", code=ExitCode.TIMEOUT)
        assert "COPIED" in root.ctl("get move zone").out
        yield


def take_next_step(at: Controller, *options: str) -> str:
    [item] = at.attention("MOVE_STALLED")
    return at.ctl(item.next_step.removeprefix("souverixctl "), *options).out


def test_a_restored_coordinator_creates_the_lost_successor_again(fleet: Fleet, zone: Controller) -> None:
    root = fleet.root
    backup = root.back_up()
    with copied_move(root):
        root.restore(backup)
    fleet.advance(seconds=30)
    root.confirm_membership()
    fleet.advance(seconds=120)

    assert "DONE" in root.ctl("get move zone").out
    assert policy_versions(root, "moved") == {"sip": "v1"}
    assert "SUCCEEDED" in root.ctl("command ping edge --wait").out
    assert not root.attention("CHILD_UNKNOWN")


def test_retiring_the_successor_returns_the_site_to_service(
    fleet: Fleet, zone: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.features.attention.probes.moves.FINISH_WITHIN_MS", 10_000)
    with copied_move(root := fleet.root):
        fleet.advance(seconds=15)
        take_next_step(root, "--yes")
        fleet.advance(seconds=30)

    assert "CANCELLED" in root.ctl("get move zone").out
    assert "SUCCEEDED" in zone.ctl("command ping edge --wait").out
    assert not root.attention("MOVE_STALLED")


def test_a_move_does_not_pass_on_a_revoked_key(fleet: Fleet, zone: Controller) -> None:
    root, region = fleet.root, zone.upstream
    assert isinstance(region, Controller)
    with copied_move(root):
        region.ctl("federation revoke-controller zone-control --reason stolen --void-since 20s")
    fleet.advance(seconds=30)

    take_next_step(root, "--yes", "--force")
    rebuild(fleet, zone)

    assert "CANCELLED" in root.ctl("get move zone").out
    assert (zone.node_ids(), policy_versions(zone, "zone")) == (["edge"], {"sip": "v1"})
    assert not root.attention("MOVE_STALLED")


def test_a_site_returns_after_a_revocation_voids_its_whole_move(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    fleet.add_controller("hub", region)
    create_policy(zone, "zone/sip", durable_at="global")
    fleet.advance(seconds=60)
    region.ctl("federation move zone --new-parent hub --as moved --yes")
    fleet.advance(seconds=3)
    root.ctl("federation revoke-controller region-control --reason stolen --void-since 40s")
    rebuild(fleet, region)
    fleet.advance(seconds=70)

    token = take_next_step(region).strip()
    destroy(zone)
    zone.install("join", token)
    zone.start()
    fleet.advance(seconds=20)
    create_policy(zone, "zone/after", durable_at="global")

    assert sorted(policy_versions(zone, "zone")) == ["after", "sip"]
    assert not region.attention("MOVE_STALLED")


def test_a_site_asks_for_its_rebuild_if_all_records_of_its_move_are_lost(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    fleet.advance(seconds=5)
    backups = {other_controller: other_controller.back_up() for other_controller in (root, region)}
    fleet.advance(seconds=30)
    root.ctl("federation move zone --new-parent global --as moved --yes")
    region.stop()
    for controller, backup in backups.items():
        controller.restore(backup)
    fleet.advance(seconds=70)

    assert not root.attention("MOVE_STALLED")
    zone.server_name = f"moved.{root.server_name}"
    [item] = zone.attention("UNKNOWN_TO_PARENT")
    assert "--child zone --replace" in item.cause
