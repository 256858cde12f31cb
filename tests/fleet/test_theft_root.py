"""The offline keys replace a stolen root controller, whatever the thief has told its children."""

from copy import deepcopy
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from controller.errors.exceptions import JournalClosed, WriteOutcomeUnknown
from controller.fleet.trust import read_domain_trust, trust_key
from controller.pki.key_store import KeyStore
from controller.replica import root_replacement
from controller.sync.bundle import exporter
from federation.events.aspects import RETIREMENT, STREAM_REVOKED
from federation.writes.proposal import Proposal
from federation.writes.root_replacement import write_genesis_step
from federation.writes.stream_revocation import build_revocation
from souverix.internal.v1.bundle_pb2 import Manifest
from souverix.internal.v1.records_pb2 import Genesis
from souverix.trust.ca import new_root
from souverix.trust.certificates import to_der
from souverix.trust.files import TrustFiles
from souverix.trust.keys import new_tls_key
from tests.fleet import theft
from tests.fleet.fleet import RECONNECT_TIME_S, ROOT, TRUST_DOMAIN, Controller, Fleet
from tests.fleet.replication import assert_log_verifies, create_policy, policy_versions
from tests.fleet.runtime import Output


def list_fixes(root: Controller) -> list[str]:
    lines = root.ctl("federation confirm-membership --dry-run").out.splitlines()
    return sorted(line.partition("next: souverixctl ")[2] for line in lines if "repeated" in line)


def test_key_of_a_replaced_root_signs_nothing_new(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    backup = root.back_up()
    create_policy(root, "global/delivered-by-the-thief")
    fleet.advance(seconds=3)
    fleet.partition(zone)
    create_policy(root, "global/bundled-by-the-thief")
    bundle = root.export_bundle(zone)
    root.stop()
    fleet.heal(zone)

    theft.replace_root(fleet, backup)
    create_policy(root, "global/by-the-operator")
    fleet.advance(seconds=3)

    assert "revoked" in zone.ctl("bundle import", *bundle, code=None).err
    for controller in (root, zone):
        assert list(policy_versions(controller, ROOT)) == ["by-the-operator"]
        assert_log_verifies(controller)


def test_confirmation_lists_the_voided_decisions_until_they_are_repeated(fleet: Fleet) -> None:
    root = fleet.root
    _, revoked, retired = map(fleet.add_controller, ("honest", "revoked", "retired"))
    backup = root.back_up()
    revoked.stop()
    retired.stop()
    root.ctl("federation revoke-controller revoked-control --reason stolen")
    root.ctl("federation retire retired --reason closed --force --yes")
    root.ctl("pki revoke node:edge-7 --reason stolen")
    fleet.advance(seconds=5)

    theft.replace_root(fleet, backup)

    assert list_fixes(root) == [
        "federation confirm-membership --exclude retired --reason repeated",
        "federation revoke-controller revoked-control --reason repeated",
        "pki revoke node:edge-7 --domain global --reason repeated",
    ]
    for fix in list_fixes(root)[1:]:
        root.ctl(fix)
    root.confirm_membership("--exclude", "retired")
    assert list_fixes(root) == []


def test_each_voided_role_binding_change_is_listed_once_with_its_members(fleet: Fleet) -> None:
    root = fleet.root
    zone = fleet.add_controller("zone")
    for name in ("team", "gone"):
        root.ctl(f"create role-binding global/{name} --role domain-admin --member user:mallory")
    backup = root.back_up()
    root.ctl("create role-binding global/door --role viewer --member user:eve")
    root.ctl("set role-binding global/team --member user:bob --member user:carol")
    root.ctl("delete role-binding global/gone")
    crowd = (f"--member=user:member-{number:03}" for number in range(100))
    root.ctl("create role-binding global/crowd --role viewer", *crowd)
    fleet.advance(seconds=5)

    theft.replace_root(fleet, backup)
    zone.stop()
    zone.start()
    fleet.advance(seconds=RECONNECT_TIME_S)

    lines = root.ctl("federation confirm-membership --dry-run").out.splitlines()
    for name, summary in (
        ("door", "'viewer for user:eve'"),
        ("team", "'domain-admin for user:bob, user:carol'"),
        ("gone", "'deleted'"),
        ("crowd", "user:member-025 and 74 more'"),
    ):
        [loss] = [line for line in lines if f"/{name}" in line]
        assert summary in loss
    events = zone.ctl("get event-log --domain global --limit 0 -o yaml", user=root.admin).out
    assert "user:member-099" in events
    [fix] = {line.partition("souverixctl ")[2] for line in lines if "role-binding" in line}
    assert "user:eve" not in root.ctl(fix).out


def test_child_follows_the_replacement_although_the_thief_has_cut_it_off(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge", zone)
    backup, files = root.back_up(), TrustFiles.in_directory(zone.data_dir / "keys")
    roots, now = files.read().roots, datetime.now(UTC)
    forged_root = new_root(new_tls_key(), TRUST_DOMAIN, ROOT, now)

    def change_root_ca(proposal: Proposal) -> None:
        trust = read_domain_trust(proposal, ROOT)
        assert trust is not None
        record, stolen_ca = deepcopy(trust.record), trust.certificates[0]
        record.rotation.id = "forged"
        record.roots[:] = [to_der(forged_root.certificate)]
        record.certificates[:] = [to_der(forged_root.issue_ca(stolen_ca.public_key(), ROOT, now, generation=1 << 50))]
        record.withdrawn.add(certificate=to_der(roots[0]))
        proposal.write(*trust_key(ROOT), record, principal="user:thief")

    def exclude_zone(proposal: Proposal) -> None:
        revocation = build_revocation(proposal.state, zone.id, "zone", {}, "forged")
        proposal.write("zone", f"controllers/{zone.id}", STREAM_REVOKED, revocation, principal="user:thief")
        proposal.write("zone", "domains/zone", RETIREMENT, RETIREMENT.message(domain="zone"), principal="user:thief")
        change_root_ca(proposal)

    create_policy(zone, "zone/before")
    root.ctl("pki rotation start zone --compromised-since 1h")
    fleet.advance(seconds=3)
    fleet.partition(zone)
    first_offset = theft.replica_of(root).state.next_offset
    theft.commit(fleet, root, exclude_zone)
    stolen = theft.replica_of(root)
    # An honest root sends nothing to a retired child, so deliver the events as a modified root would.
    batches = [
        batch for commit in fleet.clock.run(stolen.read_commits(first_offset, 1 << 20)) for batch in commit.batches
    ]
    with pytest.raises(WriteOutcomeUnknown):  # The revocation makes the zone replay its log.
        theft.commit(fleet, zone, lambda proposal: [proposal.receive(root.id, batch) for batch in batches])
    fleet.advance(seconds=5)
    assert theft.replica_of(zone).signing_blocked
    root.stop()
    fleet.heal(zone)

    theft.replace_root(fleet, backup)
    root.confirm_membership()
    create_policy(zone, "zone/after", durable_at=ROOT)

    assert sorted(policy_versions(root, "zone")) == ["after", "before"]
    assert files.read().roots == roots
    fleet.advance(seconds=2 * RECONNECT_TIME_S)
    assert "LIVE" in zone.ctl("get nodes").out


def test_second_replacement_from_the_same_backup_renews_all_keys(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.ctl("create policy global/old --secret app:password=- --yes", stdin="old-password")
    backup = root.back_up()
    theft.replace_root(fleet, backup)
    root.confirm_membership()
    create_policy(root, "global/by-the-thief")
    fleet.advance(seconds=3)
    bundle = root.export_bundle(zone, "--full")
    thief = theft.steal(fleet, root)

    theft.replace_root(fleet, backup)
    root.confirm_membership()
    root.ctl("create policy global/new --secret app:password=- --yes", stdin="new-password")
    fleet.advance(seconds=5)

    assert "BUNDLE_KEY_UNKNOWN" in zone.ctl("bundle import", *bundle, code=None).err
    assert sorted(policy_versions(zone, ROOT)) == ["new", "old"]
    old, new = (theft.read_ciphertext(root, f"global/{name}") for name in ("old", "new"))
    assert [theft.decrypt(at, old) for at in (root, zone, thief)] == ["old-password"] * 3
    assert [theft.decrypt(at, new) for at in (root, zone, thief)] == ["new-password", "new-password", None]
    assert len({KeyStore(at.data_dir).shared.storage_key for at in (root, thief)}) == 2


def test_replaced_root_can_be_restored_and_can_rotate_the_root_key(fleet: Fleet) -> None:
    root, offline = fleet.root, fleet.offline_dir
    first_genesis = fleet.directory / "first-genesis.bin"
    first_genesis.write_bytes((root.directory / "global-genesis.bin").read_bytes())
    theft.replace_root(fleet, root.back_up())
    root.restore(root.back_up())
    root.confirm_membership()
    root.run("keygen", "--out", offline / "root-2.pem")

    def rotate(genesis: Path) -> Output:
        keys = (f"--old-key={offline}/root-key.pem", f"--new-key={offline}/root-2.pem")
        chain = genesis.with_suffix(".chain")
        root.ctl(
            "pki root rotate", *keys, "--genesis", genesis, "--out", chain, stdin=(offline / "passphrase").read_text()
        )
        return root.ctl("pki root publish", chain, code=None)

    assert "omits the genesis" in rotate(first_genesis).err
    rotate(offline / "last-genesis.bin")
    zone = fleet.add_controller("zone")
    theft.replace_root(fleet, root.back_up(), f"--root-chain={offline}/last-genesis.chain", root_key="root-2.pem")

    create_policy(zone, "zone/after", durable_at=ROOT)
    assert_log_verifies(zone)


def test_next_leader_completes_the_replacement_of_lost_keys(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    root.stop()
    root.configure({"backup.encrypt_to": ""})
    root.start()
    backup_without_keys = root.back_up()
    create_policy(root, "global/lost")
    fleet.advance(seconds=10)
    assert policy_versions(zone, ROOT)
    offsets: set[int] = set()

    def fail_each_step_once(proposal: Proposal, genesis: Genesis) -> None:
        if proposal.state.next_offset not in offsets:
            offsets.add(proposal.state.next_offset)
            raise JournalClosed("the lease has expired")
        write_genesis_step(proposal, genesis)

    with mock.patch.object(root_replacement, "write_genesis_step", fail_each_step_once):
        theft.replace_root(fleet, backup_without_keys)

    create_policy(zone, "zone/after", durable_at=ROOT)
    assert len(offsets) == 3
    assert not policy_versions(zone, ROOT)


def test_replacement_needs_the_root_key_of_this_federation(fleet: Fleet) -> None:
    fleet.root.run("keygen", "--out", fleet.offline_dir / "other.pem")
    record = fleet.offline_dir / "last-genesis.bin"
    last_genesis = record.read_bytes()

    with pytest.raises(AssertionError, match="is not the current root key"):
        theft.replace_root(fleet, fleet.root.back_up(), root_key="other.pem")

    assert record.read_bytes() == last_genesis


def test_planned_key_changes_work_before_and_after_a_replacement(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    backup = root.back_up()
    root.change_key()
    zone_key = zone.change_key()
    create_policy(zone, "zone/before", durable_at=ROOT)

    theft.replace_root(fleet, backup)
    root.confirm_membership()
    zone.grant_key(zone_key)
    root.change_key()
    create_policy(root, "global/after")
    fleet.advance(seconds=RECONNECT_TIME_S)
    create_policy(zone, "zone/after", durable_at=ROOT)

    assert sorted(policy_versions(root, "zone")) == ["after", "before"]
    assert list(policy_versions(zone, ROOT)) == ["after"]


def test_bundle_from_the_future_does_not_expire_those_of_the_replacement(fleet: Fleet) -> None:
    root, site = fleet.root, fleet.add_air_gapped_controller("site")
    backup, new_manifest = root.back_up(), vars(exporter)["_new_manifest"]

    def postdate(*arguments: Any) -> Manifest:
        manifest: Manifest = new_manifest(*arguments)
        manifest.incarnation, manifest.counter = "f", 1 << 60
        for time in (manifest.create_time, manifest.expire_time):
            time.seconds += 50 * 365 * 86_400
        return manifest

    with mock.patch.object(exporter, "_new_manifest", postdate):
        root.send_bundle(site)
    theft.replace_root(fleet, backup)

    for name in ("first", "second"):
        create_policy(root, f"global/{name}")
        root.send_bundle(site, "--full")
        fleet.advance(seconds=3)
        assert f"policies/{name}" in theft.replica_of(site).state.iter_subjects(ROOT, "policies")
