"""An air-gapped zone exchanges everything with its parent through signed files."""

import random
import re
from pathlib import Path
from typing import Any

import pytest

from controller.config.file import load_config
from controller.pki.credentials import load_signer
from souverix.cli.exit_codes import ExitCode
from souverix.trust.documents import sha256_digest
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replication import audit_entries, create_policy, only_peer, policy_versions, stream_heads
from tests.support.small_disk import MIB


@pytest.fixture
def island(fleet: Fleet) -> Controller:
    """An air-gapped zone that has imported its first bundle, and so knows the root's administrator."""
    island = fleet.add_air_gapped_controller("island")
    fleet.root.send_bundle(island)
    island.admin = fleet.root.admin
    fleet.advance(seconds=1)
    return island


def with_flipped_bit(file: Path, offset: int) -> Path:
    content, copy = bytearray(file.read_bytes()), file.with_name("corrupt.svxb")
    content[offset] ^= 1
    copy.write_bytes(content)
    return copy


@pytest.mark.smoke("Federation")
def test_nodes_commands_and_results_sync_by_bundle(fleet: Fleet, island: Controller) -> None:
    root = fleet.root
    fleet.add_node("pump-1", island)
    island.send_bundle(root)
    fleet.advance(seconds=1)
    [twin] = root.ctl("get nodes -o json").json["nodes"]
    assert twin["name"] == "nodes/pump-1"
    assert twin["inventory"]

    command = root.ctl("command ping pump-1 --ttl 10m -o json").json["command"]

    def deliveries(at: Controller) -> Any:
        return at.ctl("get command", command["id"], "-o", "json").json["command"]["deliveries"]

    root.send_bundle(island)
    fleet.advance(seconds=3)
    assert deliveries(island) == {"succeeded": 1}
    assert "succeeded" not in deliveries(root)
    island.send_bundle(root)
    assert deliveries(root) == {"succeeded": 1}

    assert only_peer(root).controller == island.id
    assert only_peer(root).HasField("import_time")
    assert only_peer(root).HasField("export_time")
    assert audit_entries(root, "ExportBundle", "global")
    assert audit_entries(root, "ImportBundle", "global")


def test_importing_a_bundle_twice_changes_nothing(fleet: Fleet, island: Controller) -> None:
    create_policy(fleet.root, "global/sip")
    [bundle] = fleet.root.export_bundle(island)

    for outcome in ("IMPORT_OUTCOME_APPLIED", "IMPORT_OUTCOME_ALREADY_APPLIED"):
        assert island.ctl("bundle import", bundle, "-o", "json").json["outcome"] == outcome


def test_removable_drive_can_be_reused_without_deleting_old_bundles(
    fleet: Fleet, island: Controller, tmp_path: Path
) -> None:
    root, stick = fleet.root, tmp_path / "stick"

    def carry(source: Controller, target: Controller, validity: str) -> str:
        source.ctl("bundle export --to", target.name, "--out", stick, "--valid-for", validity)
        output = target.ctl("bundle import", *sorted(stick.iterdir()))
        return output.out + output.err

    for trip, validity in (("first", "5s"), ("second", "1d"), ("third", "1d")):
        create_policy(root, f"global/{trip}")
        output = carry(root, island, validity)
        create_policy(island, f"island/{trip}")
        carry(island, root, validity)
        assert trip in policy_versions(island, "global")
        assert trip in policy_versions(root, "island")
        fleet.advance(seconds=6)

    assert output.count(f"skipped, addressed to {root.id}") == 2
    assert output.count("skipped, BUNDLE_EXPIRED") == 1
    assert output.count("ALREADY_APPLIED") == 1


def test_an_expired_bundle_does_not_block_other_exporters(fleet: Fleet, island: Controller) -> None:
    root, ship = fleet.root, fleet.add_air_gapped_controller("ship")
    root.send_bundle(ship)
    [expired] = island.export_bundle(root, "--valid-for", "5s")
    fleet.advance(seconds=6)
    create_policy(ship, "ship/sip")

    output = root.ctl("bundle import", expired, *ship.export_bundle(root), code=ExitCode.CONFLICT)

    assert "sip" in policy_versions(root, "ship")
    assert f"{expired.name}: skipped, BUNDLE_EXPIRED" in output.err


@pytest.mark.parametrize("mode", ["--yes", "--dry-run", "review"])
def test_damaged_files_do_not_block_their_replacement(
    fleet: Fleet, island: Controller, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    root = fleet.root
    [empty], [truncated] = root.export_bundle(island), root.export_bundle(island)
    empty.write_bytes(b"")
    truncated.write_bytes(truncated.read_bytes()[:-100])
    create_policy(root, "global/sip")
    files = (empty, truncated, *root.export_bundle(island))

    if mode == "review":
        monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda self: self.name == "<stdin>")
        output = island.ctl("bundle import", *files, stdin="y\n")
    else:
        output = island.ctl("bundle import", mode, *files)

    for file, reason in ((empty, "NOT_A_BUNDLE"), (truncated, "BUNDLE_TRUNCATED")):
        assert f"{file.name}: skipped, {reason}" in output.err
    assert f"{truncated.name}: a newer bundle replaces it" in output.err
    assert f"{empty.name}: its content is unknown" in output.err
    assert ("policy global/sip created" in output.out) == (mode != "--yes")
    assert ("sip" in policy_versions(island, "global")) == (mode != "--dry-run")
    fleet.advance(seconds=1)
    assert "NOT_A_BUNDLE" in {entry.record.reason for entry in audit_entries(island, "ImportBundle")}


def test_a_read_error_names_its_file_and_does_not_block_the_others(fleet: Fleet, island: Controller) -> None:
    [unreadable] = fleet.root.export_bundle(island)
    unreadable.unlink()
    unreadable.symlink_to("/proc/self/mem")  # Reading its first bytes fails with EIO.
    create_policy(fleet.root, "global/sip")

    output = island.ctl("bundle import", unreadable, *fleet.root.export_bundle(island))

    assert f"{unreadable.name}: failed to read the file: Input/output error" in output.err
    assert "sip" in policy_versions(island, "global")


def test_a_bad_signature_fails_the_import_despite_a_newer_bundle(fleet: Fleet, island: Controller) -> None:
    [forged] = fleet.root.export_bundle(island)
    set_id = fleet.ctl("bundle", "inspect", forged, "-o", "json").json["setId"].encode()
    forged.write_bytes(forged.read_bytes().replace(set_id, set_id[::-1]))
    create_policy(fleet.root, "global/sip")

    output = island.ctl("bundle import", forged, *fleet.root.export_bundle(island), code=ExitCode.NOT_INTACT)

    assert f"{forged.name}: skipped, BUNDLE_SIGNATURE_INVALID" in output.err
    assert "sip" in policy_versions(island, "global")


def test_a_bundle_omits_acknowledged_events(fleet: Fleet, island: Controller) -> None:
    def exported_events(*options: str) -> int:
        [bundle] = fleet.root.export_bundle(island, *options)
        manifest = fleet.ctl("bundle", "inspect", bundle, "-o", "json").json
        return sum(segment.get("events", 0) for segment in manifest.get("segments", []))

    island.send_bundle(fleet.root)

    assert exported_events("--full") > exported_events()


def test_invalid_bundles_are_rejected_and_audited(fleet: Fleet, island: Controller) -> None:
    create_policy(fleet.root, "global/sip")
    [misaddressed] = island.export_bundle(fleet.root)
    [expired] = fleet.root.export_bundle(island, "--valid-for", "1s")
    [truncated] = fleet.root.export_bundle(island)
    corrupt = with_flipped_bit(truncated, -10)
    truncated.write_bytes(truncated.read_bytes()[:-100])
    before = stream_heads(island, "global")
    fleet.advance(seconds=2)

    for bundle, code, reason in (
        (misaddressed, 4, "BUNDLE_WRONG_AUDIENCE"),
        (expired, 4, "BUNDLE_EXPIRED"),
        (corrupt, 8, "BUNDLE_HASH_MISMATCH"),
        (truncated, 8, "BUNDLE_TRUNCATED"),
    ):
        error = island.ctl("bundle import", bundle, code=code).err
        assert reason in error
        assert re.search(f"^error: .*{bundle.name}: ", error, re.MULTILINE)
        fleet.advance(seconds=1)
        assert reason in {entry.record.reason for entry in audit_entries(island, "ImportBundle")}
    assert stream_heads(island, "global") == before


def test_only_the_recipient_can_import_an_encrypted_bundle(fleet: Fleet, island: Controller, tmp_path: Path) -> None:
    own_key = fleet.ctl("bundle", "new-key", tmp_path / "own.pem").out.strip()
    other_key = fleet.ctl("bundle", "new-key", tmp_path / "other.pem").out.strip()
    island.configure({"trust.bundle_key": str(tmp_path / "own.pem")})
    island.restart()
    create_policy(fleet.root, "global/sip")

    assert "BUNDLE_NOT_DECRYPTABLE" in fleet.root.send_bundle(island, "--encrypt-to", other_key, code=8).err
    fleet.root.send_bundle(island, "--encrypt-to", own_key)
    assert policy_versions(island, "global") == {"sip": "v1"}


def test_a_bundle_is_verified_offline_with_the_exporter_key(fleet: Fleet, island: Controller) -> None:
    [bundle] = fleet.root.export_bundle(island)
    key = load_signer(load_config(fleet.root.settings_file)).public_key.hex()
    fleet.root.stop()

    verify = ("bundle", "verify", bundle, "--exporter-key")
    assert "valid" in fleet.ctl(*verify, key).out
    assert "BUNDLE_KEY_UNKNOWN" in fleet.ctl(*verify, "0" * 64, code=8).err


def test_an_audit_export_is_verified_offline(fleet: Fleet, island: Controller, tmp_path: Path) -> None:
    root, export = fleet.root, tmp_path / "audit.svxb"
    create_policy(island, "island/sip")
    island.send_bundle(root)
    root.ctl("audit export --out", export)
    assert "already exists" in root.ctl("audit export --out", export, code=2).err
    root.stop()

    verify = ("audit", "verify", "--root-key", load_config(root.settings_file).trust.root_public_key)
    streams = fleet.ctl(*verify, "--file", export, "-o", "json").json["streams"]
    proved = {stream["domain"] for stream in streams if stream["lane"] == "audit" and stream["provedSequence"] > 0}
    assert proved == {"global", "island"}
    assert {stream["status"] for stream in streams} == {"VERIFIED"}
    assert f"exported by {root.id}" in fleet.ctl(*verify, "--file", export).out

    other_root = fleet.ctl("audit", "verify", "--root-key", "ab" * 32, "--file", export, code=8)
    assert "BUNDLE_ROOT_UNKNOWN" in other_root.err
    corrupt = with_flipped_bit(export, -1)
    assert "BUNDLE_HASH_MISMATCH" in fleet.ctl(*verify, "--file", corrupt, code=8).err
    assert "BUNDLE_WRONG_AUDIENCE" in island.ctl("bundle import", export, code=4).err


def test_audit_export_works_above_a_domain_without_a_controller(fleet: Fleet, tmp_path: Path) -> None:
    zone = fleet.add_controller("zone", fleet.add_controller("region", level="regional"))
    zone.ctl("create domain rack --parent zone")
    fleet.advance(seconds=3)

    fleet.root.ctl("audit export --out", tmp_path / "audit.svxb")

    root_key = load_config(fleet.root.settings_file).trust.root_public_key
    fleet.ctl("audit", "verify", "--root-key", root_key, "--file", tmp_path / "audit.svxb")


def test_payload_is_exported_in_volumes_until_acknowledged(fleet: Fleet, island: Controller, tmp_path: Path) -> None:
    root, payload = fleet.root, tmp_path / "gateway.bin"
    payload.write_bytes(random.Random(1).randbytes(5 * MIB))
    digest = sha256_digest(payload.read_bytes())
    root.ctl(
        *("create", "artifact", "global/gateway", "--kind", "package", "--payload", payload),
        *("--component", "gateway", "--component-version", "7.1"),
    )
    root.ctl("create policy global/release --version gateway=7.1 --yes")
    volumes = root.export_bundle(island, "--volume-size", "4MiB")
    assert digest in fleet.ctl("bundle", "inspect", volumes[0]).out

    def stored_bytes() -> int:
        status = island.ctl("get payload", digest, "-o", "json").json["payload"]
        return int(status.get("storedBytes", 0))

    corrupt = with_flipped_bit(volumes[0], MIB)
    assert "BUNDLE_HASH_MISMATCH" in island.ctl("bundle import", corrupt, code=8).err
    assert stored_bytes() == 0
    assert "the beginning of a payload" in island.ctl("bundle import", volumes[1], code=1).err
    island.ctl("bundle import", *reversed(volumes))
    assert stored_bytes() == 5 * MIB

    island.ctl("delete payload", digest, "--force")
    island.ctl("bundle import", *volumes)
    assert stored_bytes() == 5 * MIB

    island.send_bundle(root)
    assert digest not in fleet.ctl("bundle", "inspect", *root.export_bundle(island)).out
