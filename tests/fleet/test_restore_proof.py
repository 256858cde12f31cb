"""Tests that an administrator who was revoked after a backup cannot use its restore to regain access."""

from unittest import mock

import pytest

from controller.pki.signing import Ed25519Signer
from tests.fleet import theft
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas

CONFIRM = "federation confirm-membership --reason reviewed --yes"
REVOKE = "pki revoke user:mallory --reason dismissed"


def assert_needs_proof(at: Controller, *command: object, user: str = "") -> None:
    assert "RESTORE_PROOF_REQUIRED" in at.ctl(*command, user=user, code=4).err


def test_revoked_administrator_can_neither_grant_access_nor_end_the_recovery(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    mallory = fleet.add_user("mallory", "fleet-admin")
    root.ctl("create role-binding global/team --role=operator --member=user:mallory --member=user:bob")
    backup = root.back_up()
    root.ctl(REVOKE)
    fleet.advance(seconds=5)
    fleet.partition(zone)
    root.restore(backup)

    for command in (
        CONFIRM,
        f"{CONFIRM} --restore-proof=güessed",
        f"federation register-child rogue --public-key {Ed25519Signer.generate().public_key.hex()}",
        "create token global --user eve",
        "create token global --replica r2",
        "create token global --child zone --replace --reason lost",
        "create role-binding global --role=fleet-admin --member=user:eve",
        "set role-binding global/team --member=user:eve",
        "set role-binding global/team --member=user:bob --role=fleet-admin",
        "set role-binding global/team --member=user:mallory",
    ):
        assert_needs_proof(root, command, user=mallory)

    root.ctl("set role-binding global/team --member=user:bob")
    root.ctl("delete role-binding global/team")
    root.ctl(REVOKE)
    root.ctl("federation revoke-controller zone-control --reason stolen")
    root.ctl("create role-binding global --role=viewer --member=user:bob", root.restore_proof_option())
    root.confirm_membership()
    root.ctl("create token global --user bob")


def test_proof_is_valid_on_every_replica_but_only_for_one_restore(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    share_logs_between_replicas(monkeypatch)
    root = fleet.root
    backup = root.back_up()
    root.restore(backup)
    earlier_proof = root.restore_proof_option()
    root.restore(backup)
    proof = root.restore_proof_option()
    assert_needs_proof(root, CONFIRM, earlier_proof)

    with fail_over_to_standby(root):
        fleet.advance(seconds=3)
        assert root.restore_proof_option() == proof
    fleet.advance(seconds=10)

    assert_needs_proof(root, CONFIRM)
    root.ctl(CONFIRM, proof)


def test_root_without_children_asks_for_a_confirmation_before_renewing_users(fleet: Fleet) -> None:
    root = fleet.root
    root.restore(root.back_up())
    fleet.clock.block(seconds=3 * 86_400)
    fleet.advance(seconds=5)

    assert "restore proof" in root.ctl("auth renew", code=None).err
    [item] = root.attention("LOG_ROLLED_BACK")
    assert "confirm-membership" in item.next_step

    root.confirm_membership()
    fleet.advance(seconds=5)
    assert not root.attention("LOG_ROLLED_BACK")


def test_air_gapped_leaf_needs_the_proof_until_it_has_caught_up(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_air_gapped_controller("zone")
    root.send_bundle(zone)
    zone.restore(zone.back_up())
    assert_needs_proof(zone, "create token zone --user eve")

    zone.send_bundle(root)
    fleet.advance(seconds=3)
    root.send_bundle(zone)
    fleet.advance(seconds=3)

    zone.ctl("create token zone --user eve")


def test_forwarding_does_not_avoid_the_proof(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.restore(root.back_up())
    fleet.advance(seconds=RECONNECT_TIME_S)
    grant = "create role-binding zone --role=domain-admin --member=user:eve"

    assert_needs_proof(root, grant)

    assert f"by {zone.id}" in root.ctl(grant, root.restore_proof_option()).out


@pytest.mark.parametrize(
    "withdrawal", [REVOKE, "delete role-binding global/team", "set role-binding global/team --member=user:bob"]
)
def test_writes_are_listed_once_the_revocation_is_recovered(fleet: Fleet, withdrawal: str) -> None:
    root, zone, mallory = fleet.root, fleet.add_controller("zone"), fleet.add_user("mallory")
    root.ctl("create role-binding global/team --role=fleet-admin --member=user:mallory")
    create = "create policy --config app:port=1 --yes"
    root.ctl(create, "global/earlier", user=mallory)
    backup = root.back_up()
    root.ctl(withdrawal)
    fleet.advance(seconds=5)
    fleet.partition(zone)
    root.restore(backup)
    root.ctl(create, "global/planted", user=mallory)
    root.ctl(create, "global/honest")

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S + 10)

    [item] = root.attention("REVOKED_USER_WRITES")
    assert "made 1 write in global after the restore" in item.cause
    assert "planted" in item.cause
    assert "planted" in root.ctl(item.next_step.removeprefix("souverixctl ")).out
    assert "review: user:mallory" in root.confirm_membership().out
    root.stop()
    root.start()
    fleet.advance(seconds=10)
    assert root.attention("REVOKED_USER_WRITES")


def test_leaf_lists_the_writes_after_catching_up(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    mallory = fleet.add_user("mallory", "fleet-admin")
    backup = zone.back_up()
    zone.ctl("create token zone --node earlier", user=mallory)
    root.ctl(REVOKE)
    fleet.advance(seconds=10)
    fleet.partition(zone)
    zone.restore(backup)
    zone.ctl("create token zone --node planted", user=mallory)

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S + 10)

    [item] = zone.attention("REVOKED_USER_WRITES")
    assert "user:mallory, whose certificate is revoked, made 1 write" in item.cause


@pytest.mark.parametrize("is_upstream", [False, True])
def test_forwarded_writes_are_listed(fleet: Fleet, is_upstream: bool) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    restored, executor = (region, root) if is_upstream else (root, region)
    fleet.add_controller("zone", region)
    root.ctl("create role-binding region --role=domain-admin --member=user:mallory")
    mallory = theft.issue_user(fleet, restored, "mallory")
    if is_upstream:
        root.ctl("federation transfer-authority region --to global-control --reason central")
    fleet.advance(seconds=5)
    create = "create policy --config app:port=1 --yes"
    restored.ctl(create, "region/earlier", user=mallory)
    assert "earlier" not in restored.ctl("get audit --reason-code FORWARDED").out
    # A restored child can forward writes as soon as its link is up, before it has caught up.
    with mock.patch("controller.fleet.recovery.has_due_records", return_value=False):
        restored.restore(restored.back_up())
        fleet.advance(seconds=RECONNECT_TIME_S)
        assert f"by {executor.id}" in restored.ctl(create, "region/planted", user=mallory).out
        restored.ctl(create, "region/previewed", "--dry-run", user=mallory)
        if not is_upstream:
            root.ctl("pki rotation start zone", user=mallory)

        fleet.partition(region)
        restored.ctl(REVOKE, "--domain", restored.name)
        fleet.advance(seconds=15)

    items = {item.domain: item for item in restored.attention("REVOKED_USER_WRITES")}
    item = items.pop("region")
    assert "made 1 write in region" in item.cause
    assert f"planted (forwarded to {executor.id})" in item.cause
    assert "planted" in restored.ctl(item.next_step.removeprefix("souverixctl ")).out
    assert list(items) == ([] if is_upstream else ["zone"])
