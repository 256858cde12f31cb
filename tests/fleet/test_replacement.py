"""A zone that has lost its host and its backups is rebuilt from its parent, under its old name."""

import json
import shutil
from datetime import UTC, datetime

from souverix.node.main import main as souverix_node
from souverix.v1 import controller_pb2
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replacement import destroy, parent_of, rebuild, replacement_token
from tests.fleet.replication import (
    assert_log_verifies,
    audit_entries,
    create_policy,
    only_peer,
    policy_versions,
    stream_heads,
)
from tests.fleet.runtime import run_command
from tests.process.secret_search import files_leaking


def assert_in_sync(zone: Controller, *expected_policies: str) -> None:
    parent = parent_of(zone)
    heads = stream_heads(parent, zone.name, audit=False)
    for controller in (parent, zone):
        assert policy_versions(controller, zone.name).keys() == set(expected_policies)
        assert stream_heads(controller, zone.name, audit=False) == heads
        assert not controller.attention("STREAM_QUARANTINED")
        assert_log_verifies(controller)


def test_a_rebuilt_zone_keeps_its_history_and_the_old_host_is_locked_out(fleet: Fleet) -> None:
    root, old = fleet.root, fleet.add_controller("zone")
    create_policy(old, "zone/history", durable_at="global")
    token = replacement_token(old)
    create_policy(old, "zone/last", durable_at="global")
    new = Controller(fleet, "zone", root, host="new-host")

    assert "the token was not used" in old.install("join", token, code=1).err
    new.install("join", token)
    fleet.launch(new)
    create_policy(old, "zone/stolen")
    create_policy(root, "global/confidential")
    fleet.advance(seconds=RECONNECT_TIME_S)
    create_policy(new, "zone/new", durable_at="global")

    assert_in_sync(new, "history", "last", "new")
    assert len(audit_entries(new, "CreatePolicy", "zone")) == 3
    [entry] = audit_entries(root, "controller.replaced")
    assert (entry.record.resource, entry.record.justification) == ("domains/zone", "flood")
    assert only_peer(old).state == controller_pb2.PEER_STATE_DISCONNECTED
    assert "withdrawn" in only_peer(old).last_error
    assert not policy_versions(old, "global")
    assert "BUNDLE_KEY_REVOKED" in old.send_bundle(root, code=8).err


def test_replacement_requires_an_explicit_token_and_a_zone_that_is_not_retired(fleet: Fleet) -> None:
    root = fleet.root
    ordinary = root.create_token("--child", "zone")
    replace = "create token global --child zone --replace --reason flood"
    assert "has no child domain zone" in root.ctl(replace, code=4).err
    zone = fleet.add_controller("zone")
    destroy(zone)

    assert "--replace" in root.ctl("create token global --child zone", code=4).err
    assert "--replace" in zone.install("join", ordinary, code=1).err

    token = replacement_token(zone)
    root.ctl("federation retire zone --reason closed --yes --force")
    assert "is retired" in zone.install("join", token, code=1).err
    rejection = root.ctl(replace, code=4).err
    assert "is retired" in rejection
    assert "omit --replace" in rejection


def test_losses_are_listed_and_nodes_keep_their_twins(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.ctl("set domain global --drift-correction correct")
    pinned = fleet.add_node("pinned", zone, "--tag", "kiosk")
    revoked = fleet.add_node("revoked", zone, "--tag", "till")
    revoked.stop()
    zone.ctl("pki revoke node:revoked --domain zone --reason lost")
    root.ctl("create policy global/base --yes --secret app:token=-", stdin="inherited")
    root.ctl("create policy zone/db --yes --secret app:password=-", stdin="lost")
    old_token = zone.create_token("--node", "revoked")
    fleet.advance(seconds=5)

    output = rebuild(fleet, zone)

    assert "set again: 1\n  domains/zone/policies/db: app:password\n" in output
    assert "re-enroll with a new token: 1\n  revoked\n" in output
    assert "when they connect to this host: 1\n  pinned\n" in output
    files = ("--config", revoked.settings_file, "--state-dir", revoked.data_dir)
    assert "JOIN_TOKEN_REVOKED" in run_command(souverix_node, ("join", old_token, *files), None).err
    run_command(souverix_node, ("join", zone.create_token("--node", "revoked"), *files))
    revoked.start()
    root.ctl("set policy zone/db --yes --secret app:password=-", stdin="renewed")
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert root.ctl("get nodes").out.count("LIVE") == 2
    for node, tag in ((pinned, "kiosk"), (revoked, "till")):
        assert root.node(node.name).spec.tags == [tag]
        config = json.loads((node.data_dir / "config/app.json").read_text())
        assert config == {"token": "inherited", "password": "renewed"}


def test_a_zone_in_a_region_is_rebuilt_twice_after_rotations(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)

    # The second host is lost in the middle of a CA rotation.
    for name, steps in (("first", ("start", "switch", "finish")), ("second", ("start",))):
        for controller in (region, zone):
            controller.change_key()
        for step in steps:
            region.ctl("pki rotation", step, "zone")
            fleet.advance(seconds=5)
        create_policy(zone, f"zone/{name}", durable_at="global")
        rebuild(fleet, zone)
    create_policy(zone, "zone/third", durable_at="global")

    assert_in_sync(zone, "first", "second", "third")
    assert policy_versions(fleet.root, "zone") == policy_versions(zone, "zone")


def test_stolen_zone_is_rebuilt_without_the_invalidated_writes(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    create_policy(zone, "zone/genuine", durable_at="global")
    fleet.advance(seconds=2)
    theft = datetime.now(UTC).isoformat()
    fleet.advance(seconds=2)
    create_policy(zone, "zone/forged", durable_at="global")
    zone.stop()
    fleet.root.ctl("federation revoke-controller zone-control --reason stolen --void-since", theft)
    fleet.advance(seconds=5)

    rebuild(fleet, zone)
    create_policy(zone, "zone/new", durable_at="global")

    for controller in (fleet.root, zone):
        assert policy_versions(controller, "zone").keys() == {"genuine", "new"}


def test_a_rebuilt_region_keeps_its_zones(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    create_policy(zone, "zone/before", durable_at="global")

    rebuild(fleet, region)
    fleet.advance(seconds=RECONNECT_TIME_S)
    create_policy(zone, "zone/after", durable_at="global")

    assert_in_sync(zone, "before", "after")


def test_an_air_gapped_zone_is_rebuilt_with_files(fleet: Fleet) -> None:
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    island.change_key(by_bundle=True)
    create_policy(island, "island/before")
    island.send_bundle(root)
    [first_request] = fleet.directory.glob("join-*/request")
    destroy(island)
    shutil.rmtree(fleet.credentials_of(island.admin))

    island.join_by_files(replacement_token(island))
    replayed = root.ctl("pki admit", first_request, "--out", fleet.directory / "answer", code=None)
    assert "revoked or replaced" in replayed.err
    island.start()
    root.send_bundle(island, "--full")
    fleet.advance(seconds=5)
    create_policy(island, "island/after")
    island.send_bundle(root)

    for controller in (root, island):
        assert policy_versions(controller, "island").keys() == {"before", "after"}
        assert_log_verifies(controller)


def test_an_air_gapped_zone_is_rebuilt_from_a_rebuilt_region(fleet: Fleet) -> None:
    """The region's new log, and so its bundle, can have the zone's old events before the grant of their key."""
    region = fleet.add_controller("region", level="regional")
    island = fleet.add_air_gapped_controller("island", region)
    region.send_bundle(island)
    create_policy(island, "island/before")
    island.send_bundle(region)
    fleet.advance(seconds=5)
    rebuild(fleet, region)
    destroy(island)
    shutil.rmtree(fleet.credentials_of(island.admin))
    island.join_by_files(replacement_token(island))
    island.start()

    region.send_bundle(island, "--full")

    fleet.advance(seconds=5)
    assert policy_versions(island, "island").keys() == {"before"}


def test_an_encrypted_token_survives_a_signing_key_change(fleet: Fleet) -> None:
    token = fleet.root.create_token("--child", "zone")
    fleet.root.change_key()

    Controller(fleet, "zone", fleet.root).install("join", token)

    assert len(audit_entries(fleet.root, "controller.joined")) == 1


def test_join_tokens_reveal_nothing_about_a_zone_to_its_sibling(fleet: Fleet) -> None:
    root, sibling = fleet.root, fleet.add_air_gapped_controller("sibling")
    zone = fleet.add_controller("hidden-zone")
    root.ctl("create policy hidden-zone/hidden-policy --yes --secret app:password=-", stdin="lost")
    token = root.create_token("--child", zone.name, "--replace", "--reason", "hidden-reason")
    destroy(zone)
    assert "hidden-policy" in zone.install("join", token).err
    unused = root.ctl("create token global --child hidden-plan -o json").json["token"]
    root.ctl("delete token", f"global/{unused['id']}")

    bundle = root.export_bundle(sibling)[0].parent

    assert files_leaking(bundle, "join-tokens/")
    for private in ("hidden-zone", "hidden-plan", "hidden-policy", "hidden-reason"):
        assert not files_leaking(bundle, private)
    listed = root.ctl("get tokens").out
    for private in ("replacement controller hidden-zone", "hidden-reason", "hidden-plan"):
        assert private in listed
    records = (entry.record for entry in audit_entries(root, "CreateJoinToken"))
    [record] = (record for record in records if record.justification == "hidden-reason")
    assert (record.details["child"], record.details["replace"]) == ("hidden-zone", "true")


def test_only_the_parent_can_list_a_tokens_target_child(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    fleet.root.ctl("create token region --child zone")

    assert "controller zone" in region.ctl("get tokens --domain region").out
    assert "controller (hidden)" in fleet.root.ctl("get tokens --domain region").out
