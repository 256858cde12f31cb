"""A zone enrolls nodes, and renews and recovers their certificates, while its parent is down."""

import re
from datetime import UTC, datetime
from pathlib import Path

import pytest

from controller.config.file import load_config
from souverix.join.token import read_token_options
from souverix.node.main import main as souverix_node
from souverix.trust.certificates import fingerprint
from souverix.trust.files import TrustFiles
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.runtime import Output, run_command


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    zone = fleet.add_controller("zone")
    fleet.root.stop()
    return zone


def enroll(zone: Controller, tls: Path, *options: str, code: int = 0) -> Output:
    target = ("--node", "edge-1", "--controller", zone.enrollment_address, "--tls", tls)
    return run_command(souverix_node, ("enroll", *target, *options), code)


@pytest.mark.smoke("Security")
def test_a_token_enrolls_one_machine_only(fleet: Fleet, zone: Controller, tmp_path: Path) -> None:
    printed = zone.ctl("create token zone --node edge-1").out
    root_ca = fingerprint(TrustFiles.in_directory(fleet.credentials_of("alice")).read().roots[0])
    assert root_ca in printed
    token = re.findall(r"zone\.[0-9a-f]+\.[0-9a-f]{64}", printed)[0]
    options = ("--token", token, "--root-fingerprint", root_ca)

    enroll(zone, tmp_path / "first", *options)
    TrustFiles.in_directory(tmp_path / "first").read().verify(datetime.now(UTC))
    assert not (tmp_path / "first/enrolling-key.pem").exists()

    assert "JOIN_TOKEN_USED" in enroll(zone, tmp_path / "impostor", *options, code=2).err
    assert not (tmp_path / "impostor/identity.pem").exists()


def test_a_machine_waits_for_approval(fleet: Fleet, zone: Controller, tmp_path: Path) -> None:
    token, description = zone.create_token("--needs-approval"), ""

    def approve() -> None:
        nonlocal description
        [item] = zone.attention("ENROLLMENT_PENDING")
        assert item.next_step == "souverixctl describe enrollment zone/edge-1"
        description = zone.ctl("describe enrollment zone/edge-1").out
        zone.ctl("pki approve zone/edge-1 --reason seen")

    with fleet.meanwhile(approve):
        printed = enroll(zone, tmp_path / "tls", "--token", token).out

    key_fingerprint = re.findall("[0-9a-f]{64}", printed)[0]
    assert key_fingerprint in description
    TrustFiles.in_directory(tmp_path / "tls").read().verify(datetime.now(UTC))
    fleet.advance(seconds=3)
    assert not zone.attention("ENROLLMENT_PENDING")


def test_an_expired_certificate_is_recovered_manually_or_by_the_agent(fleet: Fleet, zone: Controller) -> None:
    manual, automatic = fleet.add_node("manual", zone), fleet.add_node("automatic", zone)
    manual.stop()
    automatic.stop()
    fleet.clock.block(seconds=3 * 86_400)
    fleet.advance(seconds=3)

    run_command(souverix_node, ("recover", "--config", manual.settings_file))
    TrustFiles.in_directory(manual.data_dir / "tls").read().verify(datetime.now(UTC))

    automatic.start()
    fleet.advance(seconds=15)
    assert zone.node_ids("mode = LIVE") == ["automatic"]


def test_an_agent_renews_through_its_relay(fleet: Fleet, zone: Controller) -> None:
    node = fleet.add_node("edge-1", zone, relay=fleet.add_relay("relay-1", zone))
    node.disconnect(zone)
    files = TrustFiles.in_directory(node.data_dir / "tls")
    old = files.read().leaf

    node.stop()
    fleet.clock.block(seconds=22 * 3600)
    fleet.advance(seconds=10)
    node.start()
    fleet.advance(seconds=10)

    assert files.read().leaf.not_valid_after_utc > old.not_valid_after_utc
    assert zone.node_ids("mode = LIVE") == ["edge-1", "relay-1"]


def test_a_node_that_joins_another_domain_accepts_that_domains_controller(fleet: Fleet) -> None:
    """Ground-truth seed 9000. Both controllers have placed the node once, so their fences have the same epoch."""
    first, second = fleet.add_controller("first"), fleet.add_controller("second")
    fleet.partition(first)
    node = fleet.add_node("n1", first)
    fleet.advance(seconds=5)
    node.stop()

    node.upstream = second
    node.configure({"controllers": [second.address], "enrollment": [second.enrollment_address]})
    files = ("--config", node.settings_file, "--state-dir", node.data_dir)
    run_command(souverix_node, ("join", second.create_token("--node", "n1"), "--replace", *files))
    node.start()
    fleet.advance(seconds=30)

    assert "stale fence" not in node.log
    assert second.node_ids("mode = LIVE") == ["n1"]


def test_controller_joins_at_other_addresses_than_its_parent_advertises(fleet: Fleet) -> None:
    token = read_token_options(fleet.root.create_token("--child", "zone"), None)
    token.details.enrollment_addresses[:] = ["127.0.0.1:1"]
    zone = Controller(fleet, "zone", fleet.root)
    join = ("join", token.text, "--enrollment", fleet.root.enrollment_address, "--parent")

    assert "is not HOST:PORT" in zone.install(*join, "balancer.example", code=2).err
    zone.install(*join, "balancer.example:443,balancer.example:8443")

    parent = load_config(zone.settings_file).parent
    assert parent is not None
    assert parent.addresses == ("balancer.example:443", "balancer.example:8443")
