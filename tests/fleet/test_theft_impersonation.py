"""A stolen controller cannot impersonate its replacement, or lock it out."""

import json
import sqlite3
from base64 import b64decode
from contextlib import closing
from copy import deepcopy
from datetime import UTC, datetime
from unittest import mock

import pytest

from controller.features.rotation.reconciler import RotationReconciler
from controller.fleet.trust import read_domain_trust, trust_key
from controller.pki.key_store import KeyStore
from souverix.agent.v1.nodelink_pb2 import Fence
from souverix.client.errors import ClientError
from souverix.client.pin_files import open_pin_file
from souverix.client.renewal import Renewer
from souverix.node.link.certificates import AgentCertificate
from souverix.node.logs import EventLog
from souverix.node.main import main as souverix_node
from souverix.trust.anchors import get_ca_refs
from souverix.trust.ca_pins import CaPins, CaRef
from souverix.trust.certificates import parse_der, to_der
from souverix.trust.errors import CertificateRejected
from souverix.trust.files import TrustFiles
from souverix.trust.keys import new_tls_key
from tests.fleet import theft
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.node_config import delivered_config
from tests.fleet.runtime import Host, run_command

REPLACED = "replaced by a newer generation"
REVOKED = "has been revoked"
REVOKE_ZONE = "federation revoke-controller zone-control --reason stolen"


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    fleet.root.ctl("set domain global --drift-correction correct")
    return fleet.add_controller("zone")


def plant_fence(node: Host) -> None:
    """Leaves an agent as a thief would who has sent it a fence that no controller can beat."""
    fence = Fence(controller="thief", placement_epoch=2**31)
    node.stop()
    with closing(sqlite3.connect(node.data_dir / "agent.db")) as database, database:
        assert database.execute("UPDATE node SET fence = ?", (fence.SerializeToString(),)).rowcount
    node.start()


def test_users_and_new_tokens_reject_the_stolen_host(fleet: Fleet, zone: Controller) -> None:
    bob = fleet.add_user("bob", "viewer")
    zone.ctl("get policies")
    disk = theft.rebuild(fleet, zone)
    token = zone.create_token("--node", "edge")
    fleet.root.ctl("auth renew", user=bob)  # Bob never contacts the new host.

    theft.swap_disk(fleet, zone, disk)

    for user in (zone.admin, bob):
        assert REPLACED in zone.ctl("get policies", user=user, code=None).err
    directory = fleet.directory / "edge"
    for arguments in (
        ("join", token, "--config", directory / "edge.toml", "--state-dir", directory / "state"),
        ("enroll", "--token", token, "--node=edge", f"--tls={directory}", f"--controller={zone.enrollment_address}"),
    ):
        error = run_command(souverix_node, arguments, code=None).err
        assert REPLACED in error
        assert "no credentials were sent" in error


def test_an_agent_drops_the_thiefs_fence_and_never_returns(fleet: Fleet, zone: Controller) -> None:
    node = fleet.add_node("edge", zone)
    fleet.root.ctl("create policy zone/app --config app:host=old --yes")
    since = theft.mark_time(fleet)
    zone.stop()
    plant_fence(node)
    files = TrustFiles.in_directory(next(node.directory.rglob("identity.pem")).parent)
    from_stolen_ca = files.read()
    theft.revoke(fleet, zone, since)
    disk = theft.rebuild(fleet, zone)

    fleet.root.ctl("set policy zone/app --config app:host=new --yes")
    fleet.advance(seconds=180)
    assert delivered_config(node) == {"host": "new"}, node.log

    with pytest.raises(CertificateRejected, match=REPLACED):  # As if a relay had answered a renewal.
        AgentCertificate(files, EventLog("edge")).replace(from_stolen_ca)
    node.stop()
    theft.swap_disk(fleet, zone, disk)
    node.start()
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert REPLACED in node.log
    assert delivered_config(node) == {"host": "new"}


def test_the_zones_of_a_replaced_region_stay_reachable(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    node, bob = fleet.add_node("edge", zone), fleet.add_user("bob", "viewer")
    plant_fence(node)
    fleet.partition(zone)
    theft.rebuild(fleet, region)
    fleet.root.ctl("auth renew", user=bob)

    zone.ctl("get nodes", user=bob)  # The zone still presents the stolen region's signature.

    fleet.heal(zone)
    fleet.advance(seconds=300)
    assert "LIVE" in zone.ctl("get nodes", user=bob).out, node.log


def test_a_restarted_zone_rejects_its_replaced_parent_before_it_is_signed_again(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    with mock.patch.object(RotationReconciler, "_sign_child", return_value=None):
        disk = theft.rebuild(fleet, region)
        fleet.advance(seconds=RECONNECT_TIME_S)

    zone.stop()
    theft.swap_disk(fleet, region, disk)
    zone.start()
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert REPLACED in zone.log


def test_a_manually_signed_ca_needs_the_right_generation(fleet: Fleet) -> None:
    root, request = fleet.root, fleet.directory / "request.csr"
    root_ca = ("--ca-dir", fleet.offline_dir, "--passphrase-file", fleet.offline_dir / "passphrase")
    root.ctl("pki issue user", root.admin, *root_ca, "--out", fleet.credentials_of("emergency"))
    root.admin = "emergency"
    for options, wrong, right in (("", 1, 0), ("--compromised-since=1s", 0, 1)):
        root.ctl(f"pki rotation start global {options}")
        root.ctl("pki rotation sign global --request-out", request)
        for generation in (wrong, right):
            out = fleet.directory / f"signed-{right}-{generation}"
            root.ctl("pki issue-ca global", *root_ca, f"--csr={request}", f"--generation={generation}", f"--out={out}")
            result = root.ctl("pki rotation sign global --certificate", out, code=None)
            assert ("wrong CA generation" in result.err) if generation == wrong else not result.code
        request.unlink()


def test_users_reject_a_revoked_region_before_it_is_replaced(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone, bob = fleet.add_controller("zone", region), fleet.add_user("bob", "viewer")
    fleet.advance(seconds=3)
    region.ctl("get policies", user=bob)
    theft.revoke(fleet, region)

    fleet.root.ctl("auth renew", user=bob)

    assert REVOKED in region.ctl("get policies", user=bob, code=None).err
    zone.ctl("get policies", user=bob)
    theft.rebuild(fleet, region)
    for controller in (region, zone):
        controller.ctl("get policies", user=bob)


@pytest.mark.parametrize("options", [(), ("--void-since=5s",)])
def test_the_revoking_client_rejects_the_host_immediately(
    fleet: Fleet, zone: Controller, options: tuple[str, ...]
) -> None:
    fleet.advance(seconds=10)
    zone.ctl("create policy zone/app --config app:host=old --yes")
    fleet.advance(seconds=2)

    assert "pins were updated" in fleet.root.ctl(REVOKE_ZONE, *options).err

    assert REVOKED in zone.ctl("get policies", code=None).err


def test_a_revocation_succeeds_without_the_trust_bundle(fleet: Fleet, zone: Controller) -> None:
    with mock.patch.object(Renewer, "_fetch_trust_bundle", side_effect=ClientError("unavailable")):
        output = fleet.root.ctl(REVOKE_ZONE)

    assert f"{zone.id}: revoked" in output.out
    assert "including this one" in output.err


def test_users_stop_trusting_a_domain_that_the_thief_created(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    bob, since = fleet.add_user("bob", "viewer"), theft.mark_time(fleet)
    planted = fleet.add_controller("planted", region)
    planted.ctl("get policies", user=bob)
    theft.revoke(fleet, region, since)
    theft.rebuild(fleet, region)

    fleet.root.ctl("auth renew", user=bob)

    assert REPLACED in planted.ctl("get policies", user=bob, code=None).err


def test_users_reject_a_stolen_zone_that_was_retired(fleet: Fleet, zone: Controller) -> None:
    bob = fleet.add_user("bob", "viewer")
    fleet.partition(zone)
    theft.revoke(fleet, zone)
    fleet.root.ctl("federation retire zone --reason stolen --force --yes")

    fleet.root.ctl("auth renew", user=bob)

    assert REVOKED in zone.ctl("get policies", user=bob, code=None).err


def read_ca_refs(controller: Controller, *path: str) -> list[tuple[CaRef, ...]]:
    """Returns the chain of each CA of the last domain in `path`, under the active CAs of the others."""
    replies = (json.loads(controller.ctl(f"get rotation {domain} -o json").out) for domain in path)
    *ancestors, own = ([parse_der(b64decode(ca)) for ca in reply["rotation"]["certificates"]] for reply in replies)
    issuers = [cas[0] for cas in reversed(ancestors)]
    return [get_ca_refs([ca, *issuers]) for ca in own]


def test_users_reject_the_former_domain_of_a_stolen_site(fleet: Fleet, zone: Controller) -> None:
    root, bob = fleet.root, fleet.add_user("bob", "viewer")
    fleet.add_controller("region", level="regional")
    fleet.advance(seconds=30)
    (former_cas,) = read_ca_refs(root, "global", "zone")
    pin_file = open_pin_file(fleet.credentials_of(bob) / "roots.pem")
    root.ctl("federation move zone --new-parent region --as moved --yes")
    root.ctl("auth renew", user=bob, code=None)
    assert pin_file.read().accepts(former_cas)  # Otherwise, an address could not follow the move.
    # The former parent's new key never signs the former domain.
    root_ca = ("--ca-dir", fleet.offline_dir, "--passphrase-file", fleet.offline_dir / "passphrase")
    root.ctl("pki rotation start global", *root_ca)
    root.ctl("pki rotation switch global --force")
    fleet.advance(seconds=30)

    root.ctl("federation revoke-controller moved-control --reason stolen")
    root.ctl("auth renew", user=bob)

    assert not pin_file.read().accepts(former_cas)


def test_a_sites_own_user_rejects_its_former_domain(fleet: Fleet, zone: Controller) -> None:
    fleet.add_controller("region", level="regional")
    fleet.ctl("--context", "before", "auth", "join", zone.create_token("--user", "bob"))
    fleet.advance(seconds=30)
    files = TrustFiles.in_directory(fleet.credentials_of("before"))
    fleet.root.ctl("federation move zone --new-parent region --as moved --yes")
    fleet.advance(seconds=30)
    server = (f"--server={zone.address}", f"--tls={fleet.credentials_of(fleet.root.admin)}")
    token = fleet.ctl(*server, "create", "token", "moved", "--user=bob").out.strip()

    fleet.ctl("--context", "after", "auth", "join", token)

    assert not open_pin_file(files.roots).read().accepts(get_ca_refs(files.read().ca_chain))
    fleet.ctl("--context", "after", "auth", "whoami")


@pytest.mark.parametrize("rotation", ["preparing", "rolled back", "voided"])
def test_a_stolen_child_gains_nothing_when_its_rotating_parent_is_signed_again(fleet: Fleet, rotation: str) -> None:
    region, path = fleet.add_controller("region", level="regional"), ("global", "region", "zone")
    fleet.add_controller("zone", region)
    since = theft.mark_time(fleet)
    region.ctl("pki rotation start zone")
    fleet.advance(seconds=30)
    (_, next_cas), pins = read_ca_refs(fleet.root, *path), CaPins()
    pins.learn((*next_cas, CaRef("site", 4, "replacement")))
    if rotation != "preparing":
        for step in ("switch --force", "rollback", "finish --force"):
            region.ctl(f"pki rotation {step} zone")
            fleet.advance(seconds=10)
    if rotation == "voided":
        theft.revoke(fleet, region, since)

    theft.rebuild(fleet, region)
    fleet.advance(seconds=RECONNECT_TIME_S)

    for cas in read_ca_refs(fleet.root, *path):
        assert pins.accepts((*cas, CaRef("site", 4, "next")))
        assert not pins.accepts((*cas, CaRef("site", 3, "stolen")))


def test_a_planted_withdrawn_ca_does_not_outrank_the_zones_children(fleet: Fleet) -> None:
    region, now = fleet.add_controller("region", level="regional"), datetime.now(UTC)
    fleet.add_controller("zone", region)
    stolen_ca = KeyStore(region.data_dir).load_ca(now)
    trust = read_domain_trust(theft.replica_of(region).state, "zone")
    assert stolen_ca is not None
    assert trust is not None
    planted = stolen_ca.issue_successor(new_tls_key().public_key(), trust.certificates[0], now)
    record, pins = deepcopy(trust.record), CaPins()
    record.withdrawn.add(certificate=to_der(planted)).withdraw_time.FromDatetime(now)
    theft.commit(fleet, region, lambda p: p.write(*trust_key("zone"), record, principal=""))
    false_site = (*get_ca_refs((planted, *stolen_ca.certificates)), CaRef("site", 99, "false"))
    pins.learn(false_site)

    theft.rebuild(fleet, region)
    fleet.advance(seconds=RECONNECT_TIME_S)

    [cas] = read_ca_refs(fleet.root, "global", "region", "zone")
    pins.require((*cas, CaRef("site", 3, "genuine")))
    assert not pins.accepts(false_site)
