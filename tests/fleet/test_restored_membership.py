"""A restored parent recovers retirements and revocations from any honest peer, and siblings cannot read them."""

from datetime import UTC, datetime

import pytest

from controller.pki.signing import Ed25519Signer
from federation.writes.membership_copies import MembershipCopies
from souverix.cli.exit_codes import ExitCode
from tests.fleet.fleet import JOIN_TIME_S, RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replication import assert_log_verifies, audit_entries, create_policy, policy_versions
from tests.process.secret_search import files_leaking

REASON = "taken-from-the-mast"


def retire(fleet: Fleet, at: Controller, zone: Controller) -> None:
    zone.stop()
    at.ctl("federation retire", zone.name, "--reason", REASON, "--force", "--yes")
    fleet.advance(seconds=JOIN_TIME_S)


def reconnect(fleet: Fleet, controller: Controller) -> None:
    fleet.heal(controller)
    fleet.advance(seconds=RECONNECT_TIME_S)


def is_syncing(fleet: Fleet, parent: Controller, child: Controller) -> bool:
    """Returns whether a new write of the child takes effect at the parent."""
    before = len(audit_entries(parent, "CreatePolicy", child.name))
    create_policy(child, f"{child.name}/p{len(policy_versions(child, child.name))}")
    fleet.advance(seconds=JOIN_TIME_S)
    return len(audit_entries(parent, "CreatePolicy", child.name)) > before


def enroll_user(fleet: Fleet, at: Controller, name: str) -> None:
    fleet.ctl("--context", name, "auth", "join", at.create_token("--user", name))
    fleet.advance(seconds=JOIN_TIME_S)


def test_a_stolen_zone_does_not_get_the_password_that_was_changed_to_lock_it_out(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("set domain global --drift-correction correct")
    honest, stolen = fleet.add_controller("honest"), fleet.add_controller("stolen")
    honest_node, stolen_node = fleet.add_node("edge-1", honest), fleet.add_node("edge-2", stolen)
    root.ctl("create policy global/base --yes --secret app:password=-", stdin="first-marker")
    fleet.advance(seconds=5)
    backup = root.back_up()
    retire(fleet, root, stolen)
    root.ctl("set policy global/base --yes --secret app:password=-", stdin="second-marker")
    fleet.advance(seconds=5)

    root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)
    root.confirm_membership()
    stolen.start()
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert files_leaking(honest_node.directory, "second-marker")
    assert files_leaking(stolen_node.directory, "first-marker")
    assert not files_leaking(stolen_node.directory, "second-marker")
    assert stolen.attention("DOMAIN_RETIRED")
    assert len(audit_entries(root, "membership.reinstated")) == 1


@pytest.mark.parametrize("source", ["sibling", "parent"])
@pytest.mark.parametrize("author", ["region", "global"])
def test_recovered_region_disconnects_a_retired_zone(fleet: Fleet, source: str, author: str) -> None:
    region = fleet.add_controller("region", level="regional")
    honest, stolen = fleet.add_controller("honest", region), fleet.add_controller("stolen", region)
    if author == "global":
        fleet.root.ctl("federation transfer-authority region --to global-control --reason test")
        fleet.advance(seconds=JOIN_TIME_S)
    backup = region.back_up()
    retire(fleet, fleet.root, stolen)
    fleet.partition(region)
    fleet.partition(honest)
    region.restore(backup)
    stolen.start()
    fleet.advance(seconds=JOIN_TIME_S)
    assert is_syncing(fleet, region, stolen)

    reconnect(fleet, honest if source == "sibling" else region)

    assert not is_syncing(fleet, region, stolen)
    assert REASON in region.ctl("get domains --retired").out


def test_retirement_is_recovered_from_a_bundle(fleet: Fleet) -> None:
    root = fleet.root
    honest, stolen = map(fleet.add_air_gapped_controller, ("honest", "stolen"))
    root.send_bundle(stolen)
    backup = root.back_up()
    retire(fleet, root, stolen)
    root.send_bundle(honest)
    root.restore(backup)
    stolen.start()
    stolen.send_bundle(root)

    root.send_bundle(honest)
    honest.send_bundle(root)
    fleet.advance(seconds=1)

    assert REASON in stolen.send_bundle(root, code=4).err


def test_a_zone_that_joined_and_was_retired_after_the_backup_stays_retired(fleet: Fleet) -> None:
    root = fleet.root
    fleet.add_controller("honest")
    backup = root.back_up()
    stolen = fleet.add_controller("stolen")
    retire(fleet, root, stolen)

    root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)
    stolen.start()
    fleet.advance(seconds=10)

    assert REASON in root.ctl("get domains --retired").out
    assert stolen.attention("DOMAIN_RETIRED")


def commands_that_create(domain: str, at: Controller) -> list[str]:
    key = Ed25519Signer.generate().public_key.hex()
    return [
        f"create domain {domain} --parent {at.name} --kind edge-zone",
        f"federation register-child {domain} --public-key {key} {at.restore_proof_option()}",
    ]


@pytest.mark.parametrize("exclusion", ["retire stolen --force --yes", "revoke-controller stolen-control"])
def test_a_restored_root_does_not_reuse_the_id_of_a_lost_child(fleet: Fleet, exclusion: str) -> None:
    root, honest = fleet.root, fleet.add_controller("honest")
    backup = root.back_up()
    fleet.add_controller("stolen").stop()
    root.ctl(f"federation {exclusion} --reason {REASON}")
    fleet.advance(seconds=JOIN_TIME_S)
    fleet.partition(honest)
    root.restore(backup)
    token, commands = root.create_token("--child", "stolen"), commands_that_create("stolen", root)

    for command in commands:
        error = root.ctl(command, code=ExitCode.CONFLICT).err
        assert "confirm-membership" in error
        assert "its parent" not in error

    reconnect(fleet, honest)
    root.confirm_membership()
    for command in commands:
        assert "ALREADY_EXISTS" in root.ctl(command, code=ExitCode.CONFLICT).err
    join_error = Controller(fleet, "stolen", root, host="new-host").install("join", token, code=1).err
    assert "different ID" in join_error
    assert "--replace" not in join_error  # A replacement token needs a known domain.
    root.ctl(commands_that_create("unused", root)[0])


def test_a_restored_region_without_children_creates_domains_only_after_catching_up(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    backup = region.back_up()
    retire(fleet, region, fleet.add_controller("stolen", region))
    fleet.partition(region)
    region.restore(backup)

    for command in commands_that_create("stolen", region):
        assert "confirm-membership" in region.ctl(command, code=ExitCode.CONFLICT).err
    token = region.create_token("--child", "stolen", region.restore_proof_option())
    assert "confirm-membership" in Controller(fleet, "stolen", region, host="new").install("join", token, code=1).err

    reconnect(fleet, region)
    region.ctl(commands_that_create("unused", region)[0])


def lose_revoked_child(fleet: Fleet, parent: Controller) -> None:
    """Restores `parent` from a backup that lacks its revoked child `stolen`. Only the encrypted copies survive."""
    backup = parent.back_up()
    fleet.add_controller("stolen", parent).stop()
    parent.ctl(f"federation revoke-controller stolen-control --reason {REASON}")
    fleet.advance(seconds=JOIN_TIME_S)
    parent.restore(backup)


@pytest.mark.parametrize("is_revealed_late", [False, True])
def test_a_restored_coordinator_does_not_move_a_zone_to_the_id_of_a_lost_child(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, is_revealed_late: bool
) -> None:
    root = fleet.root
    fleet.add_controller("region", level="regional")
    fleet.add_controller("zone")
    move = "federation move zone --new-parent region --yes --wait-timeout 30s --as"
    lose_revoked_child(fleet, root)
    fleet.advance(seconds=RECONNECT_TIME_S)
    if is_revealed_late:
        with monkeypatch.context() as patch:
            patch.setattr(MembershipCopies, "has_lost_exclusion", lambda *_: False)
            root.ctl(move, "stolen", code=ExitCode.TIMEOUT)

    root.confirm_membership()
    fleet.advance(seconds=JOIN_TIME_S)

    assert not is_revealed_late or "CANCELLED" in root.ctl("get move zone").out
    assert "lost in a restore" in root.ctl(move, "stolen", code=ExitCode.CONFLICT).err
    root.ctl(move, "unused")


def test_a_restored_region_does_not_accept_a_move_to_the_id_of_a_lost_child(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    fleet.add_controller("honest", region)
    fleet.add_controller("zone")
    move = "federation move zone --new-parent region --yes --wait-timeout 30s --as"
    fleet.partition(region)
    lose_revoked_child(fleet, region)
    reconnect(fleet, region)
    fleet.advance(seconds=RECONNECT_TIME_S)

    root.ctl(move, "stolen", code=ExitCode.TIMEOUT)

    assert "lost in a restore" in root.ctl("get move zone").out
    root.ctl("federation move zone --cancel")
    root.ctl(move, "unused")


def test_a_restored_region_without_children_accepts_a_move_only_after_its_recovery(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    fleet.add_controller("zone")
    move = "federation move zone --new-parent region --as moved --yes --wait-timeout 30s"
    monkeypatch.setattr("controller.fleet.recovery._has_caught_up", lambda *_: False)
    region.restore(region.back_up())
    fleet.advance(seconds=RECONNECT_TIME_S)

    root.ctl(move, code=ExitCode.TIMEOUT)

    assert "cannot create domains" in root.ctl("get move zone").out
    region.confirm_membership()
    root.ctl(move)


def test_a_lost_child_that_was_not_revoked_can_be_registered_again(fleet: Fleet) -> None:
    root, _ = fleet.root, fleet.add_controller("honest")
    backup = root.back_up()
    register = f"federation register-child zone --public-key {Ed25519Signer.generate().public_key.hex()}"
    root.ctl(register)
    fleet.advance(seconds=JOIN_TIME_S)
    root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)
    root.confirm_membership()
    assert root.attention("CHILD_UNKNOWN")

    root.ctl(register)


@pytest.mark.parametrize("witness", ["sibling", "grant"])
def test_a_new_domain_does_not_take_the_id_of_a_child_that_awaits_admission(fleet: Fleet, witness: str) -> None:
    root, sibling = fleet.root, fleet.add_controller("sibling")
    backup = root.back_up()
    zone = fleet.add_controller("zone")
    fleet.advance(seconds=JOIN_TIME_S)
    fleet.partition(zone if witness == "sibling" else sibling)
    root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)
    root.confirm_membership()

    assert "--admit zone-control" in root.ctl("create domain zone --parent global", code=ExitCode.CONFLICT).err

    reconnect(fleet, zone)
    root.ctl("federation confirm-membership --admit zone-control --reason test --yes")
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert is_syncing(fleet, root, zone)


def test_the_former_domain_of_a_moved_zone_stays_retired(fleet: Fleet) -> None:
    root = fleet.root
    fleet.add_controller("zone")
    fleet.add_controller("region", level="regional")
    backup = root.back_up()
    root.ctl("federation move zone --new-parent region --as successor")
    fleet.advance(seconds=JOIN_TIME_S)

    root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)

    domains = root.ctl("get domains -o json").json["domains"]
    assert {domain["id"] for domain in domains} == {"global", "region", "successor"}


def test_recovered_controller_revocation_invalidates_the_attackers_writes(fleet: Fleet) -> None:
    root = fleet.root
    honest, stolen = fleet.add_controller("honest"), fleet.add_controller("stolen")
    create_policy(stolen, "stolen/legitimate", durable_at="global")
    backup = root.back_up()
    fleet.partition(stolen)
    root.ctl("federation revoke-controller stolen-control --reason", REASON)
    fleet.advance(seconds=JOIN_TIME_S)
    fleet.partition(honest)
    root.restore(backup)
    create_policy(stolen, "stolen/backdoor")
    reconnect(fleet, stolen)
    assert "backdoor" in policy_versions(root, "stolen")

    reconnect(fleet, honest)

    assert policy_versions(root, "stolen").keys() == {"legitimate"}


def test_certificate_revocations_are_recovered_after_a_key_change_and_a_second_restore(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_controller("honest")
    enroll_user(fleet, zone, "bob")
    enroll_user(fleet, root, "carol")
    node = fleet.add_node("edge-1", zone)
    root.change_key()
    backup = root.back_up()
    fleet.partition(zone)
    root.ctl("pki revoke --domain zone --reason lost --certificate", fleet.credentials_of("bob"))
    root.ctl("pki revoke user:carol --reason lost")
    root.ctl("pki revoke node:edge-1 --domain zone --reason lost")
    fleet.advance(seconds=JOIN_TIME_S)

    for _ in range(2):
        root.restore(backup)
        fleet.advance(seconds=RECONNECT_TIME_S)
        for user in ("bob", "carol"):
            assert "by user:alice: lost" in root.ctl("auth whoami", user=user, code=5).err

    assert "was revoked" not in node.log
    reconnect(fleet, zone)
    assert "was revoked" in node.log
    assert_log_verifies(zone)


def test_a_stolen_ca_stays_withdrawn(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_controller("honest")
    enroll_user(fleet, zone, "thief")
    backup = root.back_up()
    root.ctl(f"pki rotation start zone --compromised-since {datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}")
    fleet.advance(seconds=JOIN_TIME_S)
    zone.stop()

    root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert "issued by a compromised CA" in root.ctl("auth whoami", user="thief", code=5).err


def test_a_new_rotation_does_not_mask_the_lost_withdrawal_of_a_stolen_ca(fleet: Fleet) -> None:
    root, zone, honest = fleet.root, fleet.add_controller("zone"), fleet.add_controller("honest")
    enroll_user(fleet, zone, "thief")
    backup = root.back_up()
    zone.stop()
    root.ctl(f"pki rotation start zone --compromised-since {datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}")
    fleet.advance(seconds=3)
    honest.stop()
    root.restore(backup)
    root.ctl("pki rotation start zone")

    honest.start()
    fleet.advance(seconds=5)

    assert "issued by a compromised CA" in root.ctl("auth whoami", user="thief", code=5).err


def test_decisions_about_a_zone_reveal_nothing_to_its_sibling(fleet: Fleet) -> None:
    root, sibling = fleet.root, fleet.add_air_gapped_controller("sibling")
    zone = fleet.add_controller("hidden-zone")

    root.ctl("pki revoke user:hidden-user --domain hidden-zone --reason", REASON)
    root.ctl("federation revoke-controller hidden-zone-control --reason", REASON)
    retire(fleet, root, zone)

    bundle = root.export_bundle(sibling)[0].parent
    assert files_leaking(bundle, "membership-copies/")
    for private in ("hidden-zone", "hidden-user", REASON):
        assert files_leaking(root.data_dir, private)
        assert not files_leaking(bundle, private)


def test_a_replacement_ends_a_revocation_that_a_new_domain_has_inherited(fleet: Fleet) -> None:
    root, honest = fleet.root, fleet.add_controller("honest")
    backup = root.back_up()
    fleet.add_controller("site").stop()
    root.ctl(f"federation revoke-controller site-control --reason {REASON}")
    fleet.advance(seconds=JOIN_TIME_S)
    fleet.partition(honest)
    root.restore(backup)
    assert "honest-control" in root.confirm_membership().err, "the confirmation names the child that has not synced"
    namesake = Controller(fleet, "site", root, host="second-host")
    namesake.install("join", root.create_token("--child", "site"))
    namesake.start()
    assert is_syncing(fleet, root, namesake)

    reconnect(fleet, honest)

    assert any("--replace" in item.next_step for item in root.attention("CONTROLLER_REVOKED"))
    namesake.stop()
    replacement = Controller(fleet, "site", root, host="third-host")
    replacement.install("join", root.create_token("--child", "site", "--replace", "--reason", "inherited"))
    replacement.start()
    fleet.advance(seconds=JOIN_TIME_S)
    assert is_syncing(fleet, root, replacement)
