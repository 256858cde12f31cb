"""The updater service installs only verified releases, regardless of the files in the agent's directory."""

import base64
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from souverix.node.updates import verification
from souverix.node.updates.component import Component
from souverix.node.updates.declaration import ComponentSettings
from souverix.node.updates.pin_files import OFFERED_FILE, encode_rotations
from souverix.node.updates.records import (
    RESTART_PREFIX,
    ComponentRecord,
    Release,
    Target,
    Update,
    Verification,
    VerificationGrade,
    read_record,
    write_record,
)
from souverix.node.updates.states import UpdateState
from souverix.node.updates.verification import MAX_RECENT
from souverix.node.updates.verifier import handle_request
from souverix.node.updates.work_directory import migrate_verification_state
from souverix.payloads.platforms import oci_architecture
from souverix.trust.documents import sha256_digest
from tests.support.builders.images import Blobs
from tests.support.builders.signers import Signer, pins_text, rotation
from tools.lab.layers import layer

OWNER, NEXT = Signer("owner"), Signer("next")
PINS = pins_text(OWNER.pinned("app", signs_pins=True), require_statement=["app"])

#: An updater that trusts all its input, even without `stage`. Versions with the prefix "bad" fail to start.
UPDATER = """\
#!/bin/sh
cd "$HOME_DIR"
[ "$1" = inspect ] || echo "$1 $SOUVERIX_VERSION $SOUVERIX_CONTENT_REQUIRED" >>calls
case "$1" in
inspect)
    [ ! -e state ] || . ./state
    printf 'version=%s\\ndigest=%s\\n' "$version" "$digest"
    [ ! -e config.json ] || echo "config_file=$PWD/config.json"
    case $version in bad*) echo health=failed ;; esac ;;
apply | rollback)
    [ -z "$SOUVERIX_VERSION" ] || echo "version=$SOUVERIX_VERSION digest=$SOUVERIX_DIGEST" >state
    [ ! -e "$SOUVERIX_PAYLOAD" ] || cat "$SOUVERIX_PAYLOAD" >content
    [ -z "$SOUVERIX_CONFIG" ] || cat "$SOUVERIX_CONFIG" >config.json ;;
esac
"""

#: A longer pause means that there is nothing to do but the next inspection, or to wait for content.
IDLE_S = 29.0


class Node:
    """The updater service of a node with one component."""

    def __init__(self, path: Path) -> None:
        self.path, self.state_dir, self.work_dir = path, path / "agent", path / "service"
        self.directory, self.pins_file = self.state_dir / "components/app", path / "node.pins.toml"
        self.now_s = 0.0
        (path / "updater").write_text(UPDATER)
        (path / "updater").chmod(0o755)
        self.pin(PINS)
        self.start()

    def start(self) -> None:
        settings = ComponentSettings(
            updater=str(self.path / "updater"),
            environment={"HOME_DIR": str(self.path)},
            start_timeout_s=0.5,
            healthy_s=0.05,
        )
        self._component = Component(
            "app",
            settings,
            self.state_dir,
            self.work_dir,
            # The clock is decades behind.
            lambda: int(self.now_s * 1e6),
            lambda: self.now_s,
            self.pins_file,
        )

    def pin(self, text: str) -> None:
        draft = self.path / "draft"
        draft.write_text(text)
        draft.chmod(0o644)
        draft.replace(self.pins_file)

    def release(self, version: str, counter: int = 0, signer: Signer = OWNER) -> Target:
        """Returns the target of a version whose content has arrived. Without a counter, it is not signed."""
        digest = sha256_digest(version.encode())
        self.fetched(digest).parent.mkdir(parents=True, exist_ok=True)
        self.fetched(digest).write_text(version)
        documents = [signer.statement(digest, version, counter)] if counter else []
        signatures = tuple(base64.b64encode(document).decode() for document in documents)
        release = Release(digest=digest, signatures=signatures)
        return Target(version=version, payload=digest, release=release)

    def fetched(self, digest: str) -> Path:
        return self.directory / "payloads" / digest.removeprefix("sha256:")

    def offer(self, *rotations: bytes) -> None:
        (self.state_dir / OFFERED_FILE).unlink(missing_ok=True)
        encoded = encode_rotations(succession.decode() for succession in rotations)
        (self.state_dir / OFFERED_FILE).write_bytes(encoded)

    def run(self, target: Target | None = None) -> str:
        """Steps until nothing is left to do, and returns the content that is installed."""
        if target is not None:
            write_record(self.directory, target)
        self.now_s += 60
        while (pause_s := self._component.step()) < IDLE_S:
            self.now_s += pause_s
        return self.read("content")

    def run_for(self, duration_s: int) -> None:
        for _ in range(duration_s * 2):
            self._component.step()
            self.now_s += 0.5

    def run_until(self, target: Target, state: UpdateState) -> None:
        """Steps until the update to a target has reached a state."""
        write_record(self.directory, target)
        while (update := self.record.update) is None or update.state is not state:
            self.now_s += self._component.step()

    def read(self, name: str) -> str:
        return (self.path / name).read_text("latin-1") if (self.path / name).exists() else ""

    @property
    def record(self) -> ComponentRecord:
        return read_record(self.directory, ComponentRecord) or ComponentRecord()

    @property
    def report(self) -> Verification:
        assert self.record.verification is not None
        return self.record.verification

    @property
    def refusal(self) -> str:
        return self.report.refusal.reason if self.report.refusal else ""


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    """A node that runs version 2. To save time, the verifier runs in process."""
    monkeypatch.setattr(verification, "_run_verifier", handle_request)
    node = Node(tmp_path)
    assert node.run(node.release("2", 2)) == "2"
    (tmp_path / "calls").unlink()
    return node


def test_rejected_release_is_not_staged_until_it_is_signed(node: Node) -> None:
    assert node.run(node.release("3")) == node.run() == "2"
    assert (node.read("calls"), node.refusal) == ("", "the release is not signed")
    assert [entry.state for entry in node.record.history] == [UpdateState.FAILED, UpdateState.SUCCEEDED]
    assert (node.report.grade, node.report.signer, node.report.counter) == (VerificationGrade.STATEMENT, "owner", 2)
    node.start()
    assert node.run(replace(node.release("2"), config="{}")) == "2"
    assert (node.read("config.json"), node.refusal) == ("{}", "the release is not signed")
    assert (node.run(node.release("3", 3)), node.refusal) == ("3", "")
    assert node.read("calls").endswith("stage 3 yes\napply 3 yes\ncommit 3 yes\n")


def test_different_content_for_the_running_version_is_rejected(node: Node) -> None:
    assert node.run(replace(node.release("evil"), version="2")) == "2"
    assert node.refusal == "the release is not signed"
    assert node.run(replace(node.release("evil"), version="", config="{}")) == "2"


def test_a_command_and_a_repair_are_verified_too(node: Node) -> None:
    assert node.run(replace(node.release("evil"), command="1")) == "2"
    (node.path / "state").write_text(f"version=2 digest={sha256_digest(b'changed')}")
    node.run(replace(node.release("2"), release=None))
    assert (node.read("calls"), node.report.grade) == ("", VerificationGrade.NONE)
    node.run(node.release("2", 2))
    assert node.report.grade is VerificationGrade.STATEMENT


def test_a_swapped_payload_is_not_staged(node: Node) -> None:
    signed = node.release("3", 3)
    node.fetched(signed.payload).write_text("swapped")
    assert (node.run(signed), node.read("calls")) == ("2", "")
    assert node.report.highest_counter == 2


@pytest.mark.parametrize(
    "state", [UpdateState.STAGING, UpdateState.APPLYING, UpdateState.COMMITTING, UpdateState.ROLLING_BACK]
)
@pytest.mark.parametrize("version", ["evil", "2"])
def test_a_forged_record_installs_nothing(node: Node, state: UpdateState, version: str) -> None:
    waiting = node.release("3", 3)  # Its verification must not count for another release.
    node.fetched(waiting.payload).unlink()
    node.run(waiting)
    before, evil = node.read("state"), replace(node.release("evil"), version=version)
    forged = Update(target=evil, previous=evil, previous_digest=evil.payload, state=state)
    write_record(node.directory, evil)
    write_record(node.directory, replace(node.record, update=forged))
    node.start()
    assert (node.run(), node.read("state")) == ("2", before)
    assert "evil" not in node.read("calls")


def test_a_forged_record_does_not_skip_the_staging_of_a_signed_release(node: Node) -> None:
    """Without `stage`, an updater would activate what it has, such as the other slot of a system."""
    waiting = node.release("3", 3)
    node.fetched(waiting.payload).unlink()
    node.run(waiting)
    assert node.record.update is not None
    forged = replace(node.record.update, state=UpdateState.APPLYING)
    write_record(node.directory, replace(node.record, update=forged))
    node.start()
    node.run()
    assert "apply 3" not in node.read("calls")
    assert node.report.highest_counter == 2


def test_rollback_does_not_use_an_unsigned_image_with_the_previous_image_id(node: Node) -> None:
    blobs = Blobs()
    architecture = oci_architecture(os.uname().machine)
    manifest = blobs.manifest(architecture, layer({"file": b"unsigned"}))["digest"]
    image = blobs.image(manifest, architecture)
    for blob in image.blobs:
        node.fetched(blob.digest).write_bytes(blobs[blob.digest])
    (node.path / "state").write_text(f"version=2 digest={image.id}")
    # Only the configuration changes, so nothing is verified. But the history has the release then.
    release = Release(digest=manifest, image_id=image.id)
    node.run(Target(version="2", payload=manifest, release=release, config="{}"))
    node.run(node.release("bad", 3))
    assert node.record.history[0].state is UpdateState.ROLLED_BACK
    assert node.read("content") == "bad", "the updater has got no archive"


@pytest.mark.parametrize("state", [UpdateState.APPLYING, UpdateState.VERIFYING])
@pytest.mark.parametrize("text", [PINS, "name ="], ids=["usable", "unusable"])
def test_update_staged_before_signers_were_pinned_can_roll_back(node: Node, state: UpdateState, text: str) -> None:
    node.pins_file.unlink()
    node.run_until(node.release("bad"), state)
    node.pin(text)
    node.start()
    assert (node.run(), node.record.history[0].state) == ("2", UpdateState.ROLLED_BACK)
    assert node.report.highest_counter == 2


def test_update_staged_before_signers_were_pinned_is_not_verified(node: Node) -> None:
    node.pins_file.unlink()
    node.run_until(node.release("3"), UpdateState.APPLYING)
    node.pin(PINS)
    assert (node.run(), node.report.grade) == ("3", VerificationGrade.NONE)


def test_verified_status_is_lost_when_the_key_is_withdrawn(node: Node) -> None:
    node.offer(rotation(pins_text(NEXT.pinned("app"), generation=2), [OWNER]))
    assert (node.run(), node.report.grade) == ("2", VerificationGrade.NONE)
    node.run(node.release("2", 2, NEXT))
    assert (node.report.grade, node.report.signer, node.read("calls")) == (VerificationGrade.STATEMENT, "next", "")


def test_rolled_back_release_does_not_advance_the_counter(node: Node) -> None:
    assert node.run(node.release("bad", 9)) == "2"
    assert node.record.history[0].state is UpdateState.ROLLED_BACK
    assert (node.report.grade, node.report.highest_counter) == (VerificationGrade.STATEMENT, 2)
    assert node.run(node.release("3", 3)) == "3"


def test_agent_cannot_reset_the_release_counter(node: Node) -> None:
    last = 2 + MAX_RECENT
    for counter in range(3, last + 1):
        node.run(node.release(str(counter), counter))
    shutil.rmtree(node.state_dir)
    node.start()
    assert node.run(node.release("2", 2)) == str(last)
    assert f"counter 2 is below {last}" in node.refusal
    assert node.run(node.release("3", 3)) == "3", "it has run lately"
    assert node.report.highest_counter == last


def test_service_inherits_the_counter_from_the_agent_process(node: Node) -> None:
    shutil.move(node.work_dir / "verification", node.state_dir)
    shutil.rmtree(node.work_dir / "components")
    migrate_verification_state(node.state_dir, node.work_dir)
    node.start()
    assert node.run(node.release("1", 1)) == "2"


def test_key_rotation_stays_active_when_later_withheld(node: Node) -> None:
    assert node.run(node.release("3", 3, NEXT)) == "2"
    node.offer(rotation(pins_text(NEXT.pinned("app"), generation=2), [OWNER]))
    assert node.run() == "3"
    node.offer(rotation(pins_text(OWNER.pinned("app"), generation=2), [OWNER]))
    node.start()
    assert node.run(node.release("4", 4)) == "3"
    assert node.report.pins.generation == 2


@pytest.mark.parametrize("fault", ["text", "mode", "link", "counter"])
def test_invalid_pins_block_all_releases_until_fixed(node: Node, fault: str) -> None:
    ledger = node.work_dir / "verification/app.json"
    counters = ledger.read_text()
    match fault:
        case "text":
            node.pin("name =")
        case "mode":
            node.pins_file.chmod(0o666)
        case "link":
            node.pins_file.unlink()
            node.pins_file.symlink_to("missing")
        case "counter":
            ledger.write_text("{")
    assert node.run(node.release("3", 3)) == "2"
    assert node.refusal == f"failed to load the signer pins: {node.report.pins.problem}"
    ledger.write_text(counters)
    node.pin(PINS)
    assert node.run() == "3"


def test_unpinned_node_installs_any_release_and_later_pins_verify_the_running_one(node: Node) -> None:
    node.pins_file.unlink()
    assert node.run(node.release("5", 5)) == "5"
    assert (node.report, node.read("calls")) == (Verification(), "stage 5 \napply 5 \ncommit 5 \n")
    node.pin(PINS)
    node.run()
    assert (node.report.grade, node.report.highest_counter) == (VerificationGrade.STATEMENT, 5)


def test_verifier_failure_blocks_installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as broken:
        broken.setattr(verification, "_VERIFIER", ("false",))
        node = Node(tmp_path)
        assert node.run(node.release("2", 2)) == ""
    assert node.record.update is not None
    assert "the release verifier failed" in node.record.update.reason
    assert node.run() == "2"


def test_updater_service_does_not_import_the_verifier() -> None:
    program = "import sys, souverix.node.updates.__main__; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert "souverix.node.updates.verification" in loaded
    assert "souverix.trust.evidence" not in loaded


def test_soak_retains_its_rollback_target_across_a_restart(node: Node) -> None:
    for target in (replace(node.release("3", 3), attempt="a", soak_s=600.0), Target(command=f"{RESTART_PREFIX}1")):
        write_record(node.directory, target)
        node.run_for(4)
    states = [update.state for update in node.record.updates]
    assert states == [UpdateState.SOAKING, UpdateState.SUCCEEDED, UpdateState.SUCCEEDED]
    (node.path / "state").write_text("version=bad")
    assert node.run() == "2"
    assert node.record.history[0].state is UpdateState.ROLLED_BACK
