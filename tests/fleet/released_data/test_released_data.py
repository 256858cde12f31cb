"""This build reads the data directories, backup, bundles and agent state that each release has written."""

import json
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, payload_pb2
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.node_config import delivered_config
from tests.fleet.released_data.archives import (
    ARCHIVE_DIR,
    ARCHIVE_SUFFIX,
    PAYLOAD,
    SECRET,
    UNSENT_REPORT_COUNT,
    RecordedFleet,
    load_fleet,
)
from tests.fleet.runtime import simulated_hosts
from tests.support.stored_reports import last_logged_report

#: Commit 7f25fd7f8 precedes release 0.1.0, but had the same version number.
RELEASES = ["0.1.0-7f25fd7f8", "0.1.0"]


@pytest.fixture(params=RELEASES)
def recorded(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[RecordedFleet]:
    with simulated_hosts(monkeypatch) as clock, Fleet(tmp_path, clock) as fleet:
        yield load_fleet(fleet, ARCHIVE_DIR / f"{request.param}{ARCHIVE_SUFFIX}")


def restore_root(fleet: Fleet) -> str:
    """Erases the root's data directory, restores the recorded backup, and returns the command's output."""
    shutil.rmtree(fleet.root.data_dir)
    backup, key_file = fleet.directory / "global.backup", fleet.offline_dir / "backup-key.txt"
    return fleet.root.run("restore", backup, "--config", fleet.root.settings_file, "--key-file", key_file).out


def assert_has_global_resources(controller: Controller) -> None:
    [policy] = controller.ctl("get policies --domain global -o json").json["policies"]
    assert (policy["id"], policy["spec"]["components"]["app"]["configuration"]["port"]) == ("sip", 5061)
    artifact = controller.api.GetArtifact(
        artifact_pb2.GetArtifactRequest(name="domains/global/artifacts/tool")
    ).artifact
    assert artifact.spec.labels == {"team": "voice", "tier": "edge"}
    # The verdict is shown, and is current, only if this build computes the recorded digests.
    assert artifact.verdict.spec_digest
    assert not artifact.verdict_stale


def assert_root_is_complete(root: Controller) -> None:
    assert_has_global_resources(root)
    chunks = root.api.DownloadPayload(payload_pb2.DownloadPayloadRequest(digest=sha256_digest(PAYLOAD)))
    assert b"".join(chunk.data for chunk in chunks) == PAYLOAD
    assert root.node_ids() == ["n1"]
    assert "obsolete" in root.ctl("get audit -o json").out
    root.ctl("audit verify")


def assert_agent_resumes(recorded: RecordedFleet) -> None:
    fleet, root, node = recorded.fleet, recorded.fleet.root, recorded.node
    last_report = last_logged_report(root.data_dir, "n1")
    fleet.launch(node)
    # The log would have a gap in the report numbers if the agent had lost its backlog.
    assert last_logged_report(root.data_dir, "n1") >= last_report + UNSENT_REPORT_COUNT
    root.ctl("set policy global/sip --config app:port=5062 --yes")
    fleet.advance(seconds=10)
    assert delivered_config(node) == {"port": 5062, "password": SECRET}


def test_a_controller_and_its_agent_start_from_their_directories(recorded: RecordedFleet) -> None:
    root = recorded.fleet.root
    recorded.fleet.launch(root)

    assert_root_is_complete(root)
    assert "n1" in root.ctl("get nodes", user="bob").out
    assert_agent_resumes(recorded)


def test_the_backup_is_restored(recorded: RecordedFleet) -> None:
    fleet = recorded.fleet
    assert "not restored" not in restore_root(fleet)
    fleet.launch(fleet.root)

    assert_root_is_complete(fleet.root)


def test_the_bundles_are_imported_in_both_directions(recorded: RecordedFleet) -> None:
    fleet, root, island = recorded.fleet, recorded.fleet.root, recorded.island
    for controller in (root, island):
        fleet.launch(controller)
        controller.ctl("bundle import", fleet.directory / f"to-{controller.name}.bundle")
    fleet.advance(seconds=3)

    assert root.node("offshore").domain == "island"
    island.admin = root.admin
    assert_has_global_resources(island)


def test_a_rollback_tolerates_new_fields_and_columns(recorded: RecordedFleet) -> None:
    root, node = recorded.fleet.root, recorded.node
    for file in root.data_dir.glob("*.json"):
        file.write_text(json.dumps({"added_later": 1} | json.loads(file.read_text())))
    with closing(sqlite3.connect(node.data_dir / "agent.db")) as database:
        tables = database.execute("SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite_%'")
        for (table,) in tables.fetchall():
            database.execute(f"ALTER TABLE {table} ADD COLUMN added_later TEXT")

    recorded.fleet.launch(root)

    assert_agent_resumes(recorded)


def test_restore_reports_the_content_that_it_does_not_know(
    recorded: RecordedFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.features.backup.restoring.OWNERS", "another name")
    assert "owners: not restored" in restore_root(recorded.fleet)
