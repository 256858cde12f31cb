"""Data that a restore cannot recover is reported, and each report can be cleared."""

import json
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from controller.config.file import load_config
from controller.fleet.declared_secrets import iter_subject_secrets
from controller.pki.key_store import KeyStore
from controller.pki.signing_keys import SigningKeys
from souverix.cli.exit_codes import ExitCode
from souverix.trust.documents import sha256_digest
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.node_config import delivered_config
from tests.fleet.replication import create_policy, restore_snapshot, take_snapshot

SBOM = {"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "components": []}
CREATE_ARTIFACT = "create artifact --kind package --component app --component-version"


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    return fleet.add_controller("zone")


@pytest.fixture
def payload(tmp_path: Path) -> Path:
    (tmp_path / "app.bin").write_bytes(b"release 2")
    return tmp_path / "app.bin"


def restore(fleet: Fleet, controller: Controller, backup: Path) -> None:
    """Lets recent writes replicate, restores a backup, and waits until the peers have returned them."""
    fleet.advance(seconds=3)
    controller.restore(backup)
    fleet.advance(seconds=15)


def list_unaudited_writes(at: Controller, *options: str, user: str = "") -> list[tuple[str, str]]:
    """Returns the domain and subject of each write in a gap, and checks that no tampering is reported."""
    result = at.ctl("audit verify -o json", *options, user=user, code=ExitCode.INCOMPLETE).json
    incomplete = [stream for stream in result["streams"] if "gap" in stream]
    assert not any(stream.get("intact") or stream.get("error") for stream in incomplete)
    gaps = [stream["gap"] for stream in incomplete]
    return [(gap["domain"], write["subject"]) for gap in gaps for write in gap["writes"]]


def previewed_losses(at: Controller, kind: str) -> list[str]:
    """Returns the resources with a kind of loss that the preview of `confirm-membership` lists."""
    preview = at.ctl("federation confirm-membership --reason restore --dry-run -o json").json
    return [loss["resource"] for loss in preview["losses"] if loss["kind"] == f"LOSS_KIND_{kind}"]


def artifact(at: Controller, name: str = "global/app") -> Any:
    return at.ctl("get artifact -o json", name).json["artifact"]


def missing_digests(at: Controller) -> set[str]:
    return {missing["digest"] for missing in artifact(at).get("missingContent", ())}


def test_writes_recovered_without_audit_entries_are_listed(fleet: Fleet, zone: Controller, tmp_path: Path) -> None:
    root, export = fleet.root, tmp_path / "audit.svxb"
    create_policy(root, "global/before")
    backup = root.back_up()
    root.ctl("create role-binding global/late --role fleet-admin --member user:eve")
    create_policy(zone, "zone/audited")
    restore(fleet, root, backup)
    create_policy(root, "global/after")

    assert list_unaudited_writes(root) == [("global", "bindings/late")]
    assert previewed_losses(root, "AUDIT_ENTRIES") == ["domains/global"]
    root.ctl("audit verify --domain zone")
    zone.ctl("audit verify")
    root.ctl("audit export --out", export)
    root_key = load_config(root.settings_file).trust.root_public_key
    for verify in ("audit verify", f"audit verify --file {export} --root-key {root_key}"):
        failed = root.ctl(verify, "--accept-gap=global-control/2", code=ExitCode.INCOMPLETE)
        assert "--accept-gap global-control/1" in failed.err
        accepted = root.ctl(verify, "--accept-gap=global-control/1").out
        assert all(word in accepted for word in ("incomplete", "user:alice", "bindings/late"))


def test_reused_sequence_numbers_do_not_hide_an_audit_gap(fleet: Fleet, zone: Controller) -> None:
    root = fleet.root
    snapshot = take_snapshot(root)
    create_policy(root, "global/forgotten")
    fleet.advance(seconds=5)
    fleet.partition(zone)
    restore_snapshot(root, snapshot)
    for name in ("first", "second"):
        create_policy(root, f"global/{name}")
    fleet.heal(zone)
    fleet.advance(seconds=20)

    assert list_unaudited_writes(root) == [("global", "policies/forgotten")]
    assert previewed_losses(root, "AUDIT_ENTRIES") == ["domains/global"]


def test_root_reports_a_regional_audit_gap_only_to_authorized_users(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    create_policy(fleet.add_controller("zone", region), "zone/audited")
    zone_operator = fleet.add_user("bob", "operator", "zone")
    backup = region.back_up()
    create_policy(region, "region/replicated")
    fleet.advance(seconds=3)
    fleet.partition(region)
    create_policy(region, "region/partitioned")
    restore(fleet, region, backup)
    fleet.heal(region)
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert list_unaudited_writes(fleet.root) == list_unaudited_writes(region) == [("region", "policies/partitioned")]
    assert "partitioned" not in fleet.root.ctl("audit verify", user=zone_operator).out


def test_lost_artifact_content_is_reported_until_it_is_uploaded_again(
    fleet: Fleet, zone: Controller, payload: Path, tmp_path: Path
) -> None:
    root, sbom = fleet.root, tmp_path / "sbom.json"
    sbom.write_text(json.dumps(SBOM))
    fleet.add_node("edge-1", zone)
    backup = root.back_up()
    root.ctl(CREATE_ARTIFACT, 2, "global/app", "--payload", payload, "--sbom", sbom)
    root.ctl(CREATE_ARTIFACT, 3, "global/never-uploaded", "--digest", sha256_digest(b"3"))
    restore(fleet, root, backup)
    root.ctl("create policy global/app --version app=2 --max-unavailable 1")
    root.ctl("label artifact global/app verified=again")
    fleet.advance(seconds=10)

    [item] = root.attention("ARTIFACT_CONTENT_MISSING")
    assert item.next_step == "souverixctl create content global/app FILE"
    digests = {sha256_digest(file.read_bytes()) for file in (payload, sbom)}
    assert missing_digests(root) == missing_digests(zone) == digests
    assert "content missing" in root.ctl("get artifacts").out
    assert "SBOM_NOT_STORED" in str(artifact(root))
    assert item.next_step in root.ctl("get rollout global/app -o json").json["rollout"]["reason"]

    wrong_file = root.ctl("create content global/app", backup, code=ExitCode.USAGE)
    assert "none of the files" in wrong_file.err
    root.ctl("create content global/app", payload, sbom)
    fleet.advance(seconds=10)

    assert not root.attention("ARTIFACT_CONTENT_MISSING")
    assert not missing_digests(zone)
    assert "SBOM_NOT_STORED" not in str(artifact(root))
    assert item.next_step not in root.ctl("get rollout global/app -o json").out


@pytest.mark.usefixtures("zone")
def test_upload_after_the_backup_is_reported_as_lost_unless_deleted(
    fleet: Fleet, payload: Path, tmp_path: Path
) -> None:
    root, deleted = fleet.root, tmp_path / "deleted.bin"
    deleted.write_bytes(b"release 3")
    root.ctl(CREATE_ARTIFACT, 2, "global/app", "--payload", payload, "--no-upload")
    backup = root.back_up()
    root.ctl(CREATE_ARTIFACT, 3, "global/deleted", "--payload", deleted)
    fleet.advance(seconds=1)
    root.ctl("create payload", payload)
    root.ctl("delete payload --force", sha256_digest(deleted.read_bytes()))
    restore(fleet, root, backup)

    [item] = root.attention("ARTIFACT_CONTENT_MISSING")
    assert "global/app" in item.cause
    assert previewed_losses(root, "ARTIFACT_CONTENT") == ["domains/global/artifacts/app"]
    root.ctl("delete artifact global/app")
    fleet.advance(seconds=3)
    assert not root.attention("ARTIFACT_CONTENT_MISSING")


@pytest.mark.parametrize("fix", ["upload at the zone", "upload at the root", "delete"])
def test_lost_upload_of_an_inherited_artifact_is_reported(
    fleet: Fleet, zone: Controller, payload: Path, fix: str
) -> None:
    root = fleet.root
    fleet.add_node("edge-1", zone)
    root.ctl(CREATE_ARTIFACT, 2, "global/app", "--payload", payload, "--no-upload")
    backup = zone.back_up()
    zone.ctl("create payload", payload)
    restore(fleet, zone, backup)
    zone.ctl("create policy zone/app --version app=2 --max-unavailable 1")
    fleet.advance(seconds=5)

    [item] = root.attention("ARTIFACT_CONTENT_MISSING")
    assert "zone-control has lost content of artifact global/app" in item.cause
    assert item.next_step in zone.ctl("get rollout zone/app -o json").out
    assert missing_digests(zone)
    assert not missing_digests(root)

    if fix == "delete":
        root.ctl("delete artifact --force global/app")
    else:
        (zone if fix == "upload at the zone" else root).ctl("create content global/app", payload)
    fleet.advance(seconds=5)
    assert not root.attention("ARTIFACT_CONTENT_MISSING")
    assert item.next_step not in zone.ctl("get rollout zone/app -o json").out


def test_referencing_a_digest_does_not_reveal_another_domains_upload(
    fleet: Fleet, zone: Controller, payload: Path
) -> None:
    backup = fleet.root.back_up()
    fleet.root.ctl("create payload", payload)
    zone.ctl(CREATE_ARTIFACT, 2, "zone/guess", "--payload", payload, "--no-upload")
    restore(fleet, fleet.root, backup)

    assert "missingContent" not in artifact(zone, "zone/guess")


@pytest.mark.parametrize("domain", ["global", "zone"])
def test_node_blobs_are_recovered_with_the_next_inventory(
    fleet: Fleet, zone: Controller, tmp_path: Path, domain: str
) -> None:
    controller = zone if domain == "zone" else fleet.root
    backup = controller.back_up()
    fleet.add_node("edge-1", controller).stop()
    restore(fleet, controller, backup)

    digest = controller.node("edge-1").inventory.blobs[0].digest
    controller.ctl("get blob", digest, "--out", tmp_path / "blob")
    assert sha256_digest((tmp_path / "blob").read_bytes()) == digest


@pytest.mark.parametrize("domain", ["global", "zone"])
def test_backup_taken_before_the_first_secret_includes_the_domain_key(
    fleet: Fleet, zone: Controller, domain: str
) -> None:
    controller = zone if domain == "zone" else fleet.root
    fleet.root.ctl("set domain global --drift-correction correct")
    backup = controller.back_up()
    controller.ctl(f"create policy {domain}/db --secret app:password=- --yes", stdin="opensesame")
    restore(fleet, controller, backup)

    assert delivered_config(fleet.add_node("edge-1", controller)) == {"password": "opensesame"}


def lose_secret_keys(fleet: Fleet, zone: Controller) -> None:
    zone.stop()
    store = KeyStore(zone.data_dir)
    seeds = [name for name in store.shared.entries if name.startswith("secret-seed/")]
    store.replace(store.shared.with_changes(SigningKeys(store).current, dict.fromkeys(seeds)))
    zone.start()
    fleet.advance(seconds=35)


def test_lost_secrets_are_found_in_slices_and_stay_reported_during_a_scan(
    fleet: Fleet, zone: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads_by_time: Counter[float] = Counter()

    def count_read(*arguments: Any) -> Any:
        reads_by_time[time.monotonic()] += 1
        return iter_subject_secrets(*arguments)

    monkeypatch.setattr("controller.replica.losses.iter_subject_secrets", count_read)
    monkeypatch.setattr("controller.features.attention.probes.secrets.SLICE_SIZE", 1)
    for name in "az":
        zone.ctl(f"create policy zone/{name} --secret {name}:password=- --yes", stdin="old")
    for name in "bcdef":
        zone.ctl(f"create policy zone/{name} --config {name}:port=1 --yes")
    lose_secret_keys(fleet, zone)
    fleet.root.stop()  # The root scans the same policies.

    reads_by_time.clear()
    for _ in range(35):
        assert len(zone.attention("SECRET_KEY_LOST")) == 2
        fleet.advance(seconds=1)
    assert set(reads_by_time.values()) == {1}


def test_a_secret_without_its_key_is_reported_until_it_is_set_again(fleet: Fleet, zone: Controller) -> None:
    fleet.root.ctl("set domain global --drift-correction correct")
    fleet.root.ctl("create policy global/base --secret app:token=- --yes", stdin="inherited")
    zone.ctl("create policy zone/db --secret app:password=- --yes", stdin="old")
    lose_secret_keys(fleet, zone)

    [item] = zone.attention("SECRET_KEY_LOST")
    fleet.advance(seconds=35)
    assert [(found.id, found.cause) for found in fleet.root.attention("SECRET_KEY_LOST")] == [(item.id, item.cause)]
    assert previewed_losses(zone, "SECRET_KEY") == ["domains/zone/policies/db"]
    secrets = zone.ctl("get secrets -o json").json["secrets"]
    assert [secret["field"] for secret in secrets if secret.get("keyLost")] == ["app:password"]
    for controller, key_lost in ((zone, ["no", "yes"]), (fleet.root, ["no", "yes"])):
        _, *rows = controller.ctl("get secrets").out.splitlines()
        assert [row.split()[-1] for row in rows] == key_lost

    zone.ctl(item.next_step.removeprefix("souverixctl ").replace("FIELD", "app:password"), stdin="new")
    fleet.advance(seconds=35)
    assert not zone.attention("SECRET_KEY_LOST")
    assert not fleet.root.attention("SECRET_KEY_LOST")
    assert delivered_config(fleet.add_node("edge-1", zone)) == {"token": "inherited", "password": "new"}
