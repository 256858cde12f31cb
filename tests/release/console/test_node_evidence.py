"""A node's failures, observations and chain of custody in a browser."""

from unittest.mock import patch

import pytest
from playwright.sync_api import Locator, Page, expect

from souverix.cli.exit_codes import ExitCode
from souverix.node.work.components import Components
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, node_pb2, supply_chain_pb2
from tests.fleet.failed_update import REASON, add_node_with_failed_update
from tests.fleet.fleet import Fleet
from tests.fleet.sites import Sites
from tests.release.console.in_process import assert_accessible, expect_visible_text
from tools.demo.appliances import FIRMWARE_VERSION, MODEL, ApplianceHost
from tools.demo.releases import COMPONENT, GOOD_VERSION, Signers

pytestmark = pytest.mark.timeout(300)

APPLIANCE = ApplianceHost("n1")


@pytest.fixture
def signers(fleet: Fleet) -> Signers:
    """A build system and a manufacturer that the fleet trusts."""
    signers = Signers()
    policy = artifact_pb2.SupplyPolicy(name="domains/global/supply-policy", spec=signers.supply_policy())
    fleet.root.api.UpdateSupplyPolicy(artifact_pb2.UpdateSupplyPolicyRequest(policy=policy))
    return signers


def add_appliance(fleet: Fleet, delivery_record: supply_chain_pb2.HardwareIdentity) -> None:
    """Registers and starts the node `n1`, whose host reports its model and firmware."""
    spec = node_pb2.NodeSpec(hardware=delivery_record)
    fleet.root.api.CreateNode(node_pb2.CreateNodeRequest(domain="global", node_id="n1", spec=spec))
    with patch("souverix.node.process.LinuxHost", return_value=APPLIANCE):
        fleet.add_node("n1")


def open_custody_link(console: Page, name: str, mark: str) -> Locator:
    """Returns a link of `n1`'s chain of custody, with its evidence shown. A failed link needs no click."""
    console.goto("/nodes/n1")
    link = console.locator("#custody li", has=console.locator("strong", has_text=name))
    expect(link.locator(".mark")).to_have_text(mark)
    if mark != "failed":
        link.locator("summary").click()
    return link


def test_a_rollback_shows_its_reason(fleet: Fleet, console: Page) -> None:
    add_node_with_failed_update(fleet)

    console.goto("/nodes/n1?kind=rollback")
    notice = console.locator("#summary .failed-update")
    expect_visible_text(notice, "till from 1.0 to 2.0 was rolled back", f"Reason: {REASON}")
    expect(notice).to_be_in_viewport(ratio=1)
    expect_visible_text(console.locator("#timeline li"), f"rolled back {REASON}")
    assert_accessible(console)


def test_a_failed_node_shows_its_last_known_good_version(
    fleet: Fleet, console: Page, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon = Sites(fleet, monkeypatch).add_node("n1")
    fleet.advance(seconds=60)
    daemon.version, daemon.is_dead = "2.0", True
    fleet.advance(seconds=180)

    console.goto("/nodes/n1")
    expect_visible_text(console.locator("#desired-state"), r"sip 2.0 Last known good sip 1.0, \dm ago")
    assert_accessible(console)


def test_an_autonomous_action_is_listed_as_an_observation(fleet: Fleet, console: Page) -> None:
    fleet.add_node("n1")
    fleet.root.ctl("create policy global/base --config app:port=1 --yes")
    fleet.advance(seconds=60)

    console.goto("/nodes/n1")
    console.get_by_label("Event kind").get_by_role("link", name="Observations").click()
    expect(console.locator("#timeline .kind", has_not_text="observation")).to_have_count(0)
    expect_visible_text(console.locator("#timeline li").first, "observation", "autonomous action")


def test_hardware_shows_its_origin_and_a_changed_serial_number(fleet: Fleet, console: Page) -> None:
    record = APPLIANCE.delivery_record()
    serial, record.serial = record.serial, "SX-DELIVERED"
    add_appliance(fleet, record)

    expect_visible_text(
        open_custody_link(console, "Hardware origin", "failed"),
        f"serial mismatch: {serial}, expected SX-DELIVERED",
        f"Reported as Example Systems {MODEL}, serial {serial}",
        f"Origin {record.manufacturing_origin}",
        f"Batch {record.batch_id}",
    )
    assert_accessible(console)


def test_firmware_shows_its_signature_chain(fleet: Fleet, console: Page, signers: Signers) -> None:
    fleet.root.api.CreateArtifact(
        artifact_pb2.CreateArtifactRequest(domain="global", artifact_id="firmware", spec=signers.build_firmware())
    )
    add_appliance(fleet, APPLIANCE.delivery_record())

    expect_visible_text(
        open_custody_link(console, "Firmware", "reported"),
        f"version {FIRMWARE_VERSION} has a verified signature",
        r"Certificate CN=Example Systems Firmware Signing, issued by (CN=.+) Certificate \1, issued by \1",
    )
    assert_accessible(console)


@pytest.mark.parametrize("kind", ["os-image", "container-image"])
def test_an_image_shows_its_signer_provenance_and_sbom(
    fleet: Fleet, console: Page, signers: Signers, kind: str
) -> None:
    release = fleet.directory / "release"
    fleet.root.ctl(
        f"create artifact global/image --kind {kind} --component {COMPONENT} --component-version {GOOD_VERSION}",
        *signers.build_release(GOOD_VERSION, release),
    )
    digest = sha256_digest((release / "payload.tar").read_bytes())
    image = node_pb2.ComponentState(name=COMPONENT, version=GOOD_VERSION, digest=digest)
    with patch.object(Components, "describe", lambda _, report: report.components.append(image)):
        fleet.add_node("n1")

    expect_visible_text(
        open_custody_link(console, "Software signatures", "verified"),
        f"Component {COMPONENT} {GOOD_VERSION}, {kind.replace('-', ' ')}",
        "Signature verified, signed by build-system, provenance by build-system",
    )
    assert_accessible(console)
    expect_visible_text(open_custody_link(console, "SBOM", "reported"), f"For {COMPONENT} [0-9a-f]{{12}}")


def test_a_changed_file_fails_the_attestation(fleet: Fleet, console: Page) -> None:
    measured = fleet.directory / "gateway.conf"
    measured.write_text("mode = strict\n")
    fleet.add_node("n1", settings={"measured_files": [str(measured)]})
    fleet.root.ctl("set attestation-policy global --pin files")
    fleet.advance(seconds=10)
    expect_visible_text(open_custody_link(console, "Attestation", "reported"), "the measurements match")
    expect_visible_text(console.locator("#timeline"), "attestation measurements match")

    measured.write_text("mode = open\n")
    fleet.root.ctl("create attestation n1 --wait", code=ExitCode.FAILED)
    expect_visible_text(
        open_custody_link(console, "Attestation", "failed"), "measurements differ", "Failed registers files"
    )
