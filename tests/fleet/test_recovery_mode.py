"""A restored parent extends no trust until its parent or an administrator has confirmed the membership."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from controller.replica.continuity import IncarnationFile, StoredIncarnation
from federation.events.aspects import WRAPPED_SECRET_KEY
from federation.events.identifiers import Aspect
from federation.writes.proposal import Proposal
from souverix.cli.exit_codes import ExitCode
from souverix.v1 import controller_pb2, secret_pb2
from tests.fleet.console import console_page
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replication import audit_entries, create_policy, policy_versions
from tests.fleet.runtime import Host, Output

REJECTED = ExitCode.CONFLICT


def is_recovering(controller: Controller) -> bool:
    return bool(controller.api.GetStatus(controller_pb2.GetStatusRequest()).recovery_mode)


def set_password(at: Controller, value: str, *, verb: str = "set", code: int = 0) -> Output:
    return at.ctl(f"{verb} policy {at.name}/base --secret app:password=- --yes", stdin=value, code=code)


def password_on(node: Host) -> str:
    return str(json.loads((node.data_dir / "config/app.json").read_text())["password"])


def domain_key(at: Controller) -> str:
    name = at.api.RequestSecretKey(secret_pb2.RequestSecretKeyRequest(domain=at.name)).key.name
    assert name
    return str(name)


def members(at: Controller) -> dict[str, str]:
    preview = at.ctl("federation confirm-membership --dry-run -o json").json
    return {m["domain"]: m["state"].removeprefix("MEMBERSHIP_STATE_") for m in preview["members"]}


@pytest.fixture
def keys_of(monkeypatch: pytest.MonkeyPatch) -> Callable[[Controller], set[str]]:
    """Returns the names of the keys that were ever wrapped for a controller, whether or not they were delivered."""
    written: list[tuple[str, str]] = []
    write = Proposal.write

    def spy(proposal: Proposal, domain: str, subject: str, aspect: Aspect, *args: Any, **options: Any) -> Any:
        if aspect == WRAPPED_SECRET_KEY:
            written.append((domain, subject.removeprefix("secret-keys/")))
        return write(proposal, domain, subject, aspect, *args, **options)

    monkeypatch.setattr(Proposal, "write", spy)
    return lambda controller: {name for domain, name in written if domain == controller.name}


@pytest.mark.parametrize("is_alone", [True, False], ids=["alone", "first"])
@pytest.mark.parametrize("lockout", ["retire stolen --force --yes", "revoke-controller stolen-control"])
def test_a_stolen_zone_never_gets_a_password_that_was_set_after_its_lockout(
    fleet: Fleet, keys_of: Callable[[Controller], set[str]], lockout: str, is_alone: bool
) -> None:
    root = fleet.root
    root.ctl("set domain global --drift-correction correct")
    honest, stolen = fleet.add_controller("honest"), fleet.add_controller("stolen")
    honest_node, stolen_node = fleet.add_node("n1", honest), fleet.add_node("n2", stolen)
    set_password(root, "original", verb="create")
    fleet.advance(seconds=5)
    stolen_key, backup = domain_key(root), root.back_up()
    stolen.stop()
    root.ctl(f"federation {lockout} --reason stolen")
    set_password(root, "changed")
    fleet.advance(seconds=5)
    honest.stop()

    root.restore(backup)
    stolen.start()
    create_policy(stolen, "stolen/planted")
    fleet.advance(seconds=5)
    assert "planted" in policy_versions(root, "stolen"), "the restored root has forgotten the lockout"
    assert "RECOVERY_MODE" in set_password(root, "too early", code=REJECTED).err
    if not is_alone:
        honest.start()
        fleet.advance(seconds=5)
    assert is_recovering(root)

    root.confirm_membership("--exclude", stolen.id, "--void-writes")
    if is_alone:
        honest.start()
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert password_on(honest_node) == "changed"
    set_password(root, "later")
    fleet.advance(seconds=5)

    assert (password_on(honest_node), password_on(stolen_node)) == ("later", "original")
    assert keys_of(stolen) == {stolen_key} != {domain_key(root)}
    assert members(root) == {"honest": "TRUSTED", "stolen": "RETIRED"}
    entries = root.ctl("get audit --domain stolen -o json").json["entries"]
    assert {entry["record"]["action"] for entry in entries if "planted" in str(entry)} <= {"events.voided"}
    assert "secret_key.published" in root.ctl("get audit --domain stolen -o json").out


def test_key_recovered_after_a_mistaken_confirmation_is_not_wrapped_for_a_stolen_zone(
    fleet: Fleet, keys_of: Callable[[Controller], set[str]]
) -> None:
    root, honest, stolen = fleet.root, fleet.add_controller("honest"), fleet.add_controller("stolen")
    set_password(root, "original", verb="create")
    fleet.advance(seconds=3)
    stolen_key, backup = domain_key(root), root.back_up()
    stolen.stop()
    root.ctl("federation revoke-controller stolen-control --reason stolen")
    set_password(root, "changed")
    fleet.advance(seconds=3)
    honest.stop()
    root.restore(backup)
    root.confirm_membership()

    honest.start()
    fleet.advance(seconds=5)

    assert members(root) == {"honest": "TRUSTED", "stolen": "REVOKED"}
    assert keys_of(stolen) == {stolen_key} != {domain_key(root)}


def test_compromised_key_is_not_reused_after_a_restore_loses_the_exclusion(fleet: Fleet) -> None:
    root, sibling = fleet.root, fleet.add_controller("sibling")
    region = fleet.add_controller("region", level="regional")
    fleet.add_controller("stolen", region).stop()
    set_password(root, "original", verb="create")
    stolen_key, backup = domain_key(root), root.back_up()
    region.ctl("federation retire stolen --force --yes --reason stolen")
    fleet.advance(seconds=3)
    region.stop()

    root.restore(backup)
    sibling.restart()
    fleet.advance(seconds=3)
    assert "the event log is missing 1 exclusion" in root.confirm_membership().err
    fleet.advance(seconds=3)

    assert members(root)["stolen"] == "TRUSTED", "only the region knows better"
    assert domain_key(root) != stolen_key


def test_a_new_exclusion_does_not_mask_a_lost_one(fleet: Fleet) -> None:
    root, sibling = fleet.root, fleet.add_controller("sibling")
    region = fleet.add_controller("region", level="regional")
    fleet.add_controller("stolen", region).stop()
    set_password(root, "original", verb="create")
    backup = root.back_up()
    region.ctl("federation retire stolen --force --yes --reason stolen")
    fleet.advance(seconds=3)
    region.stop()
    root.restore(backup)
    sibling.restart()
    fleet.advance(seconds=3)

    root.ctl("federation revoke-controller sibling-control --reason unrelated")

    assert "the event log is missing 1 exclusion" in root.confirm_membership("--dry-run").err


def test_late_evidence_of_a_lost_exclusion_resumes_recovery_mode(
    fleet: Fleet, keys_of: Callable[[Controller], set[str]]
) -> None:
    root, sibling = fleet.root, fleet.add_controller("sibling")
    region = fleet.add_controller("region", level="regional")
    stolen = fleet.add_controller("stolen", region)
    set_password(root, "original", verb="create")
    fleet.advance(seconds=3)
    stolen_keys, backups = (
        keys_of(stolen),
        {other_controller: other_controller.back_up() for other_controller in (root, region)},
    )
    stolen.stop()
    region.ctl("federation retire stolen --force --yes --reason stolen")
    fleet.advance(seconds=3)
    sibling.stop()
    region.stop()
    for controller, backup in backups.items():
        controller.restore(backup)
    root.confirm_membership()

    sibling.start()
    fleet.advance(seconds=5)

    assert keys_of(stolen) == stolen_keys
    assert is_recovering(root)
    root.confirm_membership("--exclude=stolen")
    fleet.advance(seconds=3)
    assert not is_recovering(root)
    assert keys_of(stolen) == stolen_keys


def test_recovery_mode_is_visible_until_an_administrator_confirms(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    operator = fleet.add_user("olga", "operator")
    zone_admin = fleet.add_user("zoe", "domain-admin", "zone")
    zone.run("issue-user", "alice", "--config", zone.settings_file, "--out", fleet.credentials_of("forged"))

    advice = root.restore(root.back_up()).out
    assert "confirm-membership" in advice
    assert "revoked after the backup" in advice
    assert is_recovering(root)
    root.restart()
    fleet.advance(seconds=10)
    assert "recovery mode" in root.ctl("federation status").out
    assert [item.resource for item in root.attention("RECOVERY_MODE")] == ["controllers/global-control"]
    assert not zone.attention("RECOVERY_MODE")
    assert "is in recovery mode after a restore" in console_page(fleet, "/").text

    confirm = "federation confirm-membership --reason reviewed"
    for user in (operator, zone_admin, "forged"):
        root.ctl(confirm, "--yes", user=user, code=ExitCode.DENIED)
        root.ctl(confirm, "--dry-run", "--exclude=guessed", user=user, code=ExitCode.DENIED)
    assert "--yes" in root.ctl(confirm, code=2).err
    assert "at least one excluded controller" in root.confirm_membership("--void-writes", code=2).err
    assert "controller zome not found" in root.confirm_membership("--exclude=zone", "--exclude=zome", code=3).err
    root.confirm_membership("--exclude=zone", "--dry-run")
    assert is_recovering(root)
    assert members(root) == {"zone": "TRUSTED"}

    assert "recovery mode ended" in root.confirm_membership().out
    root.restart()
    fleet.advance(seconds=5)
    assert not is_recovering(root)
    assert not root.attention("RECOVERY_MODE")
    [entry] = [entry for entry in audit_entries(root, "ConfirmMembership") if entry.record.changes]
    assert entry.record.principal == "user:alice"


def test_preview_lists_unrecovered_data(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    backup = root.back_up()
    create_policy(root, "global/after-backup")
    fleet.advance(seconds=3)
    root.restore(backup)
    zone.restart()
    fleet.advance(seconds=3)

    preview = root.ctl("federation confirm-membership --dry-run").out

    assert "not recovered: domains/global: recovered 1 write without audit entries" in preview


def test_the_preview_warns_of_children_that_have_not_returned_their_decisions(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    fleet.add_controller("grandchild", region)
    fleet.add_controller("stolen").stop()
    backup = root.back_up()
    root.ctl("federation retire stolen --force --yes --reason stolen")
    fleet.advance(seconds=3)
    region.stop()
    root.restore(backup)

    assert members(root)["stolen"] == "TRUSTED"
    assert "restore: region-control, stolen-control." in root.confirm_membership("--dry-run").err
    excluding = root.confirm_membership("--dry-run", "--exclude=stolen")
    assert "restore: region-control." in excluding.err

    region.start()
    fleet.advance(seconds=5)
    region.stop()
    assert members(root)["stolen"] == "RETIRED"
    assert "have not completed a sync" not in root.confirm_membership().err


def test_entering_and_leaving_recovery_mode_are_logged(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "controller.features.peers.recovery")
    root = fleet.root
    fleet.add_controller("zone")
    root.restore(root.back_up())
    fleet.advance(seconds=3)
    root.confirm_membership()
    fleet.advance(seconds=3)

    logged = [message for message in caplog.messages if "recovery mode" in message]
    assert logged == ["in recovery mode after a restore", "recovery mode ended"]


def test_a_confirmation_fails_if_a_member_has_appeared_since_the_preview(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    root.restore(root.back_up())
    etag = root.ctl("federation confirm-membership --dry-run -o json").json["etag"]
    fleet.add_controller("planted", region)
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert "ETAG_MISMATCH" in root.confirm_membership("--etag", etag, code=REJECTED).err

    root.confirm_membership("--exclude=region", "--void-writes")
    fleet.advance(seconds=5)
    assert members(root) == {"region": "RETIRED"}


def test_existing_secrets_are_delivered_but_new_ones_are_rejected(fleet: Fleet, tmp_path: Path) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.ctl("set domain global --drift-correction correct")
    set_password(root, "original", verb="create")
    encrypted_earlier = tmp_path / "policy.yaml"
    encrypted_earlier.write_text(
        "policy: {name: global/new, spec: {components: {app: {configuration: {pin: !secret one}}}}}\n"
    )
    root.ctl("create secrets -f", encrypted_earlier)
    fleet.advance(seconds=5)
    key = domain_key(root)
    root.restore(root.back_up())

    assert "recovery mode" in root.ctl("apply --yes -f", encrypted_earlier, code=1).err
    root.ctl("set policy global/base --config app:port=5060 --yes")
    nodes = fleet.add_node("n1"), fleet.add_node("n2", zone)
    assert [password_on(node) for node in nodes] == ["original", "original"]
    root.ctl("set desired-state n1 --secret app:own=-", stdin="encrypted for the node")

    root.confirm_membership()
    root.ctl("apply --yes -f", encrypted_earlier)
    assert domain_key(root) == key
    root.confirm_membership("--replace-key")
    set_password(root, "later")
    fleet.advance(seconds=5)
    assert domain_key(root) != key
    assert password_on(nodes[1]) == "later"


def test_no_key_is_wrapped_until_the_confirmation(fleet: Fleet, keys_of: Callable[[Controller], set[str]]) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    set_password(root, "original", verb="create")
    root.restore(root.back_up())
    zone = fleet.add_controller("zone", region)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert keys_of(zone) == {domain_key(region)}

    root.confirm_membership()
    fleet.advance(seconds=5)
    assert keys_of(zone) == {domain_key(region), domain_key(root)}


def test_old_tokens_stay_invalid_and_new_controllers_wait_for_the_confirmation(fleet: Fleet) -> None:
    root, _ = fleet.root, fleet.add_controller("zone")
    in_backup, backup = root.create_token("--user", "bob"), root.back_up()
    refilled = root.create_token("--user", "carol")
    fleet.advance(seconds=3)
    root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)

    def assert_old_tokens_are_rejected() -> None:
        for token in (in_backup, refilled):
            assert "was restored" in fleet.ctl("--context=x", "auth", "join", token, code=None).err

    assert_old_tokens_are_rejected()
    assert "OPEN" not in root.ctl("get tokens").out
    newcomer, token = Controller(fleet, "new", root), root.create_token("--child", "new")
    rejection = newcomer.install("join", token, code=1).err
    assert "recovery mode" in rejection
    assert "confirm-membership" in rejection

    root.confirm_membership()
    assert_old_tokens_are_rejected()
    newcomer.install("join", token)


def test_new_child_ca_is_signed_only_after_confirmation(fleet: Fleet) -> None:
    root, _ = fleet.root, fleet.add_controller("zone")
    root.restore(root.back_up())
    root.ctl("pki rotation start zone")
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert "is not signed yet" in root.ctl("get rotation zone").out

    root.confirm_membership()
    fleet.advance(seconds=5)
    root.ctl("pki rotation switch zone")


def test_site_can_move_to_a_restored_parent_only_after_confirmation(fleet: Fleet) -> None:
    root = fleet.root
    fleet.add_controller("zone", fleet.add_controller("region", level="regional"))
    root.restore(root.back_up())
    fleet.advance(seconds=RECONNECT_TIME_S)
    move = "federation move zone --new-parent global --as moved"

    root.ctl(move, "--wait-timeout=5s", code=ExitCode.TIMEOUT)
    assert "is in recovery mode" in root.ctl("get move zone -o json").out

    root.confirm_membership()
    assert "zone moved under global as" in root.ctl(move).out


def test_node_certificates_are_still_renewed(fleet: Fleet) -> None:
    root, node = fleet.root, fleet.add_node("n1")
    fleet.add_controller("zone").stop()
    root.restore(root.back_up())

    node.stop()
    fleet.clock.block(seconds=22 * 3600)
    node.start()
    fleet.advance(seconds=10)

    assert is_recovering(root)
    assert audit_entries(root, "certificate.renewed")


def test_recovered_confirmation_does_not_end_a_later_recovery(fleet: Fleet) -> None:
    root, _ = fleet.root, fleet.add_controller("zone")
    backup = root.back_up()
    root.restore(backup)
    root.confirm_membership()
    create_policy(root, "global/after-confirmation")
    fleet.advance(seconds=RECONNECT_TIME_S)

    root.clock_skew_s = -30
    root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert "after-confirmation" in policy_versions(root, "global")
    assert is_recovering(root)
    root.confirm_membership()
    assert not is_recovering(root)


@pytest.mark.parametrize("detector", ["last_seen", "peer"])
def test_detected_disk_rollback_triggers_recovery_mode(fleet: Fleet, tmp_path: Path, detector: str) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.stop()
    snapshot = shutil.copytree(root.data_dir, tmp_path / "snapshot")
    root.start()
    create_policy(root, "global/forgotten")
    fleet.advance(seconds=RECONNECT_TIME_S)
    zone.stop()
    root.stop()
    if detector == "last_seen":
        shutil.copy(root.data_dir / "last_seen_head.json", snapshot)
    shutil.rmtree(root.data_dir)
    shutil.copytree(snapshot, root.data_dir)

    root.start()
    assert is_recovering(root) == (detector == "last_seen")
    # As after a failover, the next leader has the log, but not the detecting replica's local files.
    with mock.patch.object(IncarnationFile, "load", return_value=StoredIncarnation("1")):
        zone.start()
        zone.stop()
        root.restart()
        assert is_recovering(root)


def test_a_region_catches_up_only_with_a_parent_that_is_not_recovering(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    backup = region.back_up()
    fleet.add_controller("zone", region)
    root.restore(root.back_up())
    fleet.partition(region)
    region.restore(backup)
    assert not is_recovering(region), "it knows no children yet"

    fleet.heal(region)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert is_recovering(region)

    root.confirm_membership()
    fleet.advance(seconds=5)
    assert not is_recovering(region)
    assert audit_entries(root, "recovery.ended", "region")
    assert not root.attention("RECOVERY_MODE")


def test_a_disconnected_region_without_autonomy_may_exclude_only_in_recovery_mode(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    fleet.root.ctl("set authority region --autonomy none")
    fleet.add_controller("zone", region)
    fleet.partition(region)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert "AUTONOMY_INSUFFICIENT" in region.confirm_membership("--exclude=zone", code=REJECTED).err

    region.restore(region.back_up())
    fleet.advance(seconds=RECONNECT_TIME_S)
    region.confirm_membership("--exclude=zone")

    assert not is_recovering(region)
    assert members(region) == {"zone": "RETIRED"}


def test_only_a_bundle_that_acknowledges_the_restore_ends_recovery_mode(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    fleet.add_controller("stolen", region).stop()
    backup, stale = region.back_up(), root.export_bundle(region, "--full")
    region.ctl("federation retire stolen --force --yes --reason stolen")
    fleet.advance(seconds=3)
    delayed = region.export_bundle(root)
    fleet.partition(region)
    region.restore(backup)

    region.ctl("bundle import", *stale)
    fleet.advance(seconds=3)
    assert is_recovering(region)

    region.send_bundle(root)
    # Neither this bundle nor the last session may make the root believe that the region has the retirement.
    root.ctl("bundle import", *delayed)
    fleet.advance(seconds=3)
    assert root.attention("RECOVERY_MODE")
    rejected = root.ctl("create policy region/base --secret app:pin=- --yes", stdin="1", code=REJECTED)
    assert "region-control is in recovery mode" in rejected.err
    root.send_bundle(region)
    fleet.advance(seconds=3)
    assert not is_recovering(region)
    assert members(region) == {"stolen": "RETIRED"}


def test_root_with_no_known_children_rotates_the_key_shared_with_a_forgotten_child(
    fleet: Fleet, keys_of: Callable[[Controller], set[str]]
) -> None:
    root = fleet.root
    set_password(root, "original", verb="create")
    backup, forgotten = root.back_up(), fleet.add_controller("forgotten")
    assert keys_of(forgotten) == {domain_key(root)}

    root.restore(backup)
    fleet.advance(seconds=10)

    assert not is_recovering(root)
    assert domain_key(root) not in keys_of(forgotten)

    newcomer = fleet.add_controller("new")
    assert is_recovering(root)
    root.confirm_membership()
    fleet.advance(seconds=5)
    assert domain_key(root) in keys_of(newcomer) - keys_of(forgotten)


def test_the_signing_key_is_changed_only_after_recovery(fleet: Fleet) -> None:
    root = fleet.root
    fleet.add_controller("zone")
    root.restore(root.back_up())

    public_key = root.ctl("federation change-key").out.strip()
    assert "recovery mode" in root.grant_key(public_key, code=None).err

    root.confirm_membership()
    root.change_key()
